//! A router between the nodes, for labs with several subnets or with /32 addresses.
//!
//! The underlay's namespace is the router, with one address in each subnet on the switch. Like a cloud network it
//! has no route to the Pod CIDR and filters by source address, so Pod traffic passes only in a tunnel.

use std::net::Ipv4Addr;

use ipnetwork::Ipv4Network;
use netlink_packet_route::route::RouteScope;
use rtnetlink::{LinkUnspec, RouteMessageBuilder};

use super::outside::egress::{ROUTER_MAC, sysctl};
pub use crate::base::topology::Routing;
use crate::{
    Error, Result,
    base::{netlink, topology::Topology},
    faults::underlay::{MAIN_BRIDGE, NODE_INTERFACE},
};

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
