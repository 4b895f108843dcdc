//! From a typed object to what the store keeps: canonical JSON and the keys it is found by.

use std::cell::OnceCell;

use bytes::Bytes;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use trellis_model::selector::{FieldSelector, LabelSelector, Op};
use trellis_model::{AnyObject, Resource};
use trellis_store::{INDEXED_FIELDS, Index, Key, Stored, Versioned};

use crate::error::ApiError;
use crate::seal::Sealer;

/// Field of a Secret's index: what garbage collection must know of its metadata, as JSON, since all the rest is
/// encrypted. It stands there when there is something to say; older versions never wrote it.
pub const IN_CLEAR: &str = "metadata";

/// The store's key of an object.
pub fn key_of(kind: Resource, namespace: &str, name: &str) -> Key {
    Key::new(kind.group(), kind.name(), namespace, name)
}

/// The kind of a key of the store. For a custom resource it has no version or schema.
///
/// # Errors
/// [`ApiError::Internal`] when this version does not know it.
pub fn kind_of(key: &Key) -> Result<Resource, ApiError> {
    Resource::of_stored(&key.group, &key.kind).ok_or_else(|| ApiError::Internal(format!("{key} is of an unknown kind")))
}

/// What the store keeps, and the same in clear.
#[derive(Debug, Clone)]
pub struct Encoded {
    /// Its identity.
    pub key: Key,
    /// For the store.
    pub stored: Stored,
    /// The JSON in clear, without metadata.resourceVersion.
    pub plain: Bytes,
}

/// Encodes an admitted object. `metadata.resourceVersion` must be unset: it is put in on
/// reading.
///
/// # Errors
/// [`ApiError::Internal`] when the object has no metadata to put the revision into.
pub fn encode(object: &AnyObject, sealer: &Sealer) -> Result<Encoded, ApiError> {
    with_json(object, object.encode_metadata_first(), sealer)
}

pub(crate) fn with_json(object: &AnyObject, json: Vec<u8>, sealer: &Sealer) -> Result<Encoded, ApiError> {
    let kind = object.kind();
    let key = key_of(kind, object.namespace(), object.name());
    let (api_version, name) = (object.api_version(), kind.name());
    let head = format!("{{\"apiVersion\":\"{api_version}\",\"kind\":\"{name}\",\"metadata\":{{");
    let plain = Bytes::from(json);
    if !plain.starts_with(head.as_bytes()) || object.name().is_empty() {
        return Err(ApiError::Internal(format!("{key} is not encoded as expected")));
    }
    let splice_at = u32::try_from(head.len()).unwrap_or_default();
    let sealed = kind == Resource::Secret;
    let json = if sealed { sealer.seal(&key, &plain) } else { plain.clone() };
    let stored = Stored { json, splice_at, index: index(object), sealed };
    Ok(Encoded { key, stored, plain })
}

fn index(object: &AnyObject) -> Index {
    let meta = object.meta();
    let labels = meta.labels.iter().flatten().map(|(k, v)| (k.clone(), v.clone())).collect();
    let kept = object.kind().info().indexed_fields;
    let mut fields = if kept.is_empty() {
        Vec::new()
    } else {
        object
            .fields()
            .into_iter()
            .filter(|(name, value)| kept.contains(name) && !value.is_empty())
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    };
    let sealed = object.kind() == Resource::Secret;
    if sealed {
        fields.extend(in_clear(meta).map(|json| (IN_CLEAR.to_owned(), json)));
    }
    // Who knows no more of a Secret than its owners' uids takes an owner that is not found for one that is gone.
    let told = |o: &&OwnerReference| !sealed || Resource::from_api_version_kind(&o.api_version, &o.kind).is_ok();
    let owners = meta.owner_references.iter().flatten().filter(told).map(|o| o.uid.clone()).collect();
    Index { uid: object.uid().to_owned(), labels, fields, owners }
}

/// See [`IN_CLEAR`].
fn in_clear(meta: &ObjectMeta) -> Option<String> {
    let said = ObjectMeta {
        owner_references: meta.owner_references.clone(),
        finalizers: meta.finalizers.clone(),
        deletion_timestamp: meta.deletion_timestamp.clone(),
        ..ObjectMeta::default()
    };
    // Metadata always serialises.
    if said == ObjectMeta::default() { None } else { serde_json::to_string(&said).ok() }
}

/// Reads a stored object back, with metadata.resourceVersion set.
///
/// # Errors
/// [`ApiError::Internal`] when it cannot be opened or decoded.
pub fn decode(object: &Versioned, sealer: &Sealer) -> Result<AnyObject, ApiError> {
    decode_as(kind_of(&object.key)?, object, sealer)
}

/// Like [`decode`], but converts a custom resource to the version of `kind`.
///
/// # Errors
/// Those of [`decode`].
pub fn decode_as(kind: Resource, object: &Versioned, sealer: &Sealer) -> Result<AnyObject, ApiError> {
    let json = sealer.open(object)?;
    let mut typed =
        AnyObject::decode(kind, &json).map_err(|e| ApiError::Internal(format!("{} in the store: {e}", object.key)))?;
    typed.meta_mut().resource_version = Some(object.revision.to_string());
    Ok(typed)
}

