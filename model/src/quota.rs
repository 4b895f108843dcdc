//! What objects count for in a ResourceQuota.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodSpec, ResourceQuota, Service};

use crate::pod_resources::effective_spec;
use crate::resources::{Amounts, is_finished, pod_limits, pod_requests, qos_class};
use crate::service::ServiceType;
use crate::{Quantity, Resource, storage};

/// The scopes that select Pods.
pub(crate) const SCOPES: &[&str] =
    &["BestEffort", "CrossNamespacePodAffinity", "NotBestEffort", "NotTerminating", "PriorityClass", "Terminating"];
/// The scope that selects claims.
pub(crate) const CLAIM_SCOPE: &str = "VolumeAttributesClass";
const COMPUTE: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
const BY_CLASS: &str = ".storageclass.storage.k8s.io/";

/// Amounts by the names that `spec.hard` uses.
pub type Usage = BTreeMap<String, Quantity>;

/// Adds `other` to `total`.
pub fn add(total: &mut Usage, other: Usage) {
    for (name, amount) in other {
        total.entry(name).and_modify(|sum| *sum = *sum + amount).or_insert(amount);
    }
}

/// Whether Kubernetes accepts this name without a domain.
pub(crate) fn is_standard(name: &str) -> bool {
    let bare = name.strip_prefix("requests.").or_else(|| name.strip_prefix("limits.")).unwrap_or(name);
    let counts =
        ["configmaps", "persistentvolumeclaims", "pods", "replicationcontrollers", "resourcequotas", "secrets"];
    let others = ["requests.storage", "services", "services.loadbalancers", "services.nodeports"];
    COMPUTE.contains(&bare) || bare.starts_with("hugepages-") || counts.contains(&name) || others.contains(&name)
}

/// The built-in kind whose objects use this quota resource, if any.
pub fn counted_kind(name: &str) -> Option<Resource> {
    let plural = name.strip_prefix("count/").unwrap_or(name);
    if let Some(kind) = Resource::ALL.into_iter().find(|kind| kind.qualified_plural() == plural) {
        return Some(kind).filter(|kind| kind.namespaced() && *kind != Resource::Event);
    }
    if name == "requests.storage" || name.contains(BY_CLASS) {
        Some(Resource::PersistentVolumeClaim)
    } else if name.starts_with("services.") {
        Some(Resource::Service)
    } else {
        (name.starts_with("requests.") || (!name.contains('/') && is_standard(name))).then_some(Resource::Pod)
    }
}

/// The name of the CustomResourceDefinition whose objects use this quota resource. It need not exist.
pub fn counted_definition(name: &str) -> Option<&str> {
    let definition = name.strip_prefix("count/")?;
    let (_, group) = definition.split_once('.')?;
    crate::resource::is_custom_group(group).then_some(definition)
}

/// What `count` objects of a kind use, whatever their content. Pods have [`of_pod`] instead.
pub fn of_count(kind: Resource, count: usize) -> Usage {
    let amount = Quantity::from_units(i64::try_from(count).unwrap_or(i64::MAX));
    [format!("count/{}", kind.qualified_plural()), kind.qualified_plural()].map(|name| (name, amount)).into()
}

/// What a Pod uses. One that has finished only counts as an object.
pub fn of_pod(pod: &Pod) -> Usage {
    let mut usage = Usage::from([("count/pods".to_owned(), Quantity::from_units(1))]);
    let Some(spec) = effective_spec(pod).filter(|_| !is_finished(pod)) else { return usage };
    usage.insert("pods".to_owned(), Quantity::from_units(1));
    for (name, amount) in amounts(&pod_requests(&spec)) {
        usage.insert(format!("requests.{name}"), amount);
        usage.insert(name, amount);
    }
    usage.extend(amounts(&pod_limits(&spec)).into_iter().map(|(name, amount)| (format!("limits.{name}"), amount)));
    usage
}

/// The amounts that are not zero, by resource name.
pub fn amounts(amounts: &Amounts) -> Usage {
    let bytes = [amounts.memory_bytes, amounts.ephemeral_storage_bytes].map(Quantity::from_bytes);
    let compute =
        COMPUTE.map(str::to_owned).into_iter().zip([Quantity::from_milli(amounts.cpu_milli), bytes[0], bytes[1]]);
    let other = amounts.other.iter().map(|(name, units)| (name.clone(), Quantity::from_units(*units)));
    compute.chain(other).filter(|(_, amount)| !amount.is_zero()).collect()
}

/// What a Service uses beyond its count.
pub fn of_service(service: &Service) -> Usage {
    let Some(spec) = &service.spec else { return Usage::new() };
    let node_ports = spec.ports.iter().flatten().filter(|port| port.node_port.is_some()).count();
    let balancers = i64::from(ServiceType::of(spec) == ServiceType::LoadBalancer);
    let used =
        [("services.nodeports", i64::try_from(node_ports).unwrap_or(i64::MAX)), ("services.loadbalancers", balancers)];
    used.map(|(name, units)| (name.to_owned(), Quantity::from_units(units))).into()
}

