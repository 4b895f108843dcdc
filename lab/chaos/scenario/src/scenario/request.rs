//! What a check sends, and to which address.

use std::{collections::BTreeMap, fmt, net::Ipv4Addr};

use hyper::Uri;
use serde::{Deserialize, Serialize};

/// A request or a TCP connection to an address in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub host: String,
    pub port: u16,
    pub http: Option<Http>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Http {
    pub protocol: Protocol,
    pub tls: Option<Trust>,
    /// For gRPC, a slash and the name of the service.
    pub path: String,
    /// Without it, GET.
    pub method: Option<String>,
    pub headers: BTreeMap<String, String>,
    /// The runner adds them to `headers`.
    #[serde(skip)]
    pub variable_headers: Box<[(String, super::Variable)]>,
    pub body: Option<String>,
    /// Without it, 200 to 399 are successes.
    pub status: Option<u16>,
    pub redirect: Option<Redirect>,
    pub contains: Option<String>,
    pub keep_alive: bool,
    /// Set for a request from a HAR file. It follows the path, and is never printed.
    pub recorded_query: Option<String>,
}

/// What a check expects of the response's `Location`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "`redirect` must be a path, true or false")]
pub enum Redirect {
    /// Whether there is one.
    Any(bool),
    /// Its path, without the query.
    To(String),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocol {
    #[default]
    Http,
    /// The health service.
    Grpc,
    WebSocket,
}

/// Which certificates the server may present.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Trust {
    /// In PEM.
    Bundle(Box<str>),
    Any,
}

/// Why a URL or an address cannot be checked.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid {what} {text:?}: {why}")]
pub struct AddressError {
    what: &'static str,
    text: String,
    why: String,
}

impl AddressError {
    fn new(what: &'static str, text: &str, why: impl ToString) -> Self {
        Self { what, text: text.chars().take(200).collect(), why: why.to_string() }
    }
}

impl Protocol {
    /// With TLS, an `s` follows.
    fn scheme(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Grpc => "grpc",
            Self::WebSocket => "ws",
        }
    }
}

impl Http {
    fn default_port(&self) -> u16 {
        if self.tls.is_some() { 443 } else { 80 }
    }

    pub fn host_header(&self) -> Option<&str> {
        self.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("host")).map(|(_, value)| value.as_str())
    }
}

impl Request {
    /// Parses `http://HOST[:PORT]/PATH`.
    pub fn http(url: &str) -> Result<Self, AddressError> {
        Self::url(Protocol::Http, url, None)
    }

    pub fn url(protocol: Protocol, url: &str, tls: Option<Trust>) -> Result<Self, AddressError> {
        let invalid = |why: &str| AddressError::new("URL", url, why);
        let is_bare = protocol == Protocol::Grpc && !url.contains("://");
        let full = if is_bare { format!("grpc://{url}") } else { url.to_owned() };
        let uri = full.parse::<Uri>().map_err(|error| invalid(&error.to_string()))?;
        let scheme = protocol.scheme();
        let suffix = uri.scheme_str().and_then(|given| given.strip_prefix(scheme));
        let authority = match (suffix, &tls, uri.authority()) {
            (Some(""), None, Some(authority)) | (Some("s"), Some(_), Some(authority)) => authority,
            (Some("s"), None, _) => return Err(invalid("TLS needs a [[check]] with ca = \"FILE\" or insecure = true")),
            (Some(""), Some(_), _) => return Err(invalid(&format!("`ca` and `insecure` apply only to {scheme}s://"))),
            _ => return Err(invalid(&format!("expected {scheme}://SERVICE.NAMESPACE[:PORT]/PATH"))),
        };
        let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let http = Http { protocol, tls, path: format!("{}{query}", uri.path()), ..Http::default() };
        let (host, port) = host_and_port(authority.as_str(), Some(http.default_port())).map_err(invalid)?;
        Ok(Self { host, port, http: Some(http) })
    }

    /// Parses `HOST:PORT`.
    pub fn tcp(address: &str) -> Result<Self, AddressError> {
        let (host, port) = host_and_port(address, None).map_err(|why| AddressError::new("address", address, why))?;
        Ok(Self { host, port, http: None })
    }

    pub fn authority(&self) -> String {
        let is_default = self.http.as_ref().is_some_and(|http| http.default_port() == self.port);
        if is_default { self.host.clone() } else { format!("{}:{}", self.host, self.port) }
    }

    /// The host by which an ingress controller chooses the certificate and the backend.
    pub fn server_name(&self) -> &str {
        let authority = self.http.as_ref().and_then(Http::host_header).unwrap_or(&self.host);
        authority.rsplit_once(':').map_or(authority, |(host, _)| host)
    }

    /// The names that a Pod in the namespace `default` would look up. None is outside the cluster's domain.
    pub fn dns_names(&self, domain: &str) -> Vec<String> {
        if self.host.parse::<Ipv4Addr>().is_ok() {
            return Vec::new();
        }
        if self.host.ends_with(&format!(".{domain}")) {
            return vec![self.host.clone()];
        }
        ["default.svc.", "svc.", ""].iter().map(|zone| format!("{}.{zone}{domain}", self.host)).collect()
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(http) = &self.http else { return write!(f, "tcp://{}", self.authority()) };
        let secure = if http.tls.is_some() { "s" } else { "" };
        write!(f, "{}{secure}://{}{}", http.protocol.scheme(), self.authority(), http.path)
    }
}

fn host_and_port(authority: &str, default_port: Option<u16>) -> Result<(String, u16), &'static str> {
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) => (host, port.parse().ok().filter(|port| *port > 0)),
        None => (authority, default_port),
    };
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let is_label =
        |label: &str| (1..=63).contains(&label.len()) && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    if host.len() > 200 || !host.split('.').all(is_label) {
        return Err("the host must be a DNS name or an IPv4 address");
    }
    Ok((host, port.ok_or("expected a port from 1 to 65535")?))
}
