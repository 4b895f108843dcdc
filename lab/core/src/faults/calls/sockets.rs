//! Lists and resets the TCP sockets of the calling thread's network namespace. The numbers are from linux/inet_diag.h.

use std::{
    collections::BTreeSet,
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddrV4},
    thread,
    time::{Duration, Instant},
};

use nix::{
    libc::{AF_INET, AF_INET6, ENOENT, ESTALE, IPPROTO_TCP},
    sys::socket::SockProtocol,
};

use crate::{
    base::wait,
    faults::wire::{self, ACK, Attributes, Batch, DUMP},
};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
/// ESTABLISHED and SYN_SENT.
const CONNECTED: u32 = (1 << 1) | (1 << 2);
const LISTENING: u32 = 1 << 10;
const MESSAGE_BYTES: usize = 72;
const WRITE_QUEUE_OFFSET: usize = 60;
const INFO: u16 = 2;
const MARK: u16 = 15;
/// In `tcp_info`: the milliseconds since data was last sent and received.
const LAST_SENT_OFFSET: usize = 44;
const LAST_RECEIVED_OFFSET: usize = 52;
const IDLE_MILLIS: u32 = 20;
/// A connection that is still busy after this time is reset anyway.
const IDLE_LIMIT: Duration = Duration::from_millis(500);

/// `inet_diag_sockid`. Its cookie keeps a request from hitting a later socket.
type Id = [u8; 48];

pub(super) struct Socket {
    pub local: SocketAddrV4,
    pub peer: SocketAddrV4,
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
            let destroy = request(SOCK_DESTROY, ACK, socket.family, CONNECTED, &socket.id);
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
        let dump = request(SOCK_DIAG_BY_FAMILY, DUMP, family as u8, states, &[0; 48]);
        dump.dump(SockProtocol::NetlinkSockDiag, |message| sockets.extend(parse(message)))?;
    }
    Ok(sockets)
}

fn request(kind: u16, flags: u16, family: u8, states: u32, id: &Id) -> Batch {
    let header = [[family, IPPROTO_TCP as u8, 1 << (INFO - 1), 0], states.to_ne_bytes()];
    let mut batch = Batch::default();
    batch.push(kind, flags, &[header.as_flattened(), id.as_slice()].concat(), Attributes::default());
    batch
}

fn parse(message: &[u8]) -> Option<Socket> {
    let (fixed, attributes) = message.split_at_checked(MESSAGE_BYTES)?;
    let (family, id): (u8, Id) = (fixed[0], *fixed[4..].first_chunk()?);
    let end = |port: usize, address: usize| {
        let address = match i32::from(family) {
            AF_INET => Ipv4Addr::from(*id[address..].first_chunk::<4>()?),
            _ => Ipv6Addr::from(*id[address..].first_chunk::<16>()?).to_ipv4()?,
        };
        Some(SocketAddrV4::new(address, u16::from_be_bytes([id[port], id[port + 1]])))
    };
    let number = |kind, offset| wire::word(wire::attribute(attributes, kind).unwrap_or_default(), offset);
    let is_idle = (IDLE_MILLIS..=number(INFO, LAST_SENT_OFFSET)).contains(&number(INFO, LAST_RECEIVED_OFFSET));
    let unacknowledged_bytes = wire::word(fixed, WRITE_QUEUE_OFFSET);
    Some(Socket {
        local: end(0, 4)?,
        peer: end(2, 20)?,
        mark: number(MARK, 0),
        unacknowledged_bytes,
        family,
        id,
        is_idle,
    })
}
