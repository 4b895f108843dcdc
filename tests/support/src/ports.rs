//! TCP ports for tests that need an address before its server listens, or after it has stopped.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// Returns a loopback address whose port Linux assigns to no other socket until this process exits.
///
/// A socket stays bound to the port without listening, so connections are refused. A listener with `SO_REUSEADDR`,
/// which std and tokio set, can still bind the port by its number, on any IPv4 address.
pub fn reserve() -> io::Result<SocketAddr> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::UNSPECIFIED, 0).into())?;
    let port = socket.local_addr()?.port();
    std::mem::forget(socket);
    Ok((Ipv4Addr::LOCALHOST, port).into())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_reserved_port_refuses_connections_except_while_a_server_listens() {
        let address = reserve().unwrap();
        for ip in [Ipv4Addr::LOCALHOST, Ipv4Addr::UNSPECIFIED] {
            assert_eq!(TcpStream::connect(address).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
            let _listener = TcpListener::bind((ip, address.port())).unwrap();
            TcpStream::connect(address).unwrap();
        }
    }

    #[test]
    fn a_reserved_port_is_not_assigned_again() {
        let reserved: BTreeSet<u16> = (0..100).map(|_| reserve().unwrap().port()).collect();
        assert_eq!(reserved.len(), 100);
        // Without the reservation, dozens of these would get one of the ports.
        for _ in 0..5000 {
            let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port();
            assert!(!reserved.contains(&port), "{port}");
        }
    }
}
