//! Refuses an ephemeral container that the Pod's node would ignore. The scheduler checks Pods that have no node yet.

use trellis_model::capabilities::{Capabilities, Capability};
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_model::{AnyObject, Resource, Subresource};

use super::{Plugin, Request, stored};
use crate::error::ApiError;

pub(super) struct EphemeralContainers;

impl Plugin for EphemeralContainers {
    fn validate(&self, request: &Request<'_>, object: &AnyObject, _: &mut Vec<String>) -> Result<(), ApiError> {
        let (Subresource::EphemeralContainers, AnyObject::Pod(pod)) = (request.subresource, object) else {
            return Ok(());
        };
        let Some(name) = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) else { return Ok(()) };
        let node = stored::<Node>(request.store, "", name)?;
        if node.is_some_and(|node| !Capabilities::of_node(&node).contains(Capability::EphemeralContainers)) {
            let why = format!("node {name} must be upgraded to support ephemeral containers");
            return Err(ApiError::forbidden(Resource::Pod, object.name(), why));
        }
        Ok(())
    }
}
