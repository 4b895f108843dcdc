//! Defaults of a Service, and what an update inherits from the stored one.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::ServiceSpec;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::families;
use crate::service::{ServiceType, is_externally_accessible, needs_health_check};

/// Three hours.
const AFFINITY_SECONDS: i32 = 10_800;

/// Go clients and chart templates write zero values for fields that they do not set.
fn drop_zero_values(spec: &mut ServiceSpec) {
    let texts = [
        &mut spec.type_,
        &mut spec.cluster_ip,
        &mut spec.session_affinity,
        &mut spec.external_traffic_policy,
        &mut spec.external_name,
        &mut spec.load_balancer_ip,
    ];
    for text in texts {
        text.take_if(|text| text.is_empty());
    }
    for list in
        [&mut spec.cluster_ips, &mut spec.ip_families, &mut spec.external_ips, &mut spec.load_balancer_source_ranges]
    {
        list.take_if(|list| list.is_empty());
    }
    spec.selector.take_if(|selector| selector.is_empty());
    spec.health_check_node_port.take_if(|port| *port == 0);
    for port in spec.ports.iter_mut().flatten() {
        port.name.take_if(|name| name.is_empty());
        port.protocol.take_if(|protocol| protocol.is_empty());
        port.node_port.take_if(|port| *port == 0);
        port.target_port.take_if(|target| match target {
            IntOrString::Int(number) => *number == 0,
            IntOrString::String(name) => name.is_empty(),
        });
    }
}

pub(super) fn set(spec: &mut ServiceSpec) {
    drop_zero_values(spec);
    spec.type_.get_or_insert_with(|| "ClusterIP".to_owned());
    match spec.session_affinity.get_or_insert_with(|| "None".to_owned()).as_str() {
        "ClientIP" => {
            let config = spec.session_affinity_config.get_or_insert_default();
            config.client_ip.get_or_insert_default().timeout_seconds.get_or_insert(AFFINITY_SECONDS);
        }
        _ => spec.session_affinity_config = None,
    }
    for port in spec.ports.iter_mut().flatten() {
        port.protocol.get_or_insert_with(|| "TCP".to_owned());
        port.target_port.get_or_insert(IntOrString::Int(port.port));
    }
    if is_externally_accessible(spec) {
        spec.external_traffic_policy.get_or_insert_with(|| "Cluster".to_owned());
    }
    match ServiceType::of(spec) {
        ServiceType::ExternalName => {
            spec.internal_traffic_policy = None;
            return;
        }
        ServiceType::LoadBalancer => drop(spec.allocate_load_balancer_node_ports.get_or_insert(true)),
        ServiceType::ClusterIp | ServiceType::NodePort => {}
    }
    spec.internal_traffic_policy.get_or_insert_with(|| "Cluster".to_owned());
    families::set_defaults(spec);
}

/// Keeps allocated values that the update leaves out, and drops unchanged ones that its new type has no use for.
pub(super) fn carry_over(new: &mut ServiceSpec, old: &ServiceSpec) {
    drop_zero_values(new);
    let (old_type, new_type) = (ServiceType::of(old), ServiceType::of(new));
    if new_type == ServiceType::ExternalName {
        if (&new.cluster_ip, &new.cluster_ips) == (&old.cluster_ip, &old.cluster_ips) || new.cluster_ip.is_none() {
            new.cluster_ips.take_if(|ips| Some(&*ips) == old.cluster_ips.as_ref());
            new.cluster_ip = None;
        }
        new.ip_families.take_if(|families| Some(&*families) == old.ip_families.as_ref());
        new.ip_family_policy.take_if(|policy| Some(&*policy) == old.ip_family_policy.as_ref());
    } else {
        families::carry_over(new, old);
    }
    carry_over_node_ports(new, old);
    if needs_health_check(new) {
        new.health_check_node_port = new.health_check_node_port.or(old.health_check_node_port);
    } else if new.health_check_node_port == old.health_check_node_port {
        new.health_check_node_port = None;
    }
    if old_type == ServiceType::LoadBalancer && new_type != ServiceType::LoadBalancer {
        new.allocate_load_balancer_node_ports
            .take_if(|allocate| Some(*allocate) == old.allocate_load_balancer_node_ports);
        new.load_balancer_class.take_if(|class| Some(&*class) == old.load_balancer_class.as_ref());
    }
    if !is_externally_accessible(new) && new.external_traffic_policy == old.external_traffic_policy {
        new.external_traffic_policy = None;
    }
}

fn carry_over_node_ports(new: &mut ServiceSpec, old: &ServiceSpec) {
    let node_ports =
        |spec: &ServiceSpec| spec.ports.iter().flatten().filter_map(|p| p.node_port).collect::<BTreeSet<_>>();
    let (before, requested) = (node_ports(old), node_ports(new));
    if !ServiceType::of(new).has_node_ports() {
        if requested.is_subset(&before) {
            new.ports.iter_mut().flatten().for_each(|port| port.node_port = None);
        }
    } else if crate::service::allocates_node_ports(new) {
        for port in new.ports.iter_mut().flatten().filter(|port| port.node_port.is_none()) {
            let same_name = old.ports.iter().flatten().find(|old| old.name == port.name);
            port.node_port = same_name.and_then(|old| old.node_port).filter(|n| !requested.contains(n));
        }
    }
}
