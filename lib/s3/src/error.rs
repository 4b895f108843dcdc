//! Errors that are safe to show and to store.
//!
//! A server's error document can repeat the access key, the session token and the signature. Only its code is kept.

use std::{fmt, io};

use http::{HeaderMap, StatusCode};
use trellis_model::s3::Region;

const MAX_CODE_BYTES: usize = 64;
const MAX_CAUSE_CHARS: usize = 200;

/// Why an operation failed, after any retries.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The server answered with an error.
    #[error("{0}")]
    Rejected(Rejection),
    /// The server did not answer.
    #[error("the connection to {server} failed: {cause}")]
    Connection {
        /// Its host and port.
        server: String,
        /// From the resolver, TCP or TLS.
        cause: String,
    },
    /// The answer is not what S3 specifies.
    #[error("unexpected response from the S3 server: {0}")]
    Protocol(String),
    /// The client cannot be created.
    #[error("cannot set up the S3 client: {0}")]
    Setup(String),
    /// The object is no longer the one that was opened.
    #[error("the object was replaced while it was read")]
    Replaced,
    /// The server completed an upload, but has something else under its name.
    #[error("the stored object differs from the upload; another client may have replaced it")]
    Mismatch,
    /// An upload or a listing is too large.
    #[error("more than the limit of {0} {1}")]
    Limit(usize, &'static str),
    /// See [`crate::CancelOnDrop`].
    #[error("interrupted")]
    Cancelled,
}

impl Error {
    pub(crate) fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Rejected(rejection) => Some(rejection.status),
            _ => None,
        }
    }

    /// Whether the credentials are valid but lack a permission.
    pub fn is_access_denied(&self) -> bool {
        matches!(self, Self::Rejected(rejection) if rejection.code.as_deref() == Some("AccessDenied"))
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}

impl From<object_store::Error> for Error {
    fn from(error: object_store::Error) -> Self {
        if let Some(from_transport) = causes(&error).find_map(|cause| cause.downcast_ref::<Self>()) {
            return from_transport.clone();
        }
        // Completing an upload can fail with the status 200.
        Self::Protocol(error_code(&error.to_string()).unwrap_or_else(|| root_cause(&error)))
    }
}

type Cause = dyn std::error::Error + 'static;

fn causes(error: &Cause) -> impl Iterator<Item = &Cause> {
    std::iter::successors(Some(error), |&cause| cause.source())
}

/// The innermost message, up to any document that it quotes.
pub(crate) fn root_cause(error: &Cause) -> String {
    let text = causes(error).last().unwrap_or(error).to_string();
    text.chars().take_while(|c| *c != '<' && !c.is_control()).take(MAX_CAUSE_CHARS).collect()
}

fn error_code(document: &str) -> Option<String> {
    let (_, rest) = document.split_once("<Code>")?;
    let (code, _) = rest.split_once("</Code>")?;
    let is_code = code.len() <= MAX_CODE_BYTES && code.chars().all(|c| c.is_ascii_alphanumeric());
    is_code.then(|| code.to_owned())
}

/// An error response.
#[derive(Debug, Clone)]
pub struct Rejection {
    server: String,
    status: StatusCode,
    code: Option<String>,
    bucket_region: Option<Region>,
}

impl Rejection {
    pub(crate) fn new(server: String, status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Self {
        let bucket_region = headers.get("x-amz-bucket-region").and_then(|value| value.to_str().ok()?.parse().ok());
        Self { server, status, code: error_code(&String::from_utf8_lossy(body)), bucket_region }
    }

    pub(crate) fn is_temporary(&self) -> bool {
        matches!(self.status.as_u16(), 408 | 429 | 500 | 502..=504) || self.code.as_deref() == Some("RequestTimeout")
    }

    fn explanation(&self) -> Option<&'static str> {
        Some(match self.code.as_deref().unwrap_or_default() {
            "NoSuchBucket" => "the bucket does not exist",
            "NoSuchKey" => "the object does not exist",
            "NoSuchUpload" => "the upload was aborted on the server",
            "InvalidAccessKeyId" => "the access key ID is unknown",
            "SignatureDoesNotMatch" => "the secret access key is wrong",
            "ExpiredToken" | "InvalidToken" => "the session token is invalid or has expired",
            "AccessDenied" => "the credentials do not allow this",
            "RequestTimeTooSkewed" => "this machine's clock differs too much from the server's",
            "InvalidObjectState" => "the object is archived and must be retrieved first",
            "AuthorizationHeaderMalformed" => "check the region",
            _ if self.status.is_redirection() => "check the region and the endpoint",
            _ => return None,
        })
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.code {
            Some(code) => write!(f, "{} answered {} {code}", self.server, self.status.as_u16())?,
            None => write!(f, "{} answered {}", self.server, self.status)?,
        }
        if let Some(explanation) = self.explanation() {
            write!(f, ": {explanation}")?;
        }
        match &self.bucket_region {
            Some(region) => write!(f, " (the bucket is in {region})"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_code_of_an_error_document_is_shown() {
        let document = "<Error><Code>InvalidToken</Code><Message>hunter2</Message><Token-0>hunter2</Token-0></Error>";
        let rejection = Rejection::new("s3".into(), StatusCode::BAD_REQUEST, &HeaderMap::new(), document.as_bytes());
        assert_eq!(rejection.to_string(), "s3 answered 400 InvalidToken: the session token is invalid or has expired");
        for text in [document, "bad: <html>hunter2", "<Code>\x1b[2J hunter2</Code>"] {
            let error = Error::from(object_store::Error::Generic { store: "S3", source: text.into() });
            assert!(!format!("{error} {error:?}").contains("hunter2"), "{error}");
        }
    }
}
