//! What a registry's answer means to the person who wants the image: who was refused, what is not
//! there, and what to do next. Pure.

use oci_client::errors::{OciDistributionError, OciEnvelope, OciErrorCode};
use rustls::InvalidMessage;

use crate::{Auth, ImageError};

/// Of a registry's or token server's words this much is quoted: they may be a web page.
const QUOTE_MAX_CHARS: usize = 200;

/// Why a registry did not deliver an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RegistryFailure {
    /// It wants credentials, or other ones.
    Credentials,
    /// It has no such repository or tag.
    Missing,
    /// It has the image only for other platforms.
    Platform,
    /// It does not use TLS.
    PlainHttp,
    /// Its certificate is not trusted.
    Certificate,
    /// Its rate limit refuses the download of something that the node lacks.
    DownloadLimited,
    /// Its rate limit does not even let the node learn what the name stands for.
    LookupLimited,
    /// It is unreachable, or reported another error.
    Other,
}

impl RegistryFailure {
    /// Whether it says nothing against the image, the credentials or the node's settings.
    #[must_use]
    pub fn is_outage(self) -> bool {
        matches!(self, Self::DownloadLimited | Self::LookupLimited | Self::Other)
    }
}

impl ImageError {
    /// `None` if the error is not a registry's.
    #[must_use]
    pub fn registry_failure(&self) -> Option<RegistryFailure> {
        match self {
            Self::Refused { .. } => Some(RegistryFailure::Credentials),
            Self::Registry { failure, .. } => Some(*failure),
            _ => None,
        }
    }

    pub(crate) fn with_failure(mut self, new: RegistryFailure) -> Self {
        if let Self::Registry { failure, .. } = &mut self {
            *failure = new;
        }
        self
    }
}

/// The error of pulling `name` from `registry` as `auth`.
pub(crate) fn explain(name: &str, registry: &str, auth: &Auth, error: &OciDistributionError) -> ImageError {
    let (name, registry) = (name.to_owned(), registry.to_owned());
    let words = quote(error);
    let kind = kind(error);
    let reason = match (kind, auth) {
        (RegistryFailure::Credentials, Auth::Basic { user, .. }) => {
            format!("it refused user {user:?} ({words}): correct the Secret that imagePullSecrets names")
        }
        (RegistryFailure::Credentials, Auth::Anonymous) => {
            format!(
                "it asks for credentials ({words}): name a Secret of type kubernetes.io/dockerconfigjson for it in \
                 the Pod's imagePullSecrets, or correct the image's name"
            )
        }
        (RegistryFailure::Missing, _) => {
            format!("it has no such image ({words}): correct its name or tag")
        }
        (RegistryFailure::Platform, _) => {
            format!("its index has no image for linux/{}", crate::platform::native())
        }
        (RegistryFailure::PlainHttp, _) => {
            format!(
                "it speaks plain HTTP, not TLS: if that is meant, name {registry} in insecure_registries \
                 of this node's node.json (--insecure-registries of init and join)"
            )
        }
        (RegistryFailure::Certificate, _) => {
            format!(
                "{words}; to trust a private CA or a self-signed certificate, set ca_file in this \
                 node's registries.json"
            )
        }
        (RegistryFailure::Other, _) if is_unreachable(error) && crate::relay::is_offline_lab() => {
            format!("{words}; this lab is offline, so use `trellis image import` for images from outside it")
        }
        (RegistryFailure::DownloadLimited | RegistryFailure::LookupLimited | RegistryFailure::Other, _) => words,
    };
    match kind {
        RegistryFailure::Credentials => ImageError::Refused { name, registry, reason },
        failure => ImageError::Registry { name, registry, failure, reason },
    }
}

fn is_unreachable(error: &OciDistributionError) -> bool {
    matches!(error, OciDistributionError::RequestError(error) if error.is_connect())
}

/// What it means that a token server answers with this code. A busy or broken one says nothing about
/// the credentials.
pub(crate) fn no_token(code: u16, body: String) -> OciDistributionError {
    match code {
        400 | 401 | 403 => OciDistributionError::AuthenticationFailure(body),
        // Not a ServerError: a 404 of the registry's own means that the image is not there.
        _ => OciDistributionError::GenericError(Some(format!("HTTP {code}: {}", token_server(&body)))),
    }
}

fn kind(error: &OciDistributionError) -> RegistryFailure {
    use OciDistributionError as E;
    match error {
        E::AuthenticationFailure(_) | E::UnauthorizedError { .. } | E::ServerError { code: 401 | 403, .. } => {
            RegistryFailure::Credentials
        }
        E::RegistryError { envelope, .. } if has(envelope, is_credentials) => RegistryFailure::Credentials,
        E::RegistryError { envelope, .. } if has(envelope, is_missing) => RegistryFailure::Missing,
        E::ServerError { code: 404, .. } => RegistryFailure::Missing,
        // An index without an entry for this node.
        E::ImageManifestNotFoundError(_) => RegistryFailure::Platform,
        other => match tls_error(other) {
            Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => RegistryFailure::PlainHttp,
            Some(rustls::Error::InvalidCertificate(_)) => RegistryFailure::Certificate,
            _ => RegistryFailure::Other,
        },
    }
}

