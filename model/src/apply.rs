//! Client-side apply: kubectl's three-way patch of the last manifest, the live object and the new manifest, and the
//! annotation that records the last manifest.
//!
//! The patch comes from [`crate::patch`] and is applied like any other. Unlike with kubectl, a key that leaves a Secret's
//! `stringData` also leaves its `data`.

use k8s_openapi::ByteString;
use serde_json::{Map, Value, json};

use crate::merge::rfc7386;
use crate::patch::{PatchError, merge_diff, strategic_diff, strategic_merge};
use crate::resource::Resource;
use crate::schema::Schema;

/// Where the last applied manifest is kept, as kubectl does.
pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Longest manifest that is noted word for word. All annotations together may have twice as much, and the
/// manifest's own are in the note once more.
const NOTE_MAX_BYTES: usize = 128 * 1024;
/// Longest text that the note of a larger one keeps. Names are shorter: they tell the items of lists apart.
const NOTED_TEXT_MAX_BYTES: usize = 320;

/// Metadata that only the server writes: a manifest that carries it (from `get -o yaml`, or as
/// `creationTimestamp: null`) neither sets nor removes it.
const SERVERS_OWN: [&str; 7] = [
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "generation",
    "managedFields",
    "selfLink",
    "uid",
];

/// The text of the annotation. Only which fields and items the manifest had is read of it again, so that a large
/// one goes without its long texts: it would not fit an annotation, and a large ConfigMap could not be applied.
pub fn noted(manifest: &Value) -> String {
    // kubectl ends the text with a newline.
    let text = format!("{manifest}\n");
    if text.len() <= NOTE_MAX_BYTES {
        return text;
    }
    let mut shorter = without_long_texts(manifest);
    let text = format!("{shorter}\n");
    if text.len() <= NOTE_MAX_BYTES {
        return text;
    }
    // Many short values: of these only the keys are read again.
    for field in ["data", "binaryData", "stringData"] {
        let values = shorter.get_mut(field).and_then(Value::as_object_mut).into_iter().flat_map(Map::values_mut);
        values.filter(|v| v.is_string()).for_each(|v| *v = Value::String(String::new()));
    }
    format!("{shorter}\n")
}

fn without_long_texts(value: &Value) -> Value {
    match value {
        Value::Object(m) => Value::Object(m.iter().map(|(k, v)| (k.clone(), without_long_texts(v))).collect()),
        Value::Array(a) => Value::Array(a.iter().map(without_long_texts).collect()),
        Value::String(s) if s.len() > NOTED_TEXT_MAX_BYTES => Value::String(String::new()),
        v => v.clone(),
    }
}

/// The manifest with its own text as annotation, as it is to be created or merged.
pub fn annotated(manifest: &Value) -> Value {
    let mut plain = manifest.clone();
    if let Some(meta) = plain.get_mut("metadata").and_then(Value::as_object_mut)
        && let Some(a) = meta.get_mut("annotations").and_then(Value::as_object_mut)
        && a.shift_remove(LAST_APPLIED).is_some()
        && a.is_empty()
    {
        meta.shift_remove("annotations");
    }
    let text = noted(&plain);
    let mut out = plain;
    if let Some(root) = out.as_object_mut() {
        let meta = root.entry("metadata").or_insert_with(|| Value::Object(Map::new()));
        if let Some(meta) = meta.as_object_mut() {
            let a = meta.entry("annotations").or_insert(Value::Null);
            if !a.is_object() {
                *a = Value::Object(Map::new());
            }
            if let Some(a) = a.as_object_mut() {
                a.insert(LAST_APPLIED.to_owned(), Value::String(text));
            }
        }
    }
    out
}

/// The manifest that was last applied to the object, if any was.
pub fn last_applied(live: &Value) -> Option<Value> {
    let text = live.get("metadata")?.get("annotations")?.get(LAST_APPLIED)?.as_str()?;
    serde_json::from_str(text).ok()
}

/// Removes what the server wrote from a manifest that came from `get -o yaml`, and the annotation of an earlier apply.
pub fn remove_server_fields(manifest: &mut Value) {
    remove_status_and_metadata(manifest, &["resourceVersion"]);
    let Some(metadata) = manifest.get_mut("metadata").and_then(Value::as_object_mut) else { return };
    if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut) {
        annotations.shift_remove(LAST_APPLIED);
        if annotations.is_empty() {
            metadata.shift_remove("annotations");
        }
    }
}

/// Removes the status, the server's own metadata, and these other fields of the metadata.
fn remove_status_and_metadata(object: &mut Value, others: &[&str]) {
    let Some(fields) = object.as_object_mut() else { return };
    fields.shift_remove("status");
    if let Some(metadata) = fields.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|name, _| !SERVERS_OWN.contains(&name.as_str()) && !others.contains(&name.as_str()));
    }
}

