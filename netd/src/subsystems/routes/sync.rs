//! Keeps the node's routes in the kernel, and reports the nodes that cannot be routed to.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnetwork::Ipv4Network;
use tokio::sync::watch;
use trellis_proto::pod_link::host_interface;

use super::{ActualRoutes, DesiredRoutes, Hop, Step};
use crate::kernel::KernelError;
use crate::kernel::rtnl::Rtnl;
use crate::state::inputs::Inputs;
use crate::state::interfaces::{Host, PROBE_INTERFACE};
use crate::subsystems::tunnel::Tunnel;
use crate::subsystems::{Change, Subsystem};

/// The most unrouted nodes that are reported to the control plane.
const MAX_PEERS: usize = 64;

/// Which nodes' Pods cannot be reached from here.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unrouted {
    /// The network of this node's own underlay address; `None` while no interface has it.
    pub network: Option<Ipv4Network>,
    /// Name to underlay address; at most 64.
    pub peers: BTreeMap<String, Ipv4Addr>,
}

/// The state of this subsystem.
#[derive(Default)]
pub(crate) struct Routes {
    dirty: bool,
    /// `None` unless the last pass succeeded completely.
    applied: Option<DesiredRoutes>,
    /// Pod CIDRs and addresses of the live nodes that neither a direct route nor the tunnel reaches.
    pathless: BTreeMap<Ipv4Network, Ipv4Addr>,
    unrouted: watch::Sender<Unrouted>,
}

impl Subsystem for Routes {
    fn on_change(&mut self, change: Change) {
        self.dirty |= matches!(change, Change::Nodes | Change::Liveness | Change::LocalPods | Change::Services);
    }
}

impl Routes {
    pub(crate) fn watch_unrouted(&self) -> watch::Receiver<Unrouted> {
        self.unrouted.subscribe()
    }

    pub(crate) fn needs_retry(&self) -> bool {
        self.applied.is_none()
    }

    /// Whether the desired routes differ from the applied ones. Does not ask the kernel.
    pub(crate) fn needs_sync(&mut self, inputs: &Inputs<'_>, tunnel: &Tunnel) -> bool {
        let is_current = |applied: &DesiredRoutes| {
            let (routes, pathless) = desired(inputs, tunnel, applied.source);
            routes == *applied && pathless == self.pathless
        };
        self.dirty = self.dirty && !self.applied.as_ref().is_some_and(is_current);
        self.dirty
    }

    /// Returns the number of repairs. A route that fails is passed to `failed` with its destination and
    /// retried at the next tick; it does not hold up the others.
    pub(crate) fn sync(
        &mut self,
        inputs: &Inputs<'_>,
        host: &Host,
        tunnel: &Tunnel,
        rtnl: &mut Rtnl,
        mut failed: impl FnMut(Ipv4Network, KernelError),
    ) -> Result<u64, KernelError> {
        let (desired, pathless) = desired(inputs, tunnel, host.underlay.map(|_| inputs.config.advertise));
        let interfaces = host.links.iter().map(|link| (link.name.clone(), link.index)).collect();
        let actual = ActualRoutes { routes: rtnl.routes()?, interfaces, underlay: host.underlay };
        let steps = super::plan(&desired, &actual);
        let mut complete = true;
        for step in &steps {
            tracing::debug!(%step, "route");
            let (route, result) = match step {
                Step::Set(route) => (route, rtnl.set_route(route)),
                Step::Delete(route) => (route, rtnl.delete_route(route)),
            };
            if let Err(error) = result {
                tracing::error!(%step, %error, "cannot change a route; trying again");
                complete = false;
                failed(route.destination, error);
            }
        }
        // After the changes, so that a reader of the report finds them in the kernel.
        self.report_unrouted(inputs, host.underlay_network(), pathless);
        let repairs = if complete && self.applied.as_ref() == Some(&desired) { steps.len() as u64 } else { 0 };
        self.applied = complete.then_some(desired);
        self.dirty = false;
        Ok(repairs)
    }

    fn report_unrouted(
        &mut self,
        inputs: &Inputs<'_>,
        network: Option<Ipv4Network>,
        pathless: BTreeMap<Ipv4Network, Ipv4Addr>,
    ) {
        for (cidr, address) in pathless.iter().filter(|(cidr, address)| self.pathless.get(cidr) != Some(address)) {
            tracing::warn!(%cidr, node = %address,
                "no route to a node's Pods: it needs a tunnel that one side has not set up; see `trellis net tunnels`");
        }
        for (cidr, address) in self.pathless.iter().filter(|(cidr, _)| !pathless.contains_key(cidr)) {
            tracing::info!(%cidr, node = %address, "a node without a route now has one, or is gone");
        }
        let named = pathless.iter().map(|(cidr, address)| {
            let name = inputs.cluster.node_of(*cidr);
            (name.unwrap_or_else(|| cidr.to_string()), *address)
        });
        let now = Unrouted { network, peers: named.take(MAX_PEERS).collect() };
        self.pathless = pathless;
        self.unrouted.send_if_modified(|reported| std::mem::replace(reported, now.clone()) != now);
    }
}

/// Also returns the live nodes that there is no path to.
fn desired(
    inputs: &Inputs<'_>,
    tunnel: &Tunnel,
    source: Option<Ipv4Addr>,
) -> (DesiredRoutes, BTreeMap<Ipv4Network, Ipv4Addr>) {
    let ranges = inputs.cluster.services.cluster_ip_ranges();
    let mut routes: BTreeMap<_, _> = ranges.into_iter().map(|range| (range, Hop::Services)).collect();
    routes.extend(tunnel.confined().iter().map(|range| (*range, Hop::Nowhere)));
    let mut pathless = BTreeMap::new();
    for (cidr, mut hop) in inputs.cluster.node_routes(&inputs.config.node_name, inputs.view, inputs.api_is_fresh) {
        if let Hop::Node(address) = hop {
            hop = tunnel.hop(address).unwrap_or_else(|| {
                pathless.insert(cidr, address);
                Hop::Nowhere
            });
        }
        routes.insert(cidr, hop);
    }
    if let Some(ipam) = inputs.ipam {
        // Packets to unallocated addresses must not leave by a default route.
        routes.insert(ipam.cidr(), Hop::Nowhere);
        for address in
            [ipam.cidr().network(), ipam.cidr().broadcast()].into_iter().filter(|_| inputs.cluster.has_path_probes())
        {
            routes.insert(address.into(), Hop::Interface(PROBE_INTERFACE.into()));
        }
        routes.extend(ipam.in_use().map(|(uid, address)| (address.into(), Hop::Interface(host_interface(uid)))));
    }
    (DesiredRoutes { routes, source }, pathless)
}
