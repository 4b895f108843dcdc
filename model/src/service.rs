//! What a Service's type implies, for validation, allocation and the data plane.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use ipnetwork::{IpNetwork, Ipv4Network};
use k8s_openapi::api::core::v1::ServiceSpec;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::dual_stack::IpFamily;

/// The ports that NodePort and LoadBalancer Services get on every node.
pub const NODE_PORTS: RangeInclusive<u16> = 30000..=32767;
/// The most ports of one Service.
/// Every node port takes an operation in the transaction that stores the Service, and an update may replace them all.
pub const MAX_PORTS: usize = 400;
/// `spec.clusterIP` of a headless Service.
pub(crate) const HEADLESS: &str = "None";

/// `spec.type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceType {
    /// Reachable inside the cluster.
    ClusterIp,
    /// Also on a port of every node.
    NodePort,
    /// Also on the Service's own port of every node.
    LoadBalancer,
    /// Only a CNAME record.
    ExternalName,
}

impl ServiceType {
    /// The type of a Service. An absent or invalid one counts as `ClusterIP`.
    pub fn of(spec: &ServiceSpec) -> Self {
        match spec.type_.as_deref() {
            Some("NodePort") => Self::NodePort,
            Some("LoadBalancer") => Self::LoadBalancer,
            Some("ExternalName") => Self::ExternalName,
            _ => Self::ClusterIp,
        }
    }

    /// Whether its ports may have a `nodePort`.
    pub fn has_node_ports(self) -> bool {
        matches!(self, Self::NodePort | Self::LoadBalancer)
    }
}

/// Whether the Service has DNS records but no virtual IP.
pub fn is_headless(spec: &ServiceSpec) -> bool {
    spec.cluster_ip.as_deref() == Some(HEADLESS)
}

/// `spec.ipFamilyPolicy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FamilyPolicy {
    /// One family.
    SingleStack,
    /// Both, if the cluster has both when the Service is created.
    PreferDualStack,
    /// Both, or the Service is refused.
    RequireDualStack,
}

impl FamilyPolicy {
    /// The policy of a Service. An absent or invalid one counts as `SingleStack`.
    pub fn of(spec: &ServiceSpec) -> Self {
        match spec.ip_family_policy.as_deref() {
            Some("PreferDualStack") => Self::PreferDualStack,
            Some("RequireDualStack") => Self::RequireDualStack,
            _ => Self::SingleStack,
        }
    }
}

/// Whether the Service may name families that the cluster lacks: it has neither a cluster IP nor Pods.
pub fn has_any_family(spec: &ServiceSpec) -> bool {
    is_headless(spec) && spec.selector.is_none()
}

/// The Service's families, its primary one first. A Service that names none has IPv4.
pub fn families(spec: &ServiceSpec) -> Vec<IpFamily> {
    let named: Vec<IpFamily> = spec.ip_families.iter().flatten().filter_map(|name| IpFamily::from_name(name)).collect();
    if named.is_empty() { vec![IpFamily::V4] } else { named }
}

/// The cluster IPs, the primary one first. A headless Service has none.
pub fn cluster_ips(spec: &ServiceSpec) -> impl Iterator<Item = IpAddr> {
    let secondary = spec.cluster_ips.iter().flatten().skip(1);
    spec.cluster_ip.iter().chain(secondary).filter_map(|text| text.parse().ok())
}

/// The IPv4 cluster IP, whether it is the primary or the secondary one.
pub fn cluster_ip(spec: &ServiceSpec) -> Option<Ipv4Addr> {
    cluster_ips(spec).find_map(|address| match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    })
}

/// The label, with its value, of the IPAddresses that record the cluster IPs of Services.
pub const ALLOCATOR_LABEL: (&str, &str) = ("ipaddress.kubernetes.io/managed-by", "ipallocator.k8s.io");

/// Whether an IPAddress records a cluster IP. Any other reserves its address.
pub fn is_allocator_record(address: &ObjectMeta) -> bool {
    address.labels.as_ref().and_then(|labels| labels.get(ALLOCATOR_LABEL.0)).is_some_and(|by| by == ALLOCATOR_LABEL.1)
}

/// The IPv4 range of a ServiceCIDR.
pub fn ipv4_range(object: &ServiceCIDR) -> Option<Ipv4Network> {
    object.spec.as_ref()?.cidrs.as_ref()?.iter().find_map(|text| text.parse().ok())
}

/// The ranges of a ServiceCIDR: at most one in each family.
pub fn ranges(object: &ServiceCIDR) -> impl Iterator<Item = IpNetwork> {
    let cidrs = object.spec.iter().flat_map(|spec| spec.cidrs.iter().flatten());
    cidrs.filter_map(|text| text.parse().ok())
}

/// Whether clients outside the cluster can reach it, so that `externalTrafficPolicy` applies.
pub(crate) fn is_externally_accessible(spec: &ServiceSpec) -> bool {
    match ServiceType::of(spec) {
        ServiceType::NodePort | ServiceType::LoadBalancer => true,
        ServiceType::ClusterIp => spec.external_ips.as_ref().is_some_and(|ips| !ips.is_empty()),
        ServiceType::ExternalName => false,
    }
}

/// Whether a port without a `nodePort` gets one.
pub fn allocates_node_ports(spec: &ServiceSpec) -> bool {
    match ServiceType::of(spec) {
        ServiceType::NodePort => true,
        ServiceType::LoadBalancer => spec.allocate_load_balancer_node_ports != Some(false),
        ServiceType::ClusterIp | ServiceType::ExternalName => false,
    }
}

/// Whether it has a `healthCheckNodePort`.
pub fn needs_health_check(spec: &ServiceSpec) -> bool {
    ServiceType::of(spec) == ServiceType::LoadBalancer && spec.external_traffic_policy.as_deref() == Some("Local")
}
