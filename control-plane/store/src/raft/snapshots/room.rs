//! Disk space that only snapshots can use, so that the only member can compact its log on a full disk.
//!
//! There are two preallocated files. A snapshot is written into one and padded to its length, and the snapshot that it
//! replaces takes that file's place. No block is freed on the way, so another process cannot take one.
//!
//! A member that has others keeps no room: they take over, and may still be reading the snapshot that was replaced.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};

use crate::raft::disk::{Disk, SyncSite, erase};

const FILES: [&str; 2] = ["snapshot-0", "snapshot-1"];
/// No size has been asked for since the files last changed.
const UNSETTLED: u64 = u64::MAX;

#[derive(Debug)]
pub(in crate::raft) struct Room {
    disk: Arc<dyn Disk>,
    snapshot_dir: PathBuf,
    dir: PathBuf,
    /// Keeps a resize and the writing of a snapshot apart.
    busy: Mutex<()>,
    /// The size that each file should have; 0 if the room is not to be used.
    wanted_bytes: AtomicU64,
    /// The size for which the files need no change.
    settled_bytes: AtomicU64,
    largest_bytes: AtomicU64,
}

impl Room {
    pub(super) fn new(disk: Arc<dyn Disk>, snapshot_dir: &Path) -> Self {
        Self {
            disk,
            snapshot_dir: snapshot_dir.to_owned(),
            dir: snapshot_dir.with_file_name("reserve"),
            busy: Mutex::default(),
            wanted_bytes: AtomicU64::new(0),
            settled_bytes: AtomicU64::new(UNSETTLED),
            largest_bytes: AtomicU64::new(0),
        }
    }

    /// The largest snapshot that fits, as of the last resize.
    pub(in crate::raft) fn bytes(&self) -> u64 {
        self.largest_bytes.load(Ordering::Relaxed)
    }

    pub(in crate::raft) fn has_size(&self, bytes: u64) -> bool {
        self.settled_bytes.load(Ordering::Relaxed) == bytes
    }

    /// Brings both files to this size, as far as that leaves `keep_free_bytes`. Does nothing while a snapshot is being
    /// written. Blocking.
    pub(in crate::raft) fn resize(&self, bytes: u64, keep_free_bytes: u64) -> io::Result<()> {
        self.wanted_bytes.store(bytes, Ordering::Relaxed);
        self.settled_bytes.store(UNSETTLED, Ordering::Relaxed);
        let _busy = match self.busy.try_lock() {
            Ok(guard) => guard,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return Ok(()),
        };
        let resized = self.paths().try_for_each(|path| self.resize_file(&path, bytes, keep_free_bytes));
        let lengths: Vec<u64> = self.paths().map(|path| self.length(&path)).collect();
        self.largest_bytes.store(lengths.iter().copied().max().unwrap_or(0), Ordering::Relaxed);
        if lengths.iter().all(|length| suits(*length, bytes)) {
            self.settled_bytes.store(bytes, Ordering::Relaxed);
        }
        resized
    }

    fn resize_file(&self, path: &Path, bytes: u64, keep_free_bytes: u64) -> io::Result<()> {
        let length = self.length(path);
        let needed_bytes = keep_free_bytes + bytes.saturating_sub(length);
        // A file does not shrink on a full disk either: it could not grow again.
        let is_short = self.disk.available(&self.snapshot_dir).is_some_and(|free| free < needed_bytes);
        if suits(length, bytes) || is_short {
            return Ok(());
        }
        if bytes == 0 {
            return self.disk.remove(path);
        }
        if length > bytes {
            return self.disk.open(path)?.set_len(bytes);
        }
        self.disk.create_dir(&self.dir)?;
        let mut file = if length == 0 { self.disk.create(path)? } else { self.disk.open(path)? };
        file.preallocate(bytes)?;
        if self.length(path) < bytes {
            // The file system cannot preallocate.
            file.fill(length..bytes)?;
        }
        file.sync(SyncSite::Repair)?;
        self.disk.sync_dir(&self.dir, SyncSite::SnapshotDir)
    }

