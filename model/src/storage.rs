//! What the control plane, the agent and the CLI must agree on about persistent volumes.

pub mod csi;
pub mod data_source;
pub mod deletion;
pub mod detach;
pub mod expansion;
pub mod node_path;
pub mod trash;

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use k8s_openapi::api::storage::v1::StorageClass;

use crate::Quantity;

/// The built-in provisioner. Each of its volumes is a directory on one node.
pub const LOCAL_PROVISIONER: &str = "trellis.dev/local";
/// The directory of those volumes, below the node agent's data directory.
pub const LOCAL_DIRECTORY: &str = "persistent-volumes";
/// The annotation that names the provisioner of a volume.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The annotation that names the node of a provisioned volume.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The annotation of a claim that has been bound. Without its volume, such a claim is `Lost`.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// The annotation of a claim or volume whose counterpart the controller chose.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// The annotation that marks the default StorageClass.
pub const IS_DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
/// The predecessor of `spec.storageClassName`, which manifests still use.
pub(crate) const BETA_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
/// Keeps a claim while a Pod uses it.
pub const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
/// Keeps a volume while it is bound, and until its node has deleted the data.
pub const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
/// `status.reason` of a provisioned volume once its agent has created the directory. From then on a missing directory
/// means lost data, and is not created again.
pub const DIRECTORY_CREATED: &str = "DirectoryCreated";
/// `status.reason` of a released volume once its agent has deleted the directory.
pub const DIRECTORY_DELETED: &str = "DirectoryDeleted";
/// `status.reason` of a provisioned volume whose object a user created. Its directory must exist already.
pub const DIRECTORY_ADOPTED: &str = "DirectoryAdopted";
/// `status.reason` of a released volume whose deletion has begun and cannot be withdrawn.
pub const DIRECTORY_DELETING: &str = "DirectoryDeleting";
/// [`DIRECTORY_DELETING`] for a volume whose path is not the directory with its own name.
pub(crate) const ADOPTED_DIRECTORY_DELETING: &str = "AdoptedDirectoryDeleting";
/// The agent's default data directory, which `spec.local.path` shows. An agent with another one uses its own.
pub const AGENT_DATA_DIRECTORY: &str = "/var/lib/trellis/node-agent";
/// The StorageClass parameter that gives each volume a hard size limit.
pub(crate) const ENFORCE_SIZE_PARAMETER: &str = "enforceSize";
/// The annotation, with the value `true`, of a volume that has a hard size limit.
pub const ENFORCE_SIZE: &str = "trellis.dev/enforce-size";
/// The annotation of a size-limited volume whose file system has yet to grow: the size that it has meanwhile.
pub const PRE_RESIZE_CAPACITY: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";
/// The smallest size-limited volume. ext4 has no journal below this size.
pub const MIN_ENFORCED_BYTES: u64 = 2 << 20;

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

/// `SERVER:PATH`, as `mount` takes it.
pub fn nfs_export(source: &k8s_openapi::api::core::v1::NFSVolumeSource) -> String {
    let (server, path) = (&source.server, &source.path);
    if server.parse::<std::net::Ipv6Addr>().is_ok() { format!("[{server}]:{path}") } else { format!("{server}:{path}") }
}

/// The claim's class: `None` asks for the default class, and an empty name for none.
pub fn claim_class(claim: &PersistentVolumeClaim) -> Option<&str> {
    let annotated = claim.metadata.annotations.as_ref().and_then(|all| all.get(BETA_CLASS));
    annotated.or(claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_ref())).map(String::as_str)
}

/// Gives the claim another class, without what only the provisioner of its earlier class understands.
pub fn set_claim_class(claim: &mut PersistentVolumeClaim, class: &str) {
    if claim_class(claim) == Some(class) {
        return;
    }
    if let Some(annotations) = &mut claim.metadata.annotations {
        annotations.retain(|key, _| key != BETA_CLASS && !csi::STORAGE_PROVISIONER.contains(&key.as_str()));
    }
    let spec = claim.spec.get_or_insert_default();
    spec.storage_class_name = Some(class.to_owned());
    spec.volume_attributes_class_name = None;
}

