//! Marks a copy from another node until the volume is assigned to this one. After a restore, that tells the target of
//! a finished move from that of a cancelled one. Every call blocks.

use std::path::PathBuf;

use k8s_openapi::api::core::v1::PersistentVolume;

use super::pending::set_marker;
use super::store::{Store, StoreError};

const DIRECTORY: &str = "volume-arrivals";

pub(crate) fn set_unconfirmed(store: &Store, volume: &PersistentVolume, value: bool) -> Result<(), StoreError> {
    set_marker(&marker(store, volume), value)
}

pub(crate) fn is_unconfirmed(store: &Store, volume: &PersistentVolume) -> bool {
    marker(store, volume).exists()
}

fn marker(store: &Store, volume: &PersistentVolume) -> PathBuf {
    store.sibling(DIRECTORY).join(volume.metadata.name.as_deref().unwrap_or_default())
}
