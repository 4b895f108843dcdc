//! Decides which virtual IPs this node can hold, on which interface, and how well it would serve them. Pure.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnetwork::Ipv4Network;
use tokio::sync::watch;
use trellis_gossip::Liveness;
use trellis_model::virtual_ip::API_SERVICE;

use super::election::Priority;
use super::handover::{self, Handover};
use crate::kernel::rtnl::Mac;
use crate::state::catalog::{EndpointRecord, ServiceRecord};
use crate::state::inputs::Inputs;
use crate::state::interfaces::Host;
use crate::subsystems::paths::Avoided;
use crate::subsystems::{Change, Subsystem};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Interface {
    pub index: u32,
    pub mac: Mac,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Candidacy {
    /// `namespace/name` of each Service at the address, and whether its status names this node as the holder.
    pub services: BTreeMap<String, bool>,
    /// `None` if this node has no connected interface in the address's subnet.
    pub interface: Option<Interface>,
    /// The lowest over the Services.
    pub priority: Priority,
}

/// This node's standing for each virtual IP of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Candidacies(pub(super) BTreeMap<Ipv4Addr, Candidacy>);

/// The engine's part of this subsystem.
#[derive(Default)]
pub(crate) struct Planner {
    dirty: bool,
    avoided: Avoided,
    forwards_only_pods: bool,
    has_rules: bool,
    subnets: Vec<(Ipv4Network, Interface)>,
    handover: Handover,
    output: watch::Sender<Candidacies>,
}

impl Subsystem for Planner {
    fn on_change(&mut self, change: Change) {
        self.dirty |= matches!(change, Change::Nodes | Change::Liveness | Change::Catalog);
    }
}

impl Planner {
    pub(crate) fn watch(&self) -> watch::Receiver<Candidacies> {
        self.output.subscribe()
    }

    pub(crate) fn set_host(&mut self, host: &Host) {
        let subnets = host.addresses.iter().filter_map(|address| {
            // Without a carrier it would hear no other holder, claim the address, and dispute it on its return.
            let link = host.links.iter().find(|link| link.index == address.index && link.carrier)?;
            let mac = link.mac.filter(|mac| *mac != Mac::default())?;
            Some((address.network, Interface { index: link.index, mac }))
        });
        let mut subnets: Vec<_> = subnets.collect();
        // Of two interfaces on one subnet, the cluster's is used.
        subnets.sort_by_key(|(network, _)| Some(*network) != host.underlay_network());
        self.dirty |= self.subnets != subnets;
        self.subnets = subnets;
    }

    pub(crate) fn set_avoided(&mut self, avoided: Avoided) {
        self.avoided = avoided;
        self.dirty = true;
    }

    pub(crate) fn set_forwards_only_pods(&mut self, only: bool) {
        self.dirty |= std::mem::replace(&mut self.forwards_only_pods, only) != only;
    }

    /// `has_rules` says whether the kernel has the Service rules.
    pub(crate) fn sync(&mut self, inputs: &Inputs<'_>, has_rules: bool) {
        if !std::mem::take(&mut self.dirty) && self.has_rules == has_rules {
            return;
        }
        self.has_rules = has_rules;
        let mut all = Candidacies::default();
        for (address, key, service) in inputs.cluster.services.virtual_ips() {
            let is_a_node = inputs.cluster.nodes.values().any(|node| node.address == Some(address));
            let interface = self.interface_for(address).filter(|_| !is_a_node);
            let priority = if has_rules { priority(inputs, self, key, service) } else { Priority::Ineligible };
            let candidacy =
                all.0.entry(address).or_insert(Candidacy { services: BTreeMap::new(), interface, priority });
            candidacy.priority = candidacy.priority.min(priority);
            candidacy.services.insert(key.to_owned(), service.holder.as_ref() == Some(&inputs.config.node_name));
        }
        self.sync_handover(inputs, &all);
        if *self.output.borrow() != all {
            self.output.send_replace(all);
        }
    }

    fn sync_handover(&mut self, inputs: &Inputs<'_>, all: &Candidacies) {
        let is_leaving = inputs.cluster.nodes.get(&inputs.config.node_name).is_some_and(|node| node.shutting_down);
        let mut rules = Vec::new();
        if !all.0.is_empty() {
            let leaving = inputs.cluster.nodes.values().filter(|node| node.shutting_down);
            let mut peers: Vec<Ipv4Addr> = leaving.filter_map(|node| node.address).collect();
            // Only other nodes that are on-link.
            peers.retain(|peer| self.interface_for(*peer).is_some());
            for (address, _) in all.0.iter().filter(|(_, candidacy)| candidacy.interface.is_some()) {
                rules.extend(handover::rule(*address, &peers, is_leaving));
            }
        }
        self.handover.sync(rules);
    }

    fn interface_for(&self, address: Ipv4Addr) -> Option<Interface> {
        let (subnet, interface) = self.subnets.iter().find(|(subnet, _)| subnet.contains(address))?;
        (![subnet.ip(), subnet.network(), subnet.broadcast()].contains(&address)).then_some(*interface)
    }
}

fn priority(inputs: &Inputs<'_>, planner: &Planner, key: &str, service: &ServiceRecord) -> Priority {
    let (name, is_api) = (&inputs.config.node_name, key == API_SERVICE);
    let Some(node) = inputs.cluster.nodes.get(name) else { return Priority::Ineligible };
    let endpoints = || {
        let all = inputs.cluster.services.proxied_slices(key).flat_map(|slice| &slice.endpoints);
        all.filter(|endpoint| endpoint.ready || (endpoint.serving && endpoint.terminating))
    };
    let is_local = |endpoint: &EndpointRecord| endpoint.node.as_ref() == Some(name);
    let is_unreachable = |endpoint: &EndpointRecord| {
        let member = endpoint.node.as_ref().and_then(|node| inputs.view.member(node));
        member.is_some_and(|member| member.liveness == Liveness::Dead)
            || planner.avoided.cidrs.iter().any(|cidr| cidr.contains(endpoint.address))
    };
    let has_local = endpoints().any(is_local);
    let has_ready_local = endpoints().any(|endpoint| endpoint.ready && is_local(endpoint));
    // The node's own member is reached without forwarding.
    let cannot_forward =
        (planner.avoided.is_cut_off || (is_api && planner.forwards_only_pods)) && !(is_api && has_ready_local);
    if ((node.excluded || node.quarantined) && !is_api) || (service.external_local && !has_local) {
        Priority::Ineligible
    } else if cannot_forward || (endpoints().next().is_some() && endpoints().all(is_unreachable)) {
        Priority::CutOff
    } else if !(inputs.api_is_fresh && inputs.synced) {
        Priority::Disconnected
    } else if node.shutting_down {
        Priority::ShuttingDown
    } else if node.cordoned || (service.external_local && !has_ready_local) {
        Priority::Draining
    } else if is_api && !has_local {
        Priority::Forwarding
    } else {
        Priority::Ready
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::kernel::rtnl::{Link, LinkAddress};

    #[test]
    fn an_interface_without_a_carrier_holds_no_address() {
        let mut planner = Planner::default();
        for carrier in [true, false, true] {
            let (name, mac) = ("eth1".to_owned(), Some([2, 0, 0, 0, 0, 1]));
            let link = Link { index: 3, name, up: true, mtu: 1500, mac, carrier, ..Link::default() };
            let address = LinkAddress { index: 3, network: "192.0.2.11/24".parse().unwrap() };
            planner.set_host(&Host {
                ipv6_addresses: Vec::new(),
                links: vec![link],
                addresses: vec![address],
                underlay: None,
                mtu: 1500,
            });
            assert!(std::mem::take(&mut planner.dirty));
            assert_eq!(planner.interface_for(Ipv4Addr::new(192, 0, 2, 200)).is_some(), carrier);
        }
    }
}
