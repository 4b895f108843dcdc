//! What there is: dumps of links, addresses, neighbours and routes as our types.

use netlink_packet_core::{DecodeError, Emitable, NlasIterator, Parseable, ParseableParametrized};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkHeader, LinkMessage, State};
use netlink_packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteType};

use nix::libc::{
    IFLA_ADDRESS, IFLA_IFALIAS, IFLA_IFNAME, IFLA_INFO_KIND, IFLA_LINKINFO, IFLA_MASTER, IFLA_MTU, IFLA_OPERSTATE,
    IFLA_STATS64,
};

use super::KernelError;
use super::attributes::Reader;
use super::family::Address;
use super::rtnl::{DEFAULT_IPV6_METRIC, Link, LinkAddress, LinkKind, Neighbour, Route, Rtnl, Target};

impl Rtnl {
    /// All interfaces.
    pub fn links(&mut self) -> Result<Vec<Link>, KernelError> {
        self.list("list interfaces", RouteNetlinkMessage::GetLink(LinkMessage::default()), link)
    }

    /// One interface, by name.
    ///
    /// Asking for a single one makes the kernel finish what a carrier change began (since Linux
    /// 6.10): an interface that answers `operational` really transmits.
    pub fn link(&mut self, name: &str) -> Result<Option<Link>, KernelError> {
        let verb = "get interface";
        let mut request = LinkMessage::default();
        request.attributes = vec![LinkAttribute::IfName(name.into())];
        let replies = match self.ask(verb, name, RouteNetlinkMessage::GetLink(request)) {
            Err(error) if error.errno() == Some(nix::errno::Errno::ENODEV as i32) => return Ok(None),
            other => other?,
        };
        let found = replies.first().map(|reply| link(&reply.payload));
        found.transpose().map_err(|error| KernelError::Decode { verb, what: error.to_string() })
    }

    /// All IPv4 addresses.
    pub fn addresses(&mut self) -> Result<Vec<LinkAddress>, KernelError> {
        self.addresses_of()
    }

    /// All addresses of one family.
    pub(crate) fn addresses_of<A: Address>(&mut self) -> Result<Vec<LinkAddress<A>>, KernelError> {
        let mut request = AddressMessage::default();
        request.header.family = A::FAMILY.into();
        let messages = self.list("list addresses", RouteNetlinkMessage::GetAddress(request), AddressMessage::parse)?;
        Ok(messages.iter().filter_map(address).collect())
    }

    /// All permanent IPv4 neighbour entries.
    pub fn neighbours(&mut self) -> Result<Vec<Neighbour>, KernelError> {
        self.neighbours_of()
    }

    /// All permanent neighbour entries of one family.
    pub(crate) fn neighbours_of<A: Address>(&mut self) -> Result<Vec<Neighbour<A>>, KernelError> {
        let mut request = NeighbourMessage::default();
        request.header.family = A::FAMILY.into();
        let messages =
            self.list("list neighbours", RouteNetlinkMessage::GetNeighbour(request), NeighbourMessage::parse)?;
        Ok(messages.iter().filter_map(neighbour).collect())
    }

    /// All IPv4 routes of the main table.
    pub fn routes(&mut self) -> Result<Vec<Route>, KernelError> {
        self.routes_of()
    }

    /// All routes of one family in the main table.
    pub(crate) fn routes_of<A: Address>(&mut self) -> Result<Vec<Route<A>>, KernelError> {
        self.routes_in(RouteHeader::RT_TABLE_MAIN)
    }

    /// All IPv4 routes of the local table.
    pub(crate) fn local_routes(&mut self) -> Result<Vec<Route>, KernelError> {
        self.routes_in(nix::libc::RT_TABLE_LOCAL)
    }

    fn routes_in<A: Address>(&mut self, table: u8) -> Result<Vec<Route<A>>, KernelError> {
        let mut request = RouteMessage::default();
        request.header.address_family = A::FAMILY.into();
        let mut messages = self.list("list routes", RouteNetlinkMessage::GetRoute(request), RouteMessage::parse)?;
        // A kernel that lacks the family answers with the routes of all others.
        messages.retain(|found| found.header.address_family == A::FAMILY.into());
        let in_table = messages.iter().filter(|message| message.header.table == table);
        Ok(in_table.filter_map(route).collect())
    }

