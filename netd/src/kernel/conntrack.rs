//! Connections that the kernel tracks: listing them, and forgetting single ones.

use std::net::{IpAddr, Ipv4Addr};

use netlink_bindings::conntrack::{IterableTupleAttrs, Nfgenmsg, OpGetDump, Request};
use netlink_bindings::traits::NetlinkRequest;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST};
use nix::sys::socket::SockProtocol;

use super::attributes::Writer;
use super::family::Address;
use super::socket::{NetlinkSocket, frame};
use super::{KernelError, sysctl};

/// nfnetlink: subsystem 1 (ctnetlink), IPCTNL_MSG_CT_GET and IPCTNL_MSG_CT_DELETE.
const CT_GET: u16 = (1 << 8) | 1;
const CT_DELETE: u16 = (1 << 8) | 2;
/// linux/netfilter/nfnetlink_conntrack.h: CTA_TUPLE_ORIG, a nested attribute.
const CTA_TUPLE_ORIG: u16 = 1 | (1 << 15);
const CTA_ID: u16 = 12;
const CTA_STATUS: u16 = 3;
const CTA_STATUS_MASK: u16 = 26;
const IPS_SEEN_REPLY: u32 = 1 << 1;
const TCP_CONNTRACK_TIME_WAIT: u8 = 7;

/// Connections tracked at once, and how long (in seconds) one that is half closed may be silent, as kube-proxy has
/// them. Linux gives a machine of 721 MiB room for 5,800, and drops new ones beyond; and after a minute
/// what is half closed would be a stranger.
const CONNECTIONS: u64 = 131_072;
const CLOSE_WAIT: u64 = 3600;

/// Settings without which tracking breaks connections that policy allows.
pub(crate) fn tune() {
    // Best effort: a kernel may lack one, and the room is told of, but not changed, outside of the
    // machine's first network namespace.
    let _ = sysctl::raise("netfilter/nf_conntrack_max", CONNECTIONS);
    let _ = sysctl::raise("netfilter/nf_conntrack_tcp_timeout_close_wait", CLOSE_WAIT);
    // Out-of-window packets of long-lived connections must not count as invalid, above all after the
    // table, and with it tracking, was away for a moment.
    let _ = sysctl::set("netfilter/nf_conntrack_tcp_be_liberal", "1");
}

/// Seconds that a connection may be silent whose data nobody seems to have acknowledged, as long as kube-proxy lets any be.
const UNACKNOWLEDGED: u64 = 86_400;

/// For connections of which tracking sees a packet now and then ([`super::short`]): it can miss the last acknowledgement, and
/// would forget the connection after five minutes, as one whose other end is gone.
pub(crate) fn tune_for_gaps() {
    // Best effort, as above.
    let _ = sysctl::raise("netfilter/nf_conntrack_tcp_timeout_unacknowledged", UNACKNOWLEDGED);
}

/// A connection as conntrack has it: who opened it, to whom.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Connection<A: Address = Ipv4Addr> {
    /// Who opened it.
    pub source: A,
    /// To whom.
    pub destination: A,
    /// IANA protocol number.
    pub protocol: u8,
    /// Destination port; 0 for protocols without.
    pub port: u16,
}

/// One end of a TCP connection, with the addresses that its packets have when they reach this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TcpEnd<A: Address = Ipv4Addr> {
    pub(crate) own: A::Socket,
    pub(crate) peer: A::Socket,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct TcpEnds<A: Address = Ipv4Addr> {
    pub(crate) client: TcpEnd<A>,
    pub(crate) server: TcpEnd<A>,
}

/// One tracked connection.
#[derive(Clone, Debug)]
pub struct Tracked<A: Address = Ipv4Addr> {
    /// Who opened it, to whom: the destination is the real one, behind any translation.
    pub connection: Connection<A>,
    /// The destination before any translation.
    pub original_destination: A::Socket,
    /// Does the destination see another source?
    pub translated: bool,
    /// Whether a packet has come back.
    pub(crate) answered: bool,
    /// Of a TCP connection that was answered and has not been closed by both ends.
    pub(crate) tcp: Option<TcpEnds<A>>,
    /// The original tuple as the kernel encodes it, to name the entry with.
    tuple: Vec<u8>,
    id: Option<u32>,
}

impl<A: Address> Tracked<A> {
    /// Whether it is a TCP connection that both ends have closed. Its entry then admits no more data.
    pub(crate) fn is_closed(&self) -> bool {
        i32::from(self.connection.protocol) == nix::libc::IPPROTO_TCP && self.answered && self.tcp.is_none()
    }
}

/// The door to conntrack.
#[derive(Debug)]
pub(crate) struct Conntrack {
    socket: NetlinkSocket,
}

impl Conntrack {
    /// Opens it, in the calling thread's network namespace.
    pub fn open() -> Result<Self, KernelError> {
        Ok(Self { socket: NetlinkSocket::open(SockProtocol::NetlinkNetFilter, 0)? })
    }