    /// To be held while a snapshot is written.
    pub(super) fn lock(&self) -> MutexGuard<'_, ()> {
        self.busy.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_in_use(&self) -> bool {
        self.wanted_bytes.load(Ordering::Relaxed) > 0
    }

    /// Moves the larger file to `draft`, and returns its length.
    pub(super) fn take(&self, draft: &Path) -> io::Result<u64> {
        let files = self.paths().map(|path| (self.length(&path), path));
        let (length, path) = files.filter(|(length, _)| *length > 0).max().ok_or(io::ErrorKind::StorageFull)?;
        self.settled_bytes.store(UNSETTLED, Ordering::Relaxed);
        self.disk.rename(&path, draft)?;
        // A crash must not leave the room with a second name of the snapshot.
        self.disk.sync_dir(&self.snapshot_dir, SyncSite::SnapshotDir)?;
        self.disk.sync_dir(&self.dir, SyncSite::SnapshotDir)?;
        Ok(length)
    }

    /// Replaces a missing file with `old`, which nothing may be reading. If none is missing, `old` is removed.
    pub(super) fn recycle(&self, old: &Path) -> io::Result<()> {
        let Some(path) = self.paths().find(|path| self.length(path) == 0) else { return self.disk.remove(old) };
        if self.disk.rename(old, &path).is_err() {
            return self.disk.remove(old);
        }
        self.settled_bytes.store(UNSETTLED, Ordering::Relaxed);
        self.disk.sync_dir(&self.dir, SyncSite::SnapshotDir)?;
        self.disk.sync_dir(&self.snapshot_dir, SyncSite::SnapshotDir)?;
        // It may hold deleted Secrets, which a key rotation promises to remove.
        erase(&mut *self.disk.open(&path)?, self.length(&path)).or_else(|_| self.disk.remove(&path))
    }

    /// 0 for a missing file.
    fn length(&self, path: &Path) -> u64 {
        self.disk.length(path).unwrap_or(0)
    }

    fn paths(&self) -> impl Iterator<Item = PathBuf> + '_ {
        FILES.iter().map(|name| self.dir.join(name))
    }
}

/// A file shrinks only when it is much too large, so that it does not follow every change of the state.
fn suits(length: u64, wanted_bytes: u64) -> bool {
    (wanted_bytes..=2 * wanted_bytes).contains(&length)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;
    use crate::raft::disk::RealDisk;

    const BYTES: u64 = 64 << 10;

    fn room(root: &Path) -> Room {
        fs::create_dir(root.join("snapshots")).unwrap();
        Room::new(Arc::new(RealDisk), &root.join("snapshots"))
    }

    #[test]
    fn it_follows_the_wanted_size_unless_the_disk_is_short_of_space() {
        let root = tempfile::tempdir().unwrap();
        let room = room(root.path());
        let plenty = 0;
        let short = u64::MAX / 2;
        for (wanted, keep_free, expected) in [
            (BYTES, short, 0),
            (BYTES, plenty, BYTES),
            (4 * BYTES, plenty, 4 * BYTES),
            (3 * BYTES, plenty, 4 * BYTES),
            (BYTES, short, 4 * BYTES),
            (BYTES, plenty, BYTES),
            (0, plenty, 0),
        ] {
            room.resize(wanted, keep_free).unwrap();
            assert_eq!(room.bytes(), expected, "{wanted}, {keep_free}");
            assert_eq!(room.has_size(wanted), keep_free == plenty);
        }
    }

    #[test]
    fn an_old_snapshot_is_erased_and_replaces_a_missing_file() {
        let root = tempfile::tempdir().unwrap();
        let room = room(root.path());
        room.resize(BYTES, 0).unwrap();
        let old = root.path().join("snapshots/old");
        assert_eq!(room.take(&old).unwrap(), BYTES);
        for content in ["secret", "one too many"] {
            fs::write(&old, content).unwrap();
            room.recycle(&old).unwrap();
            assert!(!old.exists());
            assert_eq!(fs::read(root.path().join("reserve/snapshot-1")).unwrap(), [0; 6]);
        }
        assert_eq!(room.take(&old).unwrap(), BYTES);
    }
}
