//! Rules that claims, claim templates and volumes share.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PersistentVolumeClaimSpec;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as K8sQuantity;

use super::{complain, meta, one_of};
use crate::field::{FieldError, Path};
use crate::{Quantity, names};

const ONCE_POD: &str = "ReadWriteOncePod";

pub(crate) fn claim_spec(spec: &PersistentVolumeClaimSpec, path: &Path, out: &mut Vec<FieldError>) {
    access_modes(spec.access_modes.as_deref(), &path.child("accessModes"), out);
    if let Some(selector) = &spec.selector {
        meta::selector(selector, &path.child("selector"), out);
    }
    size(spec.resources.as_ref().and_then(|r| r.requests.as_ref()), &path.child("resources"), out);
    class_and_mode(spec.storage_class_name.as_deref(), spec.volume_mode.as_deref(), path, out);
    if let Some(class) = spec.volume_attributes_class_name.as_deref().filter(|class| !class.is_empty()) {
        complain(out, &path.child("volumeAttributesClassName"), class, names::check_dns1123_subdomain(class));
    }
}

pub(crate) fn access_modes(modes: Option<&[String]>, path: &Path, out: &mut Vec<FieldError>) {
    let modes = modes.unwrap_or_default();
    if modes.is_empty() {
        out.push(FieldError::required(path, "at least 1 access mode is required"));
    }
    for mode in modes {
        one_of(out, path, Some(mode), &["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", ONCE_POD]);
    }
    if modes.iter().any(|mode| mode == ONCE_POD) && modes.iter().any(|mode| mode != ONCE_POD) {
        out.push(FieldError::forbidden(path, "may not use ReadWriteOncePod with other access modes"));
    }
}

/// The `storage` entry of the map at `path`.
pub(crate) fn size(amounts: Option<&BTreeMap<String, K8sQuantity>>, path: &Path, out: &mut Vec<FieldError>) {
    let path = path.key("storage");
    let Some(text) = amounts.and_then(|amounts| amounts.get("storage")) else {
        return out.push(FieldError::required(&path, ""));
    };
    match Quantity::try_from(text) {
        Ok(size) if size.nano() > 0 => {}
        Ok(_) => out.push(FieldError::invalid(&path, text.0.as_str(), "must be greater than zero")),
        Err(error) => out.push(FieldError::invalid(&path, text.0.as_str(), &error.to_string())),
    }
}

pub(crate) fn class_and_mode(class: Option<&str>, mode: Option<&str>, path: &Path, out: &mut Vec<FieldError>) {
    if let Some(class) = class.filter(|class| !class.is_empty()) {
        complain(out, &path.child("storageClassName"), class, names::check_dns1123_subdomain(class));
    }
    one_of(out, &path.child("volumeMode"), mode, &["Block", "Filesystem"]);
}
