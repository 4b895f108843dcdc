//! Defaults that Pods and Pod templates share. Each kind's own are in its strategy.

pub(crate) mod pod;

use k8s_openapi::api::core::v1::PersistentVolumeClaimSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub use pod::{image_pull_policy, tolerate_lost_node, tolerations};

/// The label that every Namespace carries: its own name, for namespaceSelectors.
pub const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// Fills in a field that is absent or empty. Returns whether it was.
pub(crate) fn text(field: &mut Option<String>, default: &str) -> bool {
    let empty = field.as_deref().is_none_or(str::is_empty);
    if empty {
        *field = Some(default.to_owned());
    }
    empty
}

/// Defaults of a claim or claim template.
pub(crate) fn claim_spec(spec: &mut PersistentVolumeClaimSpec) {
    spec.volume_mode.get_or_insert_with(|| "Filesystem".to_owned());
}

/// Adds a finalizer unless the object has it.
pub fn add_finalizer(meta: &mut ObjectMeta, finalizer: &str) {
    let all = meta.finalizers.get_or_insert_default();
    if !all.iter().any(|name| name == finalizer) {
        all.push(finalizer.to_owned());
    }
}

#[cfg(test)]
mod tests;
