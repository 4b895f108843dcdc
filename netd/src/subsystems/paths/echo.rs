//! Sends and receives probes as Ethernet frames.
//!
//! The UDP payload is a type, the [`Path`], an ID, a tag from the gossip key, and padding. Probes may be fragmented, so
//! a large one is lost only where it is dropped silently, which path MTU discovery cannot repair.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};

use rustix::net::{SendFlags, sendto};
use trellis_proto::pod_link::{HOST_MAC, pod_mac};
use trellis_proto::ports::PATH_PROBES;

use super::Local;
use crate::kernel::packet::PacketSocket;
use crate::kernel::tcp_probe::checksum;
use crate::state::signer::Signer;

/// The size of an IP packet that every path carries.
pub(super) const SMALL: u32 = 80;
/// These follow the types of announcements, which have the same key.
const REQUEST: u8 = 0xa3;
const REPLY: u8 = 0xa4;
/// Looks up the route, and sends nothing.
const MSG_PROBE: SendFlags = SendFlags::from_bits_retain(0x10);
const IPV4: u16 = 0x0800;
const UDP: u8 = 17;
const ETHERNET_BYTES: usize = 14;
const IP_BYTES: u16 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Path {
    /// The first address of a pod CIDR.
    pub to: Ipv4Addr,
    /// The probe leaves with the node's address, as a node port's packets do.
    pub masqueraded: bool,
}

impl Path {
    pub(super) fn plain(to: Ipv4Addr) -> Self {
        Self { to, masqueraded: false }
    }
}

pub(super) struct Echo {
    pub path: Path,
    pub id: u64,
    /// Otherwise it is a peer's request. A local probe is its own answer.
    pub is_answer: bool,
    source: SocketAddrV4,
    size: u32,
}

/// Tells the kernel that the next hop to a node works, as TCP does. Otherwise it checks by ARP twice a minute, and on a
/// lossy link a failed check stops all traffic for seconds.
pub(super) fn confirm_neighbor(node: Ipv4Addr) -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    sendto(&socket, &[], SendFlags::CONFIRM | MSG_PROBE, &SocketAddrV4::new(node, PATH_PROBES))?;
    Ok(())
}

pub(super) struct EchoSocket {
    socket: PacketSocket,
    local: Local,
    keys: Signer,
}

impl EchoSocket {
    pub(super) fn open(local: Local, keys: Signer) -> io::Result<Self> {
        Ok(Self { socket: PacketSocket::open(local.index, IPV4)?, local, keys })
    }

    pub(super) fn request(&self, path: Path, id: u64, size: u32) {
        let (cidr, is_local) = (self.local.cidr, path.to == self.local.cidr.network());
        let source = if path.masqueraded || is_local { cidr.broadcast() } else { cidr.network() };
        // An established flow would hide new firewall rules. The range excludes the tunnels' ports.
        let source = SocketAddrV4::new(source, rand::random_range(32_768..49_152));
        self.send(
            [source, SocketAddrV4::new(path.to, PATH_PROBES)],
            if is_local { REPLY } else { REQUEST },
            path,
            id,
            size,
        );
    }

    pub(super) fn answer(&self, request: &Echo) {
        if request.path.to == self.local.cidr.network() {
            self.send(
                [SocketAddrV4::new(request.path.to, PATH_PROBES), request.source],
                REPLY,
                request.path,
                request.id,
                request.size,
            );
        }
    }

    fn send(&self, [from, to]: [SocketAddrV4; 2], kind: u8, path: Path, id: u64, size: u32) {
        let size = u16::try_from(size.min(self.local.mtu).max(SMALL)).unwrap_or(u16::MAX);
        let [high, low] = size.to_be_bytes();
        let start = [0x45, 0, high, low, rand::random(), rand::random(), 0, 0, 64, UDP, 0, 0];
        let mut ip = [&start[..], &from.ip().octets(), &to.ip().octets()].concat();
        let sum = checksum(&ip);
        ip[10..12].copy_from_slice(&sum.to_be_bytes());
        let udp = [from.port(), to.port(), size - IP_BYTES, 0].map(u16::to_be_bytes);
        let body = [&[kind, path.masqueraded.into()][..], &path.to.octets(), &id.to_be_bytes()].concat();
        let (mac, tag) = (pod_mac(*from.ip()), self.keys.sign(path.to, &body));
        let filled = [&HOST_MAC[..], &mac, &IPV4.to_be_bytes(), &ip, udp.as_flattened(), &body, tag.as_ref()].concat();
        let mut frame = vec![0; ETHERNET_BYTES + usize::from(size)];
        frame[..filled.len()].copy_from_slice(&filled);
        if let Err(error) = self.socket.send(&frame) {
            tracing::debug!(%error, "cannot send a probe");
        }
    }

    /// The next authentic probe. Cancel safe.
    pub(super) async fn receive(&self) -> Echo {
        let mut buffer = [0; ETHERNET_BYTES + SMALL as usize];
        loop {
            // Receiving fails once when the interface goes down.
            match self.socket.receive_any(&mut buffer).await.ok().and_then(|frame| self.parse(frame)) {
                Some(echo) => return echo,
                // Any Pod can send here, and must not starve gossip.
                None => tokio::task::yield_now().await,
            }
        }
    }

    fn parse(&self, frame: &[u8]) -> Option<Echo> {
        let (ip, rest) = frame.get(ETHERNET_BYTES..)?.split_first_chunk::<20>()?;
        let (udp, rest) = rest.split_first_chunk::<8>()?;
        let (body, rest) = rest.split_first_chunk::<14>()?;
        let [kind @ (REQUEST | REPLY), masqueraded, a, b, c, d, id @ ..] = *body else { return None };
        let path = Path { to: Ipv4Addr::new(a, b, c, d), masqueraded: masqueraded != 0 };
        let source =
            SocketAddrV4::new(Ipv4Addr::new(ip[12], ip[13], ip[14], ip[15]), u16::from_be_bytes([udp[0], udp[1]]));
        // A reply is never larger than the fragment that asked for it.
        let size = u16::from_be_bytes([ip[2], ip[3]]).into();
        let echo = Echo { path, id: u64::from_be_bytes(id), is_answer: kind == REPLY, source, size };
        (ip[9] == UDP && self.keys.verify(path.to, body, rest.get(..32)?)).then_some(echo)
    }
}
