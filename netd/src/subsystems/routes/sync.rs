//! Keeps the node's routes in the kernel, and reports the nodes that cannot be routed to.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use ipnetwork::Ipv4Network;
use tokio::sync::watch;
use trellis_proto::pod_link::host_interface;

use super::{ActualRoutes, DesiredRoutes, Hop, Step};
use crate::kernel::KernelError;
use crate::kernel::family::{Address, Network, derive_default};
use crate::kernel::rtnl::Rtnl;
use crate::state::inputs::Inputs;
use crate::state::interfaces::{Host, PROBE_INTERFACE};
use crate::state::stack::{Family, Stack};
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
pub(crate) struct Routes<A: Address> {
    dirty: bool,
    /// `None` unless the last pass succeeded completely.
    applied: Option<DesiredRoutes<A>>,
    /// The underlay's index in that pass.
    underlay: Option<u32>,
    /// Pod CIDRs and addresses of the live nodes that neither a direct route nor the tunnel reaches.
    pathless: BTreeMap<Ipv4Network, Ipv4Addr>,
    unrouted: watch::Sender<Unrouted>,
}

derive_default!(Routes { dirty, applied, underlay, pathless, unrouted });

impl<A: Address> Subsystem for Routes<A> {
    fn on_change(&mut self, change: Change) {
        self.dirty |= matches!(change, Change::Nodes | Change::Liveness | Change::LocalPods | Change::Services);
    }
}

impl<A: Family> Routes<A> {
    pub(crate) fn watch_unrouted(&self) -> watch::Receiver<Unrouted> {
        self.unrouted.subscribe()
    }

    pub(crate) fn needs_retry(&self) -> bool {
        self.applied.is_none()
    }

    /// Whether the desired routes differ from the applied ones. Does not ask the kernel.
    pub(crate) fn needs_sync(&mut self, inputs: &Inputs<'_>, tunnel: &Tunnel) -> bool {
        let is_current = |applied: &DesiredRoutes<A>| {
            let (routes, pathless) = desired(inputs, tunnel, applied.source, self.underlay);
            routes == *applied && pathless == self.pathless
        };
        self.dirty = self.dirty && !self.applied.as_ref().is_some_and(is_current);
        self.dirty
    }

    /// Returns the number of repairs. A route that fails is added to `failures` with its destination and
    /// retried at the next tick; it does not hold up the others.
    pub(crate) fn sync(
        &mut self,
        inputs: &Inputs<'_>,
        host: &Host,
        tunnel: &Tunnel,
        rtnl: &mut Rtnl,
        failures: &mut Vec<(A::Network, KernelError)>,
    ) -> Result<u64, KernelError> {
        self.underlay = host.underlay.map(|(index, _)| index);
        let (desired, pathless) = desired(inputs, tunnel, source(inputs, host), self.underlay);
        let interfaces = host.links.iter().map(|link| (link.name.clone(), link.index)).collect();
        // The kernel refuses routes over an interface that is down.
        let is_up = |index: u32| host.links.iter().any(|link| link.index == index && link.up);
        let underlay = host.next_hop_network::<A>().filter(|(index, _)| is_up(*index));
        let actual = ActualRoutes { routes: rtnl.routes_of()?, interfaces, underlay };
        let steps = super::plan(&desired, &actual);
        let mut complete = true;
        for step in &steps {
            tracing::debug!(%step, "route");
            let (route, result) = match step {
                Step::Set(route) => (route, rtnl.set_route_of(route)),
                Step::Delete(route) => (route, rtnl.delete_route_of(route)),
            };
            if let Err(error) = result {
                tracing::error!(%step, %error, "cannot change a route; trying again");
                complete = false;
                failures.push((route.destination, error));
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

/// The source of the node's own packets to Pods. A node need not have an IPv6 address besides the gateway's.
fn source<A: Address>(inputs: &Inputs<'_>, host: &Host) -> Option<A> {
    match A::from_ip(inputs.config.advertise.into()) {
        Some(advertise) => host.underlay.and(Some(advertise)),
        None => inputs.subnet_address(&host.underlay_ipv6()).or(inputs.stack().map(Stack::gateway)),
    }
}

/// Also returns the live nodes that there is no path to. Both families take the same paths, so only IPv4 reports them.
fn desired<A: Family>(
    inputs: &Inputs<'_>,
    tunnel: &Tunnel,
    source: Option<A>,
    underlay: Option<u32>,
) -> (DesiredRoutes<A>, BTreeMap<Ipv4Network, Ipv4Addr>) {
    let to_services = match (tunnel.device(), inputs.ipam) {
        // The underlay may have IPv6 turned off.
        (Some((_, index)), Some(ipam)) if A::IS_IPV6 => Hop::Tunnel { index, via: None, source: ipam.gateway() },
        _ => Hop::Services,
    };
    let ranges = A::catalog(inputs.cluster).cluster_ip_ranges();
    let mut routes: BTreeMap<_, _> = ranges.into_iter().map(|range| (range, to_services.clone())).collect();
    let confined = tunnel.confined().iter().filter_map(|range| A::Network::from_network((*range).into()));
    routes.extend(confined.map(|range| (range, Hop::Nowhere)));
    let gateway = inputs.stack::<A>().map(Stack::gateway);
    let outside_subnet: BTreeSet<A::Network> = match source {
        Some(source) if A::IS_IPV6 && Some(source) != gateway => inputs.ranges_outside_subnet(source).collect(),
        _ => BTreeSet::new(),
    };
    let mut pathless = BTreeMap::new();
    let to_nodes = inputs.cluster.node_routes_of::<A>(&inputs.config.node_name, inputs.view, inputs.api_is_fresh);
    for (cidr, mut hop) in to_nodes {
        if let Hop::Node(address) = hop {
            hop = tunnel.hop(address).unwrap_or_else(|| {
                pathless.extend(Ipv4Network::from_network(cidr.into()).zip(Some(address)));
                Hop::Nowhere
            });
        }
        if let (Hop::Node(node), Some(index), Some(ipam)) = (&hop, underlay, inputs.ipam)
            && outside_subnet.contains(&cidr)
        {
            // The same link, but with the gateway as the source, to which that node has a route.
            hop = Hop::Tunnel { index, via: Some(*node), source: ipam.gateway() };
        }
        routes.insert(cidr, hop);
    }
    if let Some(stack) = inputs.stack::<A>() {
        // Packets to unallocated addresses must not leave by a default route.
        let cidr = stack.cidr();
        routes.extend(stack.mapping.all_pods().into_iter().chain([cidr]).map(|range| (range, Hop::Nowhere)));
        if inputs.cluster.has_path_probes() && !A::IS_IPV6 {
            for address in [cidr.network(), cidr.broadcast()] {
                routes.insert(address.host(), Hop::Interface(PROBE_INTERFACE.into()));
            }
        }
        routes.extend(stack.pods().map(|(uid, address)| (address.host(), Hop::Interface(host_interface(uid)))));
    }
    (DesiredRoutes { routes, source, gateway }, pathless)
}
