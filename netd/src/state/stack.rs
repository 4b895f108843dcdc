//! This node's Pod addresses in one family. Only IPv4 addresses are allocated; the IPv6 ones follow from them.

use std::net::{Ipv4Addr, Ipv6Addr};

use crate::kernel::family::{Address, Mapping};
use crate::state::catalog::Catalog;
use crate::state::cluster::{Cluster, HostPort, PodRecord};
use crate::state::ipam::Ipam;

/// Selects what the cluster state has for one family.
pub(crate) trait Family: Address {
    fn catalog(cluster: &Cluster) -> &Catalog<Self>;
    fn host_ports(pod: &PodRecord) -> &[HostPort<Self>];
}

impl Family for Ipv4Addr {
    fn catalog(cluster: &Cluster) -> &Catalog {
        &cluster.services
    }

    fn host_ports(pod: &PodRecord) -> &[HostPort] {
        pod.host_ports()
    }
}

impl Family for Ipv6Addr {
    fn catalog(cluster: &Cluster) -> &Catalog<Self> {
        &cluster.ipv6_services
    }

    fn host_ports(pod: &PodRecord) -> &[HostPort<Self>] {
        pod.ipv6_host_ports()
    }
}

/// See the module documentation.
#[derive(Clone, Copy)]
pub(crate) struct Stack<'a, A> {
    ipam: &'a Ipam,
    pub(crate) mapping: Mapping<A>,
}

impl<'a, A: Address> Stack<'a, A> {
    /// `None` if the node does not have this family.
    pub(crate) fn of(ipam: &'a Ipam) -> Option<Self> {
        let address = if A::IS_IPV6 { ipam.ipv6_prefix()?.into() } else { ipam.gateway().into() };
        Some(Self { ipam, mapping: Mapping::of(A::from_ip(address)?) })
    }

    pub(crate) fn cidr(self) -> A::Network {
        self.mapping.network(self.ipam.cidr())
    }

    /// The node has this address on its loopback interface.
    pub(crate) fn gateway(self) -> A {
        self.mapping.address(self.ipam.gateway())
    }

    /// The uid and address of each Pod that has this family.
    pub(crate) fn pods(self) -> impl Iterator<Item = (&'a str, A)> {
        let pods = self.ipam.in_use().filter(move |(_, address)| !A::IS_IPV6 || self.ipam.has_ipv6(*address));
        pods.map(move |(uid, address)| (uid, self.mapping.address(address)))
    }
}
