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

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use trellis_proto::file;

use super::{
    Location, Scratch, Staging, Store, StoreError, create_parent, entries, io_error, remove_file, rename, sync,
    sync_parents,
};

pub(super) const DIRECTORY: &str = ".restores";
const RECORD: &str = "record";
const HELD: &str = "held";
pub(super) const NEW_DIRECTORY: &str = "data";
pub(super) const NEW_IMAGE: &str = "image";
const OLD_DIRECTORY: &str = "old";
const OLD_IMAGE: &str = "old-image";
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
}

/// Callers serialize their use of it with the volume's transfer lock.
#[derive(Debug)]
pub(crate) struct Replacement {
    pub owner: Owner,
    pub target: Location,
    directory: PathBuf,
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

    /// `scratch` must hold synced contents.
    pub(super) fn set_replacement(&self, scratch: Scratch, owner: &Owner) -> Result<(), StoreError> {
        let record = scratch.0.join(RECORD);
        file::write(&record, owner).map_err(io::Error::other).map_err(io_error("write", &record))?;
        let directory = self.replacement_directory()?;
        create_parent(&directory)?;
        rename(&scratch.0, &directory)
    }

    fn replacement_directory(&self) -> Result<PathBuf, StoreError> {
        Ok(self.store.root.join(DIRECTORY).join(self.managed_name()?))
    }
}

impl Staging {
    /// Syncs the contents and makes them the volume's replacement, of which it must have none.
    pub(crate) fn keep_for(self, owner: &Owner) -> Result<(), StoreError> {
        let contents = self.path();
        File::open(&contents).and_then(|dir| Ok(rustix::fs::syncfs(dir)?)).map_err(io_error("sync", &contents))?;
        if let Some(image) = &self.image {
            image.unmount()?;
            sync(&image.file)?;
        }
        self.target.set_replacement(self.scratch, owner)
    }
}

impl Replacement {
    pub fn hold(&self) -> Result<(), StoreError> {
        let marker = self.directory.join(HELD);
        if !marker.exists() {
            fs::write(&marker, "").map_err(io_error("create", &marker))?;
        }
        sync_parents(&marker)
    }

    pub fn is_swapped(&self) -> bool {
        !self.has(NEW_DIRECTORY) && !self.has(NEW_IMAGE)
    }

    /// Puts the new contents in place, or finishes doing so. No container may be using the volume.
    pub fn swap(&self) -> Result<(), StoreError> {
        let target = &self.target;
        let _lock = target.lock();
        let image = target.image_paths().ok_or_else(|| StoreError::Unmanaged(target.path.clone()))?;
        if !self.is_swapped() {
            target.check_no_submounts()?;
            target.add_pending_entry(&self.directory)?;
            if image.file.exists() {
                image.unmount()?;
                rename(&image.file, &self.directory.join(OLD_IMAGE))?;
            }
            remove_file(&image.growing_marker)?;
            if exists(&target.path) {
                rename(&target.path, &self.directory.join(OLD_DIRECTORY))?;
            }
            if self.has(NEW_IMAGE) {
                create_parent(&image.file)?;
                rename(&self.directory.join(NEW_IMAGE), &image.file)?;
            } else {
                rename(&self.directory.join(NEW_DIRECTORY), &target.path)?;
            }
        }
        sync(&self.directory)?;
        target.open_locked().map(drop)
    }

    /// Ends the hold. Dropping the result deletes the unused contents, unless they went to the trash.
    pub fn release(self) -> Result<Scratch, StoreError> {
        if !self.is_swapped() && (self.has(OLD_DIRECTORY) || self.has(OLD_IMAGE)) {
            self.swap()?;
        }
        // Creates no directory, so that it works on a full disk.
        let unused = Scratch(self.target.store.root.join(super::STAGING).join(uuid::Uuid::new_v4().to_string()));
        rename(&self.directory, &unused.0)?;
        unused.complete_pending_entries()?;
        Ok(unused)
    }

    fn has(&self, name: &str) -> bool {
        exists(&self.directory.join(name))
    }
}

/// Also true for the link to an image that is not mounted.
fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}
