//! Coordinates the agent's threads that work on the same volume.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, PoisonError};

/// See [`super::Location::open_pinned`].
#[derive(Debug)]
pub struct Pin(PathBuf);

impl Pin {
    pub(super) fn new(path: &Path) -> Self {
        PINNED_PATHS.lock().unwrap_or_else(PoisonError::into_inner).push(path.to_owned());
        Self(path.to_owned())
    }

    pub(super) fn is_held(path: &Path) -> bool {
        PINNED_PATHS.lock().unwrap_or_else(PoisonError::into_inner).iter().any(|pinned| pinned == path)
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut pinned = PINNED_PATHS.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(index) = pinned.iter().position(|path| *path == self.0) {
            pinned.swap_remove(index);
        }
    }
}

static PINNED_PATHS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());
static LOCKED_PATHS: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
static PATH_UNLOCKED: Condvar = Condvar::new();

/// Serializes the changes to one volume.
pub(super) struct PathLock(PathBuf);

impl PathLock {
    pub(super) fn acquire(path: &Path) -> Self {
        let mut locked = LOCKED_PATHS.lock().unwrap_or_else(PoisonError::into_inner);
        while !locked.insert(path.to_owned()) {
            locked = PATH_UNLOCKED.wait(locked).unwrap_or_else(PoisonError::into_inner);
        }
        Self(path.to_owned())
    }
}

impl Drop for PathLock {
    fn drop(&mut self) {
        LOCKED_PATHS.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.0);
        PATH_UNLOCKED.notify_all();
    }
}
