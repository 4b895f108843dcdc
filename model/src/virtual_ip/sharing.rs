//! Which Services may have the same virtual IP.

use k8s_openapi::api::core::v1::{Service, ServiceSpec};

/// The most Services at one address.
pub const MAX_SERVICES: usize = 64;

const METALLB_KEYS: [&str; 2] = ["metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip"];
const CILIUM_KEYS: [&str; 2] = ["lbipam.cilium.io/sharing-key", "io.cilium/lb-ipam-sharing-key"];
const CILIUM_NAMESPACES: [&str; 2] =
    ["lbipam.cilium.io/sharing-cross-namespace", "io.cilium/lb-ipam-sharing-cross-namespace"];

/// Why two Services cannot share an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Conflict {
    #[error("both Services need the same key in the annotation metallb.io/allow-shared-ip")]
    Key,
    #[error("each Service must list the other's namespace in lbipam.cilium.io/sharing-cross-namespace")]
    Namespace,
    #[error("both Services use port {number}/{protocol}")]
    Port { number: i32, protocol: String },
    #[error("with externalTrafficPolicy: Local, both Services must select the same Pods")]
    Endpoints,
}

/// The sharing key of a LoadBalancer Service, from MetalLB's or Cilium's annotation.
pub fn key(service: &Service) -> Option<&str> {
    load_balancer(service)?;
    annotation(service, METALLB_KEYS).or_else(|| annotation(service, CILIUM_KEYS))
}

/// `None` if both Services agree to share an address, and one node can serve both there.
pub fn conflict(one: &Service, other: &Service) -> Option<Conflict> {
    if key(one).is_none() || key(one) != key(other) {
        return Some(Conflict::Key);
    }
    if !admits_namespace(one, other) || !admits_namespace(other, one) {
        return Some(Conflict::Namespace);
    }
    traffic_conflict(one, other)
}

/// The part of [`conflict`] that would take traffic from one of the Services.
pub fn traffic_conflict(one: &Service, other: &Service) -> Option<Conflict> {
    let same_namespace = one.metadata.namespace == other.metadata.namespace;
    let (one, other) = (load_balancer(one)?, load_balancer(other)?);
    let taken: std::collections::BTreeSet<_> = ports(other).collect();
    if let Some((number, protocol)) = ports(one).find(|port| taken.contains(port)) {
        return Some(Conflict::Port { number, protocol: protocol.to_owned() });
    }
    let is_local = |spec: &ServiceSpec| spec.external_traffic_policy.as_deref() == Some("Local");
    let has_selector = one.selector.as_ref().is_some_and(|selector| !selector.is_empty());
    let same_pods = same_namespace && has_selector && one.selector == other.selector;
    ((is_local(one) || is_local(other)) && !same_pods).then_some(Conflict::Endpoints)
}

fn load_balancer(service: &Service) -> Option<&ServiceSpec> {
    service.spec.as_ref().filter(|spec| spec.type_.as_deref() == Some("LoadBalancer"))
}

fn ports(spec: &ServiceSpec) -> impl Iterator<Item = (i32, &str)> {
    spec.ports.iter().flatten().map(|port| (port.port, port.protocol.as_deref().unwrap_or("TCP")))
}

/// MetalLB's key is valid in all namespaces, and Cilium's only in those that the Service lists.
fn admits_namespace(service: &Service, other: &Service) -> bool {
    if service.metadata.namespace == other.metadata.namespace || annotation(service, METALLB_KEYS).is_some() {
        return true;
    }
    let mut listed = annotation(service, CILIUM_NAMESPACES).into_iter().flat_map(|list| list.split(',')).map(str::trim);
    listed.any(|name| name == "*" || Some(name) == other.metadata.namespace.as_deref())
}

fn annotation<'a>(service: &'a Service, names: [&str; 2]) -> Option<&'a str> {
    let annotations = service.metadata.annotations.as_ref()?;
    names.into_iter().filter_map(|name| annotations.get(name)).map(String::as_str).find(|value| !value.is_empty())
}
