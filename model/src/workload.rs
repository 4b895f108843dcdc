//! The labels and the revision format of StatefulSets and DaemonSets, shared by the controllers, the agent and the CLI.

use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::{Value, json};

use crate::newer_fields;
use crate::node_loss::fence_after;
use crate::resource::{Resource, is_custom_group};
use crate::resources::is_finished;

/// The label with the revision that a Pod was created from.
pub const REVISION_LABEL: &str = "controller-revision-hash";
/// The label with a StatefulSet Pod's own name, for Services that select one Pod.
pub const POD_NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";
/// The label with a StatefulSet Pod's ordinal.
pub const POD_INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";

/// Whether no two Pods with this Pod's name may run at once. That holds for a StatefulSet's Pods, also while they are
/// orphaned, and is assumed for those of an operator, which need not mark itself as their controller.
pub fn has_stable_identity(pod: &ObjectMeta) -> bool {
    if pod.labels.as_ref().is_some_and(|labels| labels.contains_key(POD_NAME_LABEL)) {
        return true;
    }
    let owners = pod.owner_references.as_deref().unwrap_or_default();
    match owners.iter().find(|owner| owner.controller == Some(true)) {
        Some(controller) => !allows_duplicates(controller),
        None => owners.iter().any(is_extension),
    }
}

fn allows_duplicates(controller: &OwnerReference) -> bool {
    matches!(controller.kind.as_str(), "DaemonSet" | "Job" | "ReplicaSet" | "ReplicationController")
        && !is_extension(controller)
}

fn is_extension(owner: &OwnerReference) -> bool {
    owner.api_version.split_once('/').is_some_and(|(group, _)| is_custom_group(group))
}

/// Whether a Pod that must not run beside its successor may be running: one with a stable identity, or with
/// [`fence_after`]. An evicted Pod is Failed before its containers have stopped.
pub fn awaits_stop(pod: &Pod) -> bool {
    let bound = pod.spec.as_ref().and_then(|s| s.node_name.as_deref()).is_some_and(|node| !node.is_empty());
    let statuses = pod.status.iter().flat_map(|s| [&s.init_container_statuses, &s.container_statuses]);
    let mut states = statuses.flatten().flatten().filter_map(|container| container.state.as_ref());
    let exclusive = has_stable_identity(&pod.metadata) || fence_after(&pod.metadata).is_some();
    exclusive && bound && (!is_finished(pod) || states.any(|state| state.running.is_some()))
}

/// A ControllerRevision's `data`: the strategic merge patch that restores `template`.
pub fn revision_data(template: &PodTemplateSpec) -> Value {
    let mut template = json!(template);
    template["$patch"] = json!("replace");
    // Go clients compare these bytes with their own encoding, which has sorted keys.
    template.sort_all_objects();
    json!({"spec": {"template": template}})
}

/// The Pod template in a ControllerRevision's `data`. That is stored as written, so it may have fields that Trellis drops.
pub fn revision_template(data: &Value) -> Option<Value> {
    let mut template = data.pointer("/spec/template")?.as_object()?.clone();
    template.retain(|key, _| key != "$patch");
    let holder = json!({"template": template});
    newer_fields::without(Resource::PodTemplate, &holder).get("template").cloned()
}
