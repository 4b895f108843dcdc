//! What a PodDisruptionBudget allows. An eviction evaluates it on the store, and a controller on the cache for its status.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trellis_model::resource::is_custom_group;
use trellis_model::selector::LabelSelector;
use trellis_model::{AnyObject, Resource, conditions, node_loss};

use crate::queries::controller_of;

/// The objects of the budget's Namespace that its numbers depend on.
pub trait Lookup {
    /// A workload.
    fn workload(&self, kind: Resource, name: &str) -> Option<AnyObject>;
    /// The desired replicas of a custom resource, if it exists with this uid and has the scale subresource.
    fn custom_replicas(&self, owner: &OwnerReference) -> Option<i32>;
    /// Whether a node is dead or deleted, so that the status of its Pods is stale.
    fn is_node_lost(&self, node: &str) -> bool;
}

/// The numbers of a budget.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Assessment {
    /// How many Pods there should be.
    pub expected: i32,
    /// How many must stay healthy.
    pub desired: i32,
    /// How many are healthy.
    pub healthy: i32,
}

impl Assessment {
    /// How many healthy Pods may be evicted.
    pub fn allowed(self) -> i32 {
        if self.expected > 0 { (self.healthy - self.desired).max(0) } else { 0 }
    }
}

/// The budget's selector; `None` selects no Pod.
pub fn selector(budget: &PodDisruptionBudget) -> Option<LabelSelector> {
    LabelSelector::from_k8s(budget.spec.as_ref()?.selector.as_ref()?).ok()
}

/// Whether the Pod is Ready, not terminating, and on a live node.
pub fn is_healthy(pod: &Pod, lookup: &dyn Lookup) -> bool {
    let ready = conditions::find(pod.status.as_ref().and_then(|status| status.conditions.as_ref()), "Ready");
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    pod.metadata.deletion_timestamp.is_none()
        && ready.is_some_and(|c| c.status == "True")
        && !node_loss::is_lost(pod)
        && node.is_some_and(|node| !lookup.is_node_lost(node))
}

/// Evaluates a budget on the Pods of its Namespace.
///
/// # Errors
/// Why the number of Pods to expect is unknown. No Pod may be evicted then.
pub fn assess<'a>(
    budget: &PodDisruptionBudget,
    pods: impl Iterator<Item = &'a Pod>,
    lookup: &dyn Lookup,
) -> Result<Assessment, String> {
    let Some(selector) = selector(budget) else { return Ok(Assessment::default()) };
    let mut selected = Selected::default();
    for pod in pods.filter(|pod| selector.matches(&pod.metadata.labels)) {
        selected.total += 1;
        selected.healthy += i32::from(is_healthy(pod, lookup));
        selected.controllers.extend(controller_of(&pod.metadata).cloned());
    }
    assess_selected(budget, &selected, lookup)
}

/// The Pods that a budget selects.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Selected {
    /// How many there are, in any state.
    pub total: i32,
    /// How many satisfy [`is_healthy`].
    pub healthy: i32,
    /// Their controllers, which may be repeated.
    pub controllers: Vec<OwnerReference>,
}

/// Like [`assess`], with the same errors, for Pods that are already counted.
pub fn assess_selected(
    budget: &PodDisruptionBudget,
    pods: &Selected,
    lookup: &dyn Lookup,
) -> Result<Assessment, String> {
    let (Some(spec), Some(_)) = (&budget.spec, selector(budget)) else { return Ok(Assessment::default()) };
    let (expected, desired) = match (&spec.min_available, &spec.max_unavailable) {
        (Some(IntOrString::Int(least)), _) => (pods.total, *least),
        (Some(share), _) => replicas(pods, lookup).map(|all| (all, scaled(share, all)))?,
        (None, Some(most)) => replicas(pods, lookup).map(|all| (all, (all - scaled(most, all)).max(0)))?,
        (None, None) => (pods.total, 0),
    };
    Ok(Assessment { expected, desired, healthy: pods.healthy })
}

/// A number, or a percentage of `total` rounded up.
fn scaled(value: &IntOrString, total: i32) -> i32 {
    match value {
        IntOrString::Int(number) => *number,
        IntOrString::String(percent) => {
            let hundredths = percent.trim_end_matches('%').parse::<i64>().unwrap_or(0) * i64::from(total);
            i32::try_from((hundredths + 99) / 100).unwrap_or(i32::MAX)
        }
    }
}

/// The sum of `spec.replicas` of the Pods' workloads. A Deployment stands for all its ReplicaSets.
fn replicas(pods: &Selected, lookup: &dyn Lookup) -> Result<i32, String> {
    let owners: BTreeMap<&str, _> = pods.controllers.iter().map(|o| (o.uid.as_str(), o)).collect();
    let mut workloads = BTreeMap::new();
    for owner in owners.into_values() {
        let unknown = || format!("{} {:?} does not exist or has no number of replicas", owner.kind, owner.name);
        if owner.api_version.split_once('/').is_some_and(|(group, _)| is_custom_group(group)) {
            workloads.insert(owner.uid.clone(), lookup.custom_replicas(owner).ok_or_else(unknown)?);
            continue;
        }
        let found = Resource::from_api_version_kind(&owner.api_version, &owner.kind)
            .ok()
            .and_then(|kind| lookup.workload(kind, &owner.name));
        let found = found.ok_or_else(unknown)?;
        let parent = controller_of(found.meta()).filter(|parent| parent.kind == "Deployment");
        let workload = parent.and_then(|parent| lookup.workload(Resource::Deployment, &parent.name)).unwrap_or(found);
        let replicas = match &workload {
            AnyObject::Deployment(o) => o.spec.replicas,
            AnyObject::ReplicaSet(o) => o.spec.replicas,
            AnyObject::ReplicationController(o) => o.spec.as_ref().and_then(|spec| spec.replicas),
            AnyObject::StatefulSet(o) => o.spec.replicas,
            _ => None,
        };
        workloads.insert(workload.uid().to_owned(), replicas.ok_or_else(unknown)?);
    }
    Ok(workloads.into_values().fold(0, i32::saturating_add))
}
