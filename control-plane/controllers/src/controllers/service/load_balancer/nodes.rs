//! Chooses the node addresses that lead to a LoadBalancer Service's Pods.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use k8s_openapi::api::core::v1::{ContainerPort, Node, Service};
use trellis_model::conditions;
use trellis_model::dual_stack::{IpFamily, node_address, node_pod_range};
use trellis_model::forwarding::PROBES_FAILED;
use trellis_model::service::families;
use trellis_model::virtual_ip::EXCLUDE_LABEL;

use super::{ingress, ports};
use crate::controllers::node::{AGENT_READY, NETWORK_UNAVAILABLE, reach};
use crate::controllers::pods::lasting_containers;
use crate::controllers::service::backends::{HEADLESS_LABEL, is_ipv6_unavailable};
use crate::controllers::service::slices;
use crate::reconcile::builtin::{is_dead, node_of, ready_status};
use crate::reconcile::cache::summary::is_routable;
use crate::reconcile::{Cache, Index, Item, PodSummary};

pub(super) const BY_HOST_PORT: Index<PodSummary> = Index::new("host-port", host_ports);

/// What the choice depends on, of a node that is neither dead nor excluded.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    ipv4: Ipv4Addr,
    /// Only of a node that has an IPv6 range, and can carry IPv6.
    ipv6: Option<Ipv6Addr>,
    /// It is Ready, or was when its agent last reported. Forwarding does not need the agent.
    reported_ready: bool,
    /// It has no route to most other nodes' Pods.
    cut_off: bool,
    /// Only its probes say that it is cut off.
    probes_fail: bool,
}

impl Candidate {
    pub(super) fn of(node: &Item<Node>) -> Option<Self> {
        let object = &node.object;
        if is_dead(object) || node.label(EXCLUDE_LABEL).is_some() {
            return None;
        }
        let internal = object.status.as_ref()?.addresses.iter().flatten().filter(|a| a.type_ == "InternalIP");
        let last_report = object.metadata.annotations.as_ref().and_then(|all| all.get(AGENT_READY));
        let network = conditions::find(object.status.as_ref()?.conditions.as_ref(), NETWORK_UNAVAILABLE);
        let carries_ipv6 = node_pod_range(object).is_some() && !is_ipv6_unavailable(object);
        Some(Self {
            ipv4: internal.filter_map(|a| a.address.parse().ok()).find(|ip| is_routable(*ip))?,
            ipv6: node_address(object).filter(|ip| carries_ipv6 && is_routable(*ip)),
            reported_ready: last_report.map(String::as_str).or(ready_status(object)) == Some("True"),
            cut_off: reach::is_cut_off(object),
            probes_fail: network.is_some_and(|condition| condition.reason.as_deref() == Some(PROBES_FAILED)),
        })
    }

    fn address(&self, family: IpFamily) -> Option<IpAddr> {
        match family {
            IpFamily::V4 => Some(self.ipv4.into()),
            IpFamily::V6 => self.ipv6.map(IpAddr::V6),
        }
    }
}

/// Those of the Service's primary family come first.
pub(super) fn addresses(service: &Item<Service>, cache: &Cache) -> Vec<IpAddr> {
    let families = service.object.spec.iter().flat_map(families);
    families.flat_map(|family| addresses_in(family, service, cache)).collect()
}

