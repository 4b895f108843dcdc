//! The fields that an earlier release ignored, and their removal. It works on JSON, because validation reports paths
//! and each kind has its Pod template in another place.

use serde_json::Value;
use trellis_model::field::Path;
use trellis_model::{AnyObject, FieldError, Resource, disk_io, node_loss};
use trellis_store::Store;

use crate::admission::{FOREGROUND, ORPHAN};
use crate::encode::key_of;

/// What is removed from a Pod, a Pod template or a claim for a problem in or below it. The first match counts, and `*`
/// stands for any one step. Never list a field that confines the Pod.
const IGNORED: &[&[&str]] = &[
    // Checked since feature level 3.
    &["spec", "runtimeClassName"],
    &["spec", "resourceClaims"],
    &["spec", "os"],
    &["spec", "securityContext", "windowsOptions"],
    &["spec", "*", "*", "securityContext", "windowsOptions"],
    &["spec", "overhead", "*"],
    &["spec", "topologySpreadConstraints", "*", "matchLabelKeys", "*"],
    &["spec", ATTRIBUTES_CLASS],
    &["spec", "volumes", "*", "ephemeral", "volumeClaimTemplate", "spec", ATTRIBUTES_CLASS],
    &["metadata", "finalizers", "*"],
    // Checked since feature level 2.
    &["spec", "preemptionPolicy"],
    &["spec", "affinity", "*", "*"],
    &["spec", "topologySpreadConstraints"],
    &["metadata", "annotations", node_loss::FENCE_AFTER],
    &["metadata", "annotations", disk_io::ANNOTATIONS[0]],
    &["metadata", "annotations", disk_io::ANNOTATIONS[1]],
    &["metadata", "annotations", disk_io::ANNOTATIONS[2]],
    &["metadata", "annotations", disk_io::ANNOTATIONS[3]],
];
const ATTRIBUTES_CLASS: &str = "volumeAttributesClassName";

/// The object without the ignored fields that would keep its Pod from running, and their problems. `None` if it has
/// none. `is_original` says whether the workload named a RuntimeClass before the upgrade.
pub(super) fn without_ignored(
    store: &Store,
    object: &AnyObject,
    is_original: &dyn Fn(&str) -> bool,
) -> Option<(AnyObject, Vec<FieldError>)> {
    let prefix = template_path(object.kind());
    let mut value = object.to_value();
    let template = descend(&mut value, prefix)?;
    let mut problems = obstacles(store, template, prefix, is_original);
    problems.extend(object.validate_create());
    problems.retain(|problem| {
        let steps = steps(&problem.field);
        let ignored = steps.strip_prefix(prefix).and_then(ignored_part);
        // Null keeps the indexes of the other problems valid.
        ignored.and_then(|path| descend(template, path)).is_some_and(|field| !field.take().is_null())
    });
    if problems.is_empty() {
        return None;
    }
    remove_nulls(template);
    let (adapted, _) = AnyObject::from_value(object.kind(), &value).ok()?;
    Some((adapted, problems))
}

/// The `runtimeClassName` in a workload's template, or an empty string.
pub(super) fn runtime_class(workload: &AnyObject) -> String {
    let mut value = workload.to_value();
    let spec = descend(&mut value, workload.kind().info().pod_spec_path);
    spec.and_then(|spec| spec.get("runtimeClassName")?.as_str()).unwrap_or_default().to_owned()
}

pub(super) fn is_served(store: &Store, kind: Resource) -> bool {
    store.feature_level() >= kind.info().feature_level
}

/// The problems that validating a template does not find: those of admission, volume binding and the node.
fn obstacles(store: &Store, template: &Value, prefix: &[&str], is_original: &dyn Fn(&str) -> bool) -> Vec<FieldError> {
    let path = |field: &str| Path::new(&[prefix, &[field]].concat().join("."));
    let is_missing = |kind, name: &str| !name.is_empty() && store.get(&key_of(kind, "", name)).is_none();
    let (spec, mut found) = (&template["spec"], Vec::new());

    if let Some(class) = spec["runtimeClassName"].as_str()
        && is_served(store, Resource::RuntimeClass)
        && is_missing(Resource::RuntimeClass, class)
        && is_original(class)
    {
        found.push(FieldError::invalid(&path("spec.runtimeClassName"), class, "RuntimeClass not found"));
    }
    if spec["os"]["name"] == "windows" {
        found.push(FieldError::not_supported(&path("spec.os.name"), "windows", &["linux"]));
    }

    let mut claims = vec![(path("spec"), spec)];
    for (i, volume) in spec["volumes"].as_array().into_iter().flatten().enumerate() {
        let at = path("spec.volumes").index(i).child("ephemeral.volumeClaimTemplate.spec");
        claims.push((at, &volume["ephemeral"]["volumeClaimTemplate"]["spec"]));
    }
    for (at, claim) in claims {
        if let Some(class) = claim[ATTRIBUTES_CLASS].as_str()
            && is_missing(Resource::VolumeAttributesClass, class)
        {
            found.push(FieldError::invalid(&at.child(ATTRIBUTES_CLASS), class, "VolumeAttributesClass not found"));
        }
    }

    let finalizer = |name: &str| template["metadata"]["finalizers"].as_array()?.iter().position(|item| item == name);
    if let (Some(_), Some(i)) = (finalizer(ORPHAN), finalizer(FOREGROUND)) {
        found.push(FieldError::invalid(&path("metadata.finalizers").index(i), FOREGROUND, "cannot be set with orphan"));
    }
    found
}

/// Empty for a Pod or a claim.
fn template_path(kind: Resource) -> &'static [&'static str] {
    kind.info().pod_spec_path.split_last().map_or(&[], |(_, template)| template)
}

/// Splits `a.b[0].c[x.y]` into `a`, `b`, `0`, `c` and `x.y`.
fn steps(field: &str) -> Vec<&str> {
    let mut steps = Vec::new();
    for part in field.split(']') {
        let (names, key) = part.split_once('[').unwrap_or((part, ""));
        steps.extend(names.split('.').chain([key]).filter(|step| !step.is_empty()));
    }
    steps
}

fn ignored_part<'a>(steps: &'a [&'a str]) -> Option<&'a [&'a str]> {
    IGNORED.iter().find_map(|pattern| {
        let part = steps.get(..pattern.len())?;
        pattern.iter().zip(part).all(|(wanted, step)| *wanted == "*" || wanted == step).then_some(part)
    })
}

fn descend<'a>(value: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    path.iter().try_fold(value, |value, step| match value {
        Value::Array(items) => items.get_mut(step.parse::<usize>().ok()?),
        other => other.get_mut(*step),
    })
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Array(items) => {
            items.retain(|item| !item.is_null());
            items.iter_mut().for_each(remove_nulls);
        }
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        _ => {}
    }
}
