//! The read-only state that the engine passes to each subsystem.

use std::net::Ipv4Addr;

use trellis_gossip::View;

use crate::kernel::family::Address;
use crate::state::cluster::{Cluster, NodeRecord};
use crate::state::interfaces::UnderlayIpv6;
use crate::state::ipam::Ipam;
use crate::state::stack::Stack;

/// Who this node is.
#[derive(Clone, Debug)]
pub struct Config {
    /// Its Node's name.
    pub node_name: String,
    /// Its underlay address.
    pub advertise: Ipv4Addr,
    /// Packets of established connections may take the fast path.
    pub short_path: bool,
    /// Count allowed and denied connections.
    pub record_flows: bool,
}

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

impl<'a> Inputs<'a> {
    /// `None` if the node has no Pod range in this family.
    pub(crate) fn stack<A: Address>(&self) -> Option<Stack<'a, A>> {
        Stack::of(self.ipam?)
    }

    /// The address that the Node publishes, while the underlay has it. Pods on the nodes of its subnet see it as the source
    /// of this node's packets, as they do the IPv4 address. Always `None` for IPv4.
    pub(crate) fn subnet_address<A: Address>(&self, underlay: &UnderlayIpv6) -> Option<A> {
        let published = self.cluster.nodes.get(&self.config.node_name)?.ipv6_address?;
        A::from_ip(published.into()).filter(|_| underlay.addresses.contains(&published))
    }

    /// The IPv6 Pod ranges of the nodes outside that address's subnet, whose Pods see the gateway instead.
    pub(crate) fn ranges_outside_subnet<A: Address>(&self, address: A) -> impl Iterator<Item = A::Network> {
        self.cluster.nodes.values().filter(move |node| !node.shares_subnet(address)).flat_map(NodeRecord::cidrs::<A>)
    }
}