    fn list<T>(
        &mut self,
        verb: &'static str,
        request: RouteNetlinkMessage,
        parse: fn(&[u8]) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, KernelError> {
        let parsed: Result<_, _> = self.dump(verb, request)?.iter().map(|reply| parse(&reply.payload)).collect();
        parsed.map_err(|error| KernelError::Decode { verb, what: error.to_string() })
    }
}

/// What is read of an interface. The other forty attributes are most of the work, and what a newer kernel
/// says in them cannot fail here.
const LINK_ATTRIBUTES: [u16; 7] =
    [IFLA_MASTER, IFLA_IFNAME, IFLA_MTU, IFLA_ADDRESS, IFLA_OPERSTATE, IFLA_STATS64, IFLA_IFALIAS];

fn link(payload: &[u8]) -> Result<Link, DecodeError> {
    let header = LinkHeader::parse(payload)?;
    let mut found = Link {
        index: header.index,
        up: header.flags.contains(LinkFlags::Up),
        carrier: header.flags.contains(LinkFlags::LowerUp),
        ..Link::default()
    };
    let info = Reader(&payload[header.buffer_len()..]).nested(IFLA_LINKINFO);
    found.kind = match info.and_then(|info| info.string(IFLA_INFO_KIND)) {
        None if header.flags.contains(LinkFlags::Loopback) => LinkKind::Other,
        None | Some("dsa" | "bond" | "team" | "vlan") => LinkKind::Physical,
        Some("bridge") => LinkKind::Bridge,
        Some("veth") => LinkKind::Veth,
        Some(_) => LinkKind::Other,
    };
    for raw in NlasIterator::new(&payload[header.buffer_len()..]) {
        let raw = raw?;
        if !LINK_ATTRIBUTES.contains(&raw.kind()) {
            continue;
        }
        match LinkAttribute::parse_with_param(&raw, header.interface_family)? {
            LinkAttribute::IfName(name) => found.name = name,
            LinkAttribute::Mtu(mtu) => found.mtu = mtu,
            LinkAttribute::Address(bytes) => found.mac = bytes.as_slice().try_into().ok(),
            LinkAttribute::OperState(state) => found.operational = state == State::Up,
            LinkAttribute::Stats64(stats) => found.packets = stats.rx_packets.saturating_add(stats.tx_packets),
            LinkAttribute::Controller(index) => found.master = Some(index),
            LinkAttribute::IfAlias(alias) => found.alias = Some(alias),
            _ => {}
        }
    }
    Ok(found)
}

fn address<A: Address>(message: &AddressMessage) -> Option<LinkAddress<A>> {
    // Only an IPv6 address with a peer has `Local`, and then it comes first.
    let local = message.attributes.iter().find_map(|attribute| match attribute {
        AddressAttribute::Local(ip) => A::from_ip(*ip),
        AddressAttribute::Address(ip) if A::IS_IPV6 => A::from_ip(*ip),
        _ => None,
    });
    let network = local?.with_prefix(message.header.prefix_len)?;
    Some(LinkAddress { index: message.header.index, network })
}

fn neighbour<A: Address>(message: &NeighbourMessage) -> Option<Neighbour<A>> {
    if message.header.state != NeighbourState::Permanent {
        return None;
    }
    let mut address = None;
    let mut mac = None;
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => address = A::from_ip((*ip).into()),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => address = A::from_ip((*ip).into()),
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes.as_slice().try_into().ok(),
            _ => {}
        }
    }
    Some(Neighbour { index: message.header.ifindex, address: address?, mac: mac? })
}

fn route_address<A: Address>(address: &RouteAddress) -> Option<A> {
    match address {
        RouteAddress::Inet(ip) => A::from_ip((*ip).into()),
        RouteAddress::Inet6(ip) => A::from_ip((*ip).into()),
        _ => None,
    }
}

fn route<A: Address>(message: &RouteMessage) -> Option<Route<A>> {
    let mut destination = A::UNSPECIFIED;
    let (mut gateway, mut index, mut source, mut metric) = (None, 0, None, 0);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(ip) => destination = route_address(ip)?,
            RouteAttribute::Gateway(ip) => gateway = route_address(ip),
            RouteAttribute::Oif(oif) => index = *oif,
            RouteAttribute::PrefSource(ip) => source = route_address(ip),
            RouteAttribute::Priority(DEFAULT_IPV6_METRIC) if A::IS_IPV6 => {}
            RouteAttribute::Priority(priority) => metric = *priority,
            _ => {}
        }
    }
    let target = match (message.header.kind, gateway) {
        (RouteType::Unicast, Some(gateway)) if message.header.flags.contains(RouteFlags::Onlink) => {
            Target::OnLink(gateway, index)
        }
        (RouteType::Unicast, Some(gateway)) => Target::Gateway(gateway, index),
        (RouteType::Unicast, None) => Target::Link(index),
        (RouteType::Unreachable, _) => Target::Unreachable,
        _ => Target::Other,
    };
    let destination = destination.with_prefix(message.header.destination_prefix_length)?;
    Some(Route { destination, target, source, metric, protocol: message.header.protocol.into() })
}
