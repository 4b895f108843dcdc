//! Validation of a Service.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::families;
use crate::field::{FieldError, Path};
use crate::names;
use crate::service::{MAX_PORTS, ServiceType, is_externally_accessible, is_headless, needs_health_check};
use crate::validate::common::{forbid, required_name, valid_name, within};
use crate::validate::{IMMUTABLE, complain, endpoints, meta, one_of, port_number, shown};

/// Each address multiplies the Service's rules on every node.
const MAX_ADDRESSES: usize = 256;
/// External addresses times ports: netd keeps a frontend for each pair.
const MAX_FRONTENDS: usize = 4096;
/// One day.
const MAX_AFFINITY_SECONDS: i32 = 86_400;
const ONLY_LOAD_BALANCER: &str = "may only be used when `type` is 'LoadBalancer'";
const NOT_EXTERNAL_NAME: &str = "may not be set for ExternalName services";

pub(super) fn service(service: &Service, out: &mut Vec<FieldError>) {
    let Some(spec) = &service.spec else { return };
    let path = Path::new("spec");
    one_of(out, &path.child("type"), spec.type_.as_deref(), &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"]);
    if ServiceType::of(spec) == ServiceType::ExternalName {
        external_name(spec, &path, out);
    } else {
        families::validate(spec, &path, out);
    }
    ports(spec, &path.child("ports"), out);
    meta::labels(spec.selector.as_ref(), &path.child("selector"), out);
    affinity(spec, &path, out);
    let max_addresses = MAX_ADDRESSES.min(MAX_FRONTENDS / spec.ports.as_ref().map_or(0, Vec::len).clamp(1, MAX_PORTS));
    for (i, ip) in bounded(spec.external_ips.as_deref(), max_addresses, &path.child("externalIPs"), out) {
        endpoints::routable_ip(ip, &path.child("externalIPs").index(i), out);
    }
    load_balancer(spec, &path, out);
    traffic_policies(spec, &path, out);
    let ingress = service.status.as_ref().and_then(|s| s.load_balancer.as_ref()?.ingress.as_ref());
    for (i, ip) in ingress.into_iter().flatten().enumerate().filter_map(|(i, entry)| Some((i, entry.ip.as_ref()?))) {
        endpoints::ip(ip, &Path::new("status.loadBalancer.ingress").index(i).child("ip"), out);
    }
}

/// The items with their indexes; none, and an error, if there are more than `max`.
fn bounded<'a, T>(list: Option<&'a [T]>, max: usize, path: &Path, out: &mut Vec<FieldError>) -> Vec<(usize, &'a T)> {
    let list = list.unwrap_or_default();
    if list.len() > max {
        out.push(FieldError::too_many(path, list.len(), max));
        return Vec::new();
    }
    list.iter().enumerate().collect()
}

fn external_name(spec: &ServiceSpec, path: &Path, out: &mut Vec<FieldError>) {
    let set = [
        ("clusterIPs", spec.cluster_ip.is_some() || spec.cluster_ips.is_some()),
        ("ipFamilies", spec.ip_families.is_some()),
        ("ipFamilyPolicy", spec.ip_family_policy.is_some()),
    ];
    forbid(out, path, &set, NOT_EXTERNAL_NAME);
    let name = spec.external_name.as_deref().unwrap_or_default();
    let name = name.strip_suffix('.').unwrap_or(name);
    required_name(out, &path.child("externalName"), name, names::check_dns1123_subdomain);
}

fn ports(spec: &ServiceSpec, list: &Path, out: &mut Vec<FieldError>) {
    let type_ = ServiceType::of(spec);
    if spec.ports.as_ref().is_none_or(Vec::is_empty) && !is_headless(spec) && type_ != ServiceType::ExternalName {
        out.push(FieldError::required(list, ""));
    }
    let ports: Vec<(usize, &ServicePort)> = bounded(spec.ports.as_deref(), MAX_PORTS, list, out);
    let (mut names, mut numbers, mut node_ports) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for &(i, port) in &ports {
        let (path, protocol) = (list.index(i), port.protocol.as_deref());
        endpoints::port((port.name.as_deref(), ports.len() > 1), protocol, port.app_protocol.as_deref(), &path, out);
        if let Some(name) = port.name.as_deref().filter(|name| !names.insert(*name)) {
            out.push(FieldError::duplicate(&path.child("name"), name));
        }
        port_number(out, &path.child("port"), port.port);
        if !numbers.insert((port.port, protocol)) {
            out.push(FieldError::duplicate(&path, format!("{}/{}", port.port, protocol.unwrap_or_default())));
        }
        match &port.target_port {
            Some(IntOrString::Int(number)) => port_number(out, &path.child("targetPort"), *number),
            Some(IntOrString::String(name)) => {
                complain(out, &path.child("targetPort"), name, names::check_port_name(name))
            }
            None => {}
        }
        let Some(node_port) = port.node_port else { continue };
        if !type_.has_node_ports() {
            let why = format!("may not be used when `type` is '{}'", spec.type_.as_deref().unwrap_or_default());
            out.push(FieldError::forbidden(&path.child("nodePort"), &why));
        } else if !node_ports.insert((node_port, protocol)) {
            out.push(FieldError::duplicate(&path.child("nodePort"), node_port));
        }
    }
}

