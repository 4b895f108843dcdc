//! The WireGuard device, configured over generic netlink with the numbers in `linux/wireguard.h`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddrV4};

use ipnetwork::IpNetwork;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST};
use nix::libc::{AF_INET, AF_INET6, CTRL_ATTR_FAMILY_ID, CTRL_ATTR_FAMILY_NAME, CTRL_CMD_GETFAMILY, GENL_ID_CTRL};
use nix::sys::socket::SockProtocol;

use super::KernelError;
use super::attributes::{Reader, Writer};
use super::rtnl::Rtnl;
use super::socket::{NetlinkSocket, Reply, frame};

/// A Curve25519 key, private or public.
pub type Key = [u8; 32];

const GET_DEVICE: u8 = 0;
const SET_DEVICE: u8 = 1;
/// The size of `struct genlmsghdr`.
const HEADER_BYTES: usize = 4;

/// `WGDEVICE_A_*`
mod device {
    pub(crate) const IFINDEX: u16 = 1;
    pub(crate) const PRIVATE_KEY: u16 = 3;
    pub(crate) const PUBLIC_KEY: u16 = 4;
    pub(crate) const LISTEN_PORT: u16 = 6;
    pub(crate) const PEERS: u16 = 8;
}

/// `WGPEER_A_*` and `WGPEER_F_*`
mod peer {
    pub(crate) const PUBLIC_KEY: u16 = 1;
    pub(crate) const FLAGS: u16 = 3;
    pub(crate) const ENDPOINT: u16 = 4;
    pub(crate) const ALLOWED_IPS: u16 = 9;
    pub(crate) const REMOVE: u32 = 1;
    pub(crate) const REPLACE_ALLOWED_IPS: u32 = 2;
}

/// `WGALLOWEDIP_A_*`
mod allowed {
    pub const FAMILY: u16 = 1;
    pub const ADDRESS: u16 = 2;
    pub(crate) const PREFIX: u16 = 3;
}

/// One peer's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// Where its packets are sent.
    pub endpoint: Option<SocketAddrV4>,
    /// The destinations that are sent to it, and the sources that it may use.
    pub allowed: BTreeSet<IpNetwork>,
}

/// What the kernel has.
#[derive(Default)]
struct State {
    private_key: Option<Key>,
    public_key: Option<Key>,
    port: u16,
    peers: BTreeMap<Key, Peer>,
}

impl Rtnl {
    /// Creates the device, down and without a key.
    pub fn add_wireguard(&mut self, name: &str) -> Result<(), KernelError> {
        self.add_device(name, "wireguard", None, |_| {})
    }
}

/// A socket for WireGuard's netlink family.
#[derive(Debug)]
pub struct WireGuard {
    socket: NetlinkSocket,
    family: u16,
}

impl WireGuard {
    /// Fails unless the module is loaded, which creating a device does.
    pub fn open() -> Result<Self, KernelError> {
        let socket = NetlinkSocket::open(SockProtocol::NetlinkGeneric, 0)?;
        let mut control = Self { socket, family: GENL_ID_CTRL as u16 };
        let name = |out: &mut Writer| out.string(CTRL_ATTR_FAMILY_NAME as u16, "wireguard");
        let replies = control.call(CTRL_CMD_GETFAMILY as u8, false, name)?;
        let id = replies.iter().find_map(|reply| array(attributes(reply), CTRL_ATTR_FAMILY_ID as u16));
        Ok(Self { family: u16::from_ne_bytes(id.ok_or_else(|| missing("family ID"))?), ..control })
    }

    /// Changes only what differs, so established sessions continue. Returns the device's public key.
    pub fn configure(
        &mut self,
        index: u32,
        private_key: &Key,
        port: u16,
        peers: &BTreeMap<Key, Peer>,
    ) -> Result<Key, KernelError> {
        let mut found = self.read(index)?;
        if found.private_key != Some(clamped(*private_key)) || found.port != port {
            self.set(index, |out| {
                out.bytes(device::PRIVATE_KEY, private_key);
                out.bytes(device::LISTEN_PORT, &port.to_ne_bytes());
            })?;
            found = self.read(index)?;
        }
        for key in found.peers.keys().filter(|key| !peers.contains_key(*key)) {
            self.set_peer(index, key, |out| out.bytes(peer::FLAGS, &peer::REMOVE.to_ne_bytes()))?;
        }
        for (key, wanted) in peers.iter().filter(|(key, wanted)| found.peers.get(*key) != Some(*wanted)) {
            self.set_peer(index, key, |out| encode_peer(out, wanted))?;
        }
        found.public_key.ok_or_else(|| missing("public key"))
    }

