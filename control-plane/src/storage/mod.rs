//! Matching claims to volumes. The scheduler binds claims that wait for a Pod, and the volume controllers the others.
//!
//! A claim, its volume and the Pod that needs them are bound in one transaction, so no half-bound state exists.

mod bind;
mod requirements;

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use trellis_model::storage::{IS_DEFAULT_CLASS, claims_of, volume_class};

pub use bind::{Unbound, bind, bound_claim};
pub use requirements::Requirements;

use crate::reconcile::{Cache, Index, Item};

/// A cached claim.
pub type Claim = Arc<Item<PersistentVolumeClaim>>;
/// A cached volume.
pub type Volume = Arc<Item<PersistentVolume>>;

/// Pods by `namespace/claim`.
pub const PODS_BY_CLAIM: Index<Pod> = Index::new("claim", |pod| {
    claims_of(&pod.object).map(|(_, claim)| format!("{}/{claim}", pod.namespace())).collect()
});

/// Volumes that no claim is bound to: by `namespace/claim` if they are reserved for one, and otherwise by class.
pub const FREE_VOLUMES: Index<PersistentVolume> = Index::new("free", |volume| {
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    match volume.object.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) {
        _ if volume.deleting() => Vec::new(),
        None => vec![volume_class(&volume.object).to_owned()],
        Some(claim) if text(&claim.uid).is_empty() => vec![format!("{}/{}", text(&claim.namespace), text(&claim.name))],
        Some(_) => Vec::new(),
    }
});

/// The Pods that refer to a claim.
pub fn users<'a>(cache: &'a Cache, claim: &Claim) -> Vec<&'a Arc<Item<Pod>>> {
    cache.indexed(&PODS_BY_CLAIM, &format!("{}/{}", claim.namespace(), claim.name())).collect()
}

/// The volume that is bound to this claim, if both name each other.
pub fn volume_of<'a>(cache: &'a Cache, claim: &Claim) -> Option<&'a Volume> {
    let volume = cache.get::<PersistentVolume>("", trellis_model::storage::volume_name(&claim.object)?)?;
    let holder = volume.object.spec.as_ref()?.claim_ref.as_ref()?.uid.as_deref();
    (holder == Some(claim.uid())).then_some(volume)
}

/// The name of the default class. Of several, the newest wins.
pub fn default_class<'a>(classes: impl Iterator<Item = &'a StorageClass>) -> Option<String> {
    let is_default = |class: &&StorageClass| {
        class
            .metadata
            .annotations
            .as_ref()
            .and_then(|all| all.get(IS_DEFAULT_CLASS))
            .is_some_and(|value| value == "true")
    };
    let newest = classes.filter(is_default).max_by_key(|class| class.metadata.creation_timestamp.as_ref().map(|t| t.0));
    newest?.metadata.name.clone()
}
