//! The rules for a Service's IP families that depend on which ones the cluster has.

use trellis_model::FieldError;
use trellis_model::dual_stack::IpFamily;
use trellis_model::field::Path;
use trellis_model::k8s_openapi::api::core::v1::ServiceSpec;
use trellis_model::service::{FamilyPolicy, ServiceType, cluster_ips, families, has_any_family, is_headless};
use trellis_store::Store;

use super::cluster_ips::{ServiceName, allocate};
use crate::dual_stack;
use crate::error::ApiError;

/// Why a Service cannot have IPv6.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum NoIpv6 {
    #[error("not configured on this cluster")]
    Cluster,
    #[error("the Services of the API and of DNS have only IPv4")]
    WellKnown,
}

pub(super) fn check_ipv6(store: &Store, service: ServiceName<'_>) -> Result<(), NoIpv6> {
    match dual_stack::ranges(store) {
        None => Err(NoIpv6::Cluster),
        Some(_) if service.is_well_known() => Err(NoIpv6::WellKnown),
        Some(_) => Ok(()),
    }
}

/// Whether the Service may have only the families that [`check_ipv6`] allows.
pub(super) fn is_limited(spec: &ServiceSpec) -> bool {
    ServiceType::of(spec) != ServiceType::ExternalName && !has_any_family(spec)
}

/// Adds the second family that the policy asks for, and an address for each family that has none. What is wrong with
/// the request is left as it is, for validation to report.
pub(super) fn complete(
    store: &Store,
    service: ServiceName<'_>,
    spec: &mut ServiceSpec,
    old: Option<&ServiceSpec>,
) -> Result<(), ApiError> {
    if !is_limited(spec) || old.is_some_and(|old| keeps_its_families(old, spec)) {
        return Ok(());
    }
    let has_ipv6 = check_ipv6(store, service).is_ok();
    if let [only] = families(spec)[..]
        && has_ipv6
        && FamilyPolicy::of(spec) != FamilyPolicy::SingleStack
        && spec.ip_families.as_ref().is_some_and(|names| *names == [only.name()])
    {
        spec.ip_families.get_or_insert_default().push(only.other().name().to_owned());
    }
    let mut wanted = families(spec);
    wanted.truncate(2);
    wanted.dedup();
    let is_available = has_ipv6 || !wanted.contains(&IpFamily::V6);
    if !is_available || is_headless(spec) || spec.cluster_ip.is_some() != spec.cluster_ips.is_some() {
        return Ok(());
    }
    let addresses = spec.cluster_ips.get_or_insert_default();
    for family in wanted.into_iter().skip(addresses.len()) {
        addresses.push(allocate(store, service, family)?.to_string());
    }
    if spec.cluster_ip.is_none() {
        spec.cluster_ip = addresses.first().cloned();
    }
    Ok(())
}

/// A dual-stack Service has nothing to gain. One that only prefers both families stays as it is when the cluster
/// gets IPv6, until its type, policy, families or addresses are changed.
fn keeps_its_families(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let prefers = |spec: &ServiceSpec| FamilyPolicy::of(spec) == FamilyPolicy::PreferDualStack;
    let is_unchanged =
        old.type_ == new.type_ && old.cluster_ips == new.cluster_ips && old.ip_families == new.ip_families;
    families(old).len() == 2 || (prefers(old) && prefers(new) && is_unchanged)
}

/// The fields that ask for IPv6, of a Service that cannot have it.
pub(super) fn refusals(spec: &ServiceSpec, why: NoIpv6) -> Vec<FieldError> {
    let path = Path::new("spec");
    let mut causes = Vec::new();
    if !is_limited(spec) {
        return causes;
    }
    if let Some(i) = cluster_ips(spec).position(|ip| ip.is_ipv6()) {
        let addresses = spec.cluster_ips.clone().unwrap_or_default();
        let why = match why {
            NoIpv6::Cluster => format!("IPv6 is {why}"),
            NoIpv6::WellKnown => why.to_string(),
        };
        return vec![FieldError::invalid(&path.child("clusterIPs").index(i), addresses, &why)];
    }
    if FamilyPolicy::of(spec) == FamilyPolicy::RequireDualStack {
        let why = match why {
            NoIpv6::Cluster => "this cluster is not configured for dual-stack services".to_owned(),
            NoIpv6::WellKnown => why.to_string(),
        };
        causes.push(FieldError::invalid(&path.child("ipFamilyPolicy"), "RequireDualStack", &why));
    }
    if let Some(i) = families(spec).iter().position(|family| *family == IpFamily::V6) {
        causes.push(FieldError::invalid(&path.child("ipFamilies").index(i), "IPv6", &why.to_string()));
    }
    causes
}
