//! Gives a new claim the default StorageClass, and lets a claim grow only if its class allows it.

use trellis_model::k8s_openapi::api::storage::v1::StorageClass;
use trellis_model::{AnyObject, storage};

use super::{Plugin, Request, stored, stored_in};
use crate::api::ops::ApiError;
use crate::storage::default_class;

pub(super) struct StorageClasses;

impl Plugin for StorageClasses {
    fn mutate(&self, request: &Request<'_>, object: &mut AnyObject) -> Result<(), ApiError> {
        let (AnyObject::PersistentVolumeClaim(claim), None) = (object, request.old) else { return Ok(()) };
        if storage::claim_class(claim).is_none() {
            let classes = stored_in::<StorageClass>(request.store, "")?;
            claim.spec.get_or_insert_default().storage_class_name =
                default_class(classes.iter().map(|(_, class)| class));
        }
        Ok(())
    }

    fn validate(&self, request: &Request<'_>, object: &AnyObject, _: &mut Vec<String>) -> Result<(), ApiError> {
        let (AnyObject::PersistentVolumeClaim(claim), Some(AnyObject::PersistentVolumeClaim(old))) =
            (object, request.old)
        else {
            return Ok(());
        };
        if storage::requested(claim) <= storage::requested(old) {
            return Ok(());
        }
        let class = stored::<StorageClass>(request.store, "", storage::claim_class(claim).unwrap_or_default())?;
        if class.is_some_and(|class| class.allow_volume_expansion == Some(true)) {
            return Ok(());
        }
        let why = "a claim can only be resized if its StorageClass has allowVolumeExpansion: true";
        Err(ApiError::forbidden(object.kind(), object.name(), why))
    }
}
