//! The writes that bind a claim.

use k8s_openapi::api::core::v1::{
    LocalVolumeSource, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, ObjectReference, PersistentVolume,
    PersistentVolumeClaim, PersistentVolumeSpec, VolumeNodeAffinity,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::node_affinity::NAME_FIELD;
use trellis_model::storage::{
    self, BIND_COMPLETED, BOUND_BY_CONTROLLER, DIRECTORY_ADOPTED, ENFORCE_SIZE, LOCAL_PROVISIONER, MIN_ENFORCED_BYTES,
    PROVISIONED_BY, SELECTED_NODE, csi, deletion, expansion, node_path,
};

use super::matching::is_reserved_for;
use super::{Claim, Volume};
use crate::reconcile::Write;

/// The writes that create a volume on `node` and bind it.
pub(crate) fn provision(claim: &Claim, class: &StorageClass, node: &str) -> [Write; 2] {
    let volume = new_volume(claim, class, node);
    [claim.update(bound_claim(&claim.object, &volume)), Write::Create(volume.into())]
}

pub(super) fn provisioned_name(claim: &Claim) -> String {
    format!("pvc-{}", claim.uid())
}

pub(super) fn new_volume(claim: &Claim, class: &StorageClass, node: &str) -> PersistentVolume {
    let wanted = claim.object.spec.clone().unwrap_or_default();
    let name = provisioned_name(claim);
    let mut metadata = ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() };
    annotate(&mut metadata, PROVISIONED_BY, LOCAL_PROVISIONER);
    annotate(&mut metadata, SELECTED_NODE, node);
    let mut size = wanted.resources.and_then(|resources| resources.requests?.remove("storage"));
    if storage::enforces_size(class) {
        annotate(&mut metadata, ENFORCE_SIZE, "true");
        if storage::requested(&claim.object).bytes().unsigned_abs() < MIN_ENFORCED_BYTES {
            size = Some(Quantity(format!("{}Mi", MIN_ENFORCED_BYTES >> 20)));
        }
    }
    let on_node =
        NodeSelectorRequirement { key: NAME_FIELD.into(), operator: "In".into(), values: Some(vec![node.into()]) };
    let term = NodeSelectorTerm { match_fields: Some(vec![on_node]), match_expressions: None };
    let disk = node_path::of_class(class);
    if let Some(disk) = &disk {
        annotate(&mut metadata, node_path::ANNOTATION, &disk.to_string_lossy());
    }
    let path = node_path::volumes_directory(disk).join(&name).to_string_lossy().into_owned();
    let spec = PersistentVolumeSpec {
        access_modes: wanted.access_modes,
        capacity: size.map(|size| [("storage".to_owned(), size)].into()),
        claim_ref: Some(reference(claim)),
        local: Some(LocalVolumeSource { path, fs_type: None }),
        node_affinity: Some(VolumeNodeAffinity { required: Some(NodeSelector { node_selector_terms: vec![term] }) }),
        persistent_volume_reclaim_policy: class.reclaim_policy.clone(),
        storage_class_name: class.metadata.name.clone(),
        ..PersistentVolumeSpec::default()
    };
    PersistentVolume { metadata, spec: Some(spec), status: None }
}

/// The write that asks an external provisioner for a volume; only a check if the claim has asked already.
pub(crate) fn request_provisioning(claim: &Claim, class: &StorageClass, node: Option<&str>) -> Write {
    let mut new = claim.object.clone();
    for key in csi::STORAGE_PROVISIONER {
        annotate(&mut new.metadata, key, &class.provisioner);
    }
    if let Some(node) = node {
        annotate(&mut new.metadata, SELECTED_NODE, node);
    }
    if new == claim.object { claim.check() } else { claim.update(new) }
}

/// The writes that bind a claim to an existing volume.
pub fn bind(claim: &Claim, volume: &Volume) -> [Write; 2] {
    let mut bound = volume.object.clone();
    if !is_reserved_for(&bound, claim) {
        annotate(&mut bound.metadata, BOUND_BY_CONTROLLER, "yes");
    }
    // The provisioner binds what it creates, so a user created this object, and expects data behind it.
    let is_recreated = storage::provisioned_on(&bound).is_some() && !deletion::was_ever_bound(&bound);
    if is_recreated && storage::directory_state(&bound).is_empty() {
        bound.status.get_or_insert_default().reason = Some(DIRECTORY_ADOPTED.to_owned());
    }
    bound.spec.get_or_insert_default().claim_ref = Some(reference(claim));
    mark_bound(&mut bound);
    [claim.update(bound_claim(&claim.object, &bound)), volume.update(bound)]
}

/// Sets the phase, and for a provisioned volume the record without which its data is never deleted.
pub fn mark_bound(volume: &mut PersistentVolume) {
    volume.status.get_or_insert_default().phase = Some("Bound".to_owned());
    if storage::provisioned_on(volume).is_none() && !csi::is_reclaimed_externally(volume) {
        return;
    }
    let report = expansion::size_before(volume).and(expansion::report(volume));
    volume.status.get_or_insert_default().message = deletion::record(volume);
    if let Some(report) = report {
        *volume = expansion::with_report(volume, &report);
    }
}

/// The `claimRef` of the claim's volume.
pub fn reference(claim: &Claim) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("PersistentVolumeClaim".to_owned()),
        namespace: Some(claim.namespace().to_owned()),
        name: Some(claim.name().to_owned()),
        uid: Some(claim.uid().to_owned()),
        ..ObjectReference::default()
    }
}

/// The claim as it is when bound to the volume.
pub fn bound_claim(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> PersistentVolumeClaim {
    let (mut bound, offered) = (claim.clone(), volume.spec.as_ref());
    let is_new = storage::claim_phase(claim) != "Bound";
    if is_new {
        annotate(&mut bound.metadata, BIND_COMPLETED, "yes");
    }
    if storage::volume_name(claim).is_none() {
        annotate(&mut bound.metadata, BOUND_BY_CONTROLLER, "yes");
    }
    bound.spec.get_or_insert_default().volume_name.clone_from(&volume.metadata.name);
    let status = bound.status.get_or_insert_default();
    status.phase = Some("Bound".to_owned());
    status.access_modes = offered.and_then(|spec| spec.access_modes.clone());
    if is_new {
        status.current_volume_attributes_class_name =
            offered.and_then(|spec| spec.volume_attributes_class_name.clone());
    }
    if let Some(size) = expansion::size_before(volume) {
        status.capacity = Some([("storage".to_owned(), Quantity(size.to_string()))].into());
    } else if is_new || storage::provisioned_on(volume).is_some() {
        status.capacity = offered.and_then(|spec| spec.capacity.clone());
    }
    bound
}

pub(super) fn annotate(metadata: &mut ObjectMeta, key: &str, value: &str) {
    metadata.annotations.get_or_insert_default().insert(key.to_owned(), value.to_owned());
}
