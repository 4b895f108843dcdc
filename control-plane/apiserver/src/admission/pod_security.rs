//! Pod Security admission, driven by the `pod-security.kubernetes.io/` labels of a Namespace.
//!
//! `enforce` rejects Pods. `warn`, which defaults to the enforced level, warns about Pods and Pod templates.

use std::collections::BTreeMap;

use trellis_model::field::Path;
use trellis_model::k8s_openapi::api::core::v1::{Namespace, Pod, PodSpec};
use trellis_model::pod_security::{LABEL_PREFIX, Level, violations};
use trellis_model::{AnyObject, FieldError, Resource, Subresource};

use super::{Plugin, Request, stored_in};
use crate::encode::key_of;
use crate::error::ApiError;
use crate::queries::pod_template;

/// Pods that are named when a Namespace gets a stricter level.
const MAX_PODS_NAMED: usize = 10;

pub(super) struct PodSecurity;

/// An invalid level counts as the strictest: release 0.1 stored such labels unchecked.
fn level(value: Option<&str>) -> Level {
    value.map_or(Level::Privileged, |value| Level::parse(value).unwrap_or(Level::Restricted))
}

/// The enforced level and the level to warn about.
fn levels(request: &Request<'_>, namespace: &str) -> (Level, Level) {
    let found = request.store.get(&key_of(Resource::Namespace, "", namespace));
    let label = |mode: &str| {
        let mut labels = found.iter().flat_map(|found| found.object.index.labels.iter());
        labels.find(|(key, _)| key.strip_prefix(LABEL_PREFIX) == Some(mode)).map(|(_, value)| value.as_str())
    };
    (level(label("enforce")), level(label("warn").or(label("enforce"))))
}

/// Whether an update changes something that could start a new process. Other updates of a running Pod must stay
/// possible after its Namespace has become stricter.
fn starts_something(old: &PodSpec, new: &PodSpec) -> bool {
    let images = |spec: &PodSpec| -> Vec<Option<String>> {
        let ordinary = spec.init_containers.iter().flatten().chain(&spec.containers).map(|c| c.image.clone());
        ordinary.chain(spec.ephemeral_containers.iter().flatten().map(|c| c.image.clone())).collect()
    };
    images(old) != images(new)
}

fn check_pod(request: &Request<'_>, object: &AnyObject, pod: &Pod, warnings: &mut Vec<String>) -> Result<(), ApiError> {
    let Some(spec) = &pod.spec else { return Ok(()) };
    let (enforce, warn) = levels(request, object.namespace());
    let found = violations(enforce, Some(&pod.metadata), spec);
    if let Some(old) = request.old.and_then(AnyObject::downcast_ref::<Pod>)
        && let Some(old_spec) = old.spec.as_ref().filter(|old| !starts_something(old, spec))
        && violations(enforce, Some(&old.metadata), old_spec).len() >= found.len()
    {
        return Ok(());
    }
    if !found.is_empty() {
        let why = format!("violates PodSecurity \"{enforce}:latest\": {}", found.join(", "));
        return Err(ApiError::forbidden(Resource::Pod, object.name(), why));
    }
    warnings.extend(warning(warn, violations(warn, Some(&pod.metadata), spec)));
    Ok(())
}

fn warning(level: Level, found: Vec<String>) -> Option<String> {
    (!found.is_empty()).then(|| format!("would violate PodSecurity \"{level}:latest\": {}", found.join(", ")))
}

fn check_template(request: &Request<'_>, object: &AnyObject) -> Option<String> {
    let template = pod_template(object)?;
    let warn = Some(levels(request, object.namespace()).1).filter(|level| *level != Level::Privileged)?;
    warning(warn, violations(warn, template.metadata.as_ref(), template.spec.as_ref()?))
}

fn check_namespace(request: &Request<'_>, namespace: &Namespace, warnings: &mut Vec<String>) -> Result<(), ApiError> {
    let none = BTreeMap::new();
    let before = request.old.and_then(|old| old.meta().labels.as_ref()).unwrap_or(&none);
    let name = namespace.metadata.name.clone().unwrap_or_default();
    for (key, value) in
        namespace.metadata.labels.iter().flatten().filter(|(key, value)| before.get(*key) != Some(*value))
    {
        let Some(mode) = key.strip_prefix(LABEL_PREFIX) else { continue };
        match (mode, Level::parse(value)) {
            ("enforce" | "warn" | "audit", None) => {
                let causes =
                    vec![FieldError::not_supported(&Path::new("metadata.labels").key(key), value, &Level::NAMES)];
                return Err(ApiError::Invalid { kind: Resource::Namespace, name, causes });
            }
            ("enforce", Some(level)) if level != Level::Privileged => {
                let pods = stored_in::<Pod>(request.store, &name)?;
                let found = pods.iter().filter_map(|(_, pod)| {
                    let found = warning(level, violations(level, Some(&pod.metadata), pod.spec.as_ref()?))?;
                    Some(format!("existing Pod {:?} {found}", pod.metadata.name.as_deref()?))
                });
                warnings.extend(found.take(MAX_PODS_NAMED));
            }
            ("enforce" | "warn", Some(_)) => {}
            ("audit", Some(_)) => warnings
                .push(format!("metadata.labels[{key}]: Pod Security violations are not written to the audit log")),
            _ if mode.ends_with("-version") && value == "latest" => {}
            _ => warnings
                .push(format!("metadata.labels[{key}] is ignored: Trellis applies the standards of Kubernetes 1.35")),
        }
    }
    Ok(())
}

impl Plugin for PodSecurity {
    fn validate(&self, request: &Request<'_>, object: &AnyObject, warnings: &mut Vec<String>) -> Result<(), ApiError> {
        match object {
            _ if request.subresource == Subresource::Status => {}
            AnyObject::Pod(pod) => check_pod(request, object, pod, warnings)?,
            AnyObject::Namespace(namespace) => check_namespace(request, namespace, warnings)?,
            _ => warnings.extend(check_template(request, object)),
        }
        Ok(())
    }
}
