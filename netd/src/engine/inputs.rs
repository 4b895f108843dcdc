//! The read-only state that the engine passes to each subsystem.

use std::net::Ipv4Addr;

use ipnetwork::Ipv4Network;
use trellis_gossip::View;

use super::Config;
use crate::cluster::Cluster;
use crate::ipam::Ipam;
use crate::kernel::KernelError;
use crate::kernel::rtnl::{Link, LinkAddress, Rtnl};

/// The loopback interface has this index in every network namespace.
pub(crate) const LOOPBACK_INDEX: u32 = 1;
/// Used until the underlay interface is found.
const FALLBACK_MTU: u32 = 1500;

/// Everything from which desired state is computed.
pub(crate) struct Inputs<'a> {
    pub(crate) config: &'a Config,
    pub(crate) cluster: &'a Cluster,
    pub(crate) view: &'a View,
    /// `None` until the node has a pod CIDR.
    pub(crate) ipam: Option<&'a Ipam>,
    /// The control plane answered recently.
    pub(crate) api_is_fresh: bool,
    /// All required kinds were listed since the start. Until then the kernel may be newer than `cluster`.
    pub(crate) synced: bool,
}

/// The node's interfaces and addresses, read once per kernel pass.
pub(crate) struct Host {
    pub(crate) links: Vec<Link>,
    pub(crate) addresses: Vec<LinkAddress>,
    /// The index and network of the interface that has the advertise address.
    pub(crate) underlay: Option<(u32, Ipv4Network)>,
    pub(crate) mtu: u32,
}

impl Host {
    pub(super) fn read(rtnl: &mut Rtnl, advertise: Ipv4Addr) -> Result<Self, KernelError> {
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
