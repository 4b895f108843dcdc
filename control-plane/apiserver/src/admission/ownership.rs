//! Recording field ownership for typed objects, and hiding it from those who have no use for it.
//!
//! | Write | Recorded |
//! |---|---|
//! | Create or server-side apply, over REST or `ManagedWrites` | Always |
//! | Other writes of those two | If the object has `managedFields` |
//! | `Resources` | If the object has `managedFields`, except for the status |
//! | Controllers | If the object was applied server-side, except for the status |
//!
//! Objects that controllers or clients of `Resources` create therefore cost nothing until somebody applies them server-side.

use std::sync::LazyLock;

use bytes::Bytes;
use memchr::memmem::Finder;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, ObjectMeta};
use trellis_model::patch::{Manager, Ownership};
use trellis_model::schema::Schema;
use trellis_model::{AnyObject, Resource, Subresource as Part};

use super::written_part;
use crate::clock::now;

/// Calls `f` with the merge rules of a kind.
pub(crate) fn with_schema<T>(kind: Resource, f: impl FnOnce(Schema<'_>) -> T) -> T {
    if !kind.is_custom() {
        return f(Schema::builtin(kind));
    }
    let custom = kind.custom_schema();
    f(Schema::custom(custom.as_ref().map_or(&Value::Null, |custom| custom.openapi())))
}

/// The owners of an object's fields; none if its `managedFields` are malformed.
pub(crate) fn owners(object: &AnyObject) -> Ownership {
    object.meta().managed_fields.as_deref().and_then(Ownership::decode).unwrap_or_default()
}

/// Defaults a new object, and makes `manager` the owner of its fields, defaults included.
pub(crate) fn set_defaults_and_owner(object: &mut AnyObject, manager: &str) {
    let (kind, mut ownership) = (object.kind(), owners(object));
    object.meta_mut().managed_fields = None;
    let service = (kind == Resource::Service).then(|| object.to_value());
    object.set_defaults();
    let mut value = object.to_value();
    // Kubernetes chooses the IP families with the address, after it has recorded the owner.
    if let (Some(given), Some(Value::Object(spec))) = (service, value.get_mut("spec")) {
        spec.retain(|name, _| !matches!(&**name, "ipFamilies" | "ipFamilyPolicy") || !given["spec"][name].is_null());
    }
    if let Some(fields) = value.as_object_mut().filter(|_| kind.has(Part::Status)) {
        fields.shift_remove("status");
    }
    let manager = Manager { name: manager, api_version: kind.api_version(), subresource: "", now: now() };
    with_schema(kind, |schema| ownership.record_create(schema, &value, &manager));
    object.meta_mut().managed_fields = Some(ownership.encode()).filter(|entries| !entries.is_empty());
}

/// Sets the `managedFields` of `new` for an ordinary write to one part of `old`.
///
/// Entries that `new` already has replace the stored ones, unless they are malformed or the write is to a subresource.
/// An empty list or one empty entry removes them all.
pub(crate) fn record_update(old: &AnyObject, new: &mut AnyObject, part: Part, manager: &str) {
    let given = new.meta_mut().managed_fields.take().filter(|_| part == Part::Main);
    if given.as_deref().is_some_and(|given| given.is_empty() || given == [ManagedFieldsEntry::default()]) {
        new.meta_mut().managed_fields = Some(Vec::new());
        return;
    }
    let ownership = given.as_deref().and_then(Ownership::decode).unwrap_or_else(|| owners(old));
    if ownership.is_empty() {
        return;
    }
    let mut written = match part {
        Part::Main | Part::Scale => {
            let mut written = new.clone().with_status_of(old);
            written.prepare_update(old);
            written
        }
        other => written_part(old, new, other),
    };
    written.set_defaults();
    new.meta_mut().managed_fields = Some(updated(ownership, old, &written, part, manager));
}

/// Whether a manager has applied the object server-side.
pub(crate) fn is_applied(meta: &ObjectMeta) -> bool {
    meta.managed_fields.iter().flatten().any(|entry| entry.operation.as_deref() == Some("Apply"))
}

/// Gives `new`, which a controller wrote, the `managedFields` that follow from those of `old`.
pub(crate) fn record_controller_update(old: &AnyObject, new: &mut AnyObject) {
    new.meta_mut().managed_fields.clone_from(&old.meta().managed_fields);
    if is_applied(old.meta()) {
        let mut written = new.clone().with_status_of(old);
        written.meta_mut().resource_version.clone_from(&old.meta().resource_version);
        if written != *old {
            let entries = updated(owners(old), old, &written, Part::Main, Manager::CONTROLLERS);
            new.meta_mut().managed_fields = Some(entries).filter(|entries| !entries.is_empty());
        }
    }
}

fn updated(mut owners: Ownership, old: &AnyObject, new: &AnyObject, part: Part, name: &str) -> Vec<ManagedFieldsEntry> {
    let manager = Manager { name, api_version: old.api_version(), subresource: part.name(), now: now() };
    with_schema(old.kind(), |schema| {
        owners.record_update(schema, &old.to_canonical_value(), &new.to_canonical_value(), &manager)
    });
    owners.encode()
}

/// A stored object's JSON without `metadata.managedFields`. An object that has none is neither parsed nor copied.
pub fn without_managed_fields(json: Bytes) -> Bytes {
    const KEY: &[u8] = b"\"managedFields\":";
    static FINDER: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(KEY));
    #[derive(Deserialize)]
    struct Object<'a> {
        #[serde(borrow)]
        metadata: Metadata<'a>,
    }
    #[derive(Deserialize)]
    struct Metadata<'a> {
        #[serde(borrow, rename = "managedFields")]
        managed_fields: &'a RawValue,
    }
    let without = || {
        FINDER.find(&json)?;
        let entries = serde_json::from_slice::<Object<'_>>(&json).ok()?.metadata.managed_fields.get();
        let start = entries.as_ptr().addr() - json.as_ptr().addr();
        // Stored JSON is compact, and `name` follows `managedFields`.
        let (before, after) = (json[..start].strip_suffix(KEY)?, json[start + entries.len()..].strip_prefix(b",")?);
        Some(Bytes::from([before, after].concat()))
    };
    without().unwrap_or(json)
}
