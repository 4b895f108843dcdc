//! Assigns the nodes' ports, written like `80/TCP`, to LoadBalancer Services. Two can have the same port if they have
//! no address family in common.
//!
//! The assignment is recorded in a condition, so that it depends neither on the spec, which an edit can change to
//! another Service's port, nor on the addresses, of which there may be none for a while.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use trellis_model::dual_stack::IpFamily;
use trellis_model::service::{ServiceType, families};
use trellis_model::virtual_ip;

use super::ownership::Ownership;
use super::{condition, ingress};
use crate::reconcile::{Cache, Index, Item};

/// Its message is the list of ports. netd serves only these.
pub(super) const PORTS_ASSIGNED: &str = "trellis.dev/LoadBalancerPortsAssigned";
pub(super) const SEPARATOR: &str = ", ";

pub(super) const BY_PORT: Index<Service> = Index::new("load-balancer-port", on_nodes);

pub(super) struct Assignment {
    pub ports: Vec<String>,
    /// Why the Service cannot have all of its ports.
    pub conflict: Option<String>,
}

pub(super) fn name(port: i32, protocol: Option<&str>) -> String {
    format!("{port}/{}", protocol.unwrap_or("TCP"))
}

/// Every port on the nodes that a Service uses or asks for.
pub(super) fn on_nodes(service: &Item<Service>) -> Vec<String> {
    let mut ports = [wanted(service), assigned(service), node_ports(service)].concat();
    ports.sort();
    ports.dedup();
    ports
}

/// Empty unless it is a LoadBalancer Service without a class, which would name another implementation.
pub(super) fn wanted(service: &Item<Service>) -> Vec<String> {
    let Some(spec) = &service.object.spec else { return Vec::new() };
    if ServiceType::of(spec) != ServiceType::LoadBalancer || spec.load_balancer_class.is_some() {
        return Vec::new();
    }
    spec.ports.iter().flatten().map(|port| name(port.port, port.protocol.as_deref())).collect()
}

pub(super) fn assigned(service: &Item<Service>) -> Vec<String> {
    match condition(&service.object, PORTS_ASSIGNED) {
        Some(message) => message.split(SEPARATOR).map(str::to_owned).collect(),
        // An earlier release published the addresses.
        None if !ingress(&service.object).is_empty() && virtual_ip::address(&service.object).is_none() => {
            wanted(service)
        }
        None => Vec::new(),
    }
}

fn node_ports(service: &Item<Service>) -> Vec<String> {
    let Some(spec) = &service.object.spec else { return Vec::new() };
    let ports = spec.ports.iter().flatten().filter_map(|port| Some(name(port.node_port?, port.protocol.as_deref())));
    ports.chain(spec.health_check_node_port.map(|port| name(port, None))).collect()
}

/// A Service gets new ports only if it can have all of them. Otherwise it keeps those that it has and still wants.
pub(super) fn assign(service: &Item<Service>, cache: &Cache) -> Assignment {
    let held = assigned(service);
    let mut assignment = Assignment { ports: Vec::new(), conflict: None };
    for port in wanted(service) {
        match conflict(service, &port, held.contains(&port), cache) {
            Some(message) => assignment.conflict = assignment.conflict.or(Some(message)),
            None => assignment.ports.push(port),
        }
    }
    if assignment.conflict.is_some() {
        assignment.ports.retain(|port| held.contains(port));
    }
    assignment
}

fn conflict(service: &Item<Service>, port: &String, is_held: bool, cache: &Cache) -> Option<String> {
    let number = port.split_once('/').and_then(|(number, _protocol)| number.parse().ok());
    if number.is_some_and(trellis_proto::ports::is_reserved) {
        return Some(format!("Port {port} of the nodes is reserved for Trellis; choose another port"));
    }
    let age = |service: &Item<Service>| (cache.meta(&service.key()).map(|meta| meta.created), service.key());
    let holder = cache.indexed(&BY_PORT, port).filter(|other| other.uid() != service.uid()).find(|other| {
        let shared = shared_families(service, other);
        // Two transactions in flight can assign the same free port. The older Service then keeps it, unless it has only
        // just been given the other's family.
        let rank = |service: &Item<Service>| (!is_published_in(service, &shared), age(service));
        let has_priority = !shared.is_empty() && (!is_held || rank(other) < rank(service));
        let holds = || assigned(other).contains(port) && Ownership::of(&other.object, cache) != Ownership::Foreign;
        node_ports(other).contains(port) || (has_priority && holds())
    })?;
    Some(format!("Port {port} of the nodes is used by {}; choose another port", holder.key()))
}

fn shared_families(one: &Item<Service>, other: &Item<Service>) -> Vec<IpFamily> {
    let of = |service: &Item<Service>| service.object.spec.as_ref().map(families).unwrap_or_default();
    let others = of(other);
    of(one).into_iter().filter(|family| others.contains(family)).collect()
}

fn is_published_in(service: &Item<Service>, families: &[IpFamily]) -> bool {
    let mut addresses = ingress(&service.object).iter().filter_map(|entry| entry.ip.as_ref()?.parse::<IpAddr>().ok());
    addresses.any(|address| families.contains(&IpFamily::of(address)))
}
