//! File systems that are mounted inside a volume. They are not its data: a reader leaves them out, and a volume that
//! has one is neither replaced nor moved, because its Pods would find an empty directory there afterwards.

use std::collections::BTreeSet;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::PathBuf;

use rustix::fs::CWD;
use rustix::mount::{OpenTreeFlags, open_tree};
use trellis_sandbox::mounts;

use super::{Location, Pin, StoreError, io_error};

/// A volume's own files.
pub(crate) struct Contents {
    /// Valid in this process, for as long as this value lives.
    pub root: PathBuf,
    pub skipped_mounts: BTreeSet<PathBuf>,
    _view: Option<OwnedFd>,
    _pin: Pin,
}

impl Location {
    /// Opens the volume for reading. Its submounts are never touched: one may be served by a Pod that is frozen.
    pub(crate) fn contents(&self) -> Result<Contents, StoreError> {
        let (directory, pin) = self.open_pinned()?;
        let skipped_mounts = self.submounts()?;
        if skipped_mounts.is_empty() {
            return Ok(Contents { root: directory, skipped_mounts, _view: None, _pin: pin });
        }
        // A bind mount that is not recursive and is attached nowhere.
        let view = open_tree(CWD, &directory, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC);
        let view = view.map_err(|error| io_error("bind", &directory)(error.into()))?;
        let root = PathBuf::from(format!("/proc/self/fd/{}", view.as_raw_fd()));
        Ok(Contents { root, skipped_mounts, _view: Some(view), _pin: pin })
    }

    pub(crate) fn check_no_submounts(&self) -> Result<(), StoreError> {
        match self.submounts()?.pop_first() {
            Some(mount_point) => Err(StoreError::Submount(mount_point)),
            None => Ok(()),
        }
    }

    fn submounts(&self) -> Result<BTreeSet<PathBuf>, StoreError> {
        let Ok(real) = self.path.canonicalize() else { return Ok(BTreeSet::new()) };
        let mount_points = mounts::all()?.into_iter().map(|mount| mount.mount_point);
        Ok(mount_points.filter(|path| path.starts_with(&real) && *path != real).collect())
    }
}
