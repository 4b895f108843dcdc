//! Claim templates from before `dataSource` and `dataSourceRef` were validated.
//!
//! No client can store such a template now, so its age needs no check. The fields stay in what controllers create from
//! it: without them, a claim would get an empty volume.

use trellis_model::{AnyObject, FieldError, Resource};

use crate::auth::Caller;

/// Whether an invalid object is a controller's copy of such a template, with no other problem.
pub(super) fn is_template_copy(caller: &Caller, object: &AnyObject) -> bool {
    matches!(caller, Caller::System(_))
        && object.validate_create().iter().all(|problem| is_in_source(object.kind(), problem))
}

fn is_in_source(kind: Resource, problem: &FieldError) -> bool {
    let below_spec = match kind {
        Resource::PersistentVolumeClaim => problem.field.strip_prefix("spec"),
        Resource::Pod | Resource::ReplicaSet | Resource::Job => {
            problem.field.split_once("].ephemeral.volumeClaimTemplate.spec").map(|(_, rest)| rest)
        }
        _ => None,
    };
    match below_spec {
        // A conflict between the two fields is reported on the spec.
        Some("") => problem.reason == "FieldValueInvalid",
        Some(path) => path.starts_with(".dataSource"),
        None => false,
    }
}
