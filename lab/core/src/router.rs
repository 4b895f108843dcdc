//! A router between the nodes, for labs with several subnets or with /32 addresses.
//!
//! The underlay's namespace is the router, with one address in each subnet on the switch. Like a cloud network it
//! has no route to the Pod CIDR and filters by source address, so Pod traffic passes only in a tunnel.

use std::net::Ipv4Addr;

use ipnetwork::Ipv4Network;
use netlink_packet_route::route::RouteScope;
use rtnetlink::{LinkUnspec, RouteMessageBuilder};
use serde::{Deserialize, Serialize};

use crate::{
    Error, Result,
    fault::underlay::{MAIN_BRIDGE, NODE_INTERFACE},
    netlink,
    outside::egress::{ROUTER_MAC, sysctl},
    topology::Topology,
};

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
    fn gateways(self, range: Ipv4Network) -> impl Iterator<Item = Ipv4Network> {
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

/// Makes the underlay a router, if the topology has one.
pub(crate) fn create(topology: &Topology, underlay_pid: i32) -> Result<()> {
    let gateways: Vec<Ipv4Network> = topology.routing.gateways(topology.subnet).collect();
    if gateways.is_empty() {
        return Ok(());
    }
    netlink::inside(underlay_pid, async move |net| {
        let index = netlink::must_index(&net, MAIN_BRIDGE).await?;
        let mac = LinkUnspec::new_with_index(index).address(ROUTER_MAC.to_vec()).build();
        net.link().set(mac).execute().await.map_err(Error::netlink("set the router's MAC address"))?;
        for gateway in gateways {
            netlink::add_address(&net, MAIN_BRIDGE, gateway.ip(), gateway.prefix()).await?;
        }
        for interface in ["all", MAIN_BRIDGE] {
            // The subnets share one switch, and a redirect would let nodes bypass the router.
            sysctl(&format!("conf/{interface}/send_redirects"), "0")?;
            sysctl(&format!("conf/{interface}/rp_filter"), "1")?;
        }
        sysctl("ip_forward", "1")
    })
}

/// Gives a node its route to the other nodes, if the topology has a router.
pub(crate) fn connect_node(topology: &Topology, node: &str, node_pid: i32) -> Result<()> {
    let (address, range) = (topology.node(node)?.address, topology.subnet);
    let Some(gateway) = topology.routing.gateways(range).find(|gateway| gateway.contains(address)) else {
        return Ok(());
    };
    netlink::inside(node_pid, async move |net| {
        let to_router = RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(gateway.ip(), 32)
            .output_interface(netlink::must_index(&net, NODE_INTERFACE).await?)
            .scope(RouteScope::Link);
        net.route().add(to_router.build()).execute().await.map_err(Error::netlink("add the route to the router"))?;
        netlink::add_route(&net, range, gateway.ip()).await
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::topology::{Options, Topology};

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
