//! Reserves the annotation of a replacement Pod for the ReplicaSet and StatefulSet controllers. Such a Pod may start
//! without its registry's answer, which would let any Pod get around the pull policy `Always`.

use trellis_model::AnyObject;
use trellis_model::node_loss::{self, REPLACES};

use super::{Plugin, Request};
use crate::auth::Caller;
use crate::error::ApiError;

pub(super) struct Replacements;

impl Plugin for Replacements {
    fn mutate(&self, request: &Request<'_>, object: &mut AnyObject) -> Result<(), ApiError> {
        let AnyObject::Pod(pod) = object else { return Ok(()) };
        let Some(original) = node_loss::replaces(&pod.metadata) else { return Ok(()) };
        let is_genuine = match request.old {
            Some(old) => node_loss::replaces(old.meta()) == Some(original),
            // The other controllers copy their templates' annotations.
            None => {
                let owner = pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
                matches!(request.caller, Caller::System(_))
                    && owner.is_some_and(|owner| {
                        matches!(&*owner.kind, "ReplicaSet" | "ReplicationController" | "StatefulSet")
                    })
            }
        };
        if let Some(annotations) = pod.metadata.annotations.as_mut().filter(|_| !is_genuine) {
            annotations.remove(REPLACES);
        }
        Ok(())
    }
}
