//! Rules for the `csi` source of a Pod's volume and of a PersistentVolume.

use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, CSIVolumeSource};

use super::common::{check_driver_name, not_empty, required_name};
use crate::field::{FieldError, Path};
use crate::names;

pub(crate) fn inline_source(source: &CSIVolumeSource, path: &Path, out: &mut Vec<FieldError>) {
    required_name(out, &path.child("driver"), &source.driver, check_driver_name);
    if let Some(secret) = &source.node_publish_secret_ref {
        required_name(out, &path.child("nodePublishSecretRef.name"), &secret.name, names::check_dns1123_subdomain);
    }
}

pub(crate) fn persistent_source(source: &CSIPersistentVolumeSource, path: &Path, out: &mut Vec<FieldError>) {
    required_name(out, &path.child("driver"), &source.driver, check_driver_name);
    not_empty(out, &path.child("volumeHandle"), &source.volume_handle);
    let secrets = [
        ("controllerPublishSecretRef", &source.controller_publish_secret_ref),
        ("controllerExpandSecretRef", &source.controller_expand_secret_ref),
        ("nodeStageSecretRef", &source.node_stage_secret_ref),
        ("nodePublishSecretRef", &source.node_publish_secret_ref),
        ("nodeExpandSecretRef", &source.node_expand_secret_ref),
    ];
    for (field, secret) in secrets {
        let Some(secret) = secret else { continue };
        let (name, namespace) = (secret.name.as_deref(), secret.namespace.as_deref());
        let path = path.child(field);
        required_name(out, &path.child("name"), name.unwrap_or_default(), names::check_dns1123_subdomain);
        required_name(out, &path.child("namespace"), namespace.unwrap_or_default(), names::check_dns1123_label);
    }
}
