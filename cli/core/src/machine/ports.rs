//! Is a port free, and if not, whose is it?

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};

use procfs::net::{self, TcpState, UdpState};
use procfs::process::{FDTarget, all_processes};
use trellis_proto::node_config::Role;
use trellis_proto::ports;

/// A port that a node needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Needed {
    /// Its number.
    pub port: u16,
    /// UDP, else TCP.
    pub udp: bool,
    /// What it is for.
    pub what: &'static str,
}

/// The ports of a node with these roles.
#[must_use]
pub fn needed(roles: &[Role]) -> Vec<Needed> {
    let mut all = vec![Needed { port: ports::GOSSIP, udp: true, what: "gossip" }];
    if roles.contains(&Role::ControlPlane) {
        all.push(Needed { port: ports::API, udp: false, what: "the API" });
        all.push(Needed { port: ports::PEER, udp: false, what: "the control plane's peers" });
    }
    if roles.contains(&Role::Worker) {
        all.push(Needed { port: ports::AGENT, udp: false, what: "the node agent" });
    }
    all
}

/// Those that somebody else holds, in words.
#[must_use]
pub fn taken(roles: &[Role]) -> Vec<String> {
    needed(roles).into_iter().filter(|n| is_taken(*n)).map(words).collect()
}

fn is_taken(needed: Needed) -> bool {
    let at = (IpAddr::V4(Ipv4Addr::UNSPECIFIED), needed.port);
    let tried = if needed.udp { UdpSocket::bind(at).map(drop) } else { TcpListener::bind(at).map(drop) };
    // Any other refusal will be told by the daemon that binds it.
    tried.is_err_and(|e| e.kind() == ErrorKind::AddrInUse)
}

fn words(needed: Needed) -> String {
    let kind = if needed.udp { "udp" } else { "tcp" };
    let holder = holder(needed).map(|h| format!(" by {h}")).unwrap_or_default();
    format!("port {}/{kind} ({}) is taken{holder}", needed.port, needed.what)
}

/// The process that listens there, as far as this user may see it.
fn holder(needed: Needed) -> Option<String> {
    let socket = FDTarget::Socket(listening_inode(needed)?);
    for process in all_processes().ok()?.flatten() {
        let Ok(descriptors) = process.fd() else { continue };
        if descriptors.flatten().any(|descriptor| descriptor.target == socket) {
            return Some(format!("{} (process {})", process.stat().ok()?.comm, process.pid));
        }
    }
    None
}

fn listening_inode(needed: Needed) -> Option<u64> {
    if needed.udp {
        // `Close` is the state of a UDP socket without a peer.
        let mut sockets = [net::udp(), net::udp6()].into_iter().flatten().flatten();
        let found = sockets.find(|one| one.local_address.port() == needed.port && one.state == UdpState::Close);
        found.map(|socket| socket.inode)
    } else {
        let mut sockets = [net::tcp(), net::tcp6()].into_iter().flatten().flatten();
        let found = sockets.find(|one| one.local_address.port() == needed.port && one.state == TcpState::Listen);
        found.map(|socket| socket.inode)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_holder_of_a_port_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let needed = Needed { port, udp: false, what: "this test" };
        assert!(is_taken(needed));
        let told = words(needed);
        assert!(told.contains("is taken by ") && told.contains(&std::process::id().to_string()), "{told}");
        let free =
            Needed { port: trellis_test_support::ports::reserve().unwrap().port(), udp: false, what: "this test" };
        assert!(!is_taken(free));
    }

    #[test]
    fn only_listening_sockets_count() {
        let bound = UdpSocket::bind("127.0.0.1:0").unwrap();
        let needed = Needed { port: bound.local_addr().unwrap().port(), udp: true, what: "this test" };
        let inode = listening_inode(needed);
        assert!(inode.is_some());
        bound.connect(bound.local_addr().unwrap()).unwrap();
        assert_ne!(listening_inode(needed), inode);
    }
}