fn affinity(spec: &ServiceSpec, path: &Path, out: &mut Vec<FieldError>) {
    one_of(out, &path.child("sessionAffinity"), spec.session_affinity.as_deref(), &["ClientIP", "None"]);
    let timeout = spec.session_affinity_config.as_ref().and_then(|c| c.client_ip.as_ref()?.timeout_seconds);
    let why = format!("must be greater than 0 and less than {MAX_AFFINITY_SECONDS}");
    within(out, &path.child("sessionAffinityConfig.clientIP.timeoutSeconds"), timeout, 1..=MAX_AFFINITY_SECONDS, &why);
}

fn load_balancer(spec: &ServiceSpec, path: &Path, out: &mut Vec<FieldError>) {
    let set = [
        ("loadBalancerSourceRanges", spec.load_balancer_source_ranges.is_some()),
        ("allocateLoadBalancerNodePorts", spec.allocate_load_balancer_node_ports.is_some()),
        ("loadBalancerClass", spec.load_balancer_class.is_some()),
    ];
    if ServiceType::of(spec) != ServiceType::LoadBalancer {
        return forbid(out, path, &set, ONLY_LOAD_BALANCER);
    }
    let list = path.child("loadBalancerSourceRanges");
    for (i, range) in bounded(spec.load_balancer_source_ranges.as_deref(), MAX_ADDRESSES, &list, out) {
        if !range.contains('/') || range.trim().parse::<IpNetwork>().is_err() {
            let why = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";
            out.push(FieldError::invalid(&list.index(i), range.as_str(), why));
        }
    }
    valid_name(out, &path.child("loadBalancerClass"), spec.load_balancer_class.as_deref(), names::check_qualified_name);
}

fn traffic_policies(spec: &ServiceSpec, path: &Path, out: &mut Vec<FieldError>) {
    const POLICIES: &[&str] = &["Cluster", "Local"];
    one_of(out, &path.child("internalTrafficPolicy"), spec.internal_traffic_policy.as_deref(), POLICIES);
    let external = path.child("externalTrafficPolicy");
    match spec.external_traffic_policy.as_deref() {
        Some(policy) if !is_externally_accessible(spec) => {
            out.push(FieldError::invalid(&external, policy, "may only be set for externally-accessible services"));
        }
        policy => one_of(out, &external, policy, POLICIES),
    }
    if let Some(port) = spec.health_check_node_port {
        let path = path.child("healthCheckNodePort");
        if !needs_health_check(spec) {
            let why = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
            out.push(FieldError::invalid(&path, port, why));
        } else if spec.ports.iter().flatten().any(|p| p.node_port == Some(port)) {
            out.push(FieldError::invalid(&path, port, "provided port is already allocated"));
        }
    }
    let distributions = ["PreferClose", "PreferSameNode", "PreferSameZone"];
    one_of(out, &path.child("trafficDistribution"), spec.traffic_distribution.as_deref(), &distributions);
}

pub(super) fn update(old: &ServiceSpec, new: &ServiceSpec, out: &mut Vec<FieldError>) {
    let path = Path::new("spec");
    let types = [ServiceType::of(old), ServiceType::of(new)];
    if !types.contains(&ServiceType::ExternalName) {
        families::validate_update(old, new, &path, out);
    }
    if needs_health_check(old) && needs_health_check(new) && old.health_check_node_port != new.health_check_node_port {
        out.push(FieldError::forbidden(&path.child("healthCheckNodePort"), IMMUTABLE));
    }
    if types == [ServiceType::LoadBalancer; 2] && old.load_balancer_class != new.load_balancer_class {
        let class = shown(&new.load_balancer_class);
        out.push(FieldError::invalid(&path.child("loadBalancerClass"), class, "may not change once set"));
    }
}
