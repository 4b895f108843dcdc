//! The node's interfaces and addresses.

use std::net::Ipv4Addr;

use ipnetwork::Ipv4Network;
use trellis_model::tunnel::Device;
use trellis_proto::pod_link::is_host_interface;

use crate::kernel::KernelError;
use crate::kernel::rtnl::{Link, LinkAddress, Rtnl};

/// It has the prefix of Pods' interfaces, which firewalls may match.
pub(crate) const PROBE_INTERFACE: &str = "trl-probe";
/// The loopback interface has this index in every network namespace.
pub(crate) const LOOPBACK_INDEX: u32 = 1;
/// Used until the underlay interface is found.
const FALLBACK_MTU: u32 = 1500;

/// The node's interfaces and addresses, read once per kernel pass.
pub(crate) struct Host {
    pub(crate) links: Vec<Link>,
    pub(crate) addresses: Vec<LinkAddress>,
    /// The index and network of the interface that has the advertise address.
    pub(crate) underlay: Option<(u32, Ipv4Network)>,
    pub(crate) mtu: u32,
}

impl Host {
    pub(crate) fn read(rtnl: &mut Rtnl, advertise: Ipv4Addr) -> Result<Self, KernelError> {
        let (addresses, links) = (rtnl.addresses()?, rtnl.links()?);
        let underlay = addresses.iter().find(|a| a.network.ip() == advertise).map(|a| (a.index, a.network));
        let link = underlay.and_then(|(index, _)| links.iter().find(|link| link.index == index));
        let mtu = link.map_or(FALLBACK_MTU, |link| link.mtu);
        Ok(Self { links, addresses, underlay, mtu })
    }

    pub(crate) fn underlay_network(&self) -> Option<Ipv4Network> {
        self.underlay.map(|(_, network)| network)
    }
}

/// Whether netd created the interface with this name.
pub(crate) fn is_own_link(name: &str) -> bool {
    is_host_interface(name) || name == PROBE_INTERFACE || Device::ALL.iter().any(|device| device.interface() == name)
}
