//! Lists and resets the TCP sockets of the calling thread's network namespace. The numbers are from linux/inet_diag.h.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    thread,
    time::{Duration, Instant},
};

use netlink_bindings::{
    inet_diag::{OpTcpDiagDump, ReqV2, Request, Sockid},
    traits::NetlinkRequest,
};
use nix::{
    libc::{AF_INET, AF_INET6, ENOENT, ESTALE, IPPROTO_TCP},
    sys::socket::SockProtocol,
};

use crate::{
    base::wait,
    faults::wire::{ACK, Batch},
};

const SOCK_DESTROY: u16 = 21;
/// ESTABLISHED and SYN_SENT.
const CONNECTED: u32 = (1 << 1) | (1 << 2);
const LISTENING: u32 = 1 << 10;
/// Asks for `tcp_info`.
const WITH_INFO: u8 = 1 << 1;
const IDLE_MILLIS: u32 = 20;
/// A connection that is still busy after this time is reset anyway.
const IDLE_LIMIT: Duration = Duration::from_millis(500);

/// `inet_diag_sockid`. Its cookie keeps a request from hitting a later socket.
type Id = [u8; 48];

pub(super) struct Socket {
    pub local: SocketAddr,
    pub peer: SocketAddr,
    pub mark: u32,
    /// A SYN counts as one.
    pub unacknowledged_bytes: u32,
    family: u8,
    id: Id,
    /// The peer sent last, and not just now.
    is_idle: bool,
}

pub(super) fn connections() -> io::Result<Vec<Socket>> {
    list(CONNECTED)
}

pub(super) fn listening_ports() -> io::Result<BTreeSet<u16>> {
    Ok(list(LISTENING)?.iter().map(|socket| socket.local.port()).collect())
}

/// Tries to reset each between two requests. Returns how many did not close by themselves.
pub(super) fn reset_when_idle(sockets: Vec<Socket>) -> io::Result<usize> {
    let mut pending: BTreeSet<Id> = sockets.iter().map(|socket| socket.id).collect();
    let (deadline, mut count) = (Instant::now() + IDLE_LIMIT, 0);
    while !pending.is_empty() {
        thread::sleep(wait::PERIOD);
        let wanted = std::mem::take(&mut pending);
        for socket in connections()?.into_iter().filter(|socket| wanted.contains(&socket.id)) {
            if !socket.is_idle && Instant::now() < deadline {
                pending.insert(socket.id);
                continue;
            }
            let mut destroy = Batch::default();
            destroy.push_raw(SOCK_DESTROY, ACK, selector(socket.family, CONNECTED, socket.id).as_slice());
            match destroy.send(SockProtocol::NetlinkSockDiag, 1) {
                Ok(_) => count += 1,
                Err(error) if matches!(error.raw_os_error(), Some(ENOENT | ESTALE)) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(count)
}

fn list(states: u32) -> io::Result<Vec<Socket>> {
    let mut sockets = Vec::new();
    // Java, for one, reaches IPv4 addresses through IPv6 sockets.
    for family in [AF_INET, AF_INET6] {
        let mut dump = Batch::default();
        dump.push(&Request::new().op_tcp_diag_dump(&selector(family as u8, states, [0; 48])), 0);
        dump.dump(SockProtocol::NetlinkSockDiag, |message| sockets.extend(parse(message)))?;
    }
    Ok(sockets)
}

fn selector(family: u8, states: u32, id: Id) -> ReqV2 {
    ReqV2 { family, protocol: IPPROTO_TCP as u8, ext: WITH_INFO, pad: 0, states, sockid: Sockid::new_from_array(id) }
}

fn parse(message: &[u8]) -> Option<Socket> {
    let (header, attributes) = <OpTcpDiagDump<'_> as NetlinkRequest>::decode_reply(message);
    let end = |address: [u8; 16], port: u16| {
        let address = match i32::from(header.family) {
            AF_INET => IpAddr::from(*address.first_chunk::<4>()?),
            _ => Ipv6Addr::from(address).to_canonical(),
        };
        Some(SocketAddr::new(address, port))
    };
    let id = &header.sockid;
    let info = attributes.get_tcp_info().unwrap_or_default();
    Some(Socket {
        local: end(id.src, id.sport())?,
        peer: end(id.dst, id.dport())?,
        mark: attributes.get_mark().unwrap_or(0),
        unacknowledged_bytes: header.wqueue,
        family: header.family,
        id: *id.as_array(),
        is_idle: (IDLE_MILLIS..=info.last_data_sent).contains(&info.last_data_recv),
    })
}
