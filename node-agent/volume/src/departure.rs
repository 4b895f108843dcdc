//! Remembers where this node sent a volume, or where the volume was when this node deleted its copy. It also
//! remembers takeovers, on behalf of the lost node.
//!
//! A restored PersistentVolume can name this node again, and may even say that it was never used. Every call blocks.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::PersistentVolume;
use serde::{Deserialize, Serialize};
use trellis_model::storage;
use trellis_model::volume_move::Move;
use trellis_proto::api::Takeover;
use trellis_proto::file::{self, FileError};

use super::store::{Store, remove_record};

const DIRECTORY: &str = "volume-departures";
const TAKEOVERS: &str = "volume-takeovers";
const VERSION: u32 = 1;
/// The node does not learn when a volume elsewhere is deleted, so it drops the oldest records.
const MAX_RECORDS: usize = 4096;

#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    uid: Option<String>,
    node: String,
    /// Of a takeover, or of the attempt of a move that has read the data; otherwise 0.
    #[serde(default)]
    revision: u64,
}

/// Records the node that the volume belongs to.
pub(crate) fn record(store: &Store, volume: &PersistentVolume) -> Result<(), FileError> {
    storage::provisioned_on(volume).map_or(Ok(()), |node| write(store, volume, node, 0))
}

/// Records the target of a move before the data leaves, because this node may be down when the move ends.
pub(crate) fn record_target(store: &Store, volume: &PersistentVolume) -> Result<(), FileError> {
    let revision = volume.metadata.resource_version.as_deref().and_then(|text| text.parse().ok());
    match Move::of(volume) {
        Some(state) if has_data(store, volume) => write(store, volume, &state.to, revision.unwrap_or(0)),
        _ => Ok(()),
    }
}

/// For a volume that the control plane shows on this node.
pub(crate) fn forget_cancelled_move(store: &Store, volume: &PersistentVolume) {
    if Move::of(volume).is_none() && has_data(store, volume) {
        forget(store, volume);
    }
}

fn has_data(store: &Store, volume: &PersistentVolume) -> bool {
    store.locate(volume).is_ok_and(|location| location.exists())
}

fn write(store: &Store, volume: &PersistentVolume, node: &str, revision: u64) -> Result<(), FileError> {
    write_in(&store.sibling(DIRECTORY), volume, node, revision)
}

fn write_in(directory: &Path, volume: &PersistentVolume, node: &str, revision: u64) -> Result<(), FileError> {
    fs::create_dir_all(directory).map_err(FileError::io(directory))?;
    let records: Vec<_> = fs::read_dir(directory).map_err(FileError::io(directory))?.flatten().collect();
    if records.len() >= MAX_RECORDS
        && let Some(oldest) = records.iter().min_by_key(|entry| entry.metadata().and_then(|m| m.modified()).ok())
    {
        remove_record(&oldest.path()).map_err(io::Error::other).map_err(FileError::io(directory))?;
    }
    let record = Record { version: VERSION, uid: volume.metadata.uid.clone(), node: node.into(), revision };
    file::write(&path(directory, volume), &record)
}

/// For a volume whose data is on this node again.
pub(crate) fn forget(store: &Store, volume: &PersistentVolume) {
    // A leftover record only makes a restore wait for the node that it names.
    let _ = remove_record(&path(&store.sibling(DIRECTORY), volume));
}

/// The node that the volume went to, unless its data is here.
pub(crate) fn destination(store: &Store, volume: &PersistentVolume) -> Result<Option<String>, FileError> {
    if has_data(store, volume) { Ok(None) } else { recorded(store, volume) }
}

/// The node that the volume went to, or may have gone to.
pub(crate) fn recorded(store: &Store, volume: &PersistentVolume) -> Result<Option<String>, FileError> {
    Ok(read_in(&store.sibling(DIRECTORY), volume)?.map(|record| record.node))
}

/// The revision of the last attempt to move this node's data to the volume's present node. It may have failed.
pub(crate) fn sent_at(store: &Store, volume: &PersistentVolume) -> Result<Option<u64>, FileError> {
    let Some(record) = read_in(&store.sibling(DIRECTORY), volume)? else { return Ok(None) };
    let is_to_present_node = storage::provisioned_on(volume) == Some(&record.node);
    Ok((is_to_present_node && record.revision > 0).then_some(record.revision))
}

pub(crate) fn record_takeover(store: &Store, volume: &PersistentVolume, takeover: &Takeover) -> Result<(), FileError> {
    write_in(&store.sibling(TAKEOVERS), volume, &takeover.node, takeover.revision)
}

pub(crate) fn takeover(store: &Store, volume: &PersistentVolume) -> Result<Option<Takeover>, FileError> {
    Ok(read_in(&store.sibling(TAKEOVERS), volume)?.map(|Record { node, revision, .. }| Takeover { node, revision }))
}

fn read_in(directory: &Path, volume: &PersistentVolume) -> Result<Option<Record>, FileError> {
    let record = file::read::<Record>(&path(directory, volume), VERSION)?;
    Ok(record.filter(|record| record.uid == volume.metadata.uid))
}

fn path(directory: &Path, volume: &PersistentVolume) -> PathBuf {
    directory.join(volume.metadata.name.as_deref().unwrap_or_default())
}