    fn read(&mut self, index: u32) -> Result<State, KernelError> {
        let mut state = State::default();
        // A large device continues over several messages.
        for reply in self.call(GET_DEVICE, true, |out| out.bytes(device::IFINDEX, &index.to_ne_bytes()))? {
            let part = attributes(&reply);
            state.private_key = state.private_key.or(array(part, device::PRIVATE_KEY));
            state.public_key = state.public_key.or(array(part, device::PUBLIC_KEY));
            state.port = array(part, device::LISTEN_PORT).map_or(state.port, u16::from_ne_bytes);
            for found in items(part, device::PEERS) {
                let Some(key) = array(found, peer::PUBLIC_KEY) else { continue };
                let entry = state.peers.entry(key).or_default();
                if let Some([_, _, high, low, a, b, c, d, ..]) = array::<16>(found, peer::ENDPOINT) {
                    entry.endpoint = Some(SocketAddrV4::new([a, b, c, d].into(), u16::from_be_bytes([high, low])));
                }
                entry.allowed.extend(items(found, peer::ALLOWED_IPS).filter_map(|network| {
                    let [prefix] = array(network, allowed::PREFIX)?;
                    let ipv4 = array::<4>(network, allowed::ADDRESS).map(IpAddr::from);
                    let ipv6 = array::<16>(network, allowed::ADDRESS).map(IpAddr::from);
                    IpNetwork::new(ipv4.or(ipv6)?, prefix).ok()
                }));
            }
        }
        Ok(state)
    }

    fn set_peer(&mut self, index: u32, key: &Key, settings: impl FnOnce(&mut Writer)) -> Result<(), KernelError> {
        let peer = |out: &mut Writer| {
            out.bytes(peer::PUBLIC_KEY, key);
            settings(out);
        };
        self.set(index, |out| out.nested(device::PEERS, |list| list.nested(0, peer)))
    }

    fn set(&mut self, index: u32, settings: impl FnOnce(&mut Writer)) -> Result<(), KernelError> {
        let message = |out: &mut Writer| {
            out.bytes(device::IFINDEX, &index.to_ne_bytes());
            settings(out);
        };
        self.call(SET_DEVICE, false, message).map(drop)
    }

    fn call(&mut self, command: u8, dump: bool, body: impl FnOnce(&mut Writer)) -> Result<Vec<Reply>, KernelError> {
        let mut message = Writer(vec![command, 1, 0, 0]);
        body(&mut message);
        let mut bytes = frame(self.family, NLM_F_REQUEST | if dump { NLM_F_DUMP } else { NLM_F_ACK }, &message.0);
        let refused = |source| KernelError::Refused { verb: "configure", object: "WireGuard".into(), source };
        self.socket.request(&mut bytes, dump).map_err(refused)
    }
}

fn encode_peer(out: &mut Writer, wanted: &Peer) {
    let family = (AF_INET as u16).to_ne_bytes();
    out.bytes(peer::FLAGS, &peer::REPLACE_ALLOWED_IPS.to_ne_bytes());
    if let Some(to) = wanted.endpoint {
        // `struct sockaddr_in`
        out.bytes(peer::ENDPOINT, &[&family[..], &to.port().to_be_bytes(), &to.ip().octets(), &[0; 8]].concat());
    }
    out.nested(peer::ALLOWED_IPS, |list| {
        for network in &wanted.allowed {
            let (family, address) = match network.network() {
                IpAddr::V4(address) => (AF_INET, address.octets().to_vec()),
                IpAddr::V6(address) => (AF_INET6, address.octets().to_vec()),
            };
            list.nested(0, |out| {
                out.bytes(allowed::FAMILY, &(family as u16).to_ne_bytes());
                out.bytes(allowed::ADDRESS, &address);
                out.bytes(allowed::PREFIX, &[network.prefix()]);
            });
        }
    });
}

/// The form in which the kernel stores a private key (RFC 7748, section 5).
fn clamped(mut key: Key) -> Key {
    key[0] &= 0xf8;
    key[31] = key[31] & 0x7f | 0x40;
    key
}

fn attributes(reply: &Reply) -> Reader<'_> {
    Reader(reply.payload.get(HEADER_BYTES..).unwrap_or_default())
}

fn array<const N: usize>(attributes: Reader<'_>, kind: u16) -> Option<[u8; N]> {
    attributes.get(kind)?.try_into().ok()
}

fn items(attributes: Reader<'_>, kind: u16) -> impl Iterator<Item = Reader<'_>> {
    attributes.nested(kind).into_iter().flatten().map(|(_, item)| Reader(item))
}

fn missing(what: &str) -> KernelError {
    KernelError::Decode { verb: "configure WireGuard", what: format!("it has no {what}") }
}
