//! Decides which requests are served.
//!
//! The token keeps out other users of the machine. It is the first segment of every path, because a cookie would
//! also be sent to every other port of 127.0.0.1. The Host check stops DNS rebinding, and the Origin check other sites.

use hyper::header::{HOST, ORIGIN};
use hyper::{Method, Request};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("the Host header must be 127.0.0.1 or localhost, with the dashboard's port")]
    Host,
    #[error("the request does not come from the dashboard's own page")]
    Origin,
    #[error("the token is missing or wrong; open the URL that the dashboard printed")]
    Token,
}

pub(super) struct Access {
    port: u16,
    token: String,
}

impl Access {
    pub fn new(port: u16) -> Self {
        Self { port, token: format!("{:032x}", rand::random::<u128>()) }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://127.0.0.1:{}/{}/", self.port, self.token)
    }

    /// Returns the path after the token, which is empty or starts with a slash.
    pub(crate) fn check<'r, B>(&self, request: &'r Request<B>) -> Result<&'r str, Refusal> {
        let mut hosts = request.headers().get_all(HOST).iter();
        let host = hosts.next().and_then(|host| host.to_str().ok()).ok_or(Refusal::Host)?;
        if hosts.next().is_some() || request.uri().authority().is_some() || !self.is_own_host(host) {
            return Err(Refusal::Host);
        }

        // Browsers omit the Origin only from a GET.
        let origins = request.headers().get_all(ORIGIN);
        let is_missing = origins.iter().next().is_none() && request.method() != Method::GET;
        let own_origin = format!("http://{host}");
        if is_missing || origins.iter().any(|origin| *origin != *own_origin) {
            return Err(Refusal::Origin);
        }

        let path = request.uri().path().strip_prefix('/').ok_or(Refusal::Token)?;
        let (token, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
        if !constant_time_eq(token.as_bytes(), self.token.as_bytes()) {
            return Err(Refusal::Token);
        }
        Ok(rest)
    }

    fn is_own_host(&self, host: &str) -> bool {
        let (name, port) = host.split_once(':').unwrap_or((host, "80"));
        matches!(name, "127.0.0.1" | "localhost") && port == self.port.to_string()
    }
}

fn constant_time_eq(a: &[u8], b: &[u8]) -> bool {
    let difference = a.iter().zip(b).fold(0, |bits, (a, b)| std::hint::black_box(bits | (a ^ b)));
    a.len() == b.len() && difference == 0
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const OWN: (&str, &str) = ("host", "127.0.0.1:8001");

    fn check(method: &str, path: &str, headers: &[(&str, &str)]) -> Result<String, Refusal> {
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let access = Access { port: 8001, token: "abcd".into() };
        access.check(&request.body(()).unwrap()).map(str::to_owned)
    }

    #[test]
    fn the_token_must_match_exactly() {
        assert_eq!(check("GET", "/abcd/api/state", &[OWN]).unwrap(), "/api/state");
        assert_eq!(check("GET", "/abcd", &[OWN]).unwrap(), "");
        for path in ["/", "//", "/abc/", "/abcde/", "/ABCD/", "/api/state", "//abcd/", "/?abcd"] {
            assert_eq!(check("GET", path, &[OWN]), Err(Refusal::Token), "{path}");
        }
    }

    #[test]
    fn every_run_has_a_new_token() {
        let (first, second) = (Access::new(1), Access::new(1));
        assert_ne!(first.token, second.token);
        assert_eq!(first.token.len(), 32);
    }

    #[test]
    fn the_host_must_be_loopback_with_the_port() {
        assert!(check("GET", "/abcd/", &[("host", "localhost:8001")]).is_ok());
        for host in ["site.example:8001", "127.0.0.1", "127.0.0.1:8002", "127.0.0.1.example:8001", ""] {
            assert_eq!(check("GET", "/abcd/", &[("host", host)]), Err(Refusal::Host), "{host}");
        }
        assert_eq!(check("GET", "/abcd/", &[]), Err(Refusal::Host));
        assert_eq!(check("GET", "/abcd/", &[OWN, ("host", "site.example")]), Err(Refusal::Host));
        assert_eq!(check("GET", "http://site.example/abcd/", &[OWN]), Err(Refusal::Host));
    }

    #[test]
    fn only_the_own_origin_is_served_and_a_post_needs_it() {
        assert!(check("POST", "/abcd/", &[OWN, ("origin", "http://127.0.0.1:8001")]).is_ok());
        assert_eq!(check("POST", "/abcd/", &[OWN]), Err(Refusal::Origin));
        for origin in ["null", "http://site.example", "http://127.0.0.1:8002", "https://127.0.0.1:8001"] {
            for method in ["GET", "POST"] {
                assert_eq!(check(method, "/abcd/", &[OWN, ("origin", origin)]), Err(Refusal::Origin), "{origin}");
            }
        }
    }
}
