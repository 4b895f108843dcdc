//! The URL of a request. Its host is matched against objects, and never resolved or dialed.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

const MAX_BYTES: usize = 2048;

/// An `http` or `https` URL.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Url {
    pub(crate) is_https: bool,
    /// An IPv6 address is in its canonical form, without brackets.
    pub(crate) host: String,
    /// `None` for the scheme's default.
    pub(crate) port: Option<u16>,
    pub(crate) path: String,
}

/// Why a text is not a [`Url`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UrlError {
    /// It exceeds the limit.
    #[error("the URL is longer than {MAX_BYTES} bytes")]
    TooLong,
    /// It has another scheme, no host, a bad port or a character that needs escaping.
    #[error("invalid URL: write http://HOST[:PORT][/PATH] or https://HOST[:PORT][/PATH]")]
    Malformed,
    /// It has a user name or password.
    #[error("remove the user name and password from the URL: test requests carry no credentials")]
    Credentials,
}

impl FromStr for Url {
    type Err = UrlError;

    /// Drops the query, which may hold a token.
    fn from_str(text: &str) -> Result<Self, UrlError> {
        if text.len() > MAX_BYTES {
            return Err(UrlError::TooLong);
        }
        let uri: http::Uri = text.parse().map_err(|_| UrlError::Malformed)?;
        let (Some(scheme @ ("http" | "https")), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
            return Err(UrlError::Malformed);
        };
        if authority.as_str().contains('@') {
            return Err(UrlError::Credentials);
        }
        let host = match authority.host().strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(literal) => literal.parse::<Ipv6Addr>().map_err(|_| UrlError::Malformed)?.to_string(),
            None => authority.host().trim_end_matches('.').to_ascii_lowercase(),
        };
        let port = authority.port_u16().filter(|port| *port != 0);
        if host.is_empty() || (port.is_none() && authority.as_str() != authority.host()) {
            return Err(UrlError::Malformed);
        }
        let url = Self { is_https: scheme == "https", host, port: None, path: uri.path().to_owned() };
        Ok(Self { port: port.filter(|port| *port != url.port()), ..url })
    }
}

impl Url {
    pub(crate) fn port(&self) -> u16 {
        self.port.unwrap_or(if self.is_https { 443 } else { 80 })
    }

    pub(crate) fn scheme(&self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }

    pub(crate) fn authority(&self) -> String {
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        self.port.map_or(host.clone(), |port| format!("{host}:{port}"))
    }

    pub(crate) fn with_other_scheme(&self) -> Self {
        Self { is_https: !self.is_https, port: None, ..self.clone() }
    }

    /// Resolves an absolute URL or an absolute path.
    pub(crate) fn join(&self, link: &str) -> Option<Self> {
        if link.starts_with('/') && !link.starts_with("//") {
            return format!("{}://{}{link}", self.scheme(), self.authority()).parse().ok();
        }
        link.parse().ok()
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}{}", self.scheme(), self.authority(), self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_normalized_or_refused() {
        let read = |text: &str| text.parse::<Url>().map(|url| url.to_string());
        assert_eq!(read("https://Shop.Test.:443?token=1").as_deref(), Ok("https://shop.test/"));
        assert_eq!(read("http://web:8080/a#b").as_deref(), Ok("http://web:8080/a"));
        assert_eq!(read("http://[FD43:0::5]:8080").as_deref(), Ok("http://[fd43::5]:8080/"));
        for text in
            ["http://[web]", "ftp://a", "http://", "http://a:0", "http://a:70000", "http://a/b c", "http://a/\r\nX: y"]
        {
            assert_eq!(read(text), Err(UrlError::Malformed), "{text}");
        }
        assert_eq!(read("http://ann:secret@a"), Err(UrlError::Credentials));
        assert_eq!(read(&format!("http://a/{}", "b".repeat(MAX_BYTES))), Err(UrlError::TooLong));
    }
}
