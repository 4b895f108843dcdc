//! The claim and the PersistentVolume that receive an entry of the trash. No I/O.

use std::path::PathBuf;

use k8s_openapi::api::core::v1::{
    LocalVolumeSource, ObjectReference, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec,
    PersistentVolumeSpec, VolumeResourceRequirements,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sha2::{Digest as _, Sha256};
use trellis_model::backup::RESTORE_PENDING;
use trellis_model::storage::{self, ENFORCE_SIZE, LOCAL_PROVISIONER, PROVISIONED_BY, node_path};
use trellis_model::volume_move;
use trellis_proto::api::TrashEntry;

use crate::volumes::Volume;

/// The name of the volume that an undelete creates. A repeated undelete recognizes its unfinished claim by it, and no
/// user can choose a name that leads to another volume's directory.
pub(super) fn volume_name(entry: &TrashEntry, claim: &str) -> String {
    let digest = Sha256::digest(format!("{}/{}/{}/{claim}", entry.node, entry.id, entry.namespace));
    format!("pvc-{}", trellis_proto::pki::hex(&digest[..16]))
}

pub(super) fn claim(entry: &TrashEntry, name: &str) -> PersistentVolumeClaim {
    let original = entry.spec.clone().unwrap_or_default();
    let requests = Some([("storage".to_owned(), Quantity(original.capacity))].into());
    let spec = PersistentVolumeClaimSpec {
        access_modes: Some(original.access_modes),
        resources: Some(VolumeResourceRequirements { requests, limits: None }),
        storage_class_name: Some(original.storage_class),
        volume_name: Some(volume_name(entry, name)),
        ..PersistentVolumeClaimSpec::default()
    };
    let metadata =
        ObjectMeta { name: Some(name.to_owned()), namespace: Some(entry.namespace.clone()), ..ObjectMeta::default() };
    PersistentVolumeClaim { metadata, spec: Some(spec), status: None }
}

/// A volume like the entry's former one, on the same disk. No Pod starts on it until it has been restored.
pub(super) fn volume(entry: &TrashEntry, name: &str, claim: &str, claim_uid: Option<&str>) -> PersistentVolume {
    let original = entry.spec.clone().unwrap_or_default();
    let disk = Some(original.node_path.as_str()).filter(|path| !path.is_empty());
    let mut annotations = vec![(PROVISIONED_BY, LOCAL_PROVISIONER), (RESTORE_PENDING, "true")];
    annotations.extend(original.size_limited.then_some((ENFORCE_SIZE, "true")));
    annotations.extend(disk.map(|path| (node_path::ANNOTATION, path)));
    let metadata = ObjectMeta {
        name: Some(name.to_owned()),
        annotations: Some(annotations.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()),
        ..ObjectMeta::default()
    };
    let path = node_path::volumes_directory(disk.map(PathBuf::from)).join(name);
    let claim_ref = ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("PersistentVolumeClaim".to_owned()),
        namespace: Some(entry.namespace.clone()),
        name: Some(claim.to_owned()),
        uid: claim_uid.map(str::to_owned),
        ..ObjectReference::default()
    };
    let spec = PersistentVolumeSpec {
        access_modes: Some(original.access_modes),
        capacity: Some([("storage".to_owned(), Quantity(original.capacity))].into()),
        claim_ref: Some(claim_ref),
        local: Some(LocalVolumeSource { path: path.to_string_lossy().into_owned(), fs_type: None }),
        persistent_volume_reclaim_policy: Some(original.reclaim_policy),
        storage_class_name: Some(original.storage_class).filter(|class| !class.is_empty()),
        ..PersistentVolumeSpec::default()
    };
    let mut volume = PersistentVolume { metadata, spec: Some(spec), status: None };
    volume_move::relocate(&mut volume, &entry.node);
    volume
}

/// Stands for a volume that does not exist, so that policies and webhooks get a request about it and about its claim.
pub(super) fn for_admission(entry: &TrashEntry, name: &str, claim: &str) -> Volume {
    let mut object = volume(entry, name, claim, None);
    object.status.get_or_insert_default().phase = Some("Bound".to_owned());
    Volume { revision: 0, object }
}

/// Whether the entry can become the volume's data without being copied. The node has the last word.
pub(super) fn can_rename(entry: &TrashEntry, target: &PersistentVolume) -> bool {
    let original = volume(entry, &entry.volume, &entry.claim, None);
    let size_limit = |volume| storage::is_size_limited(volume).then(|| storage::capacity(volume));
    storage::provisioned_on(target) == Some(&entry.node)
        && node_path::of_volume(target) == node_path::of_volume(&original)
        && size_limit(target) == size_limit(&original)
}

#[cfg(test)]
mod tests {
    use trellis_proto::api::TrashedVolumeSpec;

    use super::*;

    fn entry(node: &str, capacity: &str, size_limited: bool, node_path: &str) -> TrashEntry {
        let spec = TrashedVolumeSpec {
            capacity: capacity.into(),
            size_limited,
            node_path: node_path.into(),
            ..<_>::default()
        };
        TrashEntry { id: "1".into(), node: node.into(), namespace: "shop".into(), spec: Some(spec), ..<_>::default() }
    }

    #[test]
    fn a_new_volume_is_closed_and_has_its_own_directory_on_the_entrys_disk() {
        let entry = entry("n2", "1Gi", true, "/mnt/ssd");
        let name = volume_name(&entry, "data");
        let volume = volume(&entry, &name, "data", Some("uid"));
        assert_eq!(storage::volume_name(&claim(&entry, "data")), Some(name.as_str()));
        assert_ne!(name, volume_name(&entry, "copy"));
        assert_eq!(storage::provisioned_on(&volume), Some("n2"));
        assert_eq!(storage::data_path(&volume), Some(format!("/mnt/ssd/trellis-volumes/{name}").into()));
        assert!(storage::is_size_limited(&volume) && trellis_model::backup::awaits_restore(&volume));
    }

    #[test]
    fn an_entry_is_renamed_only_into_a_volume_of_the_same_disk_and_limit() {
        let fits = |source: TrashEntry, target| can_rename(&source, &volume(&target, "pv", "data", None));
        assert!(fits(entry("n1", "1Gi", false, ""), entry("n1", "2Gi", false, "")));
        assert!(fits(entry("n1", "1Gi", true, "/mnt/a"), entry("n1", "1024Mi", true, "/mnt/a")));
        assert!(!fits(entry("n1", "1Gi", false, ""), entry("n2", "1Gi", false, "")));
        assert!(!fits(entry("n1", "1Gi", false, ""), entry("n1", "1Gi", false, "/mnt/a")));
        assert!(!fits(entry("n1", "1Gi", false, ""), entry("n1", "1Gi", true, "")));
        assert!(!fits(entry("n1", "2Gi", true, ""), entry("n1", "1Gi", true, "")));
    }
}
