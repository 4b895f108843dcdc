//! Keeps the original's traffic away from a copy. Cluster IPs and node ports are replaced later, with each plan.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{LoadBalancerStatus, Pod, Service, ServiceStatus};
use k8s_openapi::api::networking::v1::{HTTPIngressPath, HTTPIngressRuleValue, Ingress, IngressRule};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::AnyObject;
use trellis_model::service::ServiceType;

use super::super::contents::Contents;

/// Their objects claim host names or addresses.
pub(super) const ROUTING_GROUPS: [&str; 6] = [
    "gateway.networking.k8s.io",
    "traefik.io",
    "traefik.containo.us",
    "networking.istio.io",
    "projectcontour.io",
    "externaldns.k8s.io",
];
/// They publish names, or request addresses.
const ROUTING_ANNOTATIONS: [&str; 8] = [
    "external-dns.",
    "lbipam.cilium.io/",
    "io.cilium/lb-ipam",
    "metallb.",
    "kube-vip.io/",
    "tailscale.com/",
    "cert-manager.io/",
    "nginx.ingress.kubernetes.io/server-alias",
];

fn remove_routing_annotations(meta: &mut ObjectMeta) {
    if let Some(annotations) = &mut meta.annotations {
        annotations.retain(|key, _| !ROUTING_ANNOTATIONS.iter().any(|prefix| key.starts_with(prefix)));
    }
    meta.annotations.take_if(|all| all.is_empty());
}

/// Returns what has changed. Without a pool, LoadBalancer Services share the nodes' addresses and compete for ports.
pub(super) fn adapt_service(service: &mut Service, original: &str, copy: &str) -> Option<String> {
    remove_routing_annotations(&mut service.metadata);
    service.status = Some(ServiceStatus { load_balancer: Some(LoadBalancerStatus::default()), conditions: None });
    let (spec, mut changes) = (service.spec.as_mut()?, Vec::new());
    if let Some(host) = &mut spec.external_name
        && let Some(name) = host.strip_suffix(&format!(".{original}"))
    {
        *host = format!("{name}.{copy}");
    }
    let had_external_ips = spec.external_ips.take().is_some_and(|ips| !ips.is_empty());
    if had_external_ips {
        changes.push("loses its externalIPs".to_owned());
    }
    if ServiceType::of(spec) == ServiceType::LoadBalancer {
        let has_node_ports = spec.ports.iter().flatten().all(|port| port.node_port.is_some());
        let type_ = if has_node_ports { "NodePort" } else { "ClusterIP" };
        spec.type_ = Some(type_.to_owned());
        (spec.load_balancer_ip, spec.load_balancer_class, spec.load_balancer_source_ranges) = (None, None, None);
        (spec.allocate_load_balancer_node_ports, spec.health_check_node_port) = (None, None);
        changes.push(format!("gets the type {type_} instead of LoadBalancer"));
    }
    if ServiceType::of(spec) != ServiceType::NodePort {
        spec.external_traffic_policy = None;
        spec.ports.iter_mut().flatten().for_each(|port| port.node_port = None);
    }
    (!changes.is_empty()).then(|| changes.join(", and "))
}

/// Moves every rule below `COPY.invalid`, a domain that never resolves. Returns what has changed.
pub(super) fn adapt_ingress(ingress: &mut Ingress, copy: &str) -> String {
    remove_routing_annotations(&mut ingress.metadata);
    ingress.status = None;
    let (domain, spec) = (format!("{copy}.invalid"), ingress.spec.get_or_insert_default());
    if let Some(backend) = spec.default_backend.take()
        && spec.rules.as_ref().is_none_or(Vec::is_empty)
    {
        let paths = vec![HTTPIngressPath { backend, path: Some("/".to_owned()), path_type: "Prefix".to_owned() }];
        spec.rules = Some(vec![IngressRule { host: None, http: Some(HTTPIngressRuleValue { paths }) }]);
    }
    for rule in spec.rules.iter_mut().flatten() {
        let host = rule.host.take().filter(|host| !host.is_empty());
        rule.host = Some(host.map_or_else(|| domain.clone(), |host| format!("{host}.{domain}")));
    }
    for tls in spec.tls.iter_mut().flatten() {
        tls.hosts.iter_mut().flatten().for_each(|host| *host = format!("{host}.{domain}"));
    }
    format!("serves its hosts as HOST.{domain}, so that it does not take the original's traffic")
}

/// Endpoints that an application maintains itself, as Patroni does, would lead the copy's clients to the original's Pods.
pub(super) fn adapt_endpoints(object: &mut AnyObject, saved: &Contents) -> Option<String> {
    if !matches!(object, AnyObject::Endpoints(_) | AnyObject::EndpointSlice(_)) {
        return None;
    }
    let statuses = saved.all::<Pod>().filter_map(|pod| pod.status.as_ref());
    let originals: BTreeSet<&String> = statuses
        .flat_map(|status| status.pod_ips.iter().flatten().map(|address| &address.ip).chain(&status.pod_ip))
        .collect();
    let before = object.clone();
    if let AnyObject::EndpointSlice(slice) = object {
        slice.endpoints.as_mut()?.retain(|endpoint| !endpoint.addresses.iter().any(|ip| originals.contains(ip)));
    } else if let AnyObject::Endpoints(endpoints) = object {
        endpoints.subsets.as_mut()?.retain_mut(|subset| {
            for list in [&mut subset.addresses, &mut subset.not_ready_addresses] {
                list.iter_mut().for_each(|all| all.retain(|address| !originals.contains(&address.ip)));
                list.take_if(|all| all.is_empty());
            }
            subset.addresses.is_some() || subset.not_ready_addresses.is_some()
        });
        endpoints.subsets.take_if(|all| all.is_empty());
    }
    (*object != before).then(|| "loses the addresses of the original's Pods".to_owned())
}
