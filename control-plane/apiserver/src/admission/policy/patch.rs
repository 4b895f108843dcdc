//! Applies the result of a mutation's expression to an object.

use k8s_openapi::jiff::Timestamp;
use serde_json::Value;
use trellis_model::patch::{self, Apply, Manager, Ownership};
use trellis_model::schema::{ListType, Schema};
use trellis_model::{AnyObject, Resource};
use trellis_store::MAX_OBJECT_BYTES;

use super::compile::PatchType;
use crate::admission::Version;
use crate::budget::{Budget, Exceeded};

#[derive(Debug, thiserror::Error)]
pub(super) enum PatchError {
    #[error("an apply configuration must be an Object")]
    NotAnObject,
    #[error("invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {0}")]
    Atomic(String),
    #[error("invalid ApplyConfiguration: {0}")]
    Apply(#[from] patch::ApplyError),
    #[error(transparent)]
    Json(#[from] patch::PatchError),
    #[error("the mutation sets the unknown field {0:?}")]
    UnknownField(String),
    #[error("the mutated object is larger than {MAX_OBJECT_BYTES} bytes")]
    TooLarge,
    #[error(transparent)]
    Exceeded(#[from] Exceeded),
}

pub(super) fn apply(
    patch_type: PatchType,
    patch: &Value,
    object: &Value,
    version: Version,
    budget: &Budget,
) -> Result<Value, PatchError> {
    // The object is copied, merged and decoded again.
    budget.step(object.to_string().len())?;
    let mutated = match patch_type {
        PatchType::ApplyConfiguration => merge(version.kind, object, patch)?,
        PatchType::JsonPatch => json_patch(object, patch)?,
    };
    if mutated.to_string().len() > MAX_OBJECT_BYTES {
        return Err(PatchError::TooLarge);
    }
    // Kubernetes prunes what a JSON patch adds to a custom resource, and refuses other unknown fields.
    let is_pruned = version.kind.is_custom() && patch_type == PatchType::JsonPatch;
    if !is_pruned
        && version.alternate.is_none()
        && version.kind.describes(&mutated)
        && let Ok((_, unknown)) = AnyObject::from_value(version.kind, &mutated)
        && let Some(field) = unknown.into_iter().next()
    {
        return Err(PatchError::UnknownField(field));
    }
    Ok(mutated)
}

/// Merges like a server-side apply that removes nothing.
fn merge(kind: Resource, object: &Value, config: &Value) -> Result<Value, PatchError> {
    if !config.is_object() {
        return Err(PatchError::NotAnObject);
    }
    let custom = kind.custom_schema();
    let schema = custom.as_ref().map_or_else(|| Schema::builtin(kind), |custom| Schema::custom(custom.openapi()));
    if let Some(path) = atomic_part(schema, config) {
        return Err(PatchError::Atomic(format!("{path:.1000}")));
    }
    let manager = Manager { name: "policy", api_version: "", subresource: "", now: Timestamp::UNIX_EPOCH };
    Ok(Ownership::default().apply(schema, object, &Apply { manager, config, force: true, normalize: &|_| None })?)
}

/// The path of a list or object in `config` that would replace the existing one whole, and so could drop fields.
fn atomic_part(schema: Schema<'_>, config: &Value) -> Option<String> {
    match config {
        Value::Object(_) if schema.is_atomic_map() => Some(String::new()),
        Value::Array(_) if schema.list_type() == ListType::Atomic => Some(String::new()),
        Value::Object(fields) => {
            let mut declared = fields.iter().filter(|(name, _)| schema.declares(name));
            declared.find_map(|(name, value)| Some(format!(".{name}{}", atomic_part(schema.field(name), value)?)))
        }
        Value::Array(items) => {
            items.iter().enumerate().find_map(|(i, item)| Some(format!("[{i}]{}", atomic_part(schema.item(), item)?)))
        }
        _ => None,
    }
}

/// A `test` that fails is no error: it leaves the object unchanged.
fn json_patch(object: &Value, operations: &Value) -> Result<Value, PatchError> {
    let patched = |operations: &Value| {
        let mut copy = object.clone();
        patch::json_patch(&mut copy, operations).map(|()| copy)
    };
    let result = patched(operations);
    if let (Err(patch::PatchError::Failed(_)), Some(all)) = (&result, operations.as_array()) {
        let indexes: Vec<usize> = (0..all.len()).collect();
        let first_failure = indexes.partition_point(|last| patched(&all[..=*last].into()).is_ok());
        if all.get(first_failure).is_some_and(|operation| operation["op"] == "test") {
            return Ok(object.clone());
        }
    }
    Ok(result?)
}
