//! Probes the path that Pods' packets take, which neither gossip nor heartbeats do.
//!
//! ```text
//!   engine ─► Plan ─► prober ─► detector ─► Verdict ─► engine: endpoints and virtual IPs
//!               └─► trial, for `why`           └─► report: the Node's annotation
//! ```
//! A veth pair stands in for a Pod. The first and the last address of the pod CIDR, which no Pod gets, are routed to it,
//! and a packet socket sits on its far end. This file is the engine's part.

mod detector;
mod echo;
mod prober;
mod report;
#[cfg(test)]
mod tests;
mod trial;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;

use ipnetwork::Ipv4Network;
use tokio::sync::watch;
use trellis_gossip::Liveness;
use trellis_model::forwarding::Forwarding;
use trellis_proto::pod_link::{HOST_MAC, pod_mac};

pub(crate) use self::prober::Prober;
use crate::kernel::rtnl::Rtnl;
use crate::kernel::{KernelError, sysctl};
use crate::state::inputs::Inputs;
use crate::state::interfaces::{Host, PROBE_INTERFACE};
use crate::state::node_events::NodeEvents;
use crate::subsystems::tunnel::Tunnel;
use crate::subsystems::{Change, Subsystem};

const FAR_INTERFACE: &str = "trl-probe-pod";

/// The far end of the veth pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Local {
    index: u32,
    cidr: Ipv4Network,
    mtu: u32,
}

/// A node that answers probes.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Peer {
    name: String,
    address: Ipv4Addr,
    is_alive: bool,
    /// Its failure has a known cause, and so says nothing about this node.
    is_excused: bool,
}

/// By the first address of the pod CIDR.
type Peers = BTreeMap<Ipv4Addr, Peer>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Plan {
    local: Option<Local>,
    peers: Peers,
    /// Gossip has found this process stalled.
    is_stalled: bool,
    /// What the Node says.
    published: Option<Forwarding>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Verdict {
    /// `None` if this node cannot probe.
    forwarding: Option<Forwarding>,
    unreachable: BTreeSet<String>,
}

/// What Services and virtual IPs make of the probes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Avoided {
    /// The pod CIDRs whose endpoints come after the other ready ones. Those on a host's network take another path.
    pub cidrs: Vec<Ipv4Network>,
    /// This node cannot forward.
    pub is_cut_off: bool,
}

/// Connects the engine, the prober and the reports.
#[derive(Clone, Default)]
pub(crate) struct Channels {
    plan: watch::Sender<Plan>,
    /// `None` until the prober has tried to start.
    verdict: watch::Sender<Option<Verdict>>,
    pub events: NodeEvents,
}

/// The state of this subsystem.
#[derive(Default)]
pub(crate) struct Paths {
    dirty: bool,
    pub(crate) channels: Channels,
    local: Option<Local>,
    verdict: Option<Verdict>,
}

impl Subsystem for Paths {
    fn on_change(&mut self, change: Change) {
        self.dirty |= matches!(change, Change::Nodes | Change::Namespaces | Change::Liveness);
    }
}

impl Paths {
    /// Keeps the veth pair while probes are on, and updates `host.links`. Pods work without it.
    pub(crate) fn sync_link(&mut self, inputs: &Inputs<'_>, host: &mut Host, rtnl: &mut Rtnl) {
        let Some(ipam) = inputs.ipam.filter(|_| inputs.cluster.features().is_some()) else { return };
        let index = if inputs.cluster.has_path_probes() {
            set_up(host, rtnl).map(Some)
        } else {
            remove(host, rtnl).map(|()| None)
        };
        let index = index.unwrap_or_else(|error| {
            self.channels.events.warning("ProbesUnavailable", format!("Cannot {error}"));
            None
        });
        let local = index.map(|index| Local { index, cidr: ipam.cidr(), mtu: host.mtu });
        self.dirty |= std::mem::replace(&mut self.local, local) != local;
    }

