//! The narrow door to the disk: everything Raft must not lose goes through [`Disk`], so that a
//! test disk can lose and tear whatever was not fsynced (`tests/raft/simdisk.rs`).

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

/// Which promise an fsync makes. Real disks only count them; the test disk can break one kind,
/// and then a test must notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum SyncSite {
    /// Appended entries.
    Append,
    /// A vote.
    Vote,
    /// The log's folder, after a segment was made in it.
    LogDir,
    /// The cut behind a torn tail, or a file that is prepared for a full disk.
    Repair,
    /// A snapshot's content.
    SnapshotData,
    /// The snapshots' folder, after a snapshot got its name.
    SnapshotDir,
}

impl SyncSite {
    /// All of them.
    pub const ALL: [SyncSite; 6] = [
        SyncSite::Append,
        SyncSite::Vote,
        SyncSite::LogDir,
        SyncSite::Repair,
        SyncSite::SnapshotData,
        SyncSite::SnapshotDir,
    ];
}

/// What is written in the background, between two pauses: a disk's time of a millisecond or so.
pub(super) const PIECE_BYTES: u64 = 512 * 1024;

/// Does a piece of work on the disk that nobody waits for, then leaves the disk alone for twice as long: an fsync of
/// the log waits for whatever the disk was given before it. Waking the thread ends the pause.
pub(super) fn gently(piece: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let begun = Instant::now();
    piece()?;
    std::thread::park_timeout(2 * begun.elapsed());
    Ok(())
}

/// Overwrites the start of a file with zeros, durably. Unlike truncating, it keeps the file's blocks.
pub(super) fn erase(file: &mut dyn DiskFile, length: u64) -> io::Result<()> {
    let zeros = vec![0; PIECE_BYTES as usize];
    for at in (0..length).step_by(zeros.len()) {
        let piece_bytes = PIECE_BYTES.min(length - at);
        file.write_at(at, &zeros[..piece_bytes as usize])?;
        file.sync(SyncSite::Repair)?;
    }
    Ok(())
}

/// Whether an operation failed for lack of space.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// A disk. Paths are absolute or relative to wherever the implementation says.
pub trait Disk: Send + Sync + fmt::Debug + 'static {
    /// Makes a folder and its parents.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Names in a folder.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Makes an empty file, replacing one of that name.
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Opens a file for writing.
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Opens a file for reading from its start; it stays readable when it is removed.
    fn reader(&self, path: &Path) -> io::Result<Box<dyn Read + Send>>;
    /// Reads a part of a file.
    fn read_at(&self, path: &Path, offset: u64, length: usize) -> io::Result<Vec<u8>>;
    /// The length of a file.
    fn length(&self, path: &Path) -> io::Result<u64>;
    /// Renames a file within its file system.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes the names in a folder durable.
    fn sync_dir(&self, dir: &Path, site: SyncSite) -> io::Result<()>;
    /// Keeps other processes out of a folder until it is dropped.
    fn lock(&self, dir: &Path) -> io::Result<Box<dyn Send + Sync>>;
    /// The bytes that new files in a directory can use; `None` if that is unknown.
    fn available(&self, _dir: &Path) -> Option<u64> {
        None
    }
}

/// A file open for writing.
pub trait DiskFile: Send {
    /// Writes all of it at an offset.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Reserves space, so that appends change no metadata; only a hint.
    fn preallocate(&mut self, length: u64) -> io::Result<()>;
    /// Writes zeros over that part, and to the disk: what is written there later changes content
    /// alone. Only a hint; nothing may rest on it.
    fn fill(&mut self, part: Range<u64>) -> io::Result<()>;
    /// Cuts or extends.
    fn set_len(&mut self, length: u64) -> io::Result<()>;
    /// Makes content and length durable.
    fn sync(&mut self, site: SyncSite) -> io::Result<()>;
}

/// The operating system's file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn available(&self, dir: &Path) -> Option<u64> {
        // Some file systems report no size at all.
        let stats = rustix::fs::statvfs(dir).ok().filter(|stats| stats.f_blocks > 0)?;
        if stats.f_files > 0 && stats.f_favail == 0 {
            return Some(0);
        }
        Some(stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        use std::os::unix::fs::OpenOptionsExt;
        let mut options = OpenOptions::new();
        // The log holds what the cluster's clients wrote: for the owner's eyes only.
        options.write(true).create(true).truncate(true).mode(0o600);
        Ok(Box::new(RealFile(options.open(path)?)))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(RealFile(OpenOptions::new().write(true).open(path)?)))
    }

    fn reader(&self, path: &Path) -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(File::open(path)?))
    }

    fn read_at(&self, path: &Path, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        File::open(path)?.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    fn length(&self, path: &Path) -> io::Result<u64> {
        Ok(fs::metadata(path)?.len())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path, _site: SyncSite) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn lock(&self, dir: &Path) -> io::Result<Box<dyn Send + Sync>> {
        Ok(Box::new(lock_directory(dir)?))
    }
}

/// `Flock` unlocks when it is dropped. Closing is not enough: a child process shares the lock until it calls `exec`.
fn lock_directory(dir: &Path) -> io::Result<Flock<File>> {
    let file = OpenOptions::new().write(true).create(true).truncate(false).open(dir.join("lock"))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| match errno {
        Errno::EWOULDBLOCK => io::Error::new(io::ErrorKind::ResourceBusy, "another process is using this directory"),
        other => other.into(),
    })
}

struct RealFile(File);

impl DiskFile for RealFile {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn preallocate(&mut self, length: u64) -> io::Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};
        match fallocate(&self.0, FallocateFlags::empty(), 0, length) {
            // Not every file system can; the log grows as it is written then.
            Err(rustix::io::Errno::OPNOTSUPP) => Ok(()),
            other => other.map_err(Into::into),
        }
    }

    fn fill(&mut self, part: Range<u64>) -> io::Result<()> {
        // The size of a write becomes that of its folio in the page cache. An append later dirties a whole folio, which
        // the kernel counts as written in `/proc/PID/io`, even if the file system writes only the changed blocks.
        static ZEROS: [u8; 4096] = [0; 4096];
        for at in part.clone().step_by(ZEROS.len()) {
            let length = (part.end - at).min(ZEROS.len() as u64);
            self.write_at(at, &ZEROS[..length as usize])?;
        }
        self.0.sync_data()
    }

    fn set_len(&mut self, length: u64) -> io::Result<()> {
        self.0.set_len(length)
    }

    fn sync(&mut self, _site: SyncSite) -> io::Result<()> {
        // fdatasync: it includes the length when that changed, not the time stamps.
        self.0.sync_data()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_dropped_lock_is_free_although_its_descriptor_was_inherited() {
        let dir = tempfile::tempdir().unwrap();
        let lock = lock_directory(dir.path()).unwrap();
        let _inherited = lock.try_clone().unwrap();
        assert_eq!(lock_directory(dir.path()).unwrap_err().kind(), io::ErrorKind::ResourceBusy);
        drop(lock);
        lock_directory(dir.path()).unwrap();
    }
}
