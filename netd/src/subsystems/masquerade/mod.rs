//! What Pods send out of the cluster carries the node's address: nobody there has a route to theirs.
//!
//! ```text
//! table inet trellis-nat {
//!   set cluster { ipv4_addr, interval }             every Node's pod CIDRs and address
//!   chain postrouting { type nat hook postrouting;
//!     ip saddr <own pod CIDR> ip daddr != @cluster masquerade
//!     ip saddr <its last address> ip daddr != <own pod CIDR> masquerade      probes of the node ports' path
//!   }
//! }
//! ```
//! The table for IPv6 has no rule for probes.
//!
//! Between Pods, and between Pods and nodes, real addresses are seen. Only the first packet of a
//! connection meets the rule; the table is written whole whenever the cluster changes, and
//! connections go on as they began. It is a table of its own so that a kernel that cannot translate
//! addresses lacks this and nothing else. Policy is decided before, by the Pod's own address.
//!
//! The set has the Nodes' addresses and not their subnet, because an outside server may be on the
//! nodes' network. Traffic to a node that netd does not know yet is masqueraded; netd deletes those
//! conntrack entries when it learns of the node. The cost is two more hooks for every packet.

mod sync;

pub(crate) use sync::Masquerader;

use std::iter;
use std::net::Ipv4Addr;

use ipnetwork::Ipv4Network;

use crate::kernel::KernelError;
use crate::kernel::family::{Address, Network};
use crate::kernel::table::{AddressRanges, Chain, Expr, Family, Field, Hook, Snapshot, Table, Update};
use crate::state::cluster::NodeRecord;

/// The table's name.
pub(crate) const TABLE: &str = "trellis-nat";
/// Its chain, at the postrouting hook.
pub const POSTROUTING: &str = "postrouting";
/// The set of addresses that see the Pods' own.
pub(crate) const CLUSTER: &str = "cluster";

/// Opens a handle for the masquerade table in the calling thread's network namespace.
pub fn open_table() -> Result<Table, KernelError> {
    open_twin()
}

/// As [`open_table`], for either family.
pub(crate) fn open_twin<A: Address>() -> Result<Table<A>, KernelError> {
    Table::open_twin(Family::Inet, TABLE)
}

/// What should be in the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Masquerade<A: Address = Ipv4Addr> {
    /// Whose packets are translated: this node's Pods'.
    pub pods: A::Network,
    /// … unless they go there.
    pub cluster: AddressRanges<A>,
}

impl Masquerade {
    /// For the Pods of a node in a cluster of these. Nodes that are not on this one's network (`underlay`) are reached
    /// as machines outside are: nobody on the way has a route back to a Pod.
    pub fn new<'n>(
        pods: Ipv4Network,
        nodes: impl IntoIterator<Item = &'n NodeRecord>,
        underlay: Option<Ipv4Network>,
    ) -> Self {
        let sees_pods = |node: &NodeRecord| node.address.is_some_and(|ip| underlay.is_none_or(|lan| lan.contains(ip)));
        Self::of_nodes(pods, nodes, sees_pods)
    }
}

impl<A: Address> Masquerade<A> {
    /// `sees_pods` says whether a packet to a node's own address keeps the Pod's as its source.
    fn of_nodes<'n>(
        pods: A::Network,
        nodes: impl IntoIterator<Item = &'n NodeRecord>,
        sees_pods: impl Fn(&NodeRecord) -> bool,
    ) -> Self {
        let of_node = |node: &'n NodeRecord| {
            let address = if sees_pods(node) { node.address_of::<A>() } else { None };
            node.cidrs::<A>().chain(address.map(A::host))
        };
        // The own Pods' may not be what the Node says: a new one takes effect when they are gone.
        let networks = iter::once(pods).chain(nodes.into_iter().flat_map(of_node));
        Self { pods, cluster: AddressRanges::of_networks(networks) }
    }

    /// With the nodes that the kernel's table has besides.
    #[must_use]
    pub(crate) fn keeping(mut self, found: Option<&Snapshot>) -> Self {
        if let Some(found) = found.filter(|found| !found.restored) {
            self.cluster = self.cluster.union(&AddressRanges::of_set(found, CLUSTER));
        }
        self
    }

    /// The transaction that replaces the table.
    pub fn update(&self) -> Update<A> {
        let rule = vec![
            Expr::Ipv4,
            Expr::In(Field::Source, self.pods),
            Expr::NotMember(vec![Field::Destination], CLUSTER.into()),
            Expr::Masquerade,
        ];
        let from_probe = Expr::In(Field::Source, self.pods.broadcast().host());
        let probes = vec![Expr::Ipv4, from_probe, Expr::NotIn(Field::Destination, self.pods), Expr::Masquerade];
        let hook = Some(Hook { number: 4, priority: 100, nat: true });
        let rules = if A::IS_IPV6 { vec![rule] } else { vec![rule, probes] };
        let chain = Chain { name: POSTROUTING.into(), hook, rules };
        let (set, elements) = self.cluster.to_set(CLUSTER);
        Update { reset: true, add_sets: vec![set], write_chains: vec![chain], add: elements, ..Update::default() }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_nodes_and_their_pods_see_real_addresses() {
        let node = |cidr: &str, address: &str| NodeRecord {
            pod_cidrs: vec![cidr.parse().unwrap()],
            address: Some(address.parse().unwrap()),
            heard: true,
            ..NodeRecord::default()
        };
        // The own Node has a new pod CIDR, its Pods are still in the old one.
        let nodes = [node("10.244.7.0/24", "172.30.0.11"), node("10.244.2.0/24", "172.30.0.12")];
        let masquerade = Masquerade::new("10.244.1.0/24".parse().unwrap(), &nodes, None);
        assert_eq!(
            masquerade.cluster.to_string(),
            "ranges 10.244.1.0-10.244.2.255 10.244.7.0-10.244.7.255 172.30.0.11-172.30.0.12"
        );
        // What is known may be older than the kernel's table.
        let fewer = Masquerade::new(masquerade.pods, &nodes[..1], None);
        assert_ne!(fewer, masquerade);
        let (set, elements) = masquerade.cluster.to_set(CLUSTER);
        let found =
            Snapshot { sets: [set.summary()].into(), elements: elements.into_iter().collect(), ..Snapshot::default() };
        assert_eq!(fewer.clone().keeping(Some(&found)), masquerade);
        assert_eq!(fewer.clone().keeping(Some(&Snapshot { restored: true, ..found })), fewer);
        let routed = Masquerade::new(masquerade.pods, &nodes, Some("172.30.0.10/31".parse().unwrap()));
        assert_eq!(
            routed.cluster.to_string(),
            "ranges 10.244.1.0-10.244.2.255 10.244.7.0-10.244.7.255 172.30.0.11-172.30.0.11"
        );
    }
}
