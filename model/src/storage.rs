//! What the control plane, the agent and the CLI must agree on about persistent volumes.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume};

use crate::Quantity;

/// The built-in provisioner. Each of its volumes is a directory on one node.
pub const LOCAL_PROVISIONER: &str = "trellis.dev/local";
/// The directory of those volumes, below the node agent's data directory.
pub const LOCAL_DIRECTORY: &str = "persistent-volumes";
/// The annotation that names the provisioner of a volume.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The annotation that names the node of a provisioned volume.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The annotation that marks the default StorageClass.
pub const IS_DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
/// The predecessor of `spec.storageClassName`, which manifests still use.
pub const BETA_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
/// Keeps a claim while a Pod uses it.
pub const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
/// Keeps a volume while it is bound, and until its node has deleted the data.
pub const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
/// `status.reason` of a provisioned volume once its agent has created the directory. From then on a missing directory
/// means lost data, and is not created again.
pub const DIRECTORY_CREATED: &str = "DirectoryCreated";
/// `status.reason` of a released volume once its agent has deleted the directory.
pub const DIRECTORY_DELETED: &str = "DirectoryDeleted";

/// Whether a StorageClass with this provisioner is served by the built-in one. k3s's name is an alias.
pub fn is_local_provisioner(name: &str) -> bool {
    name == LOCAL_PROVISIONER || name == "rancher.io/local-path"
}

/// The name of the claim behind a `persistentVolumeClaim` or `ephemeral` volume.
pub fn claim_name(pod: &Pod, volume: &Volume) -> Option<String> {
    let ephemeral = || format!("{}-{}", pod.metadata.name.as_deref().unwrap_or_default(), volume.name);
    let named = volume.persistent_volume_claim.as_ref().map(|source| source.claim_name.clone());
    named.or_else(|| volume.ephemeral.is_some().then(ephemeral))
}

/// The Pod's volumes that are backed by a claim, with the claim's name.
pub fn claims_of(pod: &Pod) -> impl Iterator<Item = (&Volume, String)> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(move |volume| Some((volume, claim_name(pod, volume)?)))
}

/// The claim's class: `None` asks for the default class, and an empty name for none.
pub fn claim_class(claim: &PersistentVolumeClaim) -> Option<&str> {
    let annotated = claim.metadata.annotations.as_ref().and_then(|all| all.get(BETA_CLASS));
    annotated.or(claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_ref())).map(String::as_str)
}

/// The volume's class; empty if it has none.
pub fn volume_class(volume: &PersistentVolume) -> &str {
    let annotated = volume.metadata.annotations.as_ref().and_then(|all| all.get(BETA_CLASS));
    annotated.or(volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_ref())).map_or("", String::as_str)
}

/// The volume that the claim is bound to or asks for.
pub fn volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

/// The size that the claim requests.
pub fn requested(claim: &PersistentVolumeClaim) -> Quantity {
    let request = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref()?.get("storage"));
    request.and_then(|size| Quantity::try_from(size).ok()).unwrap_or_default()
}

/// The size of the volume.
pub fn capacity(volume: &PersistentVolume) -> Quantity {
    let capacity = volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get("storage"));
    capacity.and_then(|size| Quantity::try_from(size).ok()).unwrap_or_default()
}

/// The node of a volume that the built-in provisioner made.
pub fn provisioned_on(volume: &PersistentVolume) -> Option<&str> {
    let annotations = volume.metadata.annotations.as_ref()?;
    annotations.get(PROVISIONED_BY).filter(|by| *by == LOCAL_PROVISIONER)?;
    annotations.get(SELECTED_NODE).map(String::as_str)
}

/// Whether the volume's claim is gone and its data is to be deleted.
pub fn awaits_deletion(volume: &PersistentVolume) -> bool {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Released")
        && volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()) == Some("Delete")
}

/// `status.reason`: [`DIRECTORY_CREATED`], [`DIRECTORY_DELETED`] or empty.
pub fn directory_state(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().and_then(|status| status.reason.as_deref()).unwrap_or_default()
}
