//! Finds the `Host` header that a server needs. Django refuses other hosts, and WordPress redirects them to its own.

use std::collections::BTreeMap;

use hyper::Uri;

use super::{checks::Chooser, ports::Port};
use crate::client::Fetched;

/// A server may accept connections long before its workers have started.
const ATTEMPTS: usize = 5;
const MAX_HOSTS: usize = 4;

impl Chooser<'_> {
    /// The port with the headers that `path` needs, and its answer. `None` if the port does not speak HTTP.
    pub(super) fn find_site(&self, port: &Port, path: &str) -> Option<(Port, Fetched)> {
        let get = || self.prober.get(port, path);
        let working = (1..ATTEMPTS).find_map(|_| get().filter(|answer| answer.status < 500));
        let plain = working.or_else(get)?;
        if (200..300).contains(&plain.status) {
            return Some((port.clone(), plain));
        }
        let named = port.host_names(self.graph).into_iter().take(MAX_HOSTS).map(|host| host_header(&host));
        for headers in own_address(&plain).into_iter().chain(named) {
            let site = port.with_headers(headers);
            let Some(answer) = self.prober.get(&site, path).filter(|answer| answer.status < 400) else { continue };
            // A redirect to another site, such as a login service, stays the same whatever the host is.
            if (answer.status, target(&answer)) != (plain.status, target(&plain)) {
                return Some((site, answer));
            }
        }
        Some((port.clone(), plain))
    }
}

fn host_header(host: &str) -> BTreeMap<String, String> {
    BTreeMap::from([("Host".to_owned(), host.to_owned())])
}

/// Without the query, which may hold a nonce.
fn target(answer: &Fetched) -> Option<&str> {
    answer.location.as_deref()?.split('?').next()
}

/// The headers with which a proxy would forward a request for the address that the answer redirects to.
fn own_address(answer: &Fetched) -> Option<BTreeMap<String, String>> {
    let url: Uri = answer.location.as_deref()?.parse().ok()?;
    let mut headers = host_header(url.authority()?.as_str().rsplit('@').next()?);
    if url.scheme_str() == Some("https") {
        headers.insert("X-Forwarded-Proto".to_owned(), "https".to_owned());
    }
    Some(headers)
}