/// What a claim uses beyond its count.
pub fn of_claim(claim: &PersistentVolumeClaim) -> Usage {
    // A request can be lowered while the volume is already growing to the earlier size.
    let allocated = claim.status.as_ref().and_then(|status| status.allocated_resources.as_ref()?.get("storage"));
    let allocated = allocated.and_then(|size| Quantity::try_from(size).ok());
    let requested = storage::requested(claim);
    let size = allocated.filter(|size| *size > requested).unwrap_or(requested);
    let mut usage = Usage::from([("requests.storage".to_owned(), size)]);
    if let Some(class) = storage::claim_class(claim).filter(|class| !class.is_empty()) {
        usage.insert(format!("{class}{BY_CLASS}requests.storage"), size);
        usage.insert(format!("{class}{BY_CLASS}persistentvolumeclaims"), Quantity::from_units(1));
    }
    usage
}

/// Whether the quota counts this Pod, or for `None` an object of another kind. Claims have [`applies_to_claim`].
pub fn applies(quota: &ResourceQuota, pod: Option<&Pod>) -> bool {
    let Some(spec) = &quota.spec else { return false };
    let pod = pod.and_then(effective_spec);
    let pod = pod.as_deref();
    let mut expressions = spec.scope_selector.iter().flat_map(|selector| selector.match_expressions.iter().flatten());
    spec.scopes.iter().flatten().all(|scope| pod.is_some_and(|pod| in_scope(pod, scope)))
        && expressions.all(|expression| {
            let Some(pod) = pod.filter(|_| expression.scope_name != CLAIM_SCOPE) else { return false };
            let listed =
                expression.values.iter().flatten().any(|value| Some(value) == pod.priority_class_name.as_ref());
            match expression.operator.as_str() {
                "In" => listed,
                "NotIn" => !listed,
                "DoesNotExist" => !in_scope(pod, &expression.scope_name),
                _ => in_scope(pod, &expression.scope_name),
            }
        })
}

/// Whether the quota counts this claim. While its VolumeAttributesClass changes, it counts for the old and the new one.
pub fn applies_to_claim(quota: &ResourceQuota, claim: &PersistentVolumeClaim) -> bool {
    let Some(spec) = &quota.spec else { return false };
    let classes = storage::attributes_classes(claim);
    let mut expressions = spec.scope_selector.iter().flat_map(|selector| selector.match_expressions.iter().flatten());
    spec.scopes.iter().flatten().all(|scope| scope == CLAIM_SCOPE && !classes.is_empty())
        && expressions.all(|expression| {
            let is_listed = |class: &&str| expression.values.iter().flatten().any(|value| value == class);
            match expression.operator.as_str() {
                _ if expression.scope_name != CLAIM_SCOPE => false,
                "In" => classes.iter().any(is_listed),
                "NotIn" => classes.is_empty() || !classes.iter().all(is_listed),
                "DoesNotExist" => classes.is_empty(),
                _ => !classes.is_empty(),
            }
        })
}

fn in_scope(pod: &PodSpec, scope: &str) -> bool {
    match scope {
        "Terminating" => pod.active_deadline_seconds.is_some(),
        "NotTerminating" => pod.active_deadline_seconds.is_none(),
        "BestEffort" => qos_class(pod) == "BestEffort",
        "NotBestEffort" => qos_class(pod) != "BestEffort",
        "PriorityClass" => pod.priority_class_name.as_ref().is_some_and(|name| !name.is_empty()),
        "CrossNamespacePodAffinity" => crosses_namespaces(pod),
        _ => false,
    }
}

fn crosses_namespaces(pod: &PodSpec) -> bool {
    let Some(affinity) = &pod.affinity else { return false };
    let towards = affinity.pod_affinity.iter().map(|a| {
        (
            &a.required_during_scheduling_ignored_during_execution,
            &a.preferred_during_scheduling_ignored_during_execution,
        )
    });
    let away = affinity.pod_anti_affinity.iter().map(|a| {
        (
            &a.required_during_scheduling_ignored_during_execution,
            &a.preferred_during_scheduling_ignored_during_execution,
        )
    });
    let mut terms = towards.chain(away).flat_map(|(required, preferred)| {
        required.iter().flatten().chain(preferred.iter().flatten().map(|weighted| &weighted.pod_affinity_term))
    });
    terms.any(|term| term.namespace_selector.is_some() || term.namespaces.as_ref().is_some_and(|all| !all.is_empty()))
}

/// The limits of a quota.
pub fn hard(quota: &ResourceQuota) -> Usage {
    parsed(quota.spec.as_ref().and_then(|spec| spec.hard.as_ref()))
}

/// A validated map of quantities.
pub fn parsed(map: Option<&BTreeMap<String, k8s_openapi::apimachinery::pkg::api::resource::Quantity>>) -> Usage {
    map.into_iter().flatten().filter_map(|(name, text)| Some((name.clone(), Quantity::try_from(text).ok()?))).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn a_claim_counts_the_larger_of_its_request_and_its_allocation() {
        for (allocated, counted) in [("9", 9), ("1", 5)] {
            let claim = json!({"metadata": {}, "spec": {"resources": {"requests": {"storage": "5"}}},
                "status": {"allocatedResources": {"storage": allocated}}});
            let usage = of_claim(&serde_json::from_value(claim).unwrap());
            assert_eq!(usage["requests.storage"], Quantity::from_units(counted));
        }
    }
}
