//! Puts the `nodePath` of a new StorageClass into effect. Earlier releases ignored the parameter, and their classes
//! keep working on nodes that lack the path.

use trellis_model::AnyObject;
use trellis_model::storage::node_path::{self, ANNOTATION, FEATURE_LEVEL};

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

    fn validate(&self, request: &Request<'_>, object: &AnyObject, warnings: &mut Vec<String>) -> Result<(), ApiError> {
        let path = match object {
            AnyObject::StorageClass(class) if node_path::requested_by(class).is_some() => node_path::of_class(class),
            AnyObject::PersistentVolume(volume) => node_path::of_volume(volume),
            _ => return Ok(()),
        };
        if path.is_none() && matches!(object, AnyObject::StorageClass(_)) {
            warnings
                .push("parameters.nodePath: ignored in a class from an earlier release; create the class again".into());
        }
        let level = request.store.feature_level();
        if path.is_some() && request.old.is_none() && level < FEATURE_LEVEL {
            return Err(ApiError::BadRequest(format!(
                "nodePath needs feature level {FEATURE_LEVEL}, but the cluster is at level {level}: upgrade every \
                 control-plane member"
            )));
        }
        Ok(())
    }
}
