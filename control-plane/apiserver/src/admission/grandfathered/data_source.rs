//! Claim templates from before `dataSource` and `dataSourceRef` were validated.
//!
//! No client can store such a template now, so its age needs no check. The fields stay in what controllers create from
//! it: without them, a claim would get an empty volume.

use trellis_model::{FieldError, Resource};

/// Whether a problem of an object that a controller creates is in a claim's source.
pub(super) fn excuses(kind: Resource, problem: &FieldError) -> bool {
    let below_spec = match kind {
        Resource::PersistentVolumeClaim => problem.field.strip_prefix("spec"),
        Resource::Pod | Resource::ReplicaSet | Resource::Job => {
            problem.field.split_once("].ephemeral.volumeClaimTemplate.spec").map(|(_, rest)| rest)
        }
        _ => None,
    };
    match below_spec {
        // A conflict between the two fields is reported on the spec.
        Some("") => problem.message.contains("dataSourceRef"),
        Some(path) => path.starts_with(".dataSource"),
        None => false,
    }
}
