//! Errors. None of them quotes a token or a secret.

use crate::provider::{MAX_RESPONSE_BYTES, TIMEOUT};
use crate::token::MAX_TOKEN_BYTES;

/// Why a request to the provider failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs)]
pub enum ProviderError {
    #[error("the issuer's CA bundle has no valid PEM certificate")]
    InvalidCa,
    #[error("{0:?} is not an https URL")]
    NotHttps(String),
    #[error("cannot reach {url}: {cause}")]
    Connection { url: String, cause: String },
    #[error("{0} did not answer within {seconds} s", seconds = TIMEOUT.as_secs())]
    Timeout(String),
    #[error("the response of {0} is larger than the limit of {MAX_RESPONSE_BYTES} bytes")]
    TooLarge(String),
    #[error("{url} answered with HTTP status {status}")]
    Status { url: String, status: u16 },
    #[error("the response of {url} is not valid: {cause}")]
    Malformed { url: String, cause: String },
    #[error("the issuer URL is {configured:?}, but the provider calls itself {reported:?}; they must match exactly")]
    OtherIssuer { configured: String, reported: String },
    #[error("the provider's discovery document has no {0}")]
    NoEndpoint(&'static str),
    /// An OAuth error response.
    #[error("the provider refused the request with {code:?}: {description:?}")]
    Refused { code: String, description: String },
}

/// Why an ID token is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs)]
pub enum InvalidToken {
    #[error("it is longer than the limit of {MAX_TOKEN_BYTES} bytes")]
    TooLong,
    #[error("it is not a JSON Web Token")]
    Malformed,
    #[error("its claim {0:?} is missing or has the wrong type")]
    Claim(&'static str),
    #[error("it is from another issuer")]
    Issuer,
    #[error("its audience is not the client ID")]
    Audience,
    #[error("it has expired")]
    Expired,
    #[error("it is not valid yet; check the clocks")]
    NotValidYet,
    #[error("its algorithm must be RS256, RS384, RS512, PS256, PS384, PS512, ES256 or ES384")]
    Algorithm,
    #[error("its header has a critical extension")]
    CriticalExtension,
    #[error("none of the issuer's keys has signed it")]
    Signature,
    #[error("its nonce is not that of this login")]
    Nonce,
}

/// The error of [`Verifier::verify`](crate::Verifier::verify).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum VerifyError {
    /// The token is bad.
    #[error(transparent)]
    Invalid(#[from] InvalidToken),
    /// The token may be good.
    #[error("cannot fetch the keys of the OpenID Connect issuer: {0}")]
    Unavailable(#[from] ProviderError),
}

/// Shortens a provider's text for a message.
pub(crate) fn excerpt(text: &str) -> String {
    text.chars().take(300).collect()
}
