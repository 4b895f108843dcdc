//! Addresses in S3. None of them can hold credentials, so they are safe to store and to log.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

/// How a [`Url`] begins.
pub(crate) const SCHEME: &str = "s3://";
/// S3 allows 1024 bytes. The rest is left for the names of scheduled backups.
const MAX_KEY_BYTES: usize = 900;
const MAX_ENDPOINT_BYTES: usize = 512;

/// Why an address was rejected. The messages do not quote it, because it may contain a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidAddress {
    /// Not an `s3://` URL.
    #[error("the only supported kind of URL is s3://BUCKET/PATH")]
    Scheme,
    /// Has user information or a query.
    #[error("the URL must not contain credentials or a query")]
    Credentials,
    /// The bucket's name is missing or malformed.
    #[error("the bucket in s3://BUCKET/PATH must have 3 to 63 letters, digits, '.', '-' or '_'")]
    Bucket,
    /// The path is too long, or a server could normalize it to another one.
    #[error(
        "the path in s3://BUCKET/PATH must have at most {MAX_KEY_BYTES} bytes, no control characters, and no empty, '.' \
         or '..' segment"
    )]
    Key,
    /// Not an HTTP URL.
    #[error("the endpoint must be https://HOST[:PORT] or http://HOST[:PORT], of at most {MAX_ENDPOINT_BYTES} bytes")]
    Endpoint,
    /// Cannot be part of a host name.
    #[error("the region must have 1 to 63 letters, digits, '-' or '_'")]
    Region,
}

/// `s3://BUCKET/PATH`: an object, or a prefix of objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Url {
    bucket: String,
    key: String,
}

impl Url {
    /// The name of the bucket.
    pub fn bucket(&self) -> &str {
        &self.bucket
    }

    /// The path, without a leading or trailing slash. Empty for a whole bucket.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// The object `name` under this prefix.
    #[must_use]
    pub fn join(&self, name: &str) -> Self {
        let key = if self.key.is_empty() { name.to_owned() } else { format!("{}/{name}", self.key) };
        Self { bucket: self.bucket.clone(), key }
    }
}

impl FromStr for Url {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        let rest = text.strip_prefix(SCHEME).ok_or(InvalidAddress::Scheme)?;
        let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
        let is_bucket = (3..=63).contains(&bucket.len()) && is_alphanumeric_or(bucket, ".-_");
        if rest.contains('?') || (!is_bucket && rest.contains('@')) {
            return Err(InvalidAddress::Credentials);
        }
        if !is_bucket {
            return Err(InvalidAddress::Bucket);
        }
        let is_ambiguous = path.split_terminator('/').any(|segment| matches!(segment, "" | "." | ".."));
        if is_ambiguous || path.len() > MAX_KEY_BYTES || path.contains(char::is_control) {
            return Err(InvalidAddress::Key);
        }
        Ok(Self { bucket: bucket.to_owned(), key: path.trim_end_matches('/').to_owned() })
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}", self.bucket, self.key)
    }
}

/// The base URL of an S3-compatible server, without a trailing slash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint(String);

impl FromStr for Endpoint {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        if may_hold_credentials(text) {
            return Err(InvalidAddress::Credentials);
        }
        let Some(("http" | "https", rest)) = text.split_once("://") else { return Err(InvalidAddress::Endpoint) };
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let host = match authority.rsplit_once(':') {
            Some((host, port)) if is_alphanumeric_or(port, "") && port.parse::<u16>().is_ok() => host,
            _ => authority,
        };
        let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(address) => address.parse::<Ipv6Addr>().is_ok(),
            None => !host.is_empty() && is_alphanumeric_or(host, ".-_"),
        };
        if !is_host || !is_alphanumeric_or(path, "/.-_") || text.len() > MAX_ENDPOINT_BYTES {
            return Err(InvalidAddress::Endpoint);
        }
        Ok(Self(text.trim_end_matches('/').to_owned()))
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The region for which requests are signed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Region(String);

impl Region {
    /// What servers without regions accept.
    pub const DEFAULT: &'static str = "us-east-1";
}

impl Default for Region {
    fn default() -> Self {
        Self(Self::DEFAULT.to_owned())
    }
}

impl FromStr for Region {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        let is_valid = (1..=63).contains(&text.len()) && is_alphanumeric_or(text, "-_");
        if is_valid { Ok(Self(text.to_owned())) } else { Err(InvalidAddress::Region) }
    }
}

impl fmt::Display for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Whether a rejected value looks like a URL with a password or a signature, and so must not be quoted.
pub(crate) fn may_hold_credentials(text: &str) -> bool {
    text.contains(':') && text.contains(['@', '?'])
}

fn is_alphanumeric_or(text: &str, others: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_url_names_exactly_one_key() {
        for (text, key) in [("s3://abc", "x"), ("s3://abc/", "x"), ("s3://abc/a b/%41@é/", "a b/%41@é/x")] {
            let url = text.parse::<Url>().unwrap().join("x");
            assert_eq!((url.bucket(), url.key()), ("abc", key));
            assert_eq!(url.to_string().parse(), Ok(url));
        }
        for (text, why) in [
            ("gs://abc/x", InvalidAddress::Scheme),
            ("s3://", InvalidAddress::Bucket),
            ("s3://host:9000/abc/x", InvalidAddress::Bucket),
            ("s3://id:sec/ret@abc/x", InvalidAddress::Credentials),
            ("s3://abc/x?secret=1", InvalidAddress::Credentials),
            ("s3://abc//", InvalidAddress::Key),
            ("s3://abc/../other/x", InvalidAddress::Key),
            ("s3://abc/x\n", InvalidAddress::Key),
            (&format!("s3://abc/{}", "x".repeat(901)), InvalidAddress::Key),
        ] {
            assert_eq!(text.parse::<Url>(), Err(why), "{text}");
        }
    }

    #[test]
    fn endpoints_and_regions_are_checked() {
        for text in ["https://s3.example", "http://10.0.0.1:9000", "http://[::1]", "https://[::1]:1/storage/v1"] {
            assert_eq!(format!("{text}/").parse::<Endpoint>().unwrap().to_string(), text);
        }
        for text in ["", "host:9000", "ftp://host", "http://", "http://host:99999", "http://a b", "http://host/#x"] {
            assert_eq!(text.parse::<Endpoint>(), Err(InvalidAddress::Endpoint), "{text}");
        }
        assert_eq!("https://id:secret@host".parse::<Endpoint>(), Err(InvalidAddress::Credentials));
        assert_eq!("other.example/".parse::<Region>(), Err(InvalidAddress::Region));
    }
}
