//! The resource registry: which kinds the API serves, and the rules of each.
//!
//! A kind is one [`Strategy`] in `kinds/<group>/<kind>.rs` and one line in `kinds/mod.rs`. That line generates its
//! variants of [`Resource`] and [`AnyObject`], through which all generic code reaches the strategy. Kinds that a
//! CustomResourceDefinition adds at run time share one more variant, see [`CustomKind`].

mod custom;
mod info;
mod lookup;
mod object;
pub(crate) mod registry;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::field::FieldError;

pub use crate::kinds::{AnyObject, Resource};
pub use custom::{CustomInfo, CustomKind, CustomKinds, CustomObject, CustomSchema, ScalePaths, is_custom_group};
pub use info::{Column, NameRule, ResourceInfo, Scope, Subresource};
pub use lookup::{UnknownKind, missing_feature};
pub use object::ObjectError;

/// The Rust type of a served kind. The registry implements it.
pub trait Typed: Clone + PartialEq + Serialize + DeserializeOwned + Into<AnyObject> + Send + Sync + 'static {
    /// The kind.
    const RESOURCE: Resource;
    /// Its metadata.
    fn meta(&self) -> &ObjectMeta;
    /// Its metadata, for changing.
    fn meta_mut(&mut self) -> &mut ObjectMeta;
    /// The object, if it is of this kind.
    fn from_any(object: &AnyObject) -> Option<&Self>;

    /// Like [`Typed::from_any`], by value.
    fn from_owned(object: AnyObject) -> Option<Self> {
        Self::from_any(&object).cloned()
    }

    /// Decodes stored JSON through [`AnyObject::decode`]. Prefer it to `serde_json`, which would compile the kind's
    /// decoder again in the calling crate.
    fn from_json(json: &[u8]) -> Result<Self, ObjectError> {
        Self::from_owned(AnyObject::decode(Self::RESOURCE, json)?).ok_or(ObjectError::NoKind("kind"))
    }

    /// Like [`Typed::from_json`], through [`AnyObject::from_value`].
    fn from_manifest(manifest: &Value) -> Result<Self, ObjectError> {
        Self::from_owned(AnyObject::from_value(Self::RESOURCE, manifest)?.0).ok_or(ObjectError::NoKind("kind"))
    }
}

/// Everything that is special about one kind.
///
/// | Request | Calls, in order |
/// |---|---|
/// | create | `set_defaults`, `prepare_create`, `validate`, `validate_create` |
/// | update | `copy_status` from the old object, `prepare_update`, `set_defaults`, `validate`, `validate_update` |
/// | status update | `copy_status` into the old object, `set_defaults`, `validate`, `validate_update` |
///
/// Admission plugins run before validation. A method has a default only where leaving it out does no harm.
pub trait Strategy: Typed {
    /// Names, scope, subresources and table columns.
    const INFO: ResourceInfo;

    /// Rewrites a manifest of another accepted API version to the stored version. Leaves any other as it is.
    fn convert(_manifest: &mut Value) {}

    /// Fills in what the manifest left out. Must be idempotent.
    fn set_defaults(&mut self) {}

    /// Replaces what a client may not set on a new object, usually the status.
    fn prepare_create(&mut self) {}

    /// Carries server-owned fields over from the stored object.
    fn prepare_update(&mut self, _old: &Self) {}

    /// Replaces the status with that of `from`. Required for a kind with a status subresource.
    fn copy_status(&mut self, _from: &Self) {}

    /// Whether the change from `old` increments `metadata.generation`.
    fn spec_changed(&self, _old: &Self) -> bool {
        false
    }

    /// Rules for every version of the object, except those for metadata.
    fn validate(&self, out: &mut Vec<FieldError>);

    /// Additional rules for a new object.
    fn validate_create(&self, _out: &mut Vec<FieldError>) {}

    /// Rules for a change, such as immutable fields.
    fn validate_update(&self, _old: &Self, _out: &mut Vec<FieldError>) {}

    /// Takes from `from` the fields that a subresource other than the status changes.
    fn copy_subresource(&mut self, _from: &Self, _subresource: Subresource) {}

    /// Rules for a change through such a subresource, in place of [`Strategy::validate_update`].
    fn validate_subresource(&self, _old: &Self, _subresource: Subresource, _out: &mut Vec<FieldError>) {}

    /// Warnings about a manifest or merge patch as written. The Pod spec at
    /// [`ResourceInfo::pod_spec_path`] is checked for every kind.
    fn warnings(_manifest: &Value, _out: &mut Vec<String>) {}

    /// Values of [`ResourceInfo::selectable_fields`].
    fn fields(&self) -> Vec<(&'static str, String)> {
        Vec::new()
    }

    /// One cell for each of [`ResourceInfo::columns`].
    fn row(&self, now: Timestamp) -> Vec<String>;
}

#[cfg(test)]
mod tests;
