//! Matching claims to volumes. The scheduler binds claims that wait for a Pod, and the volume controllers the others.
//!
//! A claim, its volume and the Pod that needs them are bound in one transaction, so no half-bound state exists.
//! The exceptions are a clone and a volume of an external provisioner, which have to exist before the Pod is bound.

mod bind;
pub(crate) mod clone;
mod csi;
mod matching;
mod requirements;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use bind::{bind, bound_claim, mark_bound, reference};
pub(crate) use bind::{provision, request_provisioning};
pub use clone::without_chosen_node;
pub(crate) use csi::is_provisioning;
pub use csi::{DriverClaim, DriverClaims};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
pub use matching::{Mismatch, Unbound};
pub use requirements::Requirements;
pub(crate) use requirements::Rival;
pub(crate) use requirements::is_reachable;
pub use trellis_apiserver::queries::default_class;
use trellis_model::capabilities::is_outdated;
use trellis_model::storage::{self, BIND_COMPLETED, volume_class};

use crate::reconcile::{Cache, Index, Item, PodSummary};

/// What decides whether a node can have a volume.
#[derive(Debug, Clone, Copy)]
pub struct Host<'a> {
    /// The Node's name.
    pub name: &'a str,
    /// Its labels.
    pub labels: &'a BTreeMap<String, String>,
    /// Its agent is too old for a new volume.
    pub is_outdated: bool,
}

impl<'a> Host<'a> {
    /// Reads a cached Node.
    pub fn of(node: &'a Item<Node>) -> Self {
        static NO_LABELS: BTreeMap<String, String> = BTreeMap::new();
        let labels = node.object.metadata.labels.as_ref().unwrap_or(&NO_LABELS);
        Self { name: node.name(), labels, is_outdated: is_outdated(&node.object) }
    }
}

/// A cached claim.
pub type Claim = Arc<Item<PersistentVolumeClaim>>;
/// A cached volume.
pub type Volume = Arc<Item<PersistentVolume>>;

/// Pods by `namespace/claim`.
pub(crate) const PODS_BY_CLAIM: Index<PodSummary> =
    Index::new("claim", |pod| pod.object.claim_names().map(|claim| format!("{}/{claim}", pod.namespace())).collect());

/// Volumes by the `namespace/claim` in their `claimRef`, and by class if they have none.
pub(crate) const VOLUMES_BY_OFFER: Index<PersistentVolume> = Index::new("offer", |volume| {
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    match volume.object.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) {
        None => vec![volume_class(&volume.object).to_owned()],
        Some(claim) => vec![format!("{}/{}", text(&claim.namespace), text(&claim.name))],
    }
});

/// Volumes by the provisioned directory that their data is in.
pub(crate) const VOLUMES_BY_DIRECTORY: Index<PersistentVolume> =
    Index::new("directory", |volume| storage::directory_name(&volume.object).into_iter().collect());

/// Claims by `spec.volumeName`.
pub(crate) const CLAIMS_BY_VOLUME: Index<PersistentVolumeClaim> =
    Index::new("volume", |claim| storage::volume_name(&claim.object).map(str::to_owned).into_iter().collect());

/// The Pods that refer to a claim.
pub fn users<'a>(cache: &'a Cache, claim: &Claim) -> Vec<&'a Arc<Item<PodSummary>>> {
    cache.indexed(&PODS_BY_CLAIM, &format!("{}/{}", claim.namespace(), claim.name())).collect()
}

/// The volume of a `Bound` claim, if both name each other.
pub fn volume_of<'a>(cache: &'a Cache, claim: &Claim) -> Option<&'a Volume> {
    let volume = cache.get::<PersistentVolume>("", storage::volume_name(&claim.object)?)?;
    let is_mutual = storage::claim_uid(&volume.object) == Some(claim.uid());
    (is_mutual && storage::claim_phase(&claim.object) == "Bound").then_some(volume)
}

/// The claim with the name and uid in the volume's `claimRef`.
pub fn claim_of<'a>(cache: &'a Cache, volume: &PersistentVolume) -> Option<&'a Claim> {
    let reference = volume.spec.as_ref()?.claim_ref.as_ref()?;
    let claim = cache.get::<PersistentVolumeClaim>(reference.namespace.as_deref()?, reference.name.as_deref()?)?;
    (storage::claim_uid(volume) == Some(claim.uid())).then_some(claim)
}

/// The other volumes that have the same provisioned directory.
pub(crate) fn sharing_directory<'a>(
    cache: &'a Cache,
    volume: &'a Item<PersistentVolume>,
) -> impl Iterator<Item = &'a Volume> {
    let directory = storage::directory_name(&volume.object).unwrap_or_default();
    let others = cache.indexed(&VOLUMES_BY_DIRECTORY, &directory).filter(|other| other.name() != volume.name());
    others.filter(|other| storage::share_directory(&volume.object, &other.object))
}

/// Whether the claim has had a volume, so that it never gets another.
pub fn was_bound(claim: &PersistentVolumeClaim) -> bool {
    let is_annotated = claim.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(BIND_COMPLETED));
    is_annotated || ["Bound", "Lost"].contains(&storage::claim_phase(claim))
}

/// Whether the reclaim policy is `Delete`.
pub fn has_delete_policy(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()) == Some("Delete")
}
