//! The read-only state that the engine passes to each subsystem.

use std::net::Ipv4Addr;

use trellis_gossip::View;

use crate::kernel::family::Address;
use crate::state::cluster::Cluster;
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
}
