//! Rules for the `csi` source of a Pod's volume and of a PersistentVolume.

use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, CSIVolumeSource};

use super::complain;
use crate::field::{FieldError, Path};
use crate::names;

const MAX_DRIVER_NAME_BYTES: usize = 63;

pub(crate) fn inline_source(source: &CSIVolumeSource, path: &Path, out: &mut Vec<FieldError>) {
    driver_name(&source.driver, &path.child("driver"), out);
    if let Some(secret) = &source.node_publish_secret_ref {
        required(&secret.name, &path.child("nodePublishSecretRef.name"), names::check_dns1123_subdomain, out);
    }
}

pub(crate) fn persistent_source(source: &CSIPersistentVolumeSource, path: &Path, out: &mut Vec<FieldError>) {
    driver_name(&source.driver, &path.child("driver"), out);
    if source.volume_handle.is_empty() {
        out.push(FieldError::required(&path.child("volumeHandle"), ""));
    }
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
        required(name.unwrap_or_default(), &path.child("name"), names::check_dns1123_subdomain, out);
        required(namespace.unwrap_or_default(), &path.child("namespace"), names::check_dns1123_label, out);
    }
}

fn driver_name(name: &str, path: &Path, out: &mut Vec<FieldError>) {
    if name.len() > MAX_DRIVER_NAME_BYTES {
        let why = format!("must be no more than {MAX_DRIVER_NAME_BYTES} bytes");
        return out.push(FieldError::invalid(path, name, &why));
    }
    required(&name.to_ascii_lowercase(), path, names::check_dns1123_subdomain, out);
}

fn required(value: &str, path: &Path, check: fn(&str) -> Vec<String>, out: &mut Vec<FieldError>) {
    if value.is_empty() {
        out.push(FieldError::required(path, ""));
    } else {
        complain(out, path, value, check(value));
    }
}
