//! Reads the addresses of failed connections from a log. They are only claims until a Pod or Service confirms them.

use std::net::{Ipv4Addr, Ipv6Addr};

use super::hosts;
use crate::text::mentions;

/// How common clients say that they cannot connect.
const FAILURES: [&str; 20] = [
    "refused",
    "timed out",
    "i/o timeout",
    "etimedout",
    "timeout expired",
    "connecttimeout",
    "connect timeout",
    "connection timeout",
    "timeout connecting",
    "unreachable",
    "no route",
    "can't connect",
    "cannot connect",
    "could not connect",
    "couldn't connect",
    "unable to connect",
    "failed to connect",
    "failed to establish",
    "connect call failed",
    "connection to server ",
];
/// The indented lines after an error that may have its address.
const CONTINUATION_LINES: usize = 2;
/// Elsewhere than after one of these words, `db:57` is more likely a logger with a line number.
const BEFORE_ADDRESS: [&str; 9] = ["to", "at", "on", "tcp", "host", "server", "reach", "ECONNREFUSED", "refused:"];
const LOWEST_UNANNOUNCED_PORT: u16 = 1024;
pub(super) const MYSQL_PORT: u16 = 3306;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Address {
    /// A name, or an IP address.
    pub host: String,
    pub port: Option<u16>,
}

impl Address {
    pub fn is_local(&self) -> bool {
        matches!(self.host.as_str(), "localhost" | "127.0.0.1" | "0.0.0.0")
    }
}

pub(super) struct Attempt<'a> {
    pub to: Address,
    /// A database client without a host uses its server's Unix socket, which stands for the usual port.
    pub is_unix_socket: bool,
    pub line: &'a String,
}

/// Newest first. Within a line, those with a port come first.
pub(super) fn in_log(log: &[String]) -> Vec<Attempt<'_>> {
    let mut attempts = Vec::new();
    for (index, line) in log.iter().enumerate().rev() {
        if !mentions(line, &FAILURES) || hosts::is_failed_lookup(line) {
            continue;
        }
        let mut text = line.clone();
        let continuation = log[index + 1..].iter().take_while(|next| next.starts_with(char::is_whitespace));
        text.extend(continuation.take(CONTINUATION_LINES).map(String::as_str));
        if let Some(port) = database_socket(&text) {
            let to = Address { host: "localhost".to_owned(), port: Some(port) };
            attempts.push(Attempt { to, is_unix_socket: true, line });
            continue;
        }
        let mut found = addresses(&text);
        // wget names the address before it tries.
        if let Some(before) = log[..index].last().filter(|before| before.starts_with("Connecting to ")) {
            found.extend(addresses(before));
        }
        found.sort_by_key(|to| to.port.is_none());
        attempts.extend(found.into_iter().map(|to| Attempt { to, is_unix_socket: false, line }));
    }
    attempts
}

/// The TCP port of the database whose Unix socket the text names.
pub(super) fn database_socket(text: &str) -> Option<u16> {
    match text.split_once(".s.PGSQL.") {
        Some((_, rest)) => rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok(),
        None => mentions(text, &["mysqld.sock", "mysql.sock"]).then_some(MYSQL_PORT),
    }
}

pub(super) fn addresses(text: &str) -> Vec<Address> {
    // nginx also names its client, its own server and the request's host.
    let upstream = text.split_once("upstream: ").and_then(|(_, rest)| rest.split(' ').next());
    let mut text = upstream.unwrap_or(text).replace("[::1]", "127.0.0.1");
    for opening in [' ', '(', '\'', '"'] {
        text = text.replace(&format!("{opening}::1"), &format!("{opening}127.0.0.1"));
    }
    let words: Vec<&str> = hosts::tokens(&text).collect();
    let number = |index: usize| -> Option<u16> { words.get(index)?.trim_end_matches([':', '.']).parse().ok() };
    let port_word = words.iter().position(|word| matches!(*word, "port" | "port:"));
    let spelled_port = port_word.and_then(|index| number(index + 1));
    let mut found = Vec::new();
    for (index, word) in words.iter().enumerate() {
        let ipv6 = parse_ipv6(word, &text);
        let is_ipv6 = ipv6.is_some();
        let Some(mut address) = ipv6.or_else(|| parse(word)) else { continue };
        let before = words[..index].last().copied().unwrap_or_default();
        let is_literal = is_ipv6 || address.is_local() || address.host.parse::<Ipv4Addr>().is_ok();
        if address.port.is_none() && (is_literal || port_word == Some(index + 1)) {
            // Python prints an address as a tuple.
            let in_tuple = number(index + 1).filter(|port| text.contains(&format!("{word}', {port})")));
            address.port = in_tuple.or(spelled_port);
        }
        let is_announced = BEFORE_ADDRESS.contains(&before) || word.contains("://");
        let is_address = match address.port {
            _ if matches!(before, "from" | "client" | "client:") => false,
            _ if is_literal => true,
            Some(port) => is_announced || port >= LOWEST_UNANNOUNCED_PORT,
            None => words[..index].ends_with(&["server", "on"]),
        };
        if is_address {
            found.push(address);
        }
    }
    found
}

