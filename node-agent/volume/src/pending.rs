//! Remembers which of the node's volumes await their restore, so that they stay closed without the control plane.
//!
//! The volume watch keeps one empty file for each. It may lag, so an answer from the control plane overrides it.

use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::PersistentVolume;

use super::store::{Store, StoreError, create_marker, create_parent, remove_record, sync_parents};

const DIRECTORY: &str = "volume-restores";

/// Blocks.
pub(super) fn set(store: &Store, volume: &PersistentVolume, is_pending: bool) -> Result<(), StoreError> {
    let Some(marker) = store.locate(volume).ok().and_then(|location| marker(store, location.path())) else {
        return Ok(());
    };
    set_marker(&marker, is_pending)
}

/// Durably creates or removes an empty file.
pub(super) fn set_marker(marker: &Path, is_set: bool) -> Result<(), StoreError> {
    if marker.exists() == is_set {
        return Ok(());
    }
    if is_set {
        create_parent(marker)?;
        create_marker(marker)?;
    } else {
        remove_record(marker)?;
    }
    sync_parents(marker)
}

/// Whether the volume that holds `path` was last seen awaiting its restore.
pub(super) fn is_set(store: &Store, path: &Path) -> bool {
    marker(store, path).is_some_and(|marker| marker.exists())
}

fn marker(store: &Store, path: &Path) -> Option<PathBuf> {
    Some(store.sibling(DIRECTORY).join(store.containing(path)?.path().file_name()?))
}
