//! From a Service's Pods to endpoints, grouped by their resolved ports.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, ObjectReference, Service, ServicePort};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trellis_model::conditions;
use trellis_model::dual_stack::{IpFamily, node_pod_range};
use trellis_model::service::is_headless;

use super::selection;
use crate::controllers::node::decision::Traffic;
use crate::controllers::pods::lasting_containers;
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Cache, Item, PodSummary};
use crate::subject::Subject;

pub(super) const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";

/// Endpoints that can share a slice or a subset.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Group {
    pub address_type: IpFamily,
    pub ports: Vec<EndpointPort>,
    pub endpoints: Vec<Endpoint>,
}

/// Adds an endpoint to its group.
pub(super) fn add(groups: &mut Vec<Group>, address_type: IpFamily, ports: Vec<EndpointPort>, endpoint: Endpoint) {
    match groups.iter_mut().find(|group| group.address_type == address_type && group.ports == ports) {
        Some(group) => group.endpoints.push(endpoint),
        None => groups.push(Group { address_type, ports, endpoints: vec![endpoint] }),
    }
}

/// The endpoints, in one family, of a Service with a selector. Pods on a dead node are left out, even with
/// `publishNotReadyAddresses`. Those on another troubled node are terminating, unless they are the last resort.
pub(super) fn of_service(service: &Item<Service>, family: IpFamily, cache: &Cache) -> Vec<Group> {
    let Some(spec) = &service.object.spec else {
        return Vec::new();
    };
    let placed = selection::pods_of(service, cache).into_iter().filter_map(|pod| {
        let host = cache.get::<Node>("", node_of(pod)?)?;
        let ip = address(&pod.object, &host.object, family)?;
        let traffic = Subject { pod, cache }.untimed_decision(&host.object).map(|decision| decision.traffic);
        // Not every cause breaks the Pods that have IPv6 already.
        let is_doubtful = family == IpFamily::V6 && is_ipv6_unavailable(&host.object);
        let traffic = traffic.or(is_doubtful.then_some(Traffic::LastResort));
        // After a reboot, the address of a Pod that has not been reported again may be another's.
        let is_unknown = !pod.object.serving && (pod.object.lost || !pod.object.reported);
        (traffic != Some(Traffic::None) && !is_unknown).then_some((pod, ip, host, traffic))
    });
    let placed: Vec<_> = placed.collect();
    let untroubled = || placed.iter().filter(|(pod, .., traffic)| traffic.is_none() && pod.object.serving);
    let has_healthy = untroubled().any(|(pod, ..)| !pod.deleting());
    let has_only_terminating = !has_healthy && untroubled().next().is_some();
    let mut groups = Vec::new();
    for (pod, ip, host, traffic) in placed {
        // Among terminating endpoints too, one on a troubled node is the last resort.
        let is_outranked = has_only_terminating && pod.deleting() && traffic == Some(Traffic::LastResort);
        let serving = pod.object.serving && !is_outranked;
        let in_subdomain = pod.object.spec().is_some_and(|s| s.subdomain.as_deref() == Some(service.name()));
        // No other Pod answers to its DNS name.
        let is_named = in_subdomain && pod.object.hostname.is_some() && is_headless(spec) && !pod.object.lost;
        let is_withdrawn = match traffic {
            Some(Traffic::LastResort) => has_healthy && !is_named,
            other => other.is_some(),
        };
        let terminating = pod.deleting() || is_withdrawn;
        let ready = spec.publish_not_ready_addresses == Some(true) || (serving && !terminating);
        let endpoint = Endpoint {
            addresses: vec![ip.to_string()],
            conditions: Some(EndpointConditions {
                ready: Some(ready),
                serving: Some(serving),
                terminating: Some(terminating),
            }),
            hostname: pod.object.hostname.clone().filter(|_| in_subdomain),
            node_name: Some(host.name().to_owned()),
            zone: zone(host).map(str::to_owned),
            target_ref: Some(ObjectReference {
                kind: Some("Pod".into()),
                namespace: Some(pod.namespace().into()),
                name: Some(pod.name().into()),
                uid: Some(pod.uid().into()),
                ..ObjectReference::default()
            }),
            ..Endpoint::default()
        };
        let ports = spec.ports.iter().flatten().filter_map(|port| resolve(port, &pod.object)).collect();
        add(&mut groups, family, ports, endpoint);
    }
    groups
}

/// Whether the node's agent reports that the machine cannot carry IPv6.
pub(super) fn is_ipv6_unavailable(node: &Node) -> bool {
    let all = node.status.as_ref().and_then(|status| status.conditions.as_ref());
    conditions::find(all, "IPv6Unavailable").is_some_and(|condition| condition.status == "True")
}

/// No route leads to the IPv6 address of a Pod whose node has lost its IPv6 range.
fn address(pod: &PodSummary, host: &Node, family: IpFamily) -> Option<IpAddr> {
    match family {
        IpFamily::V4 => pod.ip.map(IpAddr::V4),
        IpFamily::V6 => node_pod_range(host).and(pod.ipv6).map(IpAddr::V6),
    }
}

/// The labels that a Service passes on to its EndpointSlices and Endpoints.
pub(super) fn labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS_LABEL);
    if service.spec.as_ref().is_some_and(is_headless) {
        labels.insert(HEADLESS_LABEL.into(), String::new());
    }
    labels
}

pub(super) fn zone(node: &Item<Node>) -> Option<&str> {
    node.label("topology.kubernetes.io/zone")
}

/// The port that a Service port targets on this Pod; `None` if the Pod has no port of that name and protocol.
fn resolve(port: &ServicePort, pod: &PodSummary) -> Option<EndpointPort> {
    let protocol = port.protocol.as_deref().unwrap_or("TCP");
    let number = match &port.target_port {
        None => port.port,
        Some(IntOrString::Int(number)) => *number,
        Some(IntOrString::String(name)) => {
            let mut ports = lasting_containers(pod.spec()?).flat_map(|c| c.ports.iter().flatten());
            ports
                .find(|p| p.name.as_ref() == Some(name) && p.protocol.as_deref().unwrap_or("TCP") == protocol)?
                .container_port
        }
    };
    Some(EndpointPort {
        name: Some(port.name.clone().unwrap_or_default()),
        port: Some(number),
        protocol: Some(protocol.to_owned()),
        app_protocol: port.app_protocol.clone(),
    })
}
