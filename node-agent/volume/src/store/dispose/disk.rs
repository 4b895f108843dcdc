//! Replaces the contents of a mounted CSI volume.
//!
//! Its root cannot be renamed, so the entries move one by one. All state is on the disk itself, where it survives a power
//! cut and follows the disk to another node. Whoever mounts the disk next finishes a swap that has begun.
//!
//! | In [`STAGING_DIRECTORY`] | Holds |
//! |---|---|
//! | a random name | contents that are being unpacked or deleted |
//! | `job/new` | complete contents, until all their entries are in the root |
//! | `job/for-ID` | marks the restore that they belong to |
//! | `job/held` | marks a disk on which no container may start |
//! | `job/leaving` | the old entries, while they move out of the root |
//! | `job/old` | the same directory, once it has all of them |
//!
//! A Pod can change all of this. Every directory is therefore opened without following links, and used by descriptor.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, XattrFlags};
use rustix::io::Errno;
use trellis_model::storage::csi::STAGING_DIRECTORY;

use crate::store::locks::PathLock;
use crate::store::{Pin, StoreError, io_error};

const JOB: &str = "job";
const NEW: &str = "new";
const HELD: &str = "held";
const LEAVING: &str = "leaving";
const OLD: &str = "old";
/// `new`, once it is empty.
const INSTALLED: &str = "installed";
/// Part of a new file system, and kept unless the new contents have one.
const LOST_AND_FOUND: &str = "lost+found";
/// Linux's limit for one attribute's value, and for the list of names.
const XATTR_BYTES: usize = 64 << 10;

#[derive(Debug)]
struct Directory(File);

/// The root of a mounted CSI volume. Every call blocks.
#[derive(Debug)]
pub(crate) struct Disk {
    root: Directory,
    /// The same for all mounts of the volume.
    key: PathBuf,
}

/// An empty tree that is filled and then installed. Dropping it removes it.
#[derive(Debug)]
pub(crate) struct DiskStaging<'a> {
    disk: &'a Disk,
    staging: Directory,
    name: String,
    scratch: Directory,
    new: Directory,
    _pin: Pin,
}

