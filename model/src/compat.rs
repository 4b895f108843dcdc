//! The API of release 0.1, as a thin layer over the registry. Its `Kind` and `Object` are exhaustive enums, so they
//! cannot gain kinds; new code uses [`Resource`] and [`AnyObject`].

pub mod kind;
pub mod object;

use std::sync::LazyLock;

use k8s_openapi::api::core::v1::{NamespaceStatus, PodStatus};

use crate::field::FieldError;
use crate::resource::{AnyObject, Resource};
use crate::resources;
use kind::Kind;
pub use object::Object;

/// See [`AnyObject::set_defaults`].
pub fn apply_defaults(object: &mut Object) {
    object.strategy_mut().set_defaults();
}

/// Replaces the status that a client sent with that of a new object. Nodes keep theirs: agents register with it.
pub fn initial_status(object: &mut Object) {
    match object {
        Object::Namespace(o) => {
            o.status = Some(NamespaceStatus { phase: Some("Active".to_owned()), ..Default::default() });
        }
        Object::Pod(o) => {
            let qos = o.spec.as_ref().map(|s| resources::qos_class(s).to_owned());
            o.status = Some(PodStatus { phase: Some("Pending".to_owned()), qos_class: qos, ..Default::default() });
        }
        Object::ReplicaSet(o) => o.status = Some(Default::default()),
        Object::Deployment(o) => o.status = Some(Default::default()),
        _ => {}
    }
}

/// See [`AnyObject::validate_create`].
pub fn validate_create(object: &Object) -> Vec<FieldError> {
    AnyObject::from(object.clone()).validate_create()
}

/// See [`AnyObject::validate_update`].
pub fn validate_update(old: &Object, new: &Object) -> Vec<FieldError> {
    AnyObject::from(new.clone()).validate_update(&old.clone().into())
}

/// See [`Resource::selectable_fields`].
pub fn supported_fields(kind: Kind) -> &'static [&'static str] {
    static FIELDS: LazyLock<Vec<Vec<&str>>> =
        LazyLock::new(|| Resource::ALL.iter().map(|r| r.selectable_fields().collect()).collect());
    let position = Resource::ALL.iter().position(|resource| *resource == Resource::from(kind));
    position.map_or(&[], |position| &FIELDS[position])
}

/// See [`AnyObject::fields`].
pub fn fields_of(object: &Object) -> Vec<(&'static str, String)> {
    AnyObject::from(object.clone()).fields()
}
