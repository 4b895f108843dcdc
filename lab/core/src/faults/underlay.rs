//! The underlay: the network that the nodes' machines are plugged into.
//!
//! One network namespace holds a bridge and a port for each node; the port's other end is the
//! node's `eth0`. Without `--egress` (see [`crate::backend::namespaces::outside::egress`]) the namespace has no address
//! and no route out. It is held by one idle process; everything done to it is done by
//! netlink from a thread that enters it.
//!
//! Faults move ports: a silenced port belongs to no bridge (the node's link stays up, its packets
//! go nowhere, and no FIN tells of it); a partition is a bridge for each group. What is dropped
//! one way or by chance is the switch's filter (see [`super::state`]).

use std::{fs::File, net::Ipv4Addr, os::fd::OwnedFd, sync::Arc, time::Duration};

use ipnetwork::Ipv6Network;
use rtnetlink::Handle;

use super::{filter, netem, state::Rule};
use crate::{
    Error, Result,
    base::{
        netlink::{self, add_address, add_bridge, add_veth, index_of, set_controller, up_by_name},
        netns,
    },
};

/// The switch that everybody is plugged into while nothing is broken.
pub(crate) const MAIN_BRIDGE: &str = "br0";
/// Bridges of partitions are called so, with a number.
const GROUP_BRIDGE: &str = "brp";
/// The nodes' interface.
pub const NODE_INTERFACE: &str = "eth0";
/// The switch has this many ports for [outside clients](crate::backend::namespaces::outside::client).
pub(crate) const MAX_CLIENTS: usize = 8;

/// The underlay of one lab, by the process that holds its namespace.
#[derive(Clone, Copy, Debug)]
pub struct Underlay {
    pid: i32,
}

/// One node's place at the switch.
#[derive(Clone, Copy, Debug)]
pub struct Plug {
    /// The number of the node's port.
    pub index: usize,
    /// The node's address.
    pub address: Ipv4Addr,
    /// Length of the subnet's prefix.
    pub prefix: u8,
    /// Its side of a partition; none for the main one.
    pub group: Option<usize>,
}

impl Underlay {
    /// The underlay held by that process.
    #[must_use]
    pub fn held_by(pid: i32) -> Self {
        Self { pid }
    }

    /// The process that holds the namespace.
    #[must_use]
    pub fn pid(self) -> i32 {
        self.pid
    }

    /// Makes the switch.
    pub fn create(self) -> Result<()> {
        netlink::inside(self.pid, async |net| {
            up_by_name(&net, "lo").await?;
            add_bridge(&net, MAIN_BRIDGE).await
        })
    }

    /// Plugs a node in: makes its `eth0`, addressed and up, and its port on its group's bridge.
    pub fn plug(self, node_pid: i32, plug: Plug) -> Result<()> {
        self.plug_with_ipv6(node_pid, plug, None)
    }

    pub(crate) fn plug_with_ipv6(self, node_pid: i32, plug: Plug, ipv6: Option<Ipv6Network>) -> Result<()> {
        let path = format!("/proc/{node_pid}/ns/net");
        let node_ns: OwnedFd = File::open(&path).map_err(Error::io(path))?.into();
        netlink::inside(self.pid, async move |net| {
            let port = port_name(plug.index);
            if let Some(stale) = index_of(&net, &port).await? {
                match net.link().del(stale).execute().await {
                    // It was going with its node's namespace.
                    Err(rtnetlink::Error::NetlinkError(e)) if e.raw_code() == -(nix::libc::ENODEV) => {}
                    done => done.map_err(Error::netlink(format!("remove stale port {port}")))?,
                }
            }
            add_veth(&net, &port, NODE_INTERFACE, &node_ns, Some(mac_of(plug.address))).await?;
            let bridge = plug.group.map_or_else(|| MAIN_BRIDGE.to_owned(), group_bridge);
            ensure_bridge(&net, &bridge).await?;
            set_controller(&net, &port, Some(&bridge)).await?;
            up_by_name(&net, &port).await
        })?;
        netlink::inside(node_pid, async move |net| configure_machine(&net, plug.address, plug.prefix, ipv6).await)
    }

