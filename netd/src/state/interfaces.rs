//! The node's interfaces and addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::Ipv4Network;
use trellis_model::tunnel::Device;
use trellis_proto::pod_link::is_host_interface;

use crate::kernel::KernelError;
use crate::kernel::family::Address;
pub(crate) use crate::kernel::rtnl::LOOPBACK_INDEX;
use crate::kernel::rtnl::{Link, LinkAddress, Rtnl};

/// It has the prefix of Pods' interfaces, which firewalls may match.
pub(crate) const PROBE_INTERFACE: &str = "trl-probe";
/// Used until the underlay interface is found.
const FALLBACK_MTU: u32 = 1500;
const LINK_LOCAL_PREFIX: u8 = 64;

/// The node's interfaces and addresses, read once per kernel pass.
pub(crate) struct Host {
    pub(crate) links: Vec<Link>,
    pub(crate) addresses: Vec<LinkAddress>,
    /// Without link-local ones. Empty unless [`Host::read_ipv6`] was called.
    pub(crate) ipv6_addresses: Vec<LinkAddress<Ipv6Addr>>,
    /// The index and network of the interface that has the advertise address.
    pub(crate) underlay: Option<(u32, Ipv4Network)>,
    pub(crate) mtu: u32,
}

/// The interface with the node's address, and its IPv6 addresses that are not link-local.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UnderlayIpv6 {
    pub(crate) name: String,
    pub(crate) addresses: Vec<Ipv6Addr>,
}

impl Host {
    pub(crate) fn read(rtnl: &mut Rtnl, advertise: Ipv4Addr) -> Result<Self, KernelError> {
        let (addresses, links) = (rtnl.addresses()?, rtnl.links()?);
        let underlay = addresses.iter().find(|a| a.network.ip() == advertise).map(|a| (a.index, a.network));
        let link = underlay.and_then(|(index, _)| links.iter().find(|link| link.index == index));
        let mtu = link.map_or(FALLBACK_MTU, |link| link.mtu);
        Ok(Self { links, addresses, ipv6_addresses: Vec::new(), underlay, mtu })
    }

    pub(crate) fn read_ipv6(&mut self, rtnl: &mut Rtnl) -> Result<(), KernelError> {
        self.ipv6_addresses = rtnl.addresses_of()?;
        self.ipv6_addresses.retain(|address| !address.network.ip().is_unicast_link_local());
        Ok(())
    }

    pub(crate) fn addresses_of<A: Address>(&self) -> impl Iterator<Item = A> {
        let ipv4 = self.addresses.iter().map(|address| IpAddr::V4(address.network.ip()));
        let ipv6 = self.ipv6_addresses.iter().map(|address| IpAddr::V6(address.network.ip()));
        ipv4.chain(ipv6).filter_map(A::from_ip)
    }

    /// The underlay's index, and the network in which the [next hops](Address::next_hop) of its nodes are.
    pub(crate) fn next_hop_network<A: Address>(&self) -> Option<(u32, A::Network)> {
        let (index, network) = self.underlay?;
        let prefix = if A::IS_IPV6 { LINK_LOCAL_PREFIX } else { network.prefix() };
        Some((index, A::next_hop(network.ip()).with_prefix(prefix)?))
    }

    pub(crate) fn underlay_ipv6(&self) -> UnderlayIpv6 {
        let Some((index, _)) = self.underlay else { return UnderlayIpv6::default() };
        let link = self.links.iter().find(|link| link.index == index);
        let addresses = self.ipv6_addresses.iter().filter(|address| address.index == index);
        UnderlayIpv6 {
            name: link.map(|link| link.name.clone()).unwrap_or_default(),
            addresses: addresses.map(|address| address.network.ip()).collect(),
        }
    }

    pub(crate) fn underlay_network(&self) -> Option<Ipv4Network> {
        self.underlay.map(|(_, network)| network)
    }
}

/// Whether netd created the interface with this name.
pub(crate) fn is_own_link(name: &str) -> bool {
    is_host_interface(name) || name == PROBE_INTERFACE || Device::ALL.iter().any(|device| device.interface() == name)
}
