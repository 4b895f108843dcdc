//! Absolute URLs and paths as Go reads them. The `url` crate normalizes them: it drops a default port, for example.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

/// What is escaped in a path.
const PATH: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'$')
    .remove(b'&')
    .remove(b'+')
    .remove(b',')
    .remove(b'/')
    .remove(b':')
    .remove(b';')
    .remove(b'=')
    .remove(b'@');

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    #[error("invalid URI for request")]
    Relative,
    #[error("invalid control character in URL")]
    ControlCharacter,
    #[error("invalid userinfo")]
    UserInfo,
    #[error("invalid host")]
    Host,
    #[error("invalid port after host")]
    Port,
    #[error("invalid URL escape")]
    Escape,
}

/// The parts of a URL, as they are written.
#[derive(Debug, Default)]
pub struct Url<'t> {
    pub scheme: &'t str,
    /// With the port and the brackets of an IPv6 address.
    pub host: &'t str,
    pub hostname: &'t str,
    pub port: &'t str,
    path: &'t str,
    query: &'t str,
}

fn has_valid_escapes(text: &str) -> bool {
    let is_escape = |after: &str| after.as_bytes().get(..2).is_some_and(|hex| hex.iter().all(u8::is_ascii_hexdigit));
    text.split('%').skip(1).all(is_escape)
}

fn consists_of(text: &str, punctuation: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

impl<'t> Url<'t> {
    pub fn parse(text: &'t str) -> Result<Self, UrlError> {
        if text.contains(|c: char| c.is_ascii_control()) {
            return Err(UrlError::ControlCharacter);
        }
        let is_scheme = |name: &str| name.starts_with(|c: char| c.is_ascii_alphabetic()) && consists_of(name, "+-.");
        let (scheme, rest) = text.split_once(':').filter(|(name, _)| is_scheme(name)).unwrap_or(("", text));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let query = if rest.contains('#') { "" } else { query.split('#').next().unwrap_or_default() };
        let mut url = Self { scheme, query, ..Self::default() };
        if !rest.starts_with('/') {
            // Such as `mailto:user@example.com`.
            return if scheme.is_empty() && text != "*" { Err(UrlError::Relative) } else { Ok(url) };
        }
        let mut path = rest;
        if let Some(after) = rest.strip_prefix("//").filter(|_| !scheme.is_empty()) {
            let authority;
            (authority, path) = after.split_at(after.find('/').unwrap_or(after.len()));
            url.set_authority(authority)?;
        }
        url.path = path.split('#').next().unwrap_or_default();
        if has_valid_escapes(rest) { Ok(url) } else { Err(UrlError::Escape) }
    }

    fn set_authority(&mut self, authority: &'t str) -> Result<(), UrlError> {
        let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        if !consists_of(user, "-._:~!$&'()*+,;=%@") {
            return Err(UrlError::UserInfo);
        }
        let (hostname, port) = match host.strip_prefix('[') {
            Some(bracketed) => {
                let (address, after) = bracketed.rsplit_once(']').ok_or(UrlError::Host)?;
                let without_zone = address.split("%25").next().unwrap_or_default();
                without_zone.parse::<std::net::Ipv6Addr>().map_err(|_| UrlError::Host)?;
                (address, if after.is_empty() { after } else { after.strip_prefix(':').ok_or(UrlError::Port)? })
            }
            None => host.rsplit_once(':').unwrap_or((host, "")),
        };
        if !port.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(UrlError::Port);
        }
        if hostname.contains([' ', '#', '\\', '^', '`', '{', '|', '}']) {
            return Err(UrlError::Host);
        }
        (self.host, self.hostname, self.port) = (host, hostname, port);
        Ok(())
    }

    pub(crate) fn escaped_path(&self) -> Cow<'t, str> {
        if consists_of(self.path, "-_.~$&+,/:;=@!'()*[]%") {
            return self.path.into();
        }
        percent_encode(&percent_decode_str(self.path).collect::<Vec<u8>>(), PATH).to_string().into()
    }

    /// The decoded names and values. Malformed pairs are skipped.
    pub(crate) fn query_pairs(&self) -> impl Iterator<Item = (String, String)> + use<'t> {
        let decode = |text: &str| percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned();
        let pairs =
            self.query.split('&').filter(|pair| !pair.is_empty() && !pair.contains(';') && has_valid_escapes(pair));
        pairs
            .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
            .map(move |(name, value)| (decode(name), decode(value)))
    }
}
