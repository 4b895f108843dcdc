//! Puts the `nodePath` of a new StorageClass into effect. Earlier releases ignored the parameter, and their classes
//! keep working on nodes that lack the path.

use trellis_model::AnyObject;
use trellis_model::storage::node_path::{self, ANNOTATION};

use super::{Plugin, Request};
use crate::error::ApiError;

pub(super) struct NodePaths;

impl Plugin for NodePaths {
    fn mutate(&self, request: &Request<'_>, object: &mut AnyObject) -> Result<(), ApiError> {
        let AnyObject::StorageClass(class) = object else { return Ok(()) };
        let is_ignored =
            matches!(request.old, Some(AnyObject::StorageClass(old)) if node_path::of_class(old).is_none());
        let path = node_path::requested_by(class).filter(|_| !is_ignored).map(str::to_owned);
        if let Some(path) = path {
            class.metadata.annotations.get_or_insert_default().insert(ANNOTATION.to_owned(), path);
        } else if let Some(annotations) = &mut class.metadata.annotations {
            annotations.remove(ANNOTATION);
        }
        Ok(())
    }

    fn validate(&self, _: &Request<'_>, object: &AnyObject, warnings: &mut Vec<String>) -> Result<(), ApiError> {
        let AnyObject::StorageClass(class) = object else { return Ok(()) };
        if node_path::requested_by(class).is_some() && node_path::of_class(class).is_none() {
            warnings
                .push("parameters.nodePath: ignored in a class from an earlier release; create the class again".into());
        }
        Ok(())
    }
}
