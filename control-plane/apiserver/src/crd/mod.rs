//! Custom resources: from stored CustomResourceDefinitions to kinds that the API serves.
//!
//! | Module | Job |
//! |---|---|
//! | `catalog` | Which custom kinds this member serves |
//! | `version` | One version of a definition: its names, columns and lazily compiled schema |
//! | `scale` | The replicas and selector of a stored custom resource |
//! | `schema` | Structural schemas: checks, pruning, defaults, validation and CEL rules |
//!
//! The controller in `controllers/crd.rs` accepts names and deletes the resources of a deleted definition.

mod catalog;
mod scale;
mod schema;
mod version;

pub use catalog::{Catalog, Definition, version_priority};
pub use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
pub use scale::{CustomScale, ScaleError};

/// Every problem in the versions of a definition that replaces `old`. The work is done on another thread.
pub(crate) async fn check_change(
    crd: &CustomResourceDefinition,
    old: Option<&CustomResourceDefinition>,
) -> Vec<trellis_model::FieldError> {
    let change = version::SpecChange::new(crd, old);
    crate::background::run(move || change.check()).await
}

/// Whether the definition's names were accepted, so that its kind is served.
pub fn is_established(crd: &CustomResourceDefinition) -> bool {
    trellis_model::conditions::is_true(crd.status.as_ref().and_then(|status| status.conditions.as_ref()), "Established")
}
