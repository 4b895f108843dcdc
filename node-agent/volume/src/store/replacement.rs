//! The data that a restore has staged for a volume. Unlike other staged data, it outlasts the agent.
//!
//! | In `.restores/NAME` | Holds |
//! |---|---|
//! | `record` | the [`Owner`] |
//! | `data` or `image` | the new contents, until the swap |
//! | `held` | marks a volume on which nothing may start |
//! | `old`, `old-image` | the previous contents, from the swap on |
//! | `trash-ID` | a pending entry of the [trash](super::trash) |
//!
//! The directory appears and disappears in one rename. A swap moves the old contents out and then the new ones in, so
//! the files alone tell how far it got.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use trellis_proto::file;

use super::{Location, Store, StoreError, create_marker, entries, exists, io_error, sync_parents};

pub(super) const DIRECTORY: &str = ".restores";
const RECORD: &str = "record";
const HELD: &str = "held";
pub(super) const NEW_DIRECTORY: &str = "data";
pub(super) const NEW_IMAGE: &str = "image";
pub(super) const OLD_DIRECTORY: &str = "old";
pub(super) const OLD_IMAGE: &str = "old-image";
const VERSION: u32 = 1;

/// The restore and the PersistentVolume that data was staged for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    version: u32,
    pub restore_id: String,
    pub volume: String,
}

impl Owner {
    pub fn new(restore_id: &str, volume: &str) -> Self {
        Self { version: VERSION, restore_id: restore_id.to_owned(), volume: volume.to_owned() }
    }

    pub(super) fn write_to(&self, directory: &Path) -> Result<(), StoreError> {
        let record = directory.join(RECORD);
        file::write(&record, self).map_err(io::Error::other).map_err(io_error("write", &record))
    }
}

/// Callers serialize their use of it with the volume's transfer lock.
#[derive(Debug)]
pub(crate) struct Replacement {
    pub owner: Owner,
    pub target: Location,
    pub(super) directory: PathBuf,
}

impl Store {
    pub(crate) fn replacements(&self) -> Result<Vec<Replacement>, StoreError> {
        let mut found = Vec::new();
        for disk in self.disks() {
            for directory in entries(&disk.root.join(DIRECTORY))? {
                found.extend(disk.at(&disk.root.join(directory.file_name().unwrap_or_default())).replacement()?);
            }
        }
        Ok(found)
    }
}

impl Location {
    pub(crate) fn replacement(&self) -> Result<Option<Replacement>, StoreError> {
        let directory = self.replacement_directory()?;
        let owner = file::read(&directory.join(RECORD), VERSION).map_err(io::Error::other);
        let owner = owner.map_err(io_error("read", &directory))?;
        Ok(owner.map(|owner| Replacement { owner, target: self.clone(), directory }))
    }

    pub(crate) fn is_held(&self) -> bool {
        self.replacement_directory().is_ok_and(|directory| directory.join(HELD).exists())
    }

    pub(super) fn replacement_directory(&self) -> Result<PathBuf, StoreError> {
        Ok(self.store.root.join(DIRECTORY).join(self.managed_name()?))
    }
}

impl Replacement {
    pub fn hold(&self) -> Result<(), StoreError> {
        let marker = self.directory.join(HELD);
        create_marker(&marker)?;
        sync_parents(&marker)
    }

    pub(crate) fn is_swapped(&self) -> bool {
        !self.has(NEW_DIRECTORY) && !self.has(NEW_IMAGE)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        exists(&self.directory.join(name))
    }
}
