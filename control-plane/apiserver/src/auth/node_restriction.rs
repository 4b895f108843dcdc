//! What a node agent may change in the objects that it can write, after Kubernetes' NodeRestriction admission plugin.

use std::collections::BTreeSet;

use trellis_model::images::{self, SPARE_IMAGES};
use trellis_model::k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, PersistentVolumeClaimStatus, Pod};
use trellis_model::lost_pods::LostPods;
use trellis_model::node_labels::{self, CONTROL_PLANE};

/// Labels that a refusal names.
const MAX_LISTED: usize = 10;

/// What the agent's machine is to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Machine {
    Worker,
    Member,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    #[error("an agent may not change the spec of its Node")]
    Spec,
    #[error("only the control plane can assign a Node's pod CIDR")]
    PodCidr,
    #[error("an agent may not set spec.configSource")]
    ConfigSource,
    #[error("an agent may not change finalizers or owners of its Node")]
    Lifetime,
    #[error("a node is not allowed to set, change or remove these labels: {}", .0.join(", "))]
    Labels(Vec<String>),
    #[error("only the control plane can assign spare images to a Node")]
    SpareImages,
    #[error("only the control plane can give up the Pods of a Node")]
    LostPods,
    #[error("an agent may not change the resource claim statuses of a Pod")]
    ResourceClaims,
    #[error("an agent may change only the capacity, conditions and allocatedResourceStatuses in a claim's status")]
    ClaimStatus,
}

/// Checks an agent's write to its own Node. At registration (`old` is `None`) it may bring taints.
pub(crate) fn check_node(old: Option<&Node>, new: &Node, machine: Machine) -> Result<(), Violation> {
    let spec = new.spec.clone().unwrap_or_default();
    match old {
        Some(old) if old.spec.clone().unwrap_or_default() != spec => return Err(Violation::Spec),
        None if spec.pod_cidr.is_some() || !items(&spec.pod_cidrs).is_empty() => return Err(Violation::PodCidr),
        None if spec.config_source.is_some() => return Err(Violation::ConfigSource),
        _ => {}
    }
    let unregistered = Node::default();
    let (before, after) = (&old.unwrap_or(&unregistered).metadata, &new.metadata);
    if items(&before.finalizers) != items(&after.finalizers)
        || items(&before.owner_references) != items(&after.owner_references)
    {
        return Err(Violation::Lifetime);
    }
    if images::listed(old.unwrap_or(&unregistered), SPARE_IMAGES) != images::listed(new, SPARE_IMAGES) {
        return Err(Violation::SpareImages);
    }
    if LostPods::of(after).is_some_and(|lost| LostPods::of(before) != Some(lost)) {
        return Err(Violation::LostPods);
    }

    let old_labels = before.labels.clone().unwrap_or_default();
    let new_labels = after.labels.clone().unwrap_or_default();
    let is_own_role = |key: &str| machine == Machine::Member && key == CONTROL_PLANE && new_labels.contains_key(key);
    let keys: BTreeSet<&String> = old_labels.keys().chain(new_labels.keys()).collect();
    let changed = keys.into_iter().filter(|key| old_labels.get(*key) != new_labels.get(*key));
    let forbidden = changed.filter(|key| node_labels::is_restricted(key) && !is_own_role(key));
    let forbidden: Vec<String> = forbidden.take(MAX_LISTED).cloned().collect();
    if forbidden.is_empty() { Ok(()) } else { Err(Violation::Labels(forbidden)) }
}

/// Checks an agent's write to the status of a Pod. Such a write never changes the Pod's metadata.
pub(crate) fn check_pod_status(old: &Pod, new: &Pod) -> Result<(), Violation> {
    let claims = |pod: &Pod| {
        let status = pod.status.as_ref();
        let named = status.and_then(|status| status.resource_claim_statuses.clone()).unwrap_or_default();
        (named, status.and_then(|status| status.extended_resource_claim_status.clone()))
    };
    if claims(old) == claims(new) { Ok(()) } else { Err(Violation::ResourceClaims) }
}

/// Checks an agent's write to the status of a claim, which reports an expansion.
pub(crate) fn check_claim_status(old: &PersistentVolumeClaim, new: &PersistentVolumeClaim) -> Result<(), Violation> {
    let protected = |claim: &PersistentVolumeClaim| PersistentVolumeClaimStatus {
        capacity: None,
        conditions: None,
        allocated_resource_statuses: None,
        ..claim.status.clone().unwrap_or_default()
    };
    if protected(old) == protected(new) { Ok(()) } else { Err(Violation::ClaimStatus) }
}

fn items<T>(list: &Option<Vec<T>>) -> &[T] {
    list.as_deref().unwrap_or_default()
}
