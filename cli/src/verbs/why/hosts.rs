//! Finds the host names in a Pod's commands, variables and logs.

use serde_json::Value;

use super::lookup::{containers, items, text};

/// The most names of one Pod that are looked up.
const MAX_HOSTS: usize = 64;
/// A lower number without a scheme is more likely a version, as in `postgres:17`.
const LOWEST_BARE_PORT: u16 = 50;
/// What common programs and libraries print just before a name that they cannot resolve.
const LOOKUP_FAILURES: [&str; 11] = [
    "bad address ",
    "can't resolve ",
    "can't find ",
    "lookup ",
    "translate host name ",
    "resolve host: ",
    "resolve host address ",
    "Failed to resolve ",
    "host not found in upstream ",
    "UnknownHostException: ",
    "ENOTFOUND ",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Evidence {
    /// The log says that the name does not resolve.
    Unresolved,
    /// It is written as an address: in a URL, with a port or `.svc`, or in a variable such as `DB_HOST`.
    Address,
    /// A word that may be anything.
    Word,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    pub name: String,
    pub port: Option<u16>,
    pub evidence: Evidence,
}

fn tokens(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && !".:/@_-".contains(c)).filter(|token| !token.is_empty())
}

fn parse(token: &str) -> Option<Host> {
    let after_scheme = token.split_once("://").map(|(_, rest)| rest);
    let rest = after_scheme.unwrap_or(token);
    let authority = rest.rsplit('@').next()?.split('/').next()?.trim_end_matches(':');
    let (name, port) = match authority.split_once(':') {
        Some((name, port)) => (name, Some(port.parse().ok()?)),
        None => (authority, None),
    };
    let name = name.trim_end_matches('.');
    let is_name = name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '.'));
    let is_image_tag = after_scheme.is_none() && port.is_some_and(|port| port < LOWEST_BARE_PORT);
    if !is_name || is_image_tag || name == "localhost" || name.len() > 253 {
        return None;
    }
    let is_address = after_scheme.is_some() || port.is_some() || ServiceName::qualified(name).is_some();
    let default_port = [("http://", 80), ("https://", 443)].into_iter().find(|(scheme, _)| token.starts_with(scheme));
    // In `http://db:$PORT`, the token ends before the port.
    let port = port.or(default_port.filter(|_| !token.ends_with(':')).map(|(_, port)| port));
    Some(Host { name: name.to_owned(), port, evidence: if is_address { Evidence::Address } else { Evidence::Word } })
}

fn unresolved(line: &str) -> Option<Host> {
    // "lookup" alone is too common a word; Go goes on with the server or the error.
    let is_failure = |marker: &str| marker != "lookup " || line.contains("no such host") || line.contains(":53");
    let rest = LOOKUP_FAILURES.iter().filter(|marker| is_failure(marker)).find_map(|marker| line.split_once(marker))?;
    let host = parse(tokens(rest.1).next()?)?;
    Some(Host { evidence: Evidence::Unresolved, ..host })
}

/// The best evidence comes first. A plain word counts only in an init container, or if the log has it too.
pub fn of_pod(spec: &Value, log: &[&str]) -> Vec<Host> {
    let mut hosts: Vec<Host> = log.iter().filter_map(|line| unresolved(line)).collect();
    let init_count = items(&spec["initContainers"]).count();
    for (index, container) in containers(spec).enumerate() {
        let is_likely = |host: &Host| {
            host.evidence != Evidence::Word
                || (index < init_count && !log.is_empty())
                || log.iter().flat_map(|line| tokens(line)).filter_map(parse).any(|other| other.name == host.name)
        };
        let words = items(&container["command"]).chain(items(&container["args"]));
        hosts.extend(words.flat_map(|word| tokens(text(word))).filter_map(parse).filter(is_likely));
        for variable in items(&container["env"]) {
            let is_host = text(&variable["name"]).ends_with("HOST");
            for mut host in tokens(text(&variable["value"])).filter_map(parse) {
                if is_host {
                    host.evidence = Evidence::Address;
                }
                hosts.extend(Some(host).filter(is_likely));
            }
        }
    }
    hosts.sort_by(|a, b| (a.evidence, &a.name, a.port).cmp(&(b.evidence, &b.name, b.port)));
    hosts.dedup();
    hosts.truncate(MAX_HOSTS);
    hosts
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceName<'a> {
    pub name: &'a str,
    pub namespace: &'a str,
}

impl<'a> ServiceName<'a> {
    /// Reads `[POD.]SERVICE.NAMESPACE.svc[.cluster.local]`.
    pub fn qualified(host: &'a str) -> Option<Self> {
        let host = host.strip_suffix(".cluster.local").unwrap_or(host);
        let mut labels = host.strip_suffix(".svc")?.rsplit('.');
        let (namespace, name) = (labels.next()?, labels.next()?);
        Some(Self { name, namespace })
    }

    /// What a host name may mean to a Pod in `namespace`, in the order of its search domains.
    pub fn candidates(host: &'a str, namespace: &'a str) -> Vec<Self> {
        if let Some(service) = Self::qualified(host) {
            return vec![service];
        }
        match host.split('.').collect::<Vec<_>>()[..] {
            [name] => vec![Self { name, namespace }],
            [first, second] => vec![Self { name: second, namespace }, Self { name: first, namespace: second }],
            [_, name, namespace] => vec![Self { name, namespace }],
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn found(container: Value, log: &[&str]) -> Vec<(String, Option<u16>)> {
        of_pod(&json!({"containers": [container]}), log).into_iter().map(|host| (host.name, host.port)).collect()
    }

    #[test]
    fn addresses_are_found_without_their_credentials() {
        for (value, name, port) in [
            ("postgres://app:pa$word@db:5432/orders", "db", Some(5432)),
            ("--upstream=http://web.shop/health", "web.shop", Some(80)),
            ("http://web:$(PORT)/", "web", None),
            ("db-0.db.shop.svc.cluster.local.", "db-0.db.shop.svc.cluster.local", None),
        ] {
            assert_eq!(found(json!({"args": [value]}), &[]), [(name.to_owned(), port)], "{value}");
        }
        for value in ["web", "http://localhost:80", "10.0.0.1:53", "/etc/web", "a:b", "redis:7", ":", "@", "http://"] {
            assert_eq!(found(json!({"args": [value]}), &[]), [], "{value}");
        }
        let variables = json!({"env": [{"name": "PGHOST", "value": "db"}, {"name": "APP", "value": "web"}]});
        assert_eq!(found(variables, &[]), [("db".to_owned(), None)]);
    }

    #[test]
    fn failed_lookups_are_read_from_logs() {
        for line in [
            "wget: bad address 'db:5432'",
            "dial tcp: lookup db on 10.96.0.10:53: no such host",
            "psql: error: could not translate host name \"db\" to address",
            "curl: (6) Could not resolve host: db",
            "Error: getaddrinfo ENOTFOUND db",
        ] {
            assert_eq!(unresolved(line).map(|host| host.name).as_deref(), Some("db"), "{line}");
        }
        assert_eq!(unresolved("lookup table is full"), None);
    }
}