fn tls_error<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a rustls::Error> {
    if let Some(found) = error.downcast_ref() {
        return Some(found);
    }
    // The `source` of an I/O error skips the error that it wraps.
    match error.downcast_ref::<std::io::Error>() {
        Some(wrapper) => tls_error(wrapper.get_ref()?),
        None => tls_error(error.source()?),
    }
}

fn has(envelope: &OciEnvelope, which: fn(&OciErrorCode) -> bool) -> bool {
    envelope.errors.iter().any(|e| which(&e.code))
}

fn is_credentials(code: &OciErrorCode) -> bool {
    matches!(code, OciErrorCode::Unauthorized | OciErrorCode::Denied)
}

fn is_missing(code: &OciErrorCode) -> bool {
    matches!(
        code,
        OciErrorCode::ManifestUnknown
            | OciErrorCode::NameUnknown
            | OciErrorCode::NotFound
            | OciErrorCode::BlobUnknown
            | OciErrorCode::ManifestBlobUnknown
    )
}

/// The registry's own words where it gave some; otherwise the error with its sources.
fn quote(error: &OciDistributionError) -> String {
    use OciDistributionError as E;
    let text = match error {
        E::UnauthorizedError { .. } => "HTTP 401".to_owned(),
        E::AuthenticationFailure(body) => token_server(body),
        E::GenericError(Some(text)) => text.clone(),
        E::ServerError { code, message, .. } if message.trim().is_empty() => format!("HTTP {code}"),
        E::ServerError { code, message, .. } => format!("HTTP {code}: {}", message.trim()),
        E::RegistryError { envelope, .. } => {
            let said = envelope.errors.iter().map(|e| match e.message.as_str() {
                "" => format!("{:?}", e.code),
                message => message.to_owned(),
            });
            said.collect::<Vec<_>>().join("; ")
        }
        // rustls prints this one with Debug.
        other if chain(other).contains("CaUsedAsEndEntity") => "the certificate is self-signed".to_owned(),
        other => chain(other),
    };
    let text = redact_urls(&text);
    let line: Vec<&str> = text.split_whitespace().collect();
    let line = line.join(" ");
    match line.char_indices().nth(QUOTE_MAX_CHARS) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}

/// `{"details": "…"}` (Docker Hub), `{"errors": [{"message": "…"}]}` (the specification), or text.
fn token_server(body: &str) -> String {
    let json: serde_json::Value = serde_json::from_str(body).unwrap_or_default();
    let said = [&json["details"], &json["errors"][0]["message"], &json["message"], &json["error"]];
    match said.iter().find_map(|v| v.as_str()) {
        Some(text) => format!("the token server says: {text}"),
        None if body.trim().is_empty() => "the token server gave no token".to_owned(),
        None => format!("the token server says: {body}"),
    }
}

/// reqwest says only "error sending request"; the reason is further down.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        let more = inner.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        source = inner.source();
    }
    redact_urls(&text)
}

/// Shortens every URL to its scheme and host. The path or query of a download may be a signature that grants access.
fn redact_urls(mut rest: &str) -> String {
    let mut text = String::new();
    while let Some((before, after)) = rest.split_once("://") {
        let word = after.split(char::is_whitespace).next().unwrap_or_default();
        let url = word.trim_end_matches([')', '"', '\'', ':', ',', ';', '.']);
        let authority = url.split(['/', '?', '#']).next().unwrap_or_default();
        let host = authority.rsplit('@').next().unwrap_or_default();
        text.extend([before, "://", host]);
        rest = &after[url.len()..];
    }
    text + rest
}

