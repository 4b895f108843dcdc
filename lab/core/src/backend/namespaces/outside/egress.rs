//! Outbound access for nodes and Pods (`up --egress`), through slirp4netns.
//!
//! ```text
//! node ── br0 [underlay namespace: router] tap0 ── slirp4netns ── sockets of the host
//! ```
//! The underlay routes instead of bridging the nodes to the tap device. The kernel then drops packets addressed to
//! 127.0.0.0/8, which slirp4netns would deliver to the host's loopback interface, and routes keep the cluster's own
//! ranges and link-local addresses from leaking to the host's network.

use std::{fs, net::Ipv4Addr, path::PathBuf};

use ipnetwork::Ipv4Network;
use netlink_packet_route::route::RouteType;
use rtnetlink::{LinkUnspec, RouteMessageBuilder};

use super::Helper;
use crate::{
    Error, Result,
    backend::Namespaces,
    base::{
        netlink, netns,
        topology::{
            Topology,
            networks::{cluster_networks, network, refuse_sites},
        },
        wait,
    },
    faults::underlay::MAIN_BRIDGE,
};

const PROGRAM: &str = "slirp4netns";
const TAP: &str = "tap0";
/// The link to slirp4netns, from the range reserved for benchmarks: unlikely to be in use near the host.
const UPLINK: Ipv4Network = network(Ipv4Addr::new(198, 19, 255, 0), 24);
/// slirp4netns forwards queries for this address to the host's resolver.
pub(crate) const NAMESERVER: Ipv4Addr = Ipv4Addr::new(198, 19, 255, 3);
const ANY: Ipv4Network = network(Ipv4Addr::UNSPECIFIED, 0);
/// 0.0.0.0/8 means the host itself to `connect`; link-local addresses include a cloud's metadata service.
const HOST_LOCAL: [Ipv4Network; 2] = [network(Ipv4Addr::UNSPECIFIED, 8), network(Ipv4Addr::new(169, 254, 0, 0), 16)];
/// A bridge without an address of its own takes that of a port, and changes it when that node is killed.
pub(crate) const ROUTER_MAC: [u8; 6] = [0x02, 0x72, 0, 0, 0, 1];

/// Fails if this host or topology cannot have egress. Called before anything is created.
pub fn check(topology: &Topology) -> Result<()> {
    topology.routing.require_one_link("--egress")?;
    refuse_sites(topology, "--egress")?;
    program()?;
    gateway(topology).map(drop)
}

fn program() -> Result<PathBuf> {
    super::find_program(PROGRAM, "--egress")
}

/// The nodes' default gateway: the first address of their subnet that no node has.
pub(crate) fn gateway(topology: &Topology) -> Result<Ipv4Addr> {
    let subnet = topology.subnet;
    let is_free = |a: &Ipv4Addr| *a != subnet.broadcast() && topology.nodes.iter().all(|node| node.address != *a);
    let free = subnet.iter().skip(1).find(is_free);
    free.ok_or_else(|| Error::Topology(format!("--egress needs a free address in {subnet} for the gateway")))
}

/// Gives the underlay its address and its filter routes. Called once for each underlay.
pub(crate) fn create_router(topology: &Topology, underlay_pid: i32) -> Result<()> {
    let (gateway, prefix) = (gateway(topology)?, topology.subnet.prefix());
    let blocked: Vec<Ipv4Network> = cluster_networks(topology).into_iter().chain(HOST_LOCAL).collect();
    netlink::inside(underlay_pid, async move |net| {
        let index = netlink::must_index(&net, MAIN_BRIDGE).await?;
        let mac = LinkUnspec::new_with_index(index).address(ROUTER_MAC.to_vec()).build();
        net.link().set(mac).execute().await.map_err(Error::netlink("set the gateway's MAC address"))?;
        netlink::add_address(&net, MAIN_BRIDGE, gateway, prefix).await?;
        for range in blocked {
            let route = RouteMessageBuilder::<Ipv4Addr>::new()
                .destination_prefix(range.network(), range.prefix())
                .kind(RouteType::Unreachable)
                .build();
            net.route().add(route).replace().execute().await.map_err(Error::netlink(format!("block {range}")))?;
        }
        // A new namespace inherits route_localnet from the host, where kube-proxy and others turn it on.
        for interface in ["all", "default", MAIN_BRIDGE] {
            sysctl(&format!("conf/{interface}/route_localnet"), "0")?;
        }
        sysctl("ip_forward", "1")
    })
}

pub(super) fn start(lab: &Namespaces, underlay_pid: i32) -> Result<()> {
    let helper = Helper::new(lab, "egress");
    helper.stop()?;
    // The default route is the last thing that slirp4netns configures.
    let is_configured = || {
        let routes = procfs::process::Process::new(underlay_pid).and_then(|underlay| underlay.route());
        routes.is_ok_and(|routes| routes.iter().any(|route| route.iface == TAP && route.destination.is_unspecified()))
    };
    wait::until_true("the removal of the previous tap device", crate::backend::helper::START_TIMEOUT, || {
        !is_configured()
    })?;
    let mut command = helper.command(&program()?.to_string_lossy())?;
    command.args(["--configure", "--disable-host-loopback", "--enable-sandbox", "--enable-seccomp"]);
    command.arg(format!("--cidr={UPLINK}")).arg("--netns-type=path");
    command.arg(format!("/proc/{underlay_pid}/ns/net")).arg(TAP);
    helper.start(command, is_configured)?;
    // slirp4netns has no routing table: it sends ARP requests for the nodes' addresses, which the router answers.
    netns::inside(underlay_pid, || {
        sysctl(&format!("conf/{TAP}/proxy_arp"), "1")?;
        sysctl(&format!("neigh/{TAP}/proxy_delay"), "0")
    })
}

/// Gives a node its default route.
pub(crate) fn connect_node(topology: &Topology, node_pid: i32) -> Result<()> {
    let gateway = gateway(topology)?;
    netlink::inside(node_pid, async move |net| netlink::add_route(&net, ANY, gateway).await)
}

/// Sets an IPv4 sysctl of the calling thread's network namespace.
pub(crate) fn sysctl(name: &str, value: &str) -> Result<()> {
    let path = format!("/proc/sys/net/ipv4/{name}");
    fs::write(&path, value).map_err(Error::io(format!("write {path}")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_gateway_takes_no_nodes_address() {
        let mut topology = Topology::simple("lab", 1, 1).unwrap();
        assert_eq!(gateway(&topology).unwrap(), Ipv4Addr::new(172, 30, 0, 1));
        topology.nodes[0].address = Ipv4Addr::new(172, 30, 0, 1);
        assert_eq!(gateway(&topology).unwrap(), Ipv4Addr::new(172, 30, 0, 2));
        topology.nodes[1].address = Ipv4Addr::new(172, 30, 0, 2);
        topology.subnet = "172.30.0.0/30".parse().unwrap();
        assert!(gateway(&topology).unwrap_err().to_string().contains("a free address in 172.30.0.0/30"));
    }
}
