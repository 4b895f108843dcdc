//! Links, addresses, neighbours and routes over rtnetlink.

use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use ipnetwork::Ipv4Network;
use netlink_packet_core::NetlinkSerializable;
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage, AddressScope, CacheInfo};
use netlink_packet_route::link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use netlink_packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteProtocol, RouteScope,
    RouteType,
};
use nix::libc::RT_TABLE_LOCAL;
use nix::sys::socket::SockProtocol;

use super::KernelError;
use super::family::{Address, Network};
use super::socket::{NetlinkSocket, Reply, frame};

/// Routes of ours carry this protocol number (unassigned in Linux' rtnetlink.h): only these are
/// ever removed.
pub(crate) const ROUTE_PROTOCOL: u8 = 84;

/// IPv6 stores this metric for a route that is given none. It is 0 in a [`Route`], as for IPv4.
pub(super) const DEFAULT_IPV6_METRIC: u32 = 1024;

/// The loopback interface has this index in every network namespace.
pub(crate) const LOOPBACK_INDEX: u32 = 1;

/// A hardware address.
pub type Mac = [u8; 6];

/// A network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// ifindex
    pub index: u32,
    /// Name.
    pub name: String,
    /// Administratively up.
    pub up: bool,
    /// Bytes.
    pub mtu: u32,
    /// Hardware address, if it has an Ethernet one.
    pub mac: Option<Mac>,
    /// ifalias
    pub alias: Option<String>,
    /// Up, and with a carrier: the other side is up as well.
    pub operational: bool,
    /// Up, and its driver reports no loss of carrier. Unlike `operational`, also true if the driver reports nothing.
    pub carrier: bool,
    /// Packets that it has received and sent since it was made.
    pub packets: u64,
    /// What kind of device it is.
    pub kind: LinkKind,
    /// The index of the bridge or bond whose port it is.
    pub master: Option<u32>,
}

/// The kinds of interface that netd tells apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LinkKind {
    /// A network card, a port of a switch chip, a bond or a VLAN.
    Physical,
    /// A Linux bridge.
    Bridge,
    /// One end of a veth pair.
    Veth,
    /// Loopback, a tunnel, or any other virtual device.
    #[default]
    Other,
}

/// An address on an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkAddress<A: Address = Ipv4Addr> {
    /// ifindex
    pub index: u32,
    /// Address and prefix length.
    pub network: A::Network,
}

/// A permanent neighbour entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Neighbour<A: Address = Ipv4Addr> {
    /// ifindex
    pub index: u32,
    /// Its address.
    pub address: A,
    /// Where packets to it go.
    pub mac: Mac,
}

/// A route of the main table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Route<A: Address = Ipv4Addr> {
    /// Where to.
    pub destination: A::Network,
    /// How.
    pub target: Target<A>,
    /// Source address of the node's own packets.
    pub source: Option<A>,
    /// Lower wins; 0 is the default.
    pub metric: u32,
    /// Who made it.
    pub protocol: u8,
}

/// What a route does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Target<A: Address = Ipv4Addr> {
    /// Out of an interface, to a neighbour there.
    Link(u32),
    /// To a gateway; the interface is found by the gateway's address unless given.
    Gateway(A, u32),
    /// To a gateway on this interface, although no route says that it is there.
    OnLink(A, u32),
    /// Nowhere, and senders are told.
    Unreachable,
    /// Something netd never makes.
    Other,
}

/// An rtnetlink socket.
#[derive(Debug)]
pub struct Rtnl {
    pub(super) socket: NetlinkSocket,
}

impl Rtnl {
    /// Opens one in the calling thread's network namespace.
    pub fn open() -> Result<Self, KernelError> {
        Ok(Self { socket: NetlinkSocket::open(SockProtocol::NetlinkRoute, 0)? })
    }

    /// Takes over one that was opened in another namespace.
    pub(crate) fn from_fd(fd: OwnedFd) -> Self {
        Self { socket: NetlinkSocket::from_fd(fd) }
    }

