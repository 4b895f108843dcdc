//! The only code that removes, renames or overwrites the data of a persistent volume. The crate's `clippy.toml` keeps
//! other modules from the calls that could.
//!
//! | Data | Leaves through | Needs |
//! |---|---|---|
//! | of a volume | `Location::remove`, `Staging::install`, `Replacement::swap` | a [`Disposal`] |
//! | in the trash | `TrashEntry::take` | a [`Removal`] |
//! | of a CSI volume, which has no trash | `Disk::swap` | |
//! | that was never a volume's | dropping a [`Scratch`] | |
//!
//! The first two rename the data into a [`Holder`]. Dropping that deletes nothing.

mod disk;
mod entry;
mod pool;
mod reason;
mod volume;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use trellis_sandbox::mounts;

pub(crate) use self::disk::{Disk, DiskStaging};
pub(crate) use self::pool::{Pool, PoolFile};
pub(crate) use self::reason::{Disposal, Removal, StaleCopy};
use super::{STAGING, Store, StoreError, entries, io_error, sync_parents};

/// Far less than the smallest image.
const MAX_RECORD_BYTES: u64 = 4096;
/// Further ones wait for the agent's next start.
const MAX_STUCK: usize = 1024;

/// Holders with data that could not be moved to the trash.
static STUCK: Mutex<Vec<Holder>> = Mutex::new(Vec::new());

/// A new directory for data that is not a volume's yet. Dropping it removes it.
#[derive(Debug)]
pub(crate) struct Scratch {
    path: PathBuf,
    is_kept: bool,
}

/// A directory in staging with data that has left a volume or the trash.
#[derive(Debug)]
#[must_use = "its data stays in staging until the agent starts again"]
pub(crate) struct Holder(PathBuf);

impl Store {
    /// What an earlier run of the agent left in staging. Call this before anything is staged.
    pub(crate) fn leftovers(&self) -> Vec<Holder> {
        let staged = |disk: Self| entries(&disk.root.join(STAGING)).unwrap_or_default();
        self.disks().into_iter().flat_map(staged).map(Holder).collect()
    }

    pub(super) fn scratch(&self) -> Result<Scratch, StoreError> {
        self.prepare_disk()?;
        let path = self.new_staging_path();
        fs::create_dir_all(&path).map_err(io_error("create", &path))?;
        Ok(Scratch { path, is_kept: false })
    }

    fn new_staging_path(&self) -> PathBuf {
        self.root.join(STAGING).join(uuid::Uuid::new_v4().to_string())
    }
}

impl Scratch {
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    fn into_holder(mut self) -> Holder {
        self.is_kept = true;
        Holder(self.path.clone())
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if !self.is_kept
            && let Err(error) = erase(&self.path)
        {
            tracing::warn!(%error, "cannot remove a staging directory; retrying when the agent starts");
        }
    }
}

impl Holder {
    /// Moves the data that has a pending entry to the trash, and only then deletes the rest.
    pub(crate) fn dispose(self) -> Result<(), StoreError> {
        erase(&self.move_to_trash()?.0)
    }

    /// For callers whose outcome does not depend on it.
    pub(crate) fn dispose_or_warn(self) {
        if let Err(error) = self.dispose() {
            tracing::warn!(%error, "cannot clear a staging directory");
        }
    }

    /// Tries again where data could not be moved to the trash, as on a full disk.
    pub(crate) fn retry_stuck() {
        let stuck = std::mem::take(&mut *STUCK.lock().unwrap_or_else(PoisonError::into_inner));
        stuck.into_iter().for_each(Self::dispose_or_warn);
    }

    fn move_to_trash(self) -> Result<Self, StoreError> {
        let moved = detach_mounts(&self.0).and_then(|()| entry::complete_pending(&self.0));
        let Err(error) = moved else { return Ok(self) };
        let mut stuck = STUCK.lock().unwrap_or_else(PoisonError::into_inner);
        if stuck.len() < MAX_STUCK {
            stuck.push(self);
        }
        Err(error)
    }
}

/// Removes one of the agent's small records or markers, if it exists. Refuses a directory or an image.
pub(crate) fn remove_record(path: &Path) -> Result<(), StoreError> {
    let remove = || {
        if path.symlink_metadata()?.len() > MAX_RECORD_BYTES {
            return Err(io::Error::other("it is too large for a record"));
        }
        fs::remove_file(path)
    };
    match remove() {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error("remove", path)(error)),
        _ => Ok(()),
    }
}

fn detach_mounts(directory: &Path) -> Result<(), StoreError> {
    if let Ok(real) = directory.canonicalize() {
        mounts::detach_below(&real)?;
    }
    Ok(())
}

fn erase(directory: &Path) -> Result<(), StoreError> {
    detach_mounts(directory)?;
    match trellis_sandbox::remove_tree(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error("remove", directory)(error)),
        _ => Ok(()),
    }
}

fn rename(from: &Path, to: &Path) -> Result<(), StoreError> {
    fs::rename(from, to).map_err(io_error("rename", from))?;
    sync_parents(to)
}

#[cfg(test)]
mod tests;
