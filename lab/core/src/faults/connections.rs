//! Observes the connections that a Pod opens, with their destinations before and after a Service's translation.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr},
    os::fd::{AsRawFd, OwnedFd},
};

use netlink_bindings::{
    conntrack::{IterableTupleIpAttrs, OpGetDump},
    traits::NetlinkRequest,
};
use nix::{
    errno::Errno,
    sys::socket::{
        AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, setsockopt, socket, sockopt,
    },
};
use serde::{Deserialize, Serialize};

use super::ip;

/// The mask of `NFNLGRP_CONNTRACK_NEW` and `NFNLGRP_CONNTRACK_UPDATE`.
const GROUPS: u32 = 0b11;
/// In `enum tcp_conntrack`: the client has sent its SYN, and the server has accepted it.
const SYN_SENT: u8 = 1;
const SYN_RECV: u8 = 2;
const TCP: u8 = 6;
const NETLINK_HEADER_BYTES: usize = 16;
const EVENT_BYTES: usize = 4 << 10;
/// Room for several thousand events.
const QUEUE_BYTES: usize = 4 << 20;

/// Where a connection went.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Destination<Address = Ipv4Addr> {
    /// The address that the client used.
    pub dialed: Address,
    /// The address that it was translated to, or the same.
    pub reached: Address,
    /// An accepted TCP connection is listed twice: as an attempt, and with this set.
    pub accepted: bool,
}

/// A subscription to connection tracking in the network namespace that it was started in.
#[derive(Debug)]
pub struct Trace(OwnedFd);

impl Trace {
    /// Needs `CAP_NET_ADMIN`.
    pub fn start() -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkNetFilter)?;
        setsockopt(&fd, sockopt::RcvBufForce, &QUEUE_BYTES)?;
        bind(fd.as_raw_fd(), &NetlinkAddr::new(0, GROUPS))?;
        Ok(Self(fd))
    }

    /// Where `client` has connected to since the start. Fails if the kernel has dropped an event.
    pub fn finish(self, client: Ipv4Addr) -> io::Result<BTreeSet<Destination>> {
        let of_ipv4 = |found: Destination<IpAddr>| match (found.dialed, found.reached) {
            (IpAddr::V4(dialed), IpAddr::V4(reached)) => {
                Some(Destination { dialed, reached, accepted: found.accepted })
            }
            _ => None,
        };
        Ok(self.finish_dual_stack(client)?.into_iter().filter_map(of_ipv4).collect())
    }

    /// Like [`Trace::finish`], with the connections from the IPv6 address of the Pod that has `client`.
    pub fn finish_dual_stack(self, client: Ipv4Addr) -> io::Result<BTreeSet<Destination<IpAddr>>> {
        let mut destinations = BTreeSet::new();
        let mut event = [0; EVENT_BYTES];
        loop {
            let length = match recv(self.0.as_raw_fd(), &mut event, MsgFlags::empty()) {
                Err(Errno::EAGAIN) => return Ok(destinations),
                received => received?,
            };
            let payload = event.get(NETLINK_HEADER_BYTES..length);
            destinations.extend(payload.and_then(|payload| destination(payload, client)));
        }
    }
}

fn destination(payload: &[u8], client: Ipv4Addr) -> Option<Destination<IpAddr>> {
    let (_, attributes) = OpGetDump::decode_reply(payload);
    let original = attributes.get_tuple_orig().ok()?;
    let request = original.get_tuple_ip().ok()?;
    // A Pod's IPv6 address ends with its IPv4 address.
    if !ip::octets(source(&request)?).ends_with(&client.octets()) {
        return None;
    }
    let is_tcp = original.get_tuple_proto().ok()?.get_proto_num().ok()? == TCP;
    let accepted = !is_tcp
        || match attributes.get_protoinfo().ok()?.get_protoinfo_tcp().ok()?.get_tcp_state().ok()? {
            SYN_SENT => false,
            SYN_RECV => true,
            // The connection may be older than the trace.
            _ => return None,
        };
    let reply = attributes.get_tuple_reply().ok()?.get_tuple_ip().ok()?;
    let dialed = request.get_ip_v4_dst().map(IpAddr::V4).or_else(|_| request.get_ip_v6_dst().map(IpAddr::V6));
    Some(Destination { dialed: dialed.ok()?, reached: source(&reply)?, accepted })
}

fn source(tuple: &IterableTupleIpAttrs<'_>) -> Option<IpAddr> {
    tuple.get_ip_v4_src().map(IpAddr::V4).or_else(|_| tuple.get_ip_v6_src().map(IpAddr::V6)).ok()
}