/// Label and field selectors of one call.
#[derive(Debug, Clone, Default)]
pub(crate) struct Selectors {
    labels: LabelSelector,
    fields: FieldSelector,
    /// What the caller's role adds: a field that must have a value.
    forced: Option<(&'static str, String)>,
    /// Only Pods that are bound to a node.
    bound: bool,
}

impl Selectors {
    /// Reads both texts; empty ones match everything.
    ///
    /// # Errors
    /// [`ApiError::BadRequest`] naming what cannot be read or is not supported by the kind.
    pub fn parse(kind: Resource, labels: &str, fields: &str) -> Result<Self, ApiError> {
        let bad = |e: trellis_model::selector::SelectorError| ApiError::BadRequest(e.to_string());
        let labels = LabelSelector::parse(labels).map_err(bad)?;
        let fields = FieldSelector::parse(fields).map_err(bad)?;
        fields.check(kind).map_err(bad)?;
        Ok(Self { labels, fields, forced: None, bound: false })
    }

    /// Also requires a field to have a value.
    pub fn force(&mut self, field: &'static str, value: String) {
        self.forced = Some((field, value));
    }

    /// Also leaves out Pods that no node has: they have no address, so the network has nothing
    /// to do for them, and there may be very many.
    pub(crate) fn only_bound(&mut self) {
        self.bound = true;
    }

    /// A value that the field must have, for the store's own filter.
    pub fn required(&self, field: &str) -> Option<&str> {
        match &self.forced {
            Some((forced, value)) if *forced == field => Some(value),
            _ => self.fields.required_value(field),
        }
    }

    /// The key and value of a label that every matching object has.
    pub(crate) fn required_label(&self) -> Option<(&str, &str)> {
        self.labels.requirements.iter().find_map(|requirement| match &requirement.op {
            Op::In(values) if values.len() == 1 => Some((requirement.key.as_str(), values[0].as_str())),
            _ => None,
        })
    }

    /// A field with its value by which the store finds all objects that can match, without looking
    /// at the others.
    pub(crate) fn looked_up(&self) -> Option<(&'static str, &str)> {
        let value = |f: &&'static str| self.required(f).filter(|v| !v.is_empty()).map(|v| (*f, v));
        INDEXED_FIELDS.iter().find_map(value)
    }

    /// Does every object match?
    pub fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything() && self.forced.is_none() && !self.bound
    }

    /// Does this version match?
    pub fn matches(&self, kind: Resource, object: &Versioned, sealer: &Sealer) -> bool {
        if self.is_everything() {
            return true;
        }
        let index = &object.object.index;
        if self.bound && index.field("spec.nodeName").is_none() {
            return false;
        }
        if !self.labels.is_everything() && !self.labels.matches(&index.labels) {
            return false;
        }
        let rest = OnceCell::new();
        let get = |field: &str| -> Option<&str> {
            match field {
                "metadata.name" => Some(object.key.name.as_str()),
                "metadata.namespace" => Some(object.key.namespace.as_str()),
                kept if kind.info().indexed_fields.contains(&kept) => index.field(kept),
                other => {
                    let all: &Vec<(&'static str, String)> =
                        rest.get_or_init(|| decode_as(kind, object, sealer).map(|o| o.fields()).unwrap_or_default());
                    all.iter().find(|(name, _)| *name == other).map(|(_, v)| v.as_str())
                }
            }
        };
        if let Some((field, value)) = &self.forced
            && get(field).unwrap_or_default() != value
        {
            return false;
        }
        self.fields.is_everything() || self.fields.matches(get)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use serde_json::json;

    use super::*;

    #[test]
    fn every_kind_can_take_its_revision() {
        let sealer = Sealer::new(trellis_proto::pki::Key::generate());
        for kind in Resource::ALL {
            let (mut object, _) = AnyObject::from_value(kind, &json!({"metadata": {"name": "x"}})).unwrap();
            object.set_defaults();
            let encoded = encode(&object, &sealer).unwrap();
            let served = trellis_store::splice_revision(&encoded.plain, encoded.stored.splice_at, 7);
            object.meta_mut().resource_version = Some("7".into());
            assert_eq!(AnyObject::decode(kind, &served).unwrap(), object);
        }
    }

    #[test]
    fn kinds_without_a_spec_are_written_with_all_their_fields_metadata_first() {
        let meta = json!({"labels": {"a": "b"}, "name": "x", "namespace": "default"});
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": meta,
            "binaryData": {"b": "AAE="}, "data": {"k": "v", "metadata": "\"{}"}, "immutable": true});
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": meta,
            "data": {"b": "AAE="}, "immutable": false, "stringData": {"k": "v"}, "type": "Opaque"});
        for (kind, value) in [(Resource::ConfigMap, map), (Resource::Secret, secret)] {
            let (object, unknown) = AnyObject::from_value(kind, &value).unwrap();
            assert!(unknown.is_empty());
            // Byte for byte what release 0.1 stored: the store compares bytes to detect a change.
            assert_eq!(String::from_utf8(object.encode_metadata_first()).unwrap(), value.to_string());
        }
    }
}
