//! Which calls a fault selects, and what it does to them.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use crate::faults::state::WHOLE;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rule {
    Http(HttpFault),
    Dns(DnsFault),
    /// Only counts requests and connection attempts, for a fault that sits at the server.
    Count,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpFault {
    /// `*` matches any text.
    pub path: Option<String>,
    pub method: Option<String>,
    /// In hundredths of a percent.
    pub share: u32,
    pub delay: Option<Duration>,
    /// Follows the delay.
    pub failure: Option<Failure>,
    /// The server handles the request, and the fault applies to its response.
    pub replies_only: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failure {
    Status(u16),
    GrpcStatus(u8),
    /// Resets the HTTP/1 connection or the HTTP/2 stream.
    Abort,
}

impl Failure {
    /// The status and the headers of its response, which has no body.
    pub(super) fn response(self) -> Option<(u16, Vec<(&'static str, String)>)> {
        let mut headers = vec![("x-trellis-fault", "injected".to_owned())];
        match self {
            Self::Abort => None,
            Self::Status(status) => Some((status, headers)),
            Self::GrpcStatus(code) => {
                headers.push(("content-type", "application/grpc".to_owned()));
                headers.push(("grpc-status", code.to_string()));
                headers.push(("grpc-message", "injected by a chaos test".to_owned()));
                Some((200, headers))
            }
        }
    }
}

impl HttpFault {
    pub(super) fn matches(&self, method: &str, path: &str) -> bool {
        self.method.as_ref().is_none_or(|own| own == method)
            && self.path.as_ref().is_none_or(|pattern| matches_pattern(pattern, path))
    }
}

/// Such as `HTTP 503 for 50% of POST /charge`.
impl fmt::Display for HttpFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut effects = Vec::from_iter(self.delay.map(|delay| format!("{delay:?} delay")));
        effects.extend(self.failure.map(|failure| match failure {
            Failure::Status(status) => format!("HTTP {status}"),
            Failure::GrpcStatus(code) => format!("gRPC {:?}", tonic::Code::from(i32::from(code))),
            Failure::Abort => "abort".to_owned(),
        }));
        write!(f, "{} for ", effects.join(" and "))?;
        if self.share < WHOLE {
            write!(f, "{}% of ", f64::from(self.share) / 100.0)?;
        }
        if self.replies_only {
            f.write_str("replies to ")?;
        }
        if let Some(method) = &self.method {
            write!(f, "{method} ")?;
        }
        f.write_str(self.path.as_deref().unwrap_or("requests"))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsFault {
    /// In lowercase, without a final dot. `*` matches any text. Empty for all names.
    pub names: Vec<String>,
    pub answer: DnsAnswer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "lowercase")]
pub enum DnsAnswer {
    #[serde(alias = "NXDOMAIN")]
    #[error("NXDOMAIN")]
    Nxdomain,
    #[serde(alias = "SERVFAIL")]
    #[error("SERVFAIL")]
    Servfail,
    #[error("timeout")]
    Timeout,
}

impl DnsFault {
    /// Whether `query` is one of the names, alone or with a search domain of a Pod in `namespace`.
    pub(super) fn matches(&self, query: &str, namespace: &str) -> bool {
        let query = query.trim_end_matches('.').to_ascii_lowercase();
        let cluster = query.rfind(".svc.").map_or(".svc.cluster.local", |at| &query[at..]);
        let own_domain = format!(".{namespace}{cluster}");
        let domains = ["", own_domain.as_str(), cluster, &cluster[".svc".len()..], ".cluster.local"];
        let mut forms = domains.into_iter().filter_map(|domain| query.strip_suffix(domain));
        self.names.is_empty() || forms.any(|form| self.names.iter().any(|name| matches_pattern(name, form)))
    }
}

pub(in crate::faults) fn matches_pattern(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = parts.next().and_then(|first| text.strip_prefix(first)) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    for part in parts {
        let Some((_, after)) = rest.split_once(part) else { return false };
        rest = after;
    }
    rest.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_the_whole_text() {
        for (pattern, text) in [("/a", "/a"), ("/a*", "/a"), ("/a/*/c", "/a/b/b/c"), ("*b*b", "/bb")] {
            assert!(matches_pattern(pattern, text), "{pattern} {text}");
        }
        for (pattern, text) in [("/a", "/ab"), ("/a*a", "/a"), ("/a/*/c", "/a/b/cd"), ("*b*b", "/b")] {
            assert!(!matches_pattern(pattern, text), "{pattern} {text}");
        }
    }

    #[test]
    fn a_name_matches_with_the_callers_search_domains() {
        for (name, query, expected) in [
            ("db", "DB.shop.svc.cluster.local.", true),
            ("db", "db.", true),
            ("db", "db.shop.svc.k8s.example.", true),
            ("db", "db.other.svc.cluster.local.", false),
            ("db", "db.example.com.", false),
            ("db", "mydb.shop.svc.cluster.local.", false),
            ("db.other", "db.other.svc.cluster.local.", true),
            ("*.example.com", "api.example.com.shop.svc.cluster.local.", true),
            ("*.example.com", "example.com.", false),
        ] {
            let fault = DnsFault { names: vec![name.to_owned()], answer: DnsAnswer::Nxdomain };
            assert_eq!(fault.matches(query, "shop"), expected, "{name} {query}");
        }
    }
}