    /// All connections of one family.
    pub(crate) fn list_of<A: Address>(&mut self) -> Result<Vec<Tracked<A>>, KernelError> {
        self.dump(&[])
    }

    /// The connections on which no packet has come back.
    pub(crate) fn list_unanswered<A: Address>(&mut self) -> Result<Vec<Tracked<A>>, KernelError> {
        let mut filter = Writer(Vec::new());
        filter.numbers(&[(CTA_STATUS, 0), (CTA_STATUS_MASK, IPS_SEEN_REPLY)]);
        let mut found = self.dump::<A>(&filter.0)?;
        // Older kernels ignore the filter.
        found.retain(|tracked| !tracked.answered);
        Ok(found)
    }

    fn dump<A: Address>(&mut self, filter: &[u8]) -> Result<Vec<Tracked<A>>, KernelError> {
        let header = Nfgenmsg { nfgen_family: A::FAMILY, ..Nfgenmsg::default() };
        let request = Request::new().op_get_dump(&header);
        let mut message = frame(CT_GET, NLM_F_REQUEST | NLM_F_DUMP, &[request.payload(), filter].concat());
        let replies =
            self.socket.request(&mut message, true).map_err(KernelError::refused("list", "tracked connections"))?;
        Ok(replies.iter().filter_map(|reply| tracked(&reply.payload)).collect())
    }

    /// Forgets one; one that is gone already is fine.
    pub fn delete<A: Address>(&mut self, tracked: &Tracked<A>) -> Result<(), KernelError> {
        let header = Nfgenmsg { nfgen_family: A::FAMILY, ..Nfgenmsg::default() };
        let mut payload = Writer(header.as_slice().to_vec());
        payload.bytes(CTA_TUPLE_ORIG, &tracked.tuple);
        if let Some(id) = tracked.id {
            payload.bytes(CTA_ID, &id.to_be_bytes());
        }
        let mut message = frame(CT_DELETE, NLM_F_REQUEST | NLM_F_ACK, &payload.0);
        match self.socket.request(&mut message, false) {
            Ok(_) => Ok(()),
            Err(error) if error.raw_os_error() == Some(nix::errno::Errno::ENOENT as i32) => Ok(()),
            Err(error) => {
                let Connection { source, destination, .. } = tracked.connection;
                Err(KernelError::refused("delete", format!("tracked connection {source} -> {destination}"))(error))
            }
        }
    }
}

fn tracked<A: Address>(payload: &[u8]) -> Option<Tracked<A>> {
    let (_, attributes) = OpGetDump::decode_reply(payload);
    let original = attributes.get_tuple_orig().ok()?;
    let reply = attributes.get_tuple_reply().ok()?;
    let (source, dialed) = ends::<A>(&original)?;
    // What answers is whom it really goes to.
    let (destination, shown) = ends::<A>(&reply)?;
    let protocol = original.get_tuple_proto().ok()?;
    let connection = Connection {
        source,
        destination,
        protocol: protocol.get_proto_num().ok()?,
        port: reply.get_tuple_proto().ok()?.get_proto_src_port().unwrap_or(0),
    };
    let answered = attributes.get_status().ok().is_none_or(|status| status & IPS_SEEN_REPLY != 0);
    let tcp_state = attributes.get_protoinfo().and_then(|info| info.get_protoinfo_tcp()?.get_tcp_state());
    let is_open = answered && tcp_state.is_ok_and(|state| state != TCP_CONNTRACK_TIME_WAIT);
    let tcp = if is_open { Some(TcpEnds { client: tcp_end(&original)?, server: tcp_end(&reply)? }) } else { None };
    Some(Tracked {
        connection,
        original_destination: dialed.with_port(protocol.get_proto_dst_port().unwrap_or(0)),
        translated: shown != source,
        answered,
        tcp,
        tuple: original.get_buf().to_vec(),
        id: attributes.get_id().ok(),
    })
}

fn tcp_end<A: Address>(tuple: &IterableTupleAttrs<'_>) -> Option<TcpEnd<A>> {
    let (own, peer) = ends::<A>(tuple)?;
    let ports = tuple.get_tuple_proto().ok()?;
    Some(TcpEnd {
        own: own.with_port(ports.get_proto_src_port().ok()?),
        peer: peer.with_port(ports.get_proto_dst_port().ok()?),
    })
}

fn ends<A: Address>(tuple: &IterableTupleAttrs<'_>) -> Option<(A, A)> {
    let ip = tuple.get_tuple_ip().ok()?;
    let (source, destination): (IpAddr, IpAddr) = if A::IS_IPV6 {
        (ip.get_ip_v6_src().ok()?.into(), ip.get_ip_v6_dst().ok()?.into())
    } else {
        (ip.get_ip_v4_src().ok()?.into(), ip.get_ip_v4_dst().ok()?.into())
    };
    A::from_ip(source).zip(A::from_ip(destination))
}
