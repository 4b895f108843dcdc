//! How a subsystem declares what it depends on.

/// An input of the subsystems that may have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Nodes,
    /// Which nodes count as alive. Apart from their Nodes, that depends on gossip, on a setting, and on
    /// whether the API answers.
    Liveness,
    /// Their labels, or the cluster settings that `kube-system` carries.
    Namespaces,
    NetworkPolicies,
    /// The Pods in the API, or an address that another node announced.
    Pods,
    /// The pod CIDR, or the set of Pods that have an address on this node.
    LocalPods,
    Services,
    /// Any Service or its endpoints, once per pass. The catalog says which.
    Catalog,
    /// The endpoints of a user's own DNS server.
    DnsServers,
    /// Another program has written to nftables.
    Nftables,
}

/// The engine tells every subsystem of every change.
pub(crate) trait Subsystem {
    /// Marks whatever depends on `change` as out of date. The work is done in the next pass.
    fn on_change(&mut self, change: Change);

    /// The number of its own nftables transactions, which must not count as [`Change::Nftables`].
    fn commits(&self) -> u32 {
        0
    }
}
