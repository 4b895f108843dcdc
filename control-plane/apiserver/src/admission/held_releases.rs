//! Refuses `helm upgrade` in a copy of a Namespace, where the chart would tie the copy to the original again.
//!
//! Helm creates the record of a new revision before it runs a hook or changes an object, so refusing that stops all of it.

use trellis_model::AnyObject;
use trellis_model::k8s_openapi::api::core::v1::Namespace;

use super::{Plugin, Request, stored};
use crate::error::ApiError;

/// With a release's name appended, the annotation of a Namespace that holds its upgrades.
pub const HELD_RELEASE_PREFIX: &str = "held-release.trellis.dev/";

pub(super) struct HeldReleases;

impl Plugin for HeldReleases {
    fn validate(&self, request: &Request<'_>, object: &AnyObject, _: &mut Vec<String>) -> Result<(), ApiError> {
        let (AnyObject::Secret(_) | AnyObject::ConfigMap(_), None) = (object, request.old) else { return Ok(()) };
        let label = |name: &str| object.meta().labels.as_ref()?.get(name).map(String::as_str);
        let (Some("helm"), Some("pending-upgrade" | "pending-install"), Some(release)) =
            (label("owner"), label("status"), label("name"))
        else {
            return Ok(());
        };
        let name = object.meta().namespace.as_deref().unwrap_or_default();
        let Some(namespace) = stored::<Namespace>(request.store, "", name)? else { return Ok(()) };
        let hold = format!("{HELD_RELEASE_PREFIX}{release}");
        if !namespace.metadata.annotations.is_some_and(|all| all.contains_key(&hold)) {
            return Ok(());
        }
        let why = format!(
            "Namespace {name} is a copy, and the chart could bring back the original's host paths, hosts or hooks, or \
             resume the copy's suspended CronJobs; the restore's plan named which. Give \
             the copy values of its own, check them with `helm template`, and then run \
             `trellis annotate namespace {name} {hold}-`"
        );
        Err(ApiError::Forbidden { what: format!("a new revision of Helm release {release}"), why })
    }
}
