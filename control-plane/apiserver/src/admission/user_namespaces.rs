//! Refuses a Pod with `hostUsers: false` that names a node without user namespaces. The scheduler checks Pods that
//! have no node yet.

use trellis_model::capabilities::{Capabilities, Capability};
use trellis_model::k8s_openapi::api::core::v1::{Node, Pod};
use trellis_model::pod_security::relies_on_user_namespace;
use trellis_model::{AnyObject, Resource};

use super::{Plugin, Request, stored};
use crate::error::ApiError;

pub(super) struct UserNamespaces;

impl Plugin for UserNamespaces {
    fn validate(&self, request: &Request<'_>, object: &AnyObject, _: &mut Vec<String>) -> Result<(), ApiError> {
        let (None, AnyObject::Pod(pod)) = (request.old, object) else { return Ok(()) };
        let spec = pod.spec.as_ref().filter(|spec| spec.host_users == Some(false));
        let Some(name) = spec.and_then(|spec| spec.node_name.as_deref()) else { return Ok(()) };
        let node = stored::<Node>(request.store, "", name)?;
        if node.is_some_and(|node| !Capabilities::of_node(&node).contains(Capability::UserNamespaces)) {
            let why = format!(
                "node {name} does not support user namespaces: hostUsers: false needs Linux 6.3, and \
                 the node agent logs any other cause"
            );
            return Err(ApiError::forbidden(Resource::Pod, object.name(), why));
        }
        Ok(())
    }
}

/// The `restricted` level allows root in a user namespace. Refuses a Pod that could use that without having one.
pub(super) fn check_restricted(request: &Request<'_>, object: &AnyObject) -> Result<(), ApiError> {
    let relies = |object: &AnyObject| {
        object.downcast_ref::<Pod>().and_then(|pod| pod.spec.as_ref()).is_some_and(relies_on_user_namespace)
    };
    // Its node may have started it with the node's IDs.
    let is_added = relies(object) && request.old.is_some_and(|old| !relies(old));
    if !is_added {
        return Ok(());
    }
    let why = "violates PodSecurity \"restricted\": containers must set runAsNonRoot=true and not runAsUser=0 when \
               they are added to a non-root Pod";
    Err(ApiError::forbidden(Resource::Pod, object.name(), why.to_owned()))
}
