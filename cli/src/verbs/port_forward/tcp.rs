//! The local TCP listeners of one forwarded port.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use tokio::net::TcpListener;

use crate::error::CliError;

/// How often to pick a free port, because it may be taken on another address.
const PICKS: usize = 10;

/// A value of `--address`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Address {
    /// Both loopback addresses. macOS and Windows try `::1` first.
    Localhost,
    Ip(IpAddr),
}

#[derive(Debug, thiserror::Error)]
#[error("{0:?} is neither an IP address nor localhost")]
pub(super) struct InvalidAddress(String);

impl FromStr for Address {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        if text == "localhost" {
            return Ok(Self::Localhost);
        }
        text.parse().map(Self::Ip).map_err(|_| InvalidAddress(text.to_owned()))
    }
}

#[derive(Debug, thiserror::Error)]
#[error("listening on {address}: {source}")]
struct BindError {
    address: SocketAddr,
    source: io::Error,
}

impl BindError {
    fn is_taken(&self) -> bool {
        self.source.kind() == ErrorKind::AddrInUse
    }
}

/// Listens on the same port of every address. Port 0 picks a free one.
pub(super) async fn listen(addresses: &[Address], port: u16) -> Result<Vec<TcpListener>, CliError> {
    let mut bound = bind_all(addresses, port).await;
    for _ in 1..PICKS {
        if port == 0 && bound.as_ref().is_err_and(BindError::is_taken) {
            bound = bind_all(addresses, port).await;
        }
    }
    bound.map_err(CliError::local)
}

async fn bind_all(addresses: &[Address], asked_port: u16) -> Result<Vec<TcpListener>, BindError> {
    let mut port = asked_port;
    let mut listeners = Vec::new();
    for ip in ip_addresses(addresses) {
        match bind(SocketAddr::new(ip, port)).await {
            Ok((listener, local)) => {
                port = local.port();
                listeners.push(listener);
            }
            Err(error) if ip.is_ipv4() || addresses.contains(&Address::Ip(ip)) => return Err(error),
            // Only `localhost` asks for this address, and the machine has no IPv6.
            Err(error) if !error.is_taken() => {}
            Err(error) if asked_port == 0 => return Err(error),
            Err(error) => {
                eprintln!("Warning: {error}; connect to 127.0.0.1, because localhost may reach another program")
            }
        }
    }
    Ok(listeners)
}

fn ip_addresses(addresses: &[Address]) -> Vec<IpAddr> {
    let all = addresses.iter().flat_map(|address| match address {
        Address::Localhost => vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
        Address::Ip(ip) => vec![*ip],
    });
    let mut distinct = Vec::new();
    for ip in all {
        if !distinct.contains(&ip) {
            distinct.push(ip);
        }
    }
    distinct
}

async fn bind(address: SocketAddr) -> Result<(TcpListener, SocketAddr), BindError> {
    let failed = |source| BindError { address, source };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let local = listener.local_addr().map_err(failed)?;
    Ok((listener, local))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    async fn bound(addresses: &[&str], port: u16) -> Result<Vec<TcpListener>, CliError> {
        let addresses: Vec<Address> = addresses.iter().map(|text| text.parse().unwrap()).collect();
        listen(&addresses, port).await
    }

    #[tokio::test]
    async fn localhost_is_one_port_on_every_loopback_address_of_the_machine() {
        let listeners = bound(&["localhost", "127.0.0.1"], 0).await.unwrap();
        let local: Vec<String> = listeners.iter().map(|listener| listener.local_addr().unwrap().to_string()).collect();
        let port = listeners[0].local_addr().unwrap().port();
        let mut expected = vec![format!("127.0.0.1:{port}")];
        if TcpListener::bind("[::1]:0").await.is_ok() {
            expected.push(format!("[::1]:{port}"));
        }
        assert_eq!(local, expected);
    }

    #[tokio::test]
    async fn a_taken_port_is_an_error() {
        let other = bound(&["127.0.0.1"], 0).await.unwrap();
        assert_eq!(other.len(), 1);
        let taken = other[0].local_addr().unwrap();
        let error = bound(&["localhost"], taken.port()).await.unwrap_err().to_string();
        assert!(error.contains(&format!("listening on {taken}")), "{error}");
    }
}
