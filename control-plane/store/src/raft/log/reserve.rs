//! Disk space that only the log can use: preallocated files that become segments when the disk is full.
//!
//! A file is renamed into the log, never deleted to make room, so another process cannot take its blocks. For the same
//! reason, a purged segment is renamed back and erased. The files hold no data, and a release that does not know them
//! ignores them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::record::MAGIC_LEN;
use crate::raft::disk::{Disk, DiskFile, SyncSite, erase};

const FILES: usize = 16;
const FILES_PER_SEGMENT: u64 = 8;
/// The extension of a purged segment that is yet to be erased.
const USED: &str = "used";
const MIN_FILE_BYTES: u64 = 4096;

#[derive(Debug)]
pub(in crate::raft) struct Reserve {
    disk: Arc<dyn Disk>,
    log_dir: PathBuf,
    dir: PathBuf,
    file_bytes: u64,
    files: Mutex<Vec<PathBuf>>,
    /// The length of `files`, for readers that must not wait for the disk.
    count: AtomicUsize,
}

impl Reserve {
    /// Finds the files of an earlier run, and creates none.
    pub(in crate::raft) fn open(disk: Arc<dyn Disk>, log_dir: &Path, segment_bytes: u64) -> Self {
        let reserve = Self {
            disk,
            log_dir: log_dir.to_owned(),
            dir: log_dir.with_file_name("reserve"),
            file_bytes: (segment_bytes / FILES_PER_SEGMENT).max(MIN_FILE_BYTES),
            files: Mutex::default(),
            count: AtomicUsize::new(0),
        };
        let intact: Vec<PathBuf> = reserve.paths().filter(|path| reserve.is_intact(path)).collect();
        reserve.count.store(intact.len(), Ordering::Relaxed);
        *reserve.lock() = intact;
        reserve
    }

    pub(in crate::raft) fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    pub(in crate::raft) fn bytes(&self) -> u64 {
        self.count.load(Ordering::Relaxed) as u64 * self.file_bytes
    }

    pub(in crate::raft) fn total_bytes(&self) -> u64 {
        FILES as u64 * self.file_bytes
    }

    pub(in crate::raft) fn missing_bytes(&self) -> u64 {
        self.total_bytes() - self.bytes()
    }

    /// Whether files are missing that the disk may have no space for.
    pub(super) fn wants_segments(&self) -> bool {
        self.missing_bytes() > 0 && self.disk.available(&self.log_dir).is_some_and(|bytes| bytes < self.total_bytes())
    }

    /// Replaces the missing files with purged segments, and with new files as far as there is space. Blocking.
    pub(in crate::raft) fn refill(&self) -> io::Result<()> {
        let mut result = Ok(());
        for path in self.paths() {
            let mut files = self.lock();
            if files.contains(&path) {
                continue;
            }
            let used = path.with_extension(USED);
            let made = if self.disk.length(&used).is_ok() {
                self.reuse(&used, &path).inspect_err(|_| drop(self.disk.remove(&used)))
            } else if self.disk.available(&self.log_dir).is_none_or(|bytes| bytes >= self.file_bytes) {
                self.create(&path).inspect_err(|_| drop(self.disk.remove(&path)))
            } else {
                continue;
            };
            if made.is_ok() {
                files.push(path);
                self.count.store(files.len(), Ordering::Relaxed);
            }
            result = result.and(made);
        }
        result
    }

    /// Removes a purged segment from the log. On a full disk, its blocks are kept for [`Reserve::refill`].
    pub(super) fn recycle(&self, segment: &Path) -> io::Result<()> {
        if self.wants_segments() && self.disk.length(segment)? >= self.file_bytes {
            let files = self.lock();
            let missing = self.paths().filter(|path| !files.contains(path));
            let vacant = missing.map(|path| path.with_extension(USED)).find(|used| self.disk.length(used).is_err());
            if vacant.is_some_and(|used| self.disk.rename(segment, &used).is_ok()) {
                return Ok(());
            }
        }
        self.disk.remove(segment)
    }