impl Directory {
    fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.0.as_raw_fd()))
    }

    /// `None` unless there is a directory of that name.
    fn child(&self, name: &str) -> io::Result<Option<Self>> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        match rustix::fs::openat(&self.0, name, flags, Mode::empty()) {
            Ok(opened) => Ok(Some(Self(opened.into()))),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn has(&self, name: &str) -> io::Result<bool> {
        Ok(self.child(name)?.is_some())
    }

    /// Follows no link. Returns whether a directory of that name remains.
    fn remove_unless_directory(&self, name: impl AsRef<OsStr>) -> io::Result<bool> {
        match rustix::fs::unlinkat(&self.0, name.as_ref(), AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(false),
            Err(Errno::ISDIR) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }

    /// The name is reserved, so a Pod's file or link that has it is removed.
    fn create(&self, name: &str) -> io::Result<Self> {
        if let Some(existing) = self.child(name)? {
            return Ok(existing);
        }
        self.remove_unless_directory(name)?;
        match rustix::fs::mkdirat(&self.0, name, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => self.child(name)?.ok_or_else(|| Errno::NOTDIR.into()),
            Err(error) => Err(error.into()),
        }
    }

    fn names(&self) -> io::Result<Vec<OsString>> {
        fs::read_dir(self.path())?.map(|entry| Ok(entry?.file_name())).collect()
    }

    fn rename(&self, from: impl AsRef<OsStr>, to: &str) -> io::Result<()> {
        rustix::fs::renameat(&self.0, from.as_ref(), &self.0, to)?;
        self.0.sync_all()
    }

    /// Moves all entries but [`STAGING_DIRECTORY`] and `except`, durably.
    fn move_entries(&self, target: &Self, except: Option<&str>) -> io::Result<()> {
        for name in self.names()? {
            if name == STAGING_DIRECTORY || except.is_some_and(|except| name == except) {
                continue;
            }
            match rustix::fs::renameat_with(&self.0, &*name, &target.0, &*name, RenameFlags::NOREPLACE) {
                // Network file systems lack the flag.
                Err(Errno::INVAL) => rustix::fs::renameat(&self.0, &*name, &target.0, &*name)?,
                moved => moved?,
            }
        }
        Ok(rustix::fs::syncfs(self.0.as_fd())?)
    }

    /// Takes the owner, mode and extended attributes of `other`, but keeps its own security labels.
    fn take_metadata(&self, other: &Self) -> io::Result<()> {
        let metadata = other.0.metadata()?;
        fchown(&self.0, Some(metadata.uid()), Some(metadata.gid()))?;
        self.clear_attributes()?;
        self.0.set_permissions(metadata.permissions())?;
        let mut value = vec![0_u8; XATTR_BYTES];
        for name in other.attribute_names()? {
            let length = rustix::fs::fgetxattr(&other.0, &name[..], &mut value[..])?;
            rustix::fs::fsetxattr(&self.0, &name[..], &value[..length], XattrFlags::empty())?;
        }
        self.0.sync_all()
    }

    fn attribute_names(&self) -> io::Result<Vec<Vec<u8>>> {
        let mut list = vec![0_u8; XATTR_BYTES];
        let length = match rustix::fs::flistxattr(&self.0, &mut list[..]) {
            Err(Errno::NOTSUP) => 0,
            listed => listed?,
        };
        let is_portable = |name: &&[u8]| name.starts_with(b"user.") || name.starts_with(b"system.posix_acl_");
        Ok(list[..length].split(|byte| *byte == 0).filter(is_portable).map(<[u8]>::to_vec).collect())
    }

    fn clear_attributes(&self) -> io::Result<()> {
        for name in self.attribute_names()? {
            rustix::fs::fremovexattr(&self.0, &name[..])?;
        }
        Ok(())
    }
}

fn marker(owner: &str) -> String {
    format!("for-{owner}")
}

fn random_name() -> String {
    uuid::Uuid::new_v4().to_string()
}

impl Disk {
    /// `key` identifies the volume.
    pub fn open(mount_point: &Path, key: &str) -> Result<Self, StoreError> {
        let root = File::open(mount_point).map_err(io_error("open", mount_point))?;
        Ok(Self { root: Directory(root), key: PathBuf::from(key) })
    }

    /// Valid in this process, for as long as this value lives.
    pub fn path(&self) -> PathBuf {
        self.root.path()
    }

    pub fn has_staging(&self) -> bool {
        self.root.has(STAGING_DIRECTORY).unwrap_or(false)
    }

    /// Whether it has more than a new file system.
    pub fn has_data(&self) -> Result<bool, StoreError> {
        let names = self.root.names().map_err(io_error("list", &self.key))?;
        Ok(names.iter().any(|name| name != STAGING_DIRECTORY && name != LOST_AND_FOUND))
    }

    /// Whether no container may start on it.
    pub fn is_closed(&self) -> bool {
        let read = || -> io::Result<bool> { self.job()?.map_or(Ok(false), |job| job.has(HELD)) };
        read().unwrap_or(true)
    }

    pub fn is_staged_for(&self, owner: &str) -> Result<bool, StoreError> {
        Ok(self.job_of(owner).map_err(io_error("read", &self.key))?.is_some())
    }

    /// The volume must have been [settled](Self::settle).
    pub fn stage(&self) -> Result<DiskStaging<'_>, StoreError> {
        self.sweep();
        let _lock = self.lock();
        let begin = || -> io::Result<DiskStaging<'_>> {
            let staging = self.root.create(STAGING_DIRECTORY)?;
            let name = random_name();
            let scratch = staging.create(&name)?;
            // The new files must not inherit a default ACL of the old root.
            scratch.clear_attributes()?;
            let new = scratch.create(NEW)?;
            // For an archive without an entry for its root. A new volume is writable for every user.
            rustix::fs::fchmod(&new.0, Mode::from_raw_mode(0o777))?;
            Ok(DiskStaging { disk: self, staging, name, scratch, new, _pin: Pin::new(&self.key) })
        };
        begin().map_err(io_error("stage data on", &self.key))
    }

    /// Closes the disk to containers. Returns false if nothing is staged for `owner`.
    pub fn hold(&self, owner: &str) -> Result<bool, StoreError> {
        let _lock = self.lock();
        let hold = || -> io::Result<bool> {
            let Some(job) = self.job_of(owner)? else { return Ok(false) };
            job.create(HELD)?;
            job.0.sync_all()?;
            Ok(true)
        };
        hold().map_err(io_error("close", &self.key))
    }

    /// Puts the staged contents in place, or finishes doing so. The disk must be held, and no container be using it.
    pub fn swap(&self, owner: &str) -> Result<(), StoreError> {
        let _lock = self.lock();
        let swap = || -> io::Result<()> {
            let job = self.job_of(owner)?.ok_or(io::ErrorKind::NotFound)?;
            if !job.has(OLD)? {
                job.create(LEAVING)?;
                job.0.sync_all()?;
            }
            self.finish_swap(&job)
        };
        swap().map_err(io_error("replace the contents of", &self.key))
    }

    /// Opens the disk, and deletes the contents that it does not use, if they are `owner`'s.
    pub fn release(&self, owner: &str) -> Result<(), StoreError> {
        let lock = self.lock();
        if self.is_staged_for(owner)? {
            self.end_job().map_err(io_error("finish the restore of", &self.key))?;
        }
        drop(lock);
        self.sweep();
        Ok(())
    }

    /// Ends whatever was interrupted, unless it belongs to `restore`, which is still in progress.
    pub fn settle(&self, restore: Option<&str>) -> Result<(), StoreError> {
        let lock = self.lock();
        if Pin::is_held(&self.key) || !self.has_staging() {
            return Ok(());
        }
        if !restore.map_or(Ok(false), |owner| self.is_staged_for(owner))? {
            self.end_job().map_err(io_error("finish the restore of", &self.key))?;
        }
        drop(lock);
        // On a shared volume, another node may be staging for it.
        if restore.is_none() {
            self.sweep();
        }
        Ok(())
    }

    fn job(&self) -> io::Result<Option<Directory>> {
        self.root.child(STAGING_DIRECTORY)?.map_or(Ok(None), |staging| staging.child(JOB))
    }

    fn job_of(&self, owner: &str) -> io::Result<Option<Directory>> {
        match self.job()? {
            Some(job) if job.has(&marker(owner))? => Ok(Some(job)),
            _ => Ok(None),
        }
    }

    fn end_job(&self) -> io::Result<()> {
        let Some(staging) = self.root.child(STAGING_DIRECTORY)? else { return Ok(()) };
        let Some(job) = staging.child(JOB)? else { return Ok(()) };
        self.finish_swap(&job)?;
        staging.rename(JOB, &random_name())
    }

    /// Does nothing unless a swap has begun.
    fn finish_swap(&self, job: &Directory) -> io::Result<()> {
        let Some(new) = job.child(NEW)? else { return Ok(()) };
        if let Some(leaving) = job.child(LEAVING)? {
            let is_replaced = new.names()?.iter().any(|name| name == LOST_AND_FOUND);
            if let Err(error) = self.root.move_entries(&leaving, (!is_replaced).then_some(LOST_AND_FOUND)) {
                // An entry that cannot be moved, such as an immutable file, must not cost the others.
                leaving.move_entries(&self.root, None)?;
                rustix::fs::unlinkat(&job.0, LEAVING, AtFlags::REMOVEDIR)?;
                job.0.sync_all()?;
                return Err(error);
            }
            job.rename(LEAVING, OLD)?;
        }
        if job.has(OLD)? {
            new.move_entries(&self.root, None)?;
            self.root.take_metadata(&new)?;
            job.rename(NEW, INSTALLED)?;
        }
        Ok(())
    }

    /// Deletes all that is staged but the job, unless something is being unpacked.
    fn sweep(&self) {
        let sweep = || -> io::Result<()> {
            let lock = self.lock();
            let Some(staging) = self.root.child(STAGING_DIRECTORY)? else { return Ok(()) };
            if Pin::is_held(&self.key) {
                return Ok(());
            }
            let mut garbage = Vec::new();
            for name in staging.names()? {
                let is_directory = staging.remove_unless_directory(&name)?;
                if !is_directory || name == JOB {
                    continue;
                }
                // Another node that is still filling it can then no longer install it.
                let renamed = random_name();
                staging.rename(name, &renamed)?;
                garbage.push(staging.path().join(renamed));
            }
            drop(lock);
            garbage.iter().try_for_each(|path| trellis_sandbox::remove_tree(path))?;
            self.remove_empty_staging();
            Ok(())
        };
        if let Err(error) = sweep() {
            tracing::warn!(%error, volume = %self.key.display(), "cannot delete staged data; retrying at the next mount");
        }
    }

    fn remove_empty_staging(&self) {
        let _lock = self.lock();
        // Fails while it has anything.
        let _ = rustix::fs::unlinkat(&self.root.0, STAGING_DIRECTORY, AtFlags::REMOVEDIR);
    }

    fn lock(&self) -> PathLock {
        PathLock::acquire(&self.key)
    }
}

impl DiskStaging<'_> {
    /// The directory to fill. The disk's root gets its entries, owner and mode.
    pub fn path(&self) -> PathBuf {
        self.new.path()
    }

    /// Syncs the contents and makes them the disk's job, of which it must have none.
    pub fn keep_for(&self, owner: &str) -> Result<(), StoreError> {
        let _lock = self.disk.lock();
        let keep = || -> io::Result<()> {
            self.scratch.create(&marker(owner))?;
            rustix::fs::syncfs(self.scratch.0.as_fd())?;
            self.staging.remove_unless_directory(JOB)?;
            self.staging.rename(&self.name, JOB)
        };
        keep().map_err(io_error("stage data on", &self.disk.key))
    }
}

impl Drop for DiskStaging<'_> {
    fn drop(&mut self) {
        match trellis_sandbox::remove_tree(&self.staging.path().join(&self.name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, "cannot delete staged data; retrying at the next mount");
            }
            _ => self.disk.remove_empty_staging(),
        }
    }
}

#[cfg(test)]
mod tests;