fn addresses_in(family: IpFamily, service: &Item<Service>, cache: &Cache) -> BTreeSet<IpAddr> {
    let is_local =
        service.object.spec.as_ref().and_then(|spec| spec.external_traffic_policy.as_deref()) == Some("Local");
    let listed: BTreeSet<IpAddr> =
        ingress(&service.object).iter().filter_map(|entry| entry.ip.as_ref()?.parse().ok()).collect();
    let with_endpoints = nodes_with_endpoints(service, family, cache);
    let (mut addresses, mut last_choice) = (BTreeSet::new(), BTreeSet::new());
    for node in cache.all::<Node>() {
        let Some(candidate) = Candidate::of(node) else { continue };
        let Some(address) = candidate.address(family) else { continue };
        let Candidate { reported_ready, cut_off, probes_fail, .. } = candidate;
        // The rules stay in the kernel while a node is not Ready, as when its netd restarts.
        let forwards = reported_ready || listed.contains(&address);
        let reaches_pods = !(is_local || cut_off) || with_endpoints.contains(node.name());
        if forwards && reaches_pods {
            addresses.insert(address);
        } else if forwards && probes_fail && !is_local {
            last_choice.insert(address);
        }
    }
    for address in taken_by_host_ports(service, family, cache) {
        addresses.remove(&address);
        last_choice.remove(&address);
    }
    if addresses.is_empty() { last_choice } else { addresses }
}

/// A terminating endpoint counts while it serves, so that its flows can finish.
fn nodes_with_endpoints<'a>(service: &Item<Service>, family: IpFamily, cache: &'a Cache) -> BTreeSet<&'a str> {
    let slices = slices::of_service(cache, &service.key()).filter(|slice| slice.label(HEADLESS_LABEL).is_none());
    let slices = slices.filter(|slice| slice.object.address_type == family.name());
    let serving = slices.flat_map(|slice| &slice.object.endpoints).flatten().filter(|endpoint| {
        endpoint.conditions.as_ref().is_none_or(|state| state.ready != Some(false) || state.serving == Some(true))
    });
    serving.filter_map(|endpoint| endpoint.node_name.as_deref()).collect()
}

/// The node addresses on which one of the Service's ports leads to another Pod: a host port takes precedence.
fn taken_by_host_ports(service: &Item<Service>, family: IpFamily, cache: &Cache) -> Vec<IpAddr> {
    let mut taken = Vec::new();
    for port in ports::wanted(service) {
        for pod in cache.indexed(&BY_HOST_PORT, &port).filter(|pod| !selects(service, pod)) {
            if family == IpFamily::V6 && pod.object.ipv6.is_none() {
                continue;
            }
            let node = node_of(pod).and_then(|name| cache.get::<Node>("", name));
            let Some(address) = node.and_then(|node| Candidate::of(node)?.address(family)) else { continue };
            let is_on_address = |published: &ContainerPort| match published.host_ip.as_deref() {
                None | Some("") => true,
                Some(host_ip) => host_ip
                    .parse::<IpAddr>()
                    .is_ok_and(|ip| ip == address || (ip.is_unspecified() && IpFamily::of(ip) == family)),
            };
            if published_ports(&pod.object).any(|(name, published)| name == port && is_on_address(published)) {
                taken.push(address);
            }
        }
    }
    taken
}

fn selects(service: &Item<Service>, pod: &Item<PodSummary>) -> bool {
    let selector = service.object.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let Some(selector) = selector.filter(|selector| !selector.is_empty()) else { return false };
    pod.namespace() == service.namespace() && selector.iter().all(|(key, value)| pod.label(key) == Some(value))
}

pub(super) fn host_ports(pod: &Item<PodSummary>) -> Vec<String> {
    let unique: BTreeSet<String> = published_ports(&pod.object).map(|(name, _)| name).collect();
    unique.into_iter().collect()
}

/// The host ports that netd forwards to a Pod. A hostNetwork Pod has none.
fn published_ports(pod: &PodSummary) -> impl Iterator<Item = (String, &ContainerPort)> {
    let spec = pod.spec().filter(|spec| spec.host_network != Some(true) && !pod.is_finished());
    let containers = spec.into_iter().flat_map(lasting_containers);
    let declared = containers.flat_map(|container| container.ports.iter().flatten());
    declared.filter_map(|port| Some((ports::name(port.host_port.filter(|n| *n != 0)?, port.protocol.as_deref()), port)))
}