    /// `None` if nothing has changed.
    pub(crate) fn sync(&mut self, inputs: &Inputs<'_>, tunnel: &Tunnel) -> Option<Avoided> {
        if !std::mem::take(&mut self.dirty) && *self.channels.verdict.borrow() == self.verdict {
            return None;
        }
        self.verdict = self.channels.verdict.borrow().clone();
        let verdict = self.verdict.clone().unwrap_or_default();
        let (nodes, own) = (&inputs.cluster.nodes, &inputs.config.node_name);
        let published = nodes.get(own).and_then(|node| node.forwarding);
        let mut plan = Plan { local: self.local, peers: Peers::new(), is_stalled: !inputs.view.healthy, published };
        let is_cut_off = verdict.forwarding.is_some_and(|state| state != Forwarding::Working);
        let mut avoided = Avoided { cidrs: Vec::new(), is_cut_off };
        let is_quarantined = nodes.get(own).is_some_and(|node| node.quarantined);
        for (name, node) in nodes.iter().filter(|(name, node)| *name != own && !node.quarantined && !is_quarantined) {
            let (Some(state), Some(address), Some(cidr)) = (node.forwarding, node.address, node.pod_cidrs.first())
            else {
                continue;
            };
            let is_alive = inputs.view.member(name).is_some_and(|member| member.liveness != Liveness::Dead);
            let is_excused = state == Forwarding::Blocked || tunnel.hop(address).is_none();
            plan.peers.insert(cidr.network(), Peer { name: name.clone(), address, is_alive, is_excused });
            let is_failing =
                verdict.unreachable.contains(name) || (inputs.api_is_fresh && state != Forwarding::Working);
            if is_failing && inputs.cluster.follows_gossip(name) {
                avoided.cidrs.push(*cidr);
            }
        }
        if *self.channels.plan.borrow() != plan {
            self.channels.plan.send_replace(plan);
        }
        // If the probes of most nodes fail, a filter probably drops only them.
        let most_fail = Forwarding::most_fail(nodes.values().filter_map(|node| node.forwarding));
        let is_ignored = most_fail || !inputs.cluster.has_path_probes();
        Some(if is_ignored { Avoided::default() } else { avoided })
    }
}

fn remove(host: &mut Host, rtnl: &mut Rtnl) -> Result<(), KernelError> {
    if host.links.iter().any(|link| link.name == PROBE_INTERFACE) {
        rtnl.delete_link(PROBE_INTERFACE)?;
        host.links = rtnl.links()?;
    }
    Ok(())
}

/// Returns the index of the far end. Without ARP, frames arrive there with a foreign address, so the host ignores them.
fn set_up(host: &mut Host, rtnl: &mut Rtnl) -> Result<u32, KernelError> {
    if host.links.iter().all(|link| link.name != PROBE_INTERFACE) {
        let refused = KernelError::refused("open", "the network namespace");
        let netns = std::fs::File::open("/proc/thread-self/ns/net").map_err(refused)?;
        rtnl.add_veth(
            PROBE_INTERFACE,
            HOST_MAC,
            FAR_INTERFACE,
            pod_mac(Ipv4Addr::UNSPECIFIED),
            netns.as_fd(),
            host.mtu,
        )?;
        host.links = rtnl.links()?;
    }
    let mut bring_up = |name: &str| {
        let link = host.links.iter().find(|link| link.name == name);
        let link = link.ok_or_else(|| KernelError::NoInterface { verb: "set up", name: name.into() })?;
        if !link.up || link.mtu != host.mtu {
            sysctl::set(&format!("ipv4/conf/{name}/rp_filter"), "1")?;
            // A kernel without IPv6 has no such setting.
            let _ = sysctl::set(&format!("ipv6/conf/{name}/disable_ipv6"), "1");
            rtnl.disable_arp(link.index)?;
            rtnl.set_link(link.index, true, Some(host.mtu), None)?;
        }
        Ok(link.index)
    };
    bring_up(PROBE_INTERFACE).and_then(|_| bring_up(FAR_INTERFACE))
}