/// The failure of a host that a registry redirected to. Only error codes are quoted, because object stores repeat the
/// signed request in their messages.
pub(crate) fn redirect_failed(host: &str, status: u16, body: &str) -> OciDistributionError {
    if let Ok(mut envelope) = serde_json::from_str::<OciEnvelope>(body)
        && !envelope.errors.is_empty()
        && status < 500
    {
        for error in &mut envelope.errors {
            (error.message, error.detail) = (format!("{:?} from {host}", error.code), serde_json::Value::Null);
        }
        return OciDistributionError::RegistryError { envelope, url: host.to_owned() };
    }
    let code = body.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>"));
    let code = code.filter(|(code, _)| code.len() <= 64 && code.bytes().all(|b| b.is_ascii_alphabetic()));
    let code = code.map(|(code, _)| format!(" ({code})")).unwrap_or_default();
    OciDistributionError::GenericError(Some(format!("it redirects to {host}, which answers HTTP {status}{code}")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn bob() -> Auth {
        Auth::Basic { user: "bob".to_owned(), password: "hush".to_owned() }
    }

    fn said(auth: &Auth, error: &OciDistributionError) -> ImageError {
        explain("r:5000/a:1", "r:5000", auth, error)
    }

    #[test]
    fn a_refusal_names_image_registry_user_and_never_the_password() {
        let error = OciDistributionError::UnauthorizedError { url: "http://r:5000/v2/a/manifests/1".to_owned() };
        let text = said(&bob(), &error).to_string();
        assert!(matches!(said(&bob(), &error), ImageError::Refused { .. }));
        for part in ["\"r:5000/a:1\"", "registry r:5000", "\"bob\"", "401", "imagePullSecrets"] {
            assert!(text.contains(part), "{part} not in {text}");
        }
        assert!(!text.contains("hush"));
        let text = said(&Auth::Anonymous, &error).to_string();
        assert!(text.contains("asks for credentials") && text.contains("dockerconfigjson"), "{text}");
    }

    #[test]
    fn only_hosts_and_error_codes_are_shown_of_signed_requests() {
        let text = "for url (https://u:hush@cdn.test:8/hush?a=(hush)): refused, \"http://b.test?hush\"";
        assert_eq!(redact_urls(text), "for url (https://cdn.test:8)): refused, \"http://b.test\"");
        for (body, shown) in [
            ("<Code>SignatureDoesNotMatch</Code><SignatureProvided>hush", "HTTP 403 (SignatureDoesNotMatch)"),
            ("cannot GET /blob?signature=hush", "answers HTTP 403"),
            (r#"{"errors": [{"code": "DENIED", "message": "hush", "detail": "hush"}]}"#, "Denied from"),
        ] {
            let error = redirect_failed("https://cdn.test", 403, body);
            let text = said(&bob(), &error).to_string();
            assert!(text.contains(shown) && text.contains("https://cdn.test"), "{text}");
            assert!(!format!("{text} {error:?}").contains("hush"), "{text}");
        }
    }

    #[test]
    fn token_servers_are_quoted_and_bounded() {
        for (body, want) in [
            (r#"{"details":"incorrect username or password"}"#, "says: incorrect username or password"),
            (r#"{"errors":[{"code":"X","message":"no"}]}"#, "says: no"),
            ("<html>\n teapot</html>", "says: <html> teapot</html>"),
            ("", "gave no token"),
        ] {
            let text = said(&bob(), &OciDistributionError::AuthenticationFailure(body.to_owned())).to_string();
            assert!(text.contains(want), "{text}");
        }
        let page = OciDistributionError::AuthenticationFailure("é".repeat(100_000));
        assert!(said(&bob(), &page).to_string().len() < 1000);
    }

    #[test]
    fn only_a_token_server_that_refuses_speaks_of_credentials() {
        for code in [400, 401, 403] {
            let refused = said(&bob(), &no_token(code, r#"{"message": "who?"}"#.to_owned()));
            assert!(matches!(refused, ImageError::Refused { .. }), "{refused}");
        }
        for code in [404, 429, 500, 503] {
            let failed = said(&bob(), &no_token(code, r#"{"message": "slowly"}"#.to_owned()));
            assert!(matches!(failed, ImageError::Registry { .. }), "{failed}");
            let words = format!("registry r:5000: HTTP {code}: the token server says: slowly");
            assert!(failed.to_string().ends_with(&words), "{failed}");
        }
    }

    #[test]
    fn what_is_missing_is_told_from_what_is_forbidden() {
        let registry = |code: &str| {
            let envelope =
                serde_json::from_value(serde_json::json!({"errors": [{"code": code, "message": "words"}]})).unwrap();
            OciDistributionError::RegistryError { envelope, url: "u".to_owned() }
        };
        assert!(matches!(said(&bob(), &registry("DENIED")), ImageError::Refused { .. }));
        let missing = said(&bob(), &registry("MANIFEST_UNKNOWN"));
        assert_eq!(missing.registry_failure(), Some(RegistryFailure::Missing));
        assert!(missing.to_string().contains("no such image (words)"), "{missing}");
        let platform = OciDistributionError::ImageManifestNotFoundError("no entry matching platform".to_owned());
        assert_eq!(said(&bob(), &platform).registry_failure(), Some(RegistryFailure::Platform));
        assert!(said(&bob(), &platform).to_string().contains("index has no image"));
        assert!(said(&bob(), &registry("TOOMANYREQUESTS")).to_string().ends_with("words"));
    }
}
