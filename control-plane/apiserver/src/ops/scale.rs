//! The scale subresource: an `autoscaling/v1` Scale as a view of a workload or custom resource.

use bytes::Bytes;
use serde::Deserialize as _;
use serde_json::{Map, Value, json};
use trellis_model::field::Path;
use trellis_model::k8s_openapi::api::autoscaling::v1::Scale;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::{self as meta, ObjectMeta};
use trellis_model::selector::LabelSelector;
use trellis_model::{FieldError, Resource, strict};

use super::ApiError;

/// The `apiVersion` and `kind` of a Scale.
pub(super) const TYPE: (&str, &str) = ("autoscaling/v1", "Scale");

/// The Scale of an object, as JSON.
///
/// # Errors
/// [`ApiError::Internal`] if `object` is not JSON.
pub fn of(kind: Resource, object: &[u8]) -> Result<Bytes, ApiError> {
    let object =
        serde_json::from_slice(object).map_err(|e| ApiError::Internal(format!("cannot read a {kind}: {e}")))?;
    Ok(view(kind, &object).to_string().into())
}

pub(super) fn view(kind: Resource, object: &Value) -> Value {
    let paths = kind.scale_paths();
    let replicas = |pointer| object.pointer(pointer).and_then(Value::as_i64).unwrap_or_default();
    let metadata: Map<String, Value> = ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"]
        .into_iter()
        .filter_map(|name| Some((name.to_owned(), object["metadata"].get(name)?.clone())))
        .collect();
    let mut scale = json!({"apiVersion": TYPE.0, "kind": TYPE.1, "metadata": metadata,
        "spec": {"replicas": replicas(paths.spec_replicas)}, "status": {"replicas": replicas(paths.status_replicas)}});
    if let Some(selector) = selector(kind, object).filter(|selector| !selector.is_empty()) {
        scale["status"]["selector"] = selector.into();
    }
    scale
}

fn selector(kind: Resource, object: &Value) -> Option<String> {
    if kind.is_custom() {
        return Some(object.pointer(kind.scale_paths().label_selector?)?.as_str()?.to_owned());
    }
    let selector = kind.info().selector_path.iter().fold(object, |value, name| &value[name]);
    let selector = if kind == Resource::ReplicationController { &json!({"matchLabels": selector}) } else { selector };
    Some(LabelSelector::from_k8s(&meta::LabelSelector::deserialize(selector).ok()?).ok()?.to_string())
}

/// A Scale and the paths of its unknown fields, or why the value is not one.
pub(super) fn decode(scale: &Value) -> Result<(Scale, Vec<String>), String> {
    strict::decode(scale).map_err(|error| error.to_string())
}

/// The part of the scaled object that a Scale sets, with the metadata that serves as a precondition.
pub(super) fn patch(kind: Resource, metadata: ObjectMeta, replicas: Option<i32>) -> Result<Value, ApiError> {
    let ObjectMeta { name, namespace, uid, resource_version, .. } = metadata;
    let mut patch = match replicas {
        None => json!({}),
        Some(replicas @ ..0) => {
            let why = "must be greater than or equal to 0";
            let causes = vec![FieldError::invalid(&Path::new("spec.replicas"), replicas, why)];
            return Err(ApiError::Invalid { kind, name: name.unwrap_or_default(), causes });
        }
        Some(replicas) => {
            let names = kind.scale_paths().spec_replicas.rsplit('/').filter(|name| !name.is_empty());
            names.fold(json!(replicas), |value, name| json!({name.replace("~1", "/").replace("~0", "~"): value}))
        }
    };
    // Protobuf clients send unset fields as empty strings.
    let [name, namespace, uid, resource_version] =
        [name, namespace, uid, resource_version].map(|text| text.filter(|text| !text.is_empty()));
    patch["metadata"] = json!(ObjectMeta { name, namespace, uid, resource_version, ..ObjectMeta::default() });
    Ok(patch)
}
