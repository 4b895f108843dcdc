//! A lab's address ranges, and the features that a router or sites behind NAT rule out.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnetwork::{Ipv4Network, Ipv6Network};
use serde::{Deserialize, Serialize};

use super::Topology;
use crate::{Error, Result};

const DEFAULT_POD_CIDR: Ipv4Network = network(Ipv4Addr::new(10, 244, 0, 0), 16);
const SERVICE_CIDR: Ipv4Network = network(Ipv4Addr::new(10, 96, 0, 0), 16);
/// From the range that is reserved for benchmarks.
pub(crate) const INTERNET: Ipv4Network = network(Ipv4Addr::new(198, 18, 0, 0), 24);
/// Contains the IPv6 addresses of a dual-stack lab's machines, Pods and Services.
pub(crate) const IPV6_RANGE: Ipv6Network = ipv6_range(0, 32);
/// The length of an IPv6 prefix that is followed by a whole IPv4 address.
pub(super) const EMBEDDING_PREFIX: u8 = 96;
const IPV6_POD_CIDR: Ipv6Network = ipv6_range(1, EMBEDDING_PREFIX);
const IPV6_SERVICE_CIDR: Ipv6Network = ipv6_range(2, 112);

/// How the lab's address range is divided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Routing {
    /// The range is split into 2^this subnets.
    split_bits: u8,
    /// Nodes have /32 addresses.
    host_prefix: bool,
}

impl Routing {
    /// Checks the number of subnets against the range.
    pub fn new(range: Ipv4Network, subnets: Option<u8>, host_prefix: bool) -> Result<Self> {
        let split_bits = match subnets.unwrap_or(1) {
            1 => 0,
            2 => 1,
            4 => 2,
            other => return Err(Error::Topology(format!("{other} subnets; the number must be 1, 2 or 4"))),
        };
        if split_bits > 0 && range.prefix() + split_bits > 30 {
            return Err(Error::Topology(format!("{range} is too small for that many subnets")));
        }
        Ok(Self { split_bits, host_prefix })
    }

    /// Whether there is a router.
    #[must_use]
    pub fn is_routed(self) -> bool {
        self != Self::default()
    }

    /// Refuses a feature that works on the switch and so cannot see routed packets.
    pub(crate) fn require_one_link(self, feature: &str) -> Result<()> {
        if !self.is_routed() {
            return Ok(());
        }
        let how = "create the lab without --subnets and --host-prefix";
        Err(Error::lacking(format!("{feature} is not supported in a lab with a router"), how))
    }

    /// The subnet of the node with this index: they take turns.
    pub(crate) fn part(self, range: Ipv4Network, node: usize) -> Option<Ipv4Network> {
        let number = u32::try_from(node % (1 << self.split_bits)).ok()?;
        let first = range.nth(number * (range.size() >> self.split_bits))?;
        Ipv4Network::new(first, range.prefix() + self.split_bits).ok()
    }

    /// The router's address in each subnet, with the subnet's prefix. Empty without a router.
    pub(crate) fn gateways(self, range: Ipv4Network) -> impl Iterator<Item = Ipv4Network> {
        let parts = (0..usize::from(self.is_routed()) << self.split_bits).filter_map(move |n| self.part(range, n));
        parts.filter_map(|part| Ipv4Network::new(part.nth(1)?, part.prefix()).ok())
    }

    /// Whether a node can have the address.
    pub(crate) fn admits(self, range: Ipv4Network, address: Ipv4Addr) -> bool {
        self.gateways(range).all(|gateway| ![gateway.ip(), gateway.network(), gateway.broadcast()].contains(&address))
    }

    /// The prefix length of a node's address.
    pub(crate) fn node_prefix(self, range: Ipv4Network) -> u8 {
        if self.host_prefix { 32 } else { range.prefix() + self.split_bits }
    }
}

pub(crate) const fn network(address: Ipv4Addr, prefix: u8) -> Ipv4Network {
    match Ipv4Network::new_checked(address, prefix) {
        Some(network) => network,
        None => panic!("invalid prefix length"),
    }
}

const fn ipv6_range(number: u16, prefix: u8) -> Ipv6Network {
    match Ipv6Network::new_checked(Ipv6Addr::new(0xfd00, 0x1ab, number, 0, 0, 0, 0, 0), prefix) {
        Some(network) => network,
        None => panic!("invalid prefix length"),
    }
}

/// Appends an IPv4 address to the machines' IPv6 prefix, as in `fd00:1ab::172.30.0.11`.
#[must_use]
pub fn machine_ipv6(address: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(IPV6_RANGE.ip().to_bits() | u128::from(address.to_bits()))
}

/// The flags of `trellis cluster init` for the ranges that are not its defaults.
pub(crate) fn range_flags(topology: &Topology) -> Vec<String> {
    let [pods, services] = cluster_networks(topology);
    if topology.dual_stack {
        vec![format!("--pod-cidr={pods},{IPV6_POD_CIDR}"), format!("--service-cidr={services},{IPV6_SERVICE_CIDR}")]
    } else if topology.pod_cidr.is_some() {
        vec![format!("--pod-cidr={pods}")]
    } else {
        Vec::new()
    }
}

/// The Pod and Service ranges.
pub(crate) fn cluster_networks(topology: &Topology) -> [Ipv4Network; 2] {
    [topology.pod_cidr.unwrap_or(DEFAULT_POD_CIDR), SERVICE_CIDR]
}

/// Refuses a feature that needs the nodes' own addresses on the switch.
pub(crate) fn refuse_sites(topology: &Topology, feature: &str) -> Result<()> {
    if topology.hub.is_none() {
        return Ok(());
    }
    let how = "remove `nat` from the topology file";
    Err(Error::lacking(format!("{feature} is not supported in a lab with nodes behind NAT"), how))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::base::topology::{Options, Topology};

    fn load(subnets: u8, host_prefix: bool) -> crate::Result<Topology> {
        Topology::load(None, &Options { subnets: Some(subnets), host_prefix, ..Options::default() })
    }

    #[test]
    fn nodes_take_turns_between_subnets() {
        let lab = load(2, false).unwrap();
        let last: Vec<u8> = lab.nodes.iter().map(|node| node.address.octets()[3]).collect();
        assert_eq!((last, lab.routing.node_prefix(lab.subnet)), (vec![11, 140, 13, 142, 15], 25));
        let gateways: Vec<String> = lab.routing.gateways(lab.subnet).map(|gateway| gateway.to_string()).collect();
        assert_eq!(gateways, ["172.30.0.1/25", "172.30.0.129/25"]);
    }

    #[test]
    fn only_a_divided_lab_has_a_router() {
        assert!(!load(1, false).unwrap().routing.is_routed());
        let lab = load(1, true).unwrap();
        assert_eq!((lab.routing.node_prefix(lab.subnet), lab.routing.gateways(lab.subnet).count()), (32, 1));
        assert!(load(3, false).unwrap_err().to_string().contains("must be 1, 2 or 4"));
    }
}
