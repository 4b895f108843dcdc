//! Refuses an in-place resize that the Pod's node has no room for.

use trellis_model::k8s_openapi::api::core::v1::{Node, Pod};
use trellis_model::pod_resources::effective_spec;
use trellis_model::resources::{Amounts, is_finished, node_allocatable, pod_requests};
use trellis_model::{AnyObject, Quantity, Resource, Subresource};

use super::{Plugin, Request, parse, stored};
use crate::error::ApiError;

pub(super) struct Resize;

fn requests(pod: &Pod) -> Amounts {
    effective_spec(pod).as_deref().filter(|_| !is_finished(pod)).map(pod_requests).unwrap_or_default()
}

impl Plugin for Resize {
    fn validate(&self, request: &Request<'_>, object: &AnyObject, _: &mut Vec<String>) -> Result<(), ApiError> {
        let (AnyObject::Pod(pod), Some(AnyObject::Pod(old)), Subresource::Resize) =
            (object, request.old, request.subresource)
        else {
            return Ok(());
        };
        let name = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).unwrap_or_default();
        let Some(node) = stored::<Node>(request.store, "", name)? else { return Ok(()) };
        let refuse = |why: String| Err(ApiError::forbidden(Resource::Pod, object.name(), why));
        let mut taken = Amounts::default();
        for other in request.store.by_field((Resource::Pod.group(), Resource::Pod.name()), "spec.nodeName", name) {
            taken.add(&requests(&parse(&other.object.json)?));
        }
        let (has, before, after) = (node_allocatable(&node), requests(old), requests(pod));
        let cpu = [&has, &taken, &before, &after].map(|amounts| Quantity::from_milli(amounts.cpu_milli));
        let memory = [&has, &taken, &before, &after].map(|amounts| Quantity::from_bytes(amounts.memory_bytes));
        for (resource, [has, taken, before, after]) in [("cpu", cpu), ("memory", memory)] {
            let room = has.minus(taken) + before;
            if after > before && after > room {
                return refuse(format!(
                    "node {name} has room for a {resource} request of {room}, but the Pod requests {after}"
                ));
            }
        }
        Ok(())
    }
}