/// The brackets of `[ADDRESS]:PORT` end a word, so the port is looked up in `text`.
fn parse_ipv6(word: &str, text: &str) -> Option<Address> {
    let address: Ipv6Addr = word.parse().ok()?;
    // A name such as `db::add` parses too.
    let is_global = address.segments()[0] >> 13 == 1;
    if !is_global && !address.is_unique_local() {
        return None;
    }
    let after = text.split_once(&format!("[{word}]:")).map_or("", |(_, rest)| rest);
    let port = after.split(|c: char| !c.is_ascii_digit()).next().and_then(|digits| digits.parse().ok());
    Some(Address { host: address.to_string(), port })
}

fn parse(word: &str) -> Option<Address> {
    let word = word.trim_end_matches([':', '.']);
    let authority = match word.split_once("://") {
        Some((_, rest)) => rest.rsplit('@').next()?.split('/').next()?,
        // Java prints NAME/ADDRESS:PORT.
        None => word.rsplit('/').next()?,
    };
    let (host, port) = authority.split_once(':').unwrap_or((authority, ""));
    if host == "localhost" || host.parse::<Ipv4Addr>().is_ok() {
        let port = if port.is_empty() { hosts::default_port(word) } else { Some(port.parse().ok()?) };
        return Some(Address { host: host.to_owned(), port });
    }
    hosts::parse(word).map(|host| Address { host: host.name, port: host.port })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first(log: &str) -> Option<String> {
        let log: Vec<String> = log.lines().map(str::to_owned).collect();
        let Address { host, port } = in_log(&log).into_iter().next()?.to;
        Some(port.map_or(host.clone(), |port| format!("{host}:{port}")))
    }

    #[test]
    fn the_errors_of_common_clients_name_their_address() {
        for (log, address) in [
            ("dial tcp 10.96.1.2:8080: i/o timeout", "10.96.1.2:8080"),
            ("dial tcp [::1]:5432: connect: connection refused", "127.0.0.1:5432"),
            ("dial tcp [fd43:0::5]:8080: i/o timeout", "fd43::5:8080"),
            ("connection to server at \"db\" (fd43::5), port 5433 failed: timeout expired", "fd43::5:5433"),
            ("Error: connect ECONNREFUSED ::1:6379", "127.0.0.1:6379"),
            ("Error 111 connecting to redis:6380. Connection refused.", "redis:6380"),
            ("HTTPConnectionPool(host='api', port=80): Failed to establish a new connection", "api:80"),
            ("OSError: [Errno 111] Connect call failed ('10.96.1.2', 5432)", "10.96.1.2:5432"),
            ("PSQLException: Connection to db:5433 refused. Check that the hostname and port", "db:5433"),
            ("AnnotatedConnectException: Connection refused: cache/10.96.1.2:6379", "10.96.1.2:6379"),
            ("connection to server at \"db\" (10.96.1.2), port 5433 failed: timeout expired", "10.96.1.2:5433"),
            ("connection to server on socket \"/run/postgresql/.s.PGSQL.5432\" failed: No such file", "localhost:5432"),
            (
                "could not connect to server: Connection refused\n\tIs the server running on host \"localhost\" (::1) \
                 and accepting\n\tTCP/IP connections on port 5432?",
                "localhost:5432",
            ),
            ("ERROR 2003 (HY000): Can't connect to MySQL server on 'mysql' (111)", "mysql"),
            ("ERROR 2003 (HY000): Can't connect to MySQL server on '127.0.0.1' (111)", "127.0.0.1"),
            ("curl: (7) Failed to connect to api port 81 after 2 ms", "api:81"),
            ("Connecting to api:81 (10.96.1.2:81)\nwget: download timed out", "api:81"),
            (
                "connect() failed (111: Connection refused) while connecting to upstream, client: 10.244.0.1, \
                 server: localhost, upstream: \"http://10.96.1.2:81/\", host: \"localhost:8080\"",
                "10.96.1.2:81",
            ),
        ] {
            assert_eq!(first(log).as_deref(), Some(address), "{log}");
        }
        for log in [
            "ERROR [db:57] connection refused",
            "listening on localhost:8080, timeout 30s",
            "connection from 10.244.0.7 port 4711 timed out",
            "dial tcp: lookup db on 10.96.0.10:53: i/o timeout",
            "connection refused in db::add",
            "refused é :// @ port",
        ] {
            assert_eq!(first(log), None, "{log}");
        }
    }
}