/// The VolumeAttributesClasses that a claim asks for, has, or is being changed to.
pub fn attributes_classes(claim: &PersistentVolumeClaim) -> BTreeSet<&str> {
    let (spec, status) = (claim.spec.as_ref(), claim.status.as_ref());
    let wanted = spec.and_then(|spec| spec.volume_attributes_class_name.as_deref());
    let current = status.and_then(|status| status.current_volume_attributes_class_name.as_deref());
    let change = status.and_then(|status| status.modify_volume_status.as_ref());
    let target = change.and_then(|change| change.target_volume_attributes_class_name.as_deref());
    [wanted, current, target].into_iter().flatten().filter(|name| !name.is_empty()).collect()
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

/// `status.reason`: one of the `DIRECTORY_` constants, or empty before the first use.
pub fn directory_state(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().and_then(|status| status.reason.as_deref()).unwrap_or_default()
}

/// Whether the provisioned volume has a hard size limit.
pub fn is_size_limited(volume: &PersistentVolume) -> bool {
    let annotation = volume.metadata.annotations.as_ref().and_then(|all| all.get(ENFORCE_SIZE));
    provisioned_on(volume).is_some() && annotation.is_some_and(|value| value == "true")
}

/// Whether the class gives its volumes a hard size limit.
pub fn enforces_size(class: &StorageClass) -> bool {
    class.parameters.as_ref().and_then(|all| all.get(ENFORCE_SIZE_PARAMETER)).is_some_and(|value| value == "true")
}

/// The path that the provisioner gives a volume with this name.
pub fn provisioned_path(name: &str) -> PathBuf {
    Path::new(AGENT_DATA_DIRECTORY).join(LOCAL_DIRECTORY).join(name)
}

/// Like [`provisioned_path`], on the volume's disk.
fn own_path(volume: &PersistentVolume) -> Option<PathBuf> {
    Some(node_path::volumes_directory(node_path::of_volume(volume)).join(volume.metadata.name.as_ref()?))
}

/// Whether the data is a whole directory among the provisioned ones on the volume's disk.
pub fn is_provisioned_directory(volume: &PersistentVolume) -> bool {
    let parent = node_path::volumes_directory(node_path::of_volume(volume));
    data_path(volume).is_some_and(|path| path.parent() == Some(parent.as_path()))
}

/// Where the data of a `local` or `hostPath` volume is. A directory that an agent created has the volume's name, even if
/// the spec has another path: release 9d31ef9 ignored that, and Pods may have written to the directory since.
pub fn data_path(volume: &PersistentVolume) -> Option<PathBuf> {
    if provisioned_on(volume).is_some() && [DIRECTORY_CREATED, DIRECTORY_DELETING].contains(&directory_state(volume)) {
        return own_path(volume);
    }
    let spec = volume.spec.as_ref()?;
    let local = spec.local.as_ref().map(|source| &source.path);
    local.or(spec.host_path.as_ref().map(|source| &source.path)).map(PathBuf::from)
}

/// The name of the directory in [`LOCAL_DIRECTORY`] or [`node_path::DIRECTORY`] that the volume's data is in.
pub fn directory_name(volume: &PersistentVolume) -> Option<String> {
    let path = data_path(volume)?;
    let is_on_other_disk =
        !path.starts_with(AGENT_DATA_DIRECTORY) && path.iter().any(|name| name == node_path::DIRECTORY);
    let parent = if is_on_other_disk { node_path::DIRECTORY } else { LOCAL_DIRECTORY };
    match path.components().skip_while(|part| part.as_os_str() != parent).nth(1)? {
        Component::Normal(name) => name.to_str().map(str::to_owned),
        _ => None,
    }
}

/// Whether the data is in the directory with the volume's name, the only one that release 9d31ef9 can use.
pub fn has_own_directory(volume: &PersistentVolume) -> bool {
    data_path(volume) == own_path(volume)
}

/// Whether the two may have data in common.
pub fn share_directory(one: &PersistentVolume, other: &PersistentVolume) -> bool {
    let on_different_nodes = provisioned_on(one).zip(provisioned_on(other)).is_some_and(|(a, b)| a != b);
    !on_different_nodes && directory_name(one).is_some_and(|name| directory_name(other) == Some(name))
}

/// The uid in `spec.claimRef`.
pub fn claim_uid(volume: &PersistentVolume) -> Option<&str> {
    volume.spec.as_ref()?.claim_ref.as_ref()?.uid.as_deref().filter(|uid| !uid.is_empty())
}

/// `status.phase`, or an empty string.
pub fn volume_phase(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

/// `status.phase`, or an empty string.
pub fn claim_phase(claim: &PersistentVolumeClaim) -> &str {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}