/// The text of the annotation as kubectl spells it, so that neither client finds a change after the other.
pub fn annotation_text(manifest: &Value) -> String {
    let mut sorted = manifest.clone();
    remove_server_fields(&mut sorted);
    rfc7386(&mut sorted, &json!({"metadata": {"annotations": {}}}));
    sorted.sort_all_objects();
    noted_as_in_go(&sorted)
}

/// [`noted`], with the escapes of Go's JSON encoder if they fit.
pub(crate) fn noted_as_in_go(manifest: &Value) -> String {
    let text = noted(manifest);
    let escape = |text: String, c: char| text.replace(c, &format!("\\u{:04x}", u32::from(c)));
    let escaped = ['<', '>', '&', '\u{2028}', '\u{2029}'].into_iter().fold(text.clone(), escape);
    if escaped.len() <= NOTE_MAX_BYTES { escaped } else { text }
}

fn with_annotation(manifest: &Value, text: &str) -> Value {
    let mut object = manifest.clone();
    rfc7386(&mut object, &json!({"metadata": {"annotations": {LAST_APPLIED: text}}}));
    object
}

/// The object that applying `manifest` creates.
pub fn new_object(manifest: &Value) -> Value {
    without_nulls(&with_annotation(manifest, &annotation_text(manifest)))
}

/// What applying `manifest` makes of an object that exists. `last` is the manifest that was applied before it.
/// A kind that the caller does not know merges like a custom resource.
pub fn updated_object(
    kind: Option<Resource>,
    last: Option<&Value>,
    live: &Value,
    manifest: &Value,
) -> Result<Value, PatchError> {
    let text = annotation_text(manifest);
    // The annotation stays if kubectl or release 0.8.0 wrote it for the same manifest. kubectl's has `annotations`.
    let is_kubectls = |last: Value| last["metadata"]["annotations"].is_object() && annotation_text(&last) == text;
    let is_current = |stored: &&str| {
        *stored == text || *stored == noted(manifest) || serde_json::from_str(stored).is_ok_and(is_kubectls)
    };
    let current = live["metadata"]["annotations"][LAST_APPLIED].as_str().filter(is_current);
    patched(kind, last, live, with_annotation(manifest, current.unwrap_or(&text)))
}

/// [`updated_object`] with the last manifest from the object's annotation. See [`three_way`] for errors.
pub fn apply(kind: Resource, live: &Value, manifest: &Value) -> Value {
    three_way(kind, last_applied(live).as_ref(), live, &annotated(manifest))
}

/// `live`, without what `last` had and `new` lacks, and with all of `new` set.
///
/// If `new` contains a malformed patch directive, the result is `new` itself, and decoding it reports the field.
pub(crate) fn three_way(kind: Resource, last: Option<&Value>, live: &Value, new: &Value) -> Value {
    patched(Some(kind), last, live, new.clone()).unwrap_or_else(|_| new.clone())
}

fn patched(kind: Option<Resource>, last: Option<&Value>, live: &Value, mut new: Value) -> Result<Value, PatchError> {
    let mut last = last.cloned().unwrap_or_default();
    remove_status_and_metadata(&mut last, &["resourceVersion", "namespace", "name"]);
    remove_status_and_metadata(&mut new, &[]);
    let mut object = live.clone();
    let Some(kind) = kind.filter(|kind| !kind.is_custom()) else {
        rfc7386(&mut object, &merge_diff(&last, live, &new));
        return Ok(object);
    };
    let schema = Schema::builtin(kind);
    strategic_merge(schema, &mut object, &strategic_diff(schema, &last, live, &new)?)?;
    if kind == Resource::Secret {
        store_string_data(&mut object, &last, &new);
    }
    Ok(object)
}

/// Moves a Secret's `stringData` to its `data`, and removes the keys that have left the manifest's `stringData`.
fn store_string_data(secret: &mut Value, last: &Value, new: &Value) {
    let mut changes = Map::new();
    // An unset variable leaves a null, for one key or for all.
    let is_unset = new.get("stringData") == Some(&Value::Null);
    for key in last["stringData"].as_object().into_iter().flat_map(Map::keys) {
        if !is_unset && new["stringData"].get(key).is_none() && new["data"].get(key).is_none() {
            changes.insert(key.clone(), Value::Null);
        }
    }
    let texts = secret["stringData"].as_object().into_iter().flatten();
    for (key, text) in texts {
        // Decoding reports a value that is not a string.
        let Some(text) = text.as_str() else { return };
        changes.insert(key.clone(), json!(ByteString(text.into())));
    }
    if !changes.is_empty() {
        rfc7386(secret, &json!({"stringData": null, "data": changes}));
    }
}

/// The manifest without the fields that it sets to null, which an apply removes instead of storing.
#[must_use]
pub fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Object(m) => {
            Value::Object(m.iter().filter(|(_, v)| !v.is_null()).map(|(k, v)| (k.clone(), without_nulls(v))).collect())
        }
        Value::Array(a) => Value::Array(a.iter().map(without_nulls).collect()),
        v => v.clone(),
    }
}

#[cfg(test)]
mod tests;