    /// Makes a veth pair: `name` in this socket's namespace, `peer` in the namespace of `peer_netns`.
    /// Neither is set up: IFF_UP on the peer in the same message fails.
    pub fn add_veth(
        &mut self,
        name: &str,
        mac: Mac,
        peer: &str,
        peer_mac: Mac,
        peer_netns: BorrowedFd<'_>,
        mtu: u32,
    ) -> Result<(), KernelError> {
        let mut other = LinkMessage::default();
        other.attributes = vec![
            LinkAttribute::IfName(peer.into()),
            LinkAttribute::Mtu(mtu),
            LinkAttribute::Address(peer_mac.to_vec()),
            LinkAttribute::NetNsFd(peer_netns.as_raw_fd()),
        ];
        let mut message = LinkMessage::default();
        message.attributes = vec![
            LinkAttribute::IfName(name.into()),
            LinkAttribute::Mtu(mtu),
            LinkAttribute::Address(mac.to_vec()),
            LinkAttribute::LinkInfo(vec![
                LinkInfo::Kind(InfoKind::Veth),
                LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(other))),
            ]),
        ];
        let request = RouteNetlinkMessage::NewLink(message);
        self.change("add veth", || format!("{name} with peer {peer}"), request, NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Sets an interface up, and its MTU and alias where given.
    pub fn set_link(&mut self, index: u32, up: bool, mtu: Option<u32>, alias: Option<&str>) -> Result<(), KernelError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        if up {
            message.header.flags = LinkFlags::Up;
            message.header.change_mask = LinkFlags::Up;
        }
        message.attributes.extend(mtu.map(LinkAttribute::Mtu));
        message.attributes.extend(alias.map(|alias| LinkAttribute::IfAlias(alias.into())));
        self.change("set", || format!("interface {index}"), RouteNetlinkMessage::SetLink(message), 0)
    }

    /// Removes an interface; one that is gone already is fine.
    pub fn delete_link(&mut self, name: &str) -> Result<(), KernelError> {
        let mut message = LinkMessage::default();
        message.attributes = vec![LinkAttribute::IfName(name.into())];
        let done = self.change("delete", || format!("interface {name}"), RouteNetlinkMessage::DelLink(message), 0);
        ignore(done, &[nix::errno::Errno::ENODEV])
    }

    /// Gives an interface an address; having it already is fine.
    pub fn add_address(&mut self, index: u32, network: Ipv4Network) -> Result<(), KernelError> {
        self.add_address_of(index, network)
    }

    /// As [`Self::add_address`], in either family.
    pub(crate) fn add_address_of(&mut self, index: u32, network: impl Network) -> Result<(), KernelError> {
        let request = RouteNetlinkMessage::NewAddress(address_message(index, network));
        let what = || format!("address {network} to interface {index}");
        self.change("add", what, request, NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Takes an address away; not having it is fine.
    pub fn delete_address(&mut self, index: u32, network: Ipv4Network) -> Result<(), KernelError> {
        self.delete_address_of(index, network)
    }

    /// As [`Self::delete_address`], in either family.
    pub(crate) fn delete_address_of(&mut self, index: u32, network: impl Network) -> Result<(), KernelError> {
        let request = RouteNetlinkMessage::DelAddress(address_message(index, network));
        let done = self.change("delete", || format!("address {network} of interface {index}"), request, 0);
        ignore(done, &[nix::errno::Errno::EADDRNOTAVAIL, nix::errno::Errno::ENODEV])
    }

    /// Makes a permanent neighbour entry, replacing what is there.
    pub fn set_neighbour<A: Address>(&mut self, neighbour: Neighbour<A>) -> Result<(), KernelError> {
        let message = neighbour_message(neighbour);
        let what = || format!("neighbour {} on interface {}", neighbour.address, neighbour.index);
        self.change("set", what, RouteNetlinkMessage::NewNeighbour(message), NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Makes a route, replacing the one to the same destination with the same metric.
    pub fn set_route(&mut self, route: &Route) -> Result<(), KernelError> {
        self.set_route_of(route)
    }

    /// As [`Self::set_route`], in either family.
    pub(crate) fn set_route_of(&mut self, route: &Route<impl Address>) -> Result<(), KernelError> {
        let request = RouteNetlinkMessage::NewRoute(route_message(route));
        self.change("set", || format!("route to {}", route.destination), request, NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Removes a route; one that is gone already is fine.
    pub fn delete_route(&mut self, route: &Route) -> Result<(), KernelError> {
        self.delete_route_of(route)
    }

    /// As [`Self::delete_route`], in either family.
    pub(crate) fn delete_route_of(&mut self, route: &Route<impl Address>) -> Result<(), KernelError> {
        let request = RouteNetlinkMessage::DelRoute(route_message(route));
        let done = self.change("delete", || format!("route to {}", route.destination), request, 0);
        ignore(done, &[nix::errno::Errno::ESRCH, nix::errno::Errno::ENODEV])
    }

    /// Makes the kernel treat an address as this machine's, on the interface `index`, without assigning it. The route
    /// of an assigned address takes precedence.
    pub(crate) fn set_local_route(&mut self, address: Ipv4Addr, index: u32, mtu: u32) -> Result<(), KernelError> {
        let mut message = local_route_message(address);
        message.attributes.push(RouteAttribute::Oif(index));
        message.attributes.push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)]));
        let request = RouteNetlinkMessage::NewRoute(message);
        self.change("set", || format!("local route to {address}"), request, NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Undoes [`Self::set_local_route`]; a route that is gone already is fine.
    pub(crate) fn delete_local_route(&mut self, address: Ipv4Addr) -> Result<(), KernelError> {
        let request = RouteNetlinkMessage::DelRoute(local_route_message(address));
        let done = self.change("delete", || format!("local route to {address}"), request, 0);
        ignore(done, &[nix::errno::Errno::ESRCH])
    }

    fn change(
        &mut self,
        verb: &'static str,
        object: impl Fn() -> String,
        request: RouteNetlinkMessage,
        flags: u16,
    ) -> Result<(), KernelError> {
        let mut bytes = encode(&request, NLM_F_REQUEST | NLM_F_ACK | flags);
        match self.socket.request(&mut bytes, false) {
            Ok(_) => Ok(()),
            Err(source) => Err(KernelError::Refused { verb, object: object(), source }),
        }
    }

    /// Sends a message that is already encoded. It is a dump if `flags` is exactly NLM_F_DUMP.
    pub(super) fn raw(
        &mut self,
        verb: &'static str,
        object: &str,
        kind: u16,
        flags: u16,
        payload: &[u8],
    ) -> Result<Vec<Reply>, KernelError> {
        let dump = flags == netlink_packet_core::NLM_F_DUMP;
        let mut bytes = frame(kind, NLM_F_REQUEST | flags | if dump { 0 } else { NLM_F_ACK }, payload);
        self.socket.request(&mut bytes, dump).map_err(KernelError::refused(verb, object))
    }

    pub(super) fn ask(
        &mut self,
        verb: &'static str,
        object: &str,
        request: RouteNetlinkMessage,
    ) -> Result<Vec<Reply>, KernelError> {
        let mut bytes = encode(&request, NLM_F_REQUEST | NLM_F_ACK);
        self.socket.request(&mut bytes, false).map_err(KernelError::refused(verb, object))
    }

    pub(super) fn dump(&mut self, verb: &'static str, request: RouteNetlinkMessage) -> Result<Vec<Reply>, KernelError> {
        let mut bytes = encode(&request, NLM_F_REQUEST | netlink_packet_core::NLM_F_DUMP);
        self.socket.request(&mut bytes, true).map_err(KernelError::refused(verb, ""))
    }
}

fn encode(message: &RouteNetlinkMessage, flags: u16) -> Vec<u8> {
    let mut payload = vec![0; message.buffer_len()];
    message.serialize(&mut payload);
    frame(message.message_type(), flags, &payload)
}

fn ignore(done: Result<(), KernelError>, errnos: &[nix::errno::Errno]) -> Result<(), KernelError> {
    match done {
        Err(error) if errnos.iter().any(|errno| error.errno() == Some(*errno as i32)) => Ok(()),
        other => other,
    }
}

fn address_message<N: Network>(index: u32, network: N) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = N::Address::FAMILY.into();
    message.header.prefix_len = network.prefix();
    // A global address on `lo` would become the source of the node's traffic on interfaces that have none.
    let is_ipv4_gateway = !N::Address::IS_IPV6 && index == LOOPBACK_INDEX;
    message.header.scope = if is_ipv4_gateway { AddressScope::Link } else { AddressScope::Universe };
    message.header.index = index;
    message.attributes =
        vec![AddressAttribute::Local(network.ip().into()), AddressAttribute::Address(network.ip().into())];
    if N::Address::IS_IPV6 {
        // Usable at once, like an IPv4 address.
        message.attributes.push(AddressAttribute::Flags(AddressFlags::Nodad | AddressFlags::Noprefixroute));
    }
    if let IpAddr::V6(address) = network.ip().into()
        && (address.is_unicast_link_local() || index == LOOPBACK_INDEX)
    {
        // The node's next hop or gateway. Deprecated, it is not chosen as the source of the node's other traffic.
        let mut lifetimes = CacheInfo::default();
        lifetimes.ifa_valid = u32::MAX;
        message.attributes.push(AddressAttribute::CacheInfo(lifetimes));
    }
    message
}

fn neighbour_message<A: Address>(neighbour: Neighbour<A>) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = A::FAMILY.into();
    message.header.ifindex = neighbour.index;
    message.header.state = NeighbourState::Permanent;
    let address = match neighbour.address.into() {
        IpAddr::V4(address) => NeighbourAddress::Inet(address),
        IpAddr::V6(address) => NeighbourAddress::Inet6(address),
    };
    message.attributes =
        vec![NeighbourAttribute::Destination(address), NeighbourAttribute::LinkLayerAddress(neighbour.mac.to_vec())];
    message
}

fn route_address(address: impl Address) -> RouteAddress {
    match address.into() {
        IpAddr::V4(address) => RouteAddress::Inet(address),
        IpAddr::V6(address) => RouteAddress::Inet6(address),
    }
}

fn local_route_message(address: Ipv4Addr) -> RouteMessage {
    let route: Route = Route {
        destination: address.into(),
        target: Target::Other,
        source: None,
        metric: u32::MAX,
        protocol: ROUTE_PROTOCOL,
    };
    let mut message = route_message(&route);
    message.header.table = RT_TABLE_LOCAL;
    message.header.kind = RouteType::Local;
    message.header.scope = RouteScope::Host;
    message
}

fn route_message<A: Address>(route: &Route<A>) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = A::FAMILY.into();
    message.header.destination_prefix_length = route.destination.prefix();
    message.header.table = RouteHeader::RT_TABLE_MAIN;
    message.header.protocol = RouteProtocol::from(route.protocol);
    message.header.kind = RouteType::Unicast;
    message.header.scope = RouteScope::Universe;
    let attributes = &mut message.attributes;
    if route.destination.prefix() > 0 {
        attributes.push(RouteAttribute::Destination(route_address(route.destination.network())));
    }
    match route.target {
        Target::Link(index) => {
            message.header.scope = RouteScope::Link;
            attributes.push(RouteAttribute::Oif(index));
        }
        Target::Gateway(gateway, index) => {
            attributes.push(RouteAttribute::Gateway(route_address(gateway)));
            if index != 0 {
                attributes.push(RouteAttribute::Oif(index));
            }
        }
        Target::OnLink(gateway, index) => {
            message.header.flags = RouteFlags::Onlink;
            attributes.extend([RouteAttribute::Gateway(route_address(gateway)), RouteAttribute::Oif(index)]);
        }
        Target::Unreachable | Target::Other => message.header.kind = RouteType::Unreachable,
    }
    if let Some(source) = route.source {
        attributes.push(RouteAttribute::PrefSource(route_address(source)));
    }
    if route.metric != 0 {
        attributes.push(RouteAttribute::Priority(route.metric));
    } else if A::IS_IPV6 {
        // A deletion without a metric would match any.
        attributes.push(RouteAttribute::Priority(DEFAULT_IPV6_METRIC));
    }
    message
}
