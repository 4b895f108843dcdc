//! PersistentVolumeClaim.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimStatus};
use serde_json::Value;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy, Subresource};
use crate::storage::data_source::mirrored;
use crate::{Quantity, defaults, semantically_equal, storage, table, validate};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("STATUS"),
    Column::new("VOLUME"),
    Column::new("CAPACITY"),
    Column::new("ACCESS MODES"),
    Column::new("STORAGECLASS"),
    Column::new("AGE"),
    Column::wide("VOLUMEMODE"),
];

impl Strategy for PersistentVolumeClaim {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["pvc"],
        subresources: &[Subresource::Status],
        ..ResourceInfo::new(Scope::Namespaced, 2, COLUMNS)
    };

    fn set_defaults(&mut self) {
        defaults::claim_spec(self.spec.get_or_insert_default());
    }

    fn prepare_create(&mut self) {
        self.status = Some(PersistentVolumeClaimStatus { phase: Some("Pending".to_owned()), ..Default::default() });
        defaults::add_finalizer(&mut self.metadata, storage::CLAIM_PROTECTION);
        self.spec = self.spec.take().map(mirrored);
    }

    /// A manifest names neither the default class nor the volume that the claim was bound to. It, or a claim
    /// that an earlier release stored, may have only one of the two source fields.
    fn prepare_update(&mut self, old: &Self) {
        let (spec, old) = (self.spec.get_or_insert_default(), old.spec.clone().unwrap_or_default());
        let (before, after) = (mirrored(old.clone()), mirrored(spec.clone()));
        if before.data_source == after.data_source && before.data_source_ref == after.data_source_ref {
            spec.data_source = old.data_source;
            spec.data_source_ref = old.data_source_ref;
        }
        spec.volume_name = spec.volume_name.take().filter(|name| !name.is_empty()).or(old.volume_name);
        spec.storage_class_name = spec.storage_class_name.take().or(old.storage_class_name);
    }

    standard_methods!(copy_status);

    fn validate(&self, out: &mut Vec<FieldError>) {
        if let Some(spec) = &self.spec {
            validate::claim::claim_spec(spec, &Path::new("spec"), out);
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        let (before, mut after) = (old.spec.clone().unwrap_or_default(), self.spec.clone().unwrap_or_default());
        if storage::volume_name(old).is_none() {
            after.volume_name.clone_from(&before.volume_name);
        }
        if before.storage_class_name.is_none() {
            after.storage_class_name = None;
        }
        let (was, is) = (storage::requested(old), storage::requested(self));
        if was == is || storage::claim_phase(old) == "Bound" {
            after.resources.clone_from(&before.resources);
        }
        let has_attributes = old.status.as_ref().is_some_and(|s| s.current_volume_attributes_class_name.is_some());
        let drops_attributes = after.volume_attributes_class_name.as_deref().is_none_or(str::is_empty)
            && after.volume_attributes_class_name != before.volume_attributes_class_name;
        if has_attributes && drops_attributes {
            let why = "cannot be removed while status.currentVolumeAttributesClassName is set";
            out.push(FieldError::forbidden(&Path::new("spec.volumeAttributesClassName"), why));
        }
        if storage::claim_phase(old) == "Bound" {
            after.volume_attributes_class_name.clone_from(&before.volume_attributes_class_name);
        }
        if !semantically_equal(&before, &after) {
            let why = "spec is immutable after creation except resources.requests and volumeAttributesClassName for \
                       bound claims";
            out.push(FieldError::forbidden(&Path::new("spec"), why));
        } else if is < was && status_capacity(old).is_none_or(|capacity| is <= capacity) {
            // A request can be lowered only to retry an expansion that has not happened.
            let path = Path::new("spec.resources.requests.storage");
            out.push(FieldError::forbidden(&path, "field can not be less than status.capacity"));
        }
        if storage::claim_class(old).is_some_and(|class| Some(class) != storage::claim_class(self)) && out.is_empty() {
            let path = Path::new("metadata.annotations");
            out.push(FieldError::forbidden(&path, "the storage class of a claim is immutable"));
        }
    }

    fn warnings(manifest: &Value, out: &mut Vec<String>) {
        let spec = &manifest["spec"];
        if spec["volumeMode"] == "Block" {
            out.push("spec.volumeMode: block volumes are not supported; no Pod can use this claim".to_owned());
        }
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let status = self.status.clone().unwrap_or_default();
        let phase = if self.metadata.deletion_timestamp.is_some() { "Terminating" } else { storage::claim_phase(self) };
        vec![
            table::name(&self.metadata),
            phase.to_owned(),
            storage::volume_name(self).unwrap_or_default().to_owned(),
            status.capacity.and_then(|mut all| all.remove("storage")).map(|size| size.0).unwrap_or_default(),
            table::access_modes(status.access_modes.as_deref()),
            storage::claim_class(self).unwrap_or_default().to_owned(),
            table::age_of(&self.metadata, now),
            self.spec.as_ref().and_then(|spec| spec.volume_mode.clone()).unwrap_or_default(),
        ]
    }
}

fn status_capacity(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    Quantity::try_from(claim.status.as_ref()?.capacity.as_ref()?.get("storage")?).ok()
}