    /// Connects a namespace to the first free client port, and returns the one of `addresses` that belongs to it.
    pub(crate) fn plug_client(self, namespace: Arc<File>, addresses: Vec<Ipv4Addr>) -> Result<Option<Ipv4Addr>> {
        netlink::inside(self.pid, async move |net| {
            for (number, address) in addresses.into_iter().enumerate() {
                let port = client_port(number);
                if index_of(&net, &port).await?.is_some() {
                    continue;
                }
                match add_veth(&net, &port, NODE_INTERFACE, &*namespace, Some(mac_of(address))).await {
                    Ok(()) => return up_by_name(&net, &port).await.map(|()| Some(address)),
                    // Another client was faster.
                    Err(_) if index_of(&net, &port).await?.is_some() => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(None)
        })
    }

    /// Puts all outside clients on one side of a partition, or on the main switch.
    pub(crate) fn move_clients(self, group: Option<usize>) -> Result<()> {
        netlink::inside(self.pid, async move |net| {
            let bridge = group.map_or_else(|| MAIN_BRIDGE.to_owned(), group_bridge);
            for port in (0..MAX_CLIENTS).map(client_port) {
                match set_controller(&net, &port, Some(&bridge)).await {
                    // The client has just exited.
                    Err(_) if index_of(&net, &port).await?.is_none() => {}
                    moved => moved?,
                }
            }
            Ok(())
        })
    }

    /// Drops everything from and to a node, whose link stays up.
    pub fn silence(self, index: usize) -> Result<()> {
        netlink::inside(self.pid, async move |net| set_controller(&net, &port_name(index), None).await)
    }

    /// Splits the nodes: each group on a switch of its own. Nodes in no group stay together on
    /// the main one.
    pub fn partition(self, groups: Vec<Vec<usize>>) -> Result<()> {
        netlink::inside(self.pid, async move |net| {
            for (number, group) in groups.iter().enumerate() {
                let bridge = group_bridge(number);
                ensure_bridge(&net, &bridge).await?;
                for index in group {
                    set_controller(&net, &port_name(*index), Some(&bridge)).await?;
                }
            }
            Ok(())
        })
    }

    /// Everybody back on the main bridge. `ports` are the nodes that are switched on.
    pub fn heal(self, ports: Vec<usize>) -> Result<()> {
        self.move_clients(None)?;
        netlink::inside(self.pid, async move |net| {
            for index in ports {
                set_controller(&net, &port_name(index), Some(MAIN_BRIDGE)).await?;
            }
            for number in 0.. {
                let bridge = group_bridge(number);
                let Some(index) = index_of(&net, &bridge).await? else { break };
                net.link().del(index).execute().await.map_err(Error::netlink(format!("remove {bridge}")))?;
            }
            Ok(())
        })
    }

    /// Makes the switch do as the rules say, and nothing else.
    pub fn filter(self, rules: Vec<Rule>) -> Result<()> {
        netns::inside(self.pid, move || filter::apply(&rules))
    }

    /// Holds up what goes to a node, and what comes from it where it is on (`node_pid`).
    pub fn delay(self, index: usize, node_pid: Option<i32>, by: Duration) -> Result<()> {
        netns::inside_async(self.pid, move || async move { netem::apply(&port_name(index), by).await })?;
        match node_pid {
            Some(pid) => netns::inside_async(pid, move || async move { netem::apply(NODE_INTERFACE, by).await }),
            None => Ok(()),
        }
    }
}

/// Gives a node or an outside client its addresses, and sets its interfaces up.
pub(crate) async fn configure_machine(
    net: &Handle,
    address: Ipv4Addr,
    prefix: u8,
    ipv6: Option<Ipv6Network>,
) -> Result<()> {
    up_by_name(net, "lo").await?;
    add_address(net, NODE_INTERFACE, address, prefix).await?;
    up_by_name(net, NODE_INTERFACE).await?;
    match ipv6 {
        Some(own) => add_address(net, NODE_INTERFACE, own.ip(), own.prefix()).await,
        None => Ok(()),
    }
}

/// The switch of a partition's group.
fn group_bridge(number: usize) -> String {
    format!("{GROUP_BRIDGE}{number}")
}

async fn ensure_bridge(net: &Handle, name: &str) -> Result<()> {
    if index_of(net, name).await?.is_some() {
        return Ok(());
    }
    match add_bridge(net, name).await {
        // Nodes that are powered on together make it together.
        Err(_) if index_of(net, name).await?.is_some() => up_by_name(net, name).await,
        done => done,
    }
}

fn client_port(number: usize) -> String {
    format!("client{number}")
}

/// The node's port at the switch.
pub(crate) fn port_name(index: usize) -> String {
    format!("port{index}")
}

/// Made from the address, so that a node that comes back has the MAC its peers remember, as a
/// machine with the same network card has.
fn mac_of(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [0x02, 0x74, a, b, c, d]
}