    fn reuse(&self, used: &Path, path: &Path) -> io::Result<()> {
        // A crash must not bring it back into the log without its content, which would look like damage.
        self.disk.sync_dir(&self.dir, SyncSite::LogDir)?;
        self.disk.sync_dir(&self.log_dir, SyncSite::LogDir)?;
        let mut file = self.disk.open(used)?;
        file.set_len(self.file_bytes)?;
        erase(&mut *file, self.file_bytes)?;
        self.disk.rename(used, path)?;
        self.disk.sync_dir(&self.dir, SyncSite::LogDir)
    }

    /// Moves a file into the log as `segment`.
    pub(super) fn take(&self, segment: &Path) -> io::Result<Box<dyn DiskFile>> {
        let mut files = self.lock();
        loop {
            let path = files.last().ok_or(io::ErrorKind::StorageFull)?;
            let renamed = match self.disk.rename(path, segment) {
                Ok(()) => true,
                // An administrator may have deleted it to free space.
                Err(error) if error.kind() == io::ErrorKind::NotFound => false,
                Err(error) => return Err(error),
            };
            files.pop();
            self.count.store(files.len(), Ordering::Relaxed);
            if renamed {
                break;
            }
        }
        tracing::warn!(left_bytes = self.bytes(), "the disk is full; the Raft log is using its reserved space");
        self.disk.sync_dir(&self.log_dir, SyncSite::LogDir)?;
        self.disk.sync_dir(&self.dir, SyncSite::LogDir)?;
        self.disk.open(segment)
    }

    fn create(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir(&self.dir)?;
        // A damaged file is unlinked, not truncated: after a crash it could be a second name of a segment.
        drop(self.disk.remove(path));
        let mut file = self.disk.create(path)?;
        file.preallocate(self.file_bytes)?;
        if !self.is_intact(path) {
            // The file system cannot preallocate.
            file.fill(0..self.file_bytes)?;
        }
        file.sync(SyncSite::Repair)?;
        self.disk.sync_dir(&self.dir, SyncSite::LogDir)
    }

    /// A crash can leave a file too short, or with the header of the segment that it was becoming.
    fn is_intact(&self, path: &Path) -> bool {
        let head = self.disk.read_at(path, 0, MAGIC_LEN as usize);
        let blank = head.is_ok_and(|bytes| bytes.iter().all(|byte| *byte == 0));
        blank && self.disk.read_at(path, self.file_bytes - 1, 1).is_ok()
    }

    fn paths(&self) -> impl Iterator<Item = PathBuf> + '_ {
        (0..FILES).map(|number| self.dir.join(number.to_string()))
    }

    fn lock(&self) -> MutexGuard<'_, Vec<PathBuf>> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::raft::disk::{RealDisk, is_full};

    const SEGMENT_BYTES: u64 = 64 << 10;

    fn open(root: &Path) -> Reserve {
        fs::create_dir_all(root.join("log")).unwrap();
        Reserve::open(Arc::new(RealDisk), &root.join("log"), SEGMENT_BYTES)
    }

    #[test]
    fn files_become_segments_with_their_blocks_until_none_is_left() {
        let root = tempfile::tempdir().unwrap();
        let reserve = open(root.path());
        reserve.refill().unwrap();
        fs::remove_file(root.path().join("reserve/5")).unwrap();
        for number in 1..FILES {
            let segment = root.path().join("log").join(number.to_string());
            reserve.take(&segment).unwrap();
            assert!(fs::metadata(segment).unwrap().blocks() * 512 >= reserve.file_bytes());
        }
        assert!(reserve.take(&root.path().join("log/last")).is_err_and(|error| is_full(&error)));
        assert_eq!((reserve.bytes(), reserve.missing_bytes()), (0, 2 * SEGMENT_BYTES));
        reserve.refill().unwrap();
        assert_eq!(reserve.bytes(), 2 * SEGMENT_BYTES);
    }

    #[test]
    fn a_restart_keeps_intact_files_and_replaces_damaged_ones() {
        let root = tempfile::tempdir().unwrap();
        open(root.path()).refill().unwrap();
        fs::write(root.path().join("reserve/0"), [0; 100]).unwrap();
        fs::write(root.path().join("reserve/1"), [1; 8 << 10]).unwrap();
        let reserve = open(root.path());
        assert_eq!(reserve.missing_bytes(), 2 * reserve.file_bytes());
        reserve.refill().unwrap();
        assert_eq!(open(root.path()).missing_bytes(), 0);
    }
}
