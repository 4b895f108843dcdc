//! Refuses to give work to a node whose agent is outdated. The scheduler checks Pods that have no node yet.

use trellis_model::capabilities::is_outdated;
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_model::{AnyObject, Resource, Subresource};

use super::{Plugin, Request, stored};
use crate::error::ApiError;

pub(super) struct NodeRelease;

impl Plugin for NodeRelease {
    fn validate(&self, request: &Request<'_>, object: &AnyObject, _: &mut Vec<String>) -> Result<(), ApiError> {
        let AnyObject::Pod(pod) = object else { return Ok(()) };
        let changes_containers = matches!(request.subresource, Subresource::EphemeralContainers | Subresource::Resize);
        if request.old.is_some() && !changes_containers {
            return Ok(());
        }
        let Some(name) = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) else { return Ok(()) };
        if stored::<Node>(request.store, "", name)?.is_some_and(|node| is_outdated(&node)) {
            let why = format!("node {name} must be upgraded: its agent is of a release before 0.9.0");
            return Err(ApiError::forbidden(Resource::Pod, object.name(), why));
        }
        Ok(())
    }
}
