//! What an external provisioner and an attacher read from the API and write to it, whatever their transport.

use serde_json::{Value, json};
use trellis_client::object::{Named, Parts, items};
use trellis_model::{
    k8s_openapi::{
        api::{
            core::v1::{
                CSIPersistentVolumeSource, ObjectReference, PersistentVolume, PersistentVolumeClaim,
                PersistentVolumeSpec,
            },
            storage::v1::VolumeAttachment,
        },
        apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::ObjectMeta},
    },
    storage::{PROVISIONED_BY, claim_class, csi::STORAGE_PROVISIONER},
};

/// Whether the control plane has asked this driver for the claim's volume.
#[must_use]
pub fn is_requested_from(claim: &PersistentVolumeClaim, driver: &str) -> bool {
    claim.annotation(STORAGE_PROVISIONER[0]) == Some(driver)
}

/// The name and the handle of the volume that is provisioned for a claim.
#[must_use]
pub fn volume_name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.uid())
}

/// A volume that is reserved for the claim, and deleted with it. `source` gets its handle here.
#[must_use]
pub fn volume_for(
    claim: &PersistentVolumeClaim,
    source: CSIPersistentVolumeSource,
    size: Quantity,
) -> PersistentVolume {
    let name = volume_name(claim);
    let metadata = ObjectMeta {
        name: Some(name.clone()),
        annotations: Some([(PROVISIONED_BY.to_owned(), source.driver.clone())].into()),
        ..ObjectMeta::default()
    };
    let claim_ref = ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("PersistentVolumeClaim".to_owned()),
        namespace: claim.metadata.namespace.clone(),
        name: claim.metadata.name.clone(),
        uid: claim.metadata.uid.clone(),
        ..ObjectReference::default()
    };
    let spec = PersistentVolumeSpec {
        access_modes: claim.spec().access_modes.clone(),
        capacity: Some([("storage".to_owned(), size)].into()),
        claim_ref: Some(claim_ref),
        csi: Some(CSIPersistentVolumeSource { volume_handle: name, ..source }),
        persistent_volume_reclaim_policy: Some("Delete".to_owned()),
        storage_class_name: claim_class(claim).map(str::to_owned),
        ..PersistentVolumeSpec::default()
    };
    PersistentVolume { metadata, spec: Some(spec), status: None }
}

/// The finalizer that keeps a VolumeAttachment until the driver has detached its volume.
#[must_use]
pub fn attacher_finalizer(driver: &str) -> String {
    format!("external-attacher/{}", driver.replace('.', "-"))
}

/// Whether the attacher has reported success.
#[must_use]
pub fn is_attached(attachment: &VolumeAttachment) -> bool {
    attachment.status.as_ref().is_some_and(|status| status.attached)
}

/// A merge patch for this version of the object. `None` if it has the finalizer.
#[must_use]
pub fn add_finalizer(metadata: &ObjectMeta, finalizer: &str) -> Option<Value> {
    let mut finalizers: Vec<&str> = items(&metadata.finalizers).map(String::as_str).collect();
    if finalizers.contains(&finalizer) {
        return None;
    }
    finalizers.push(finalizer);
    Some(finalizers_patch(metadata, &finalizers))
}

/// A merge patch for this version of the object. `None` if it lacks the finalizer.
#[must_use]
pub fn remove_finalizer(metadata: &ObjectMeta, finalizer: &str) -> Option<Value> {
    let mut finalizers: Vec<&str> = items(&metadata.finalizers).map(String::as_str).collect();
    let index = finalizers.iter().position(|name| *name == finalizer)?;
    finalizers.remove(index);
    Some(finalizers_patch(metadata, &finalizers))
}

fn finalizers_patch(metadata: &ObjectMeta, finalizers: &[&str]) -> Value {
    json!({"metadata": {"resourceVersion": metadata.resource_version, "finalizers": finalizers}})
}

/// A merge patch for the status of this version of the object. A later VolumeAttachment may have the same name.
#[must_use]
pub(crate) fn status_patch(metadata: &ObjectMeta, status: &Value) -> Value {
    json!({"metadata": {"resourceVersion": metadata.resource_version}, "status": status})
}
