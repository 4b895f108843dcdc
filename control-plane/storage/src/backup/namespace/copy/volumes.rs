//! Gives each claim of a copy a volume of its own, or none.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use trellis_model::storage::{self, csi, node_path};
use trellis_proto::api::namespace_restore_claim::Data;
use trellis_proto::api::{NamespaceRestoreClaim, NamespaceRestoreOptions};

use super::super::claims::bound_volume;
use super::super::contents::{Contents, name_of};
use super::super::selection::{is_pod, owners};
use super::Copier;

/// The label with which an administrator offers a static volume to a copy; the value is the copy's name.
const FOR_COPY: &str = "trellis.dev/for-copy";

impl Copier<'_> {
    /// `claim` is the copy of `old`. Returns its volume with that one's name, if the backup has the data.
    pub(super) fn give_own_volume(
        &mut self,
        claim: &mut PersistentVolumeClaim,
        old: &PersistentVolumeClaim,
        saved: &Contents,
        options: &NamespaceRestoreOptions,
    ) -> Option<(String, PersistentVolume)> {
        let (name, source) = (name_of(old), bound_volume(old, saved));
        let is_in = |names: &[String], volume: &PersistentVolume| names.iter().any(|name| name == name_of(volume));
        if let Some(source) = source.filter(|volume| is_in(&options.archives, volume)) {
            let volume = copy_volume(source, claim);
            claim.spec.get_or_insert_default().volume_name.clone_from(&volume.metadata.name);
            self.notes.archives.insert(name_of(&volume).to_owned(), name_of(source).to_owned());
            return Some((name_of(&volume).to_owned(), volume));
        }

        let is_static = match source {
            Some(volume) => storage::provisioned_on(volume).is_none() && !csi::is_reclaimed_externally(volume),
            None => storage::volume_name(old).is_some() || storage::claim_class(old) == Some(""),
        };
        unbind(claim);
        if is_static {
            // Otherwise it would bind the original's volume as soon as that is available.
            let match_labels = Some([(FOR_COPY.to_owned(), self.name.to_owned())].into());
            claim.spec.get_or_insert_default().selector = Some(LabelSelector { match_labels, match_expressions: None });
            let label = format!("{FOR_COPY}={}", self.name);
            self.notes.warnings.insert(format!("claim {name} waits for a PersistentVolume with the label {label}"));
        }
        let is_ephemeral = owners(&old.metadata).iter().any(is_pod);
        if let Some(source) = source.filter(|volume| !is_in(&options.unused_volumes, volume) && !is_ephemeral) {
            let (name, archive) = (name.to_owned(), name_of(source).to_owned());
            let entry = NamespaceRestoreClaim { name, archive, data: Data::Lost.into(), ..Default::default() };
            self.notes.claims_without_data.push(entry);
        }
        None
    }
}

/// A volume on the same node and disk, in a directory of its own. That of a CSI volume only describes the one to provision.
fn copy_volume(source: &PersistentVolume, claim: &PersistentVolumeClaim) -> PersistentVolume {
    let name = format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default());
    let path = node_path::volumes_directory(node_path::of_volume(source)).join(&name);
    let mut volume = source.clone();
    volume.metadata.name = Some(name);
    let spec = volume.spec.get_or_insert_default();
    if spec.csi.is_none() {
        spec.host_path = None;
        spec.local.get_or_insert_default().path = path.display().to_string();
    }
    let reference = spec.claim_ref.get_or_insert_default();
    reference.namespace.clone_from(&claim.metadata.namespace);
    reference.uid.clone_from(&claim.metadata.uid);
    volume
}

fn unbind(claim: &mut PersistentVolumeClaim) {
    if let Some(annotations) = &mut claim.metadata.annotations {
        let of_binding = [storage::BIND_COMPLETED, storage::BOUND_BY_CONTROLLER, storage::SELECTED_NODE];
        annotations.retain(|key, _| !of_binding.contains(&&**key) && !csi::STORAGE_PROVISIONER.contains(&&**key));
    }
    claim.spec.get_or_insert_default().volume_name = None;
    claim.status = Some(PersistentVolumeClaimStatus { phase: Some("Pending".to_owned()), ..Default::default() });
}
