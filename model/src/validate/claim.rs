//! Rules that claims, claim templates and volumes share.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PersistentVolumeClaimSpec, TypedLocalObjectReference};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as K8sQuantity;

use super::common::{name_or_empty, not_empty};
use super::{complain, meta, one_of};
use crate::field::{FieldError, Path};
use crate::storage::data_source;
use crate::{Quantity, names};

const ONCE_POD: &str = "ReadWriteOncePod";

pub(crate) fn claim_spec(spec: &PersistentVolumeClaimSpec, path: &Path, out: &mut Vec<FieldError>) {
    access_modes(spec.access_modes.as_deref(), &path.child("accessModes"), out);
    meta::optional_selector(&spec.selector, &path.child("selector"), out);
    size(spec.resources.as_ref().and_then(|r| r.requests.as_ref()), &path.child("resources"), out);
    class_and_mode(spec.storage_class_name.as_deref(), spec.volume_mode.as_deref(), path, out);
    let attributes_class = spec.volume_attributes_class_name.as_deref();
    name_or_empty(out, &path.child("volumeAttributesClassName"), attributes_class, names::check_dns1123_subdomain);
    data_sources(spec, path, out);
}

fn data_sources(spec: &PersistentVolumeClaimSpec, path: &Path, out: &mut Vec<FieldError>) {
    let (source_path, reference_path) = (path.child("dataSource"), path.child("dataSourceRef"));
    // Kubernetes accepts anything else in a lone `dataSource`.
    if let Some(source) = &spec.data_source
        && (spec.data_source_ref.is_some() || data_source::is_claim_or_snapshot(source))
    {
        source_object(source, &source_path, out);
    }
    let Some(reference) = &spec.data_source_ref else { return };
    source_object(&data_source::narrow(reference), &reference_path, out);
    if let Some(namespace) = data_source::namespace(reference) {
        complain(out, &reference_path.child("namespace"), namespace, names::check_dns1123_label(namespace));
        if spec.data_source.is_some() {
            out.push(FieldError::invalid(path, "dataSource", "cannot be combined with dataSourceRef.namespace"));
        }
    } else if data_source::differ(spec) {
        out.push(FieldError::invalid(path, "dataSource", "must match dataSourceRef"));
    }
}

fn source_object(source: &TypedLocalObjectReference, path: &Path, out: &mut Vec<FieldError>) {
    for (field, value) in [("name", &source.name), ("kind", &source.kind)] {
        not_empty(out, &path.child(field), value);
    }
    let group = source.api_group.as_deref().unwrap_or_default();
    if !group.is_empty() {
        complain(out, &path.child("apiGroup"), group, names::check_dns1123_subdomain(group));
    } else if source.kind != data_source::CLAIM_KIND {
        let why = "must be 'PersistentVolumeClaim' unless apiGroup is set";
        out.push(FieldError::invalid(path, source.kind.as_str(), why));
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
    name_or_empty(out, &path.child("storageClassName"), class, names::check_dns1123_subdomain);
    one_of(out, &path.child("volumeMode"), mode, &["Block", "Filesystem"]);
}
