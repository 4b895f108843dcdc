//! Rules for environment variables, and for what of a Pod its containers are shown.

use k8s_openapi::api::core::v1::{
    EnvFromSource, EnvVar, EnvVarSource, FileKeySelector, ObjectFieldSelector, PodSpec, ResourceFieldSelector,
};

use super::common::{not_empty, required_name, valid_name};
use super::{complain, volume};
use crate::field::{FieldError, Path};
use crate::names;
use crate::quantity::Quantity;

/// Fields of a Pod that an environment variable may take.
const ENV_FIELDS: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];

/// What of a container's resources can be referred to.
const RESOURCES: &[&str] = &[
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];

/// Units in which processors are counted.
const CPU_UNITS: &[&str] = &["1m", "1"];
/// Units in which bytes are counted.
const BYTE_UNITS: &[&str] = &["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];

fn check_env_name(name: &str) -> Vec<String> {
    if name.bytes().all(|b| (0x20..0x7f).contains(&b) && b != b'=') {
        return Vec::new();
    }
    vec!["a valid environment variable name must consist only of printable ASCII characters other than '='".to_owned()]
}

pub(super) fn env(e: &EnvVar, spec: &PodSpec, path: &Path, out: &mut Vec<FieldError>) {
    required_name(out, &path.child("name"), &e.name, check_env_name);
    let Some(from) = &e.value_from else { return };
    let path = path.child("valueFrom");
    // Each field is a source.
    let count = crate::struct_fields::count(from);
    if count == 0 {
        out.push(FieldError::invalid(
            &path,
            "",
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`",
        ));
    } else if e.value.as_deref().is_some_and(|v| !v.is_empty()) {
        out.push(FieldError::invalid(&path, "", "may not be specified when `value` is not empty"));
    } else if count > 1 {
        out.push(FieldError::invalid(&path, "", "may not have more than one field specified at a time"));
    }
    env_source(from, &path, out);
    if let Some(file) = &from.file_key_ref {
        file_key_ref(file, spec, &path.child("fileKeyRef"), out);
    }
}

fn file_key_ref(file: &FileKeySelector, spec: &PodSpec, path: &Path, out: &mut Vec<FieldError>) {
    for (field, value) in [("key", &file.key), ("volumeName", &file.volume_name), ("path", &file.path)] {
        not_empty(out, &path.child(field), value);
    }
    complain(out, &path.child("key"), &file.key, check_env_name(&file.key));
    if file.path.split('/').any(|step| step == "..") {
        out.push(FieldError::invalid(&path.child("path"), file.path.as_str(), "must not contain '..'"));
    }
    let (name, path) = (file.volume_name.as_str(), path.child("volumeName"));
    match spec.volumes.iter().flatten().find(|volume| volume.name == name) {
        None => out.push(FieldError::not_found(&path, name)),
        Some(volume) if volume.empty_dir.is_none() => {
            out.push(FieldError::invalid(&path, name, "referenced volume must be of type emptyDir"));
        }
        Some(_) => {}
    }
}

fn env_source(from: &EnvVarSource, path: &Path, out: &mut Vec<FieldError>) {
    if let Some(f) = &from.field_ref {
        field_ref(f, ENV_FIELDS, &path.child("fieldRef"), out);
    }
    if let Some(r) = &from.resource_field_ref {
        resource_ref(r, &path.child("resourceFieldRef"), false, out);
    }
    let refs = [
        ("configMapKeyRef", from.config_map_key_ref.as_ref().map(|r| (&r.name, &r.key))),
        ("secretKeyRef", from.secret_key_ref.as_ref().map(|r| (&r.name, &r.key))),
    ];
    for (field, reference) in refs {
        let Some((name, key)) = reference else { continue };
        let p = path.child(field);
        not_empty(out, &p.child("name"), name);
        required_name(out, &p.child("key"), key, volume::check_config_key);
    }
}

/// A field of the Pod, out of `supported`; a label or annotation is named in brackets.
pub(super) fn field_ref(f: &ObjectFieldSelector, supported: &[&str], path: &Path, out: &mut Vec<FieldError>) {
    let p = path.child("fieldPath");
    if f.field_path.is_empty() {
        out.push(FieldError::required(&p, ""));
    } else if !is_field(&f.field_path, supported) {
        out.push(FieldError::not_supported(&p, &f.field_path, supported));
    }
}

fn is_field(path: &str, supported: &[&str]) -> bool {
    match path.split_once("['") {
        Some(("metadata.labels" | "metadata.annotations", rest)) => {
            rest.strip_suffix("']").is_some_and(|k| names::check_qualified_name(&k.to_ascii_lowercase()).is_empty())
        }
        Some(_) => false,
        None => supported.contains(&path),
    }
}

/// A container's limit or request, in units of the divisor. In a volume the container is named.
pub(super) fn resource_ref(r: &ResourceFieldSelector, path: &Path, volume: bool, out: &mut Vec<FieldError>) {
    if volume && r.container_name.as_deref().unwrap_or_default().is_empty() {
        out.push(FieldError::required(&path.child("containerName"), ""));
    } else if r.resource.is_empty() {
        out.push(FieldError::required(&path.child("resource"), ""));
    } else if !RESOURCES.contains(&r.resource.as_str()) && !is_huge_pages(&r.resource) {
        out.push(FieldError::not_supported(&path.child("resource"), &r.resource, RESOURCES));
    }
    let Some(divisor) = &r.divisor else { return };
    let p = path.child("divisor");
    let value = match Quantity::try_from(divisor) {
        Ok(value) => value,
        Err(e) => return out.push(FieldError::invalid(&p, divisor.0.as_str(), &e.to_string())),
    };
    let (units, listed, resource) = match r.resource.split_once('.').map(|(_, resource)| resource) {
        Some("cpu") => (CPU_UNITS, CPU_UNITS.join(" and "), "cpu"),
        Some("memory") => (BYTE_UNITS, BYTE_UNITS.join(", "), "memory"),
        Some("ephemeral-storage") => (BYTE_UNITS, BYTE_UNITS.join(", "), "local ephemeral storage"),
        Some(_) => (BYTE_UNITS, BYTE_UNITS.join(", "), "hugepages"),
        None => return,
    };
    // Nothing is the unit that suits the resource.
    if value != Quantity::default() && !units.contains(&value.to_string().as_str()) {
        let why = format!("only divisor's values {listed} are supported with the {resource} resource");
        out.push(FieldError::invalid(&p, r.resource.as_str(), &why));
    }
}

fn is_huge_pages(resource: &str) -> bool {
    resource.starts_with("limits.hugepages-") || resource.starts_with("requests.hugepages-")
}

pub(super) fn env_from(e: &EnvFromSource, path: &Path, out: &mut Vec<FieldError>) {
    valid_name(out, &path.child("prefix"), e.prefix.as_deref(), check_env_name);
    match (&e.config_map_ref, &e.secret_ref) {
        (None, None) => out.push(FieldError::invalid(path, "", "must specify one of: `configMapRef` or `secretRef`")),
        (Some(_), Some(_)) => {
            out.push(FieldError::invalid(path, "", "may not have more than one field specified at a time"))
        }
        (Some(c), None) => not_empty(out, &path.child("configMapRef.name"), &c.name),
        (None, Some(s)) => not_empty(out, &path.child("secretRef.name"), &s.name),
    }
}
