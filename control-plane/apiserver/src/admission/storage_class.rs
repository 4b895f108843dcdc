//! Gives a new claim the default StorageClass, lets a claim grow only if its class allows it, and refuses a new
//! volume for a directory that is being deleted.

use trellis_model::k8s_openapi::api::core::v1::PersistentVolume;
use trellis_model::k8s_openapi::api::storage::v1::StorageClass;
use trellis_model::{AnyObject, storage};

use super::{Plugin, Request, stored, stored_in};
use crate::error::ApiError;
use crate::queries::default_class;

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
        if let (AnyObject::PersistentVolume(volume), None) = (object, request.old) {
            return refuse_deleted_directory(request, volume);
        }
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

fn refuse_deleted_directory(request: &Request<'_>, volume: &PersistentVolume) -> Result<(), ApiError> {
    let Some(directory) = storage::directory_name(volume) else { return Ok(()) };
    // The provisioner's own volumes have a new directory, and are spared the scan.
    if storage::claim_uid(volume).is_some_and(|uid| directory == format!("pvc-{uid}"))
        && storage::has_own_directory(volume)
    {
        return Ok(());
    }
    for (_, other) in stored_in::<PersistentVolume>(request.store, "")? {
        if storage::deletion::has_begun(&other)
            && storage::awaits_deletion(&other)
            && storage::share_directory(volume, &other)
        {
            let owner = other.metadata.name.unwrap_or_default();
            let why = format!("its directory is being deleted as the data of the released volume {owner:?}");
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            return Err(ApiError::forbidden(trellis_model::Resource::PersistentVolume, name, why));
        }
    }
    Ok(())
}
