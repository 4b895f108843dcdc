//! A container's variables: env and envFrom, resolved against the Pod, its node, ConfigMaps and
//! Secrets. The driver fetches what [`references`] names.
use super::{SpecError, expand::expand};
use k8s_openapi::api::core::v1::{Container, EnvVarSource, FileKeySelector, Pod};
use std::collections::{BTreeMap, BTreeSet};
use trellis_model::{pod_resources, resources::Amounts};
use trellis_volume::Places;
use trellis_volume::env_file::{self, EnvFileError};
pub use trellis_volume::inputs::{Facts, RefKind, Refs, container_named, field, resource};

/// The ConfigMaps and Secrets that a container's env needs.
pub(crate) fn references(c: &Container) -> BTreeSet<(RefKind, String)> {
    let mut all = BTreeSet::new();
    for from in c.env_from.iter().flatten() {
        all.extend(from.config_map_ref.iter().map(|r| (RefKind::ConfigMap, r.name.clone())));
        all.extend(from.secret_ref.iter().map(|r| (RefKind::Secret, r.name.clone())));
    }
    for source in c.env.iter().flatten().filter_map(|e| e.value_from.as_ref()) {
        all.extend(source.config_map_key_ref.iter().map(|r| (RefKind::ConfigMap, r.name.clone())));
        all.extend(source.secret_key_ref.iter().map(|r| (RefKind::Secret, r.name.clone())));
    }
    all
}

/// All variables in order; of a name that comes twice the later one counts. Blocks to read the files of `fileKeyRef`.
pub(crate) fn resolve(
    pod: &Pod,
    c: &Container,
    refs: &Refs,
    facts: &Facts,
    places: &Places,
) -> Result<Vec<(String, String)>, SpecError> {
    let mut out = facts.service_variables.clone();
    for from in c.env_from.iter().flatten() {
        let prefix = from.prefix.as_deref().unwrap_or_default();
        if let Some(r) = &from.config_map_ref
            && let Some(cm) = lookup(&refs.config_maps, "configmap", &r.name, r.optional)?
        {
            push_all(&mut out, prefix, cm.data.iter().flatten().map(|(k, v)| (k.as_str(), v.clone())));
        }
        if let Some(r) = &from.secret_ref
            && let Some(s) = lookup(&refs.secrets, "secret", &r.name, r.optional)?
        {
            push_all(&mut out, prefix, s.data.iter().flatten().map(|(k, v)| (k.as_str(), text(&v.0))));
        }
    }
    for var in c.env.iter().flatten() {
        let value = match &var.value_from {
            None => Some(expand(var.value.as_deref().unwrap_or_default(), &out)),
            Some(EnvVarSource { file_key_ref: Some(file), .. }) => from_file(file, pod, places)?,
            Some(source) => from_source(&var.name, source, pod, c, refs, facts)?,
        };
        if let Some(value) = value {
            out.push((var.name.clone(), value));
        }
    }
    Ok(out)
}

fn push_all<'a>(out: &mut Vec<(String, String)>, prefix: &str, data: impl Iterator<Item = (&'a str, String)>) {
    for (key, value) in data {
        let name = format!("{prefix}{key}");
        if !name.is_empty() && !name.contains(['=', '\0']) {
            out.push((name, value));
        }
    }
}

/// An OCI spec is JSON, so each byte that is not UTF-8 becomes U+FFFD, as it does with containerd.
fn text(bytes: &[u8]) -> String {
    trellis_image::replace_invalid_utf8(bytes)
}

/// Only an optional object may be missing.
fn lookup<'a, T>(
    objects: &'a BTreeMap<String, T>,
    kind: &'static str,
    name: &str,
    optional: Option<bool>,
) -> Result<Option<&'a T>, SpecError> {
    match objects.get(name) {
        None if optional != Some(true) => Err(SpecError::MissingObject { kind, name: name.to_owned() }),
        found => Ok(found),
    }
}

fn from_file(file: &FileKeySelector, pod: &Pod, places: &Places) -> Result<Option<String>, SpecError> {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    // Earlier releases stored Pods that name any volume, also a hostPath.
    let found = volumes.find(|volume| volume.name == file.volume_name && volume.empty_dir.is_some());
    let bytes = found.ok_or(EnvFileError::NoVolume).and_then(|volume| env_file::read(&places.of(volume), &file.path));
    let (volume, path) = (file.volume_name.clone(), file.path.clone());
    match bytes.and_then(|bytes| env_file::value(&text(&bytes), &file.key)) {
        Ok(None) if file.optional != Some(true) => {
            Err(SpecError::MissingFileKey { volume, path, key: file.key.clone() })
        }
        Ok(value) => Ok(value),
        Err(error) => Err(SpecError::EnvFile { volume, path, error }),
    }
}

/// A container without a limit is told the Pod-level one, if there is one, instead of the node's allocatable amount.
fn default_limits(pod: &Pod, node: &Facts) -> Facts {
    let shared = Amounts::from_map(pod_resources::of_pod(pod).and_then(|resources| resources.limits.as_ref()));
    let or_node = |limit: i64, allocatable| if limit > 0 { limit } else { allocatable };
    Facts {
        allocatable_cpu_milli: or_node(shared.cpu_milli, node.allocatable_cpu_milli),
        allocatable_memory_bytes: or_node(shared.memory_bytes, node.allocatable_memory_bytes),
        allocatable_storage_bytes: node.allocatable_storage_bytes,
        ..Facts::default()
    }
}

fn from_source(
    variable: &str,
    source: &EnvVarSource,
    pod: &Pod,
    c: &Container,
    refs: &Refs,
    facts: &Facts,
) -> Result<Option<String>, SpecError> {
    let no_field = |path: &str| SpecError::Field { variable: variable.to_owned(), path: path.to_owned() };
    let namespace = pod.metadata.namespace.clone().unwrap_or_default();
    if let Some(r) = &source.field_ref {
        return field(pod, &r.field_path, facts).map(Some).ok_or_else(|| no_field(&r.field_path));
    }
    if let Some(r) = &source.resource_field_ref {
        let owner = match r.container_name.as_deref().filter(|n| !n.is_empty()) {
            Some(name) => container_named(pod, name).ok_or_else(|| no_field(&r.resource))?,
            None => c,
        };
        let divisor = r.divisor.as_ref().map(|q| q.0.as_str());
        return resource(owner, &r.resource, divisor, &default_limits(pod, facts))
            .map(Some)
            .ok_or_else(|| no_field(&r.resource));
    }
    if let Some(r) = &source.config_map_key_ref {
        let Some(cm) = lookup(&refs.config_maps, "configmap", &r.name, r.optional)? else { return Ok(None) };
        return match cm.data.as_ref().and_then(|d| d.get(&r.key)) {
            Some(value) => Ok(Some(value.clone())),
            None if r.optional == Some(true) => Ok(None),
            None => {
                Err(SpecError::MissingKey { kind: "ConfigMap", namespace, name: r.name.clone(), key: r.key.clone() })
            }
        };
    }
    if let Some(r) = &source.secret_key_ref {
        let Some(secret) = lookup(&refs.secrets, "secret", &r.name, r.optional)? else { return Ok(None) };
        return match secret.data.as_ref().and_then(|d| d.get(&r.key)) {
            Some(value) => Ok(Some(text(&value.0))),
            None if r.optional == Some(true) => Ok(None),
            None => Err(SpecError::MissingKey { kind: "Secret", namespace, name: r.name.clone(), key: r.key.clone() }),
        };
    }
    Err(no_field("valueFrom"))
}
