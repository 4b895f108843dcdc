//! Numbered files that a move or a restore has received, and that are not a volume's yet. Later passes change and remove them.

use std::fs::{self, File};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use rustix::fs::{AtFlags, FallocateFlags, Mode, OFlags, RenameFlags};
use rustix::io::Errno;

use crate::store::{StoreError, io_error};

/// Dropping it removes the files that are still in it.
pub(crate) struct Pool {
    directory: File,
    path: PathBuf,
}

pub(crate) struct PoolFile(File);

impl Pool {
    /// Fails if the directory exists, so it never has other files.
    pub fn create(path: PathBuf) -> Result<Self, StoreError> {
        fs::create_dir(&path).map_err(io_error("create", &path))?;
        // On a network disk, a Pod can replace it.
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let opened = rustix::fs::open(&path, flags, Mode::empty()).map_err(io::Error::from);
        let directory = File::from(opened.map_err(io_error("open", &path))?);
        Ok(Self { directory, path })
    }

    /// Creates or resizes the file.
    pub fn open(&self, id: u64, size: u64) -> io::Result<PoolFile> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::openat(&self.directory, id.to_string(), flags, Mode::RUSR | Mode::WUSR)?);
        file.set_len(size)?;
        Ok(PoolFile(file))
    }

    /// Opens a file for reading and for setting its metadata.
    pub fn reopen(&self, id: u64) -> io::Result<File> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::openat(&self.directory, id.to_string(), flags, Mode::empty())?);
        if file.metadata()?.is_file() { Ok(file) } else { Err(io::ErrorKind::InvalidData.into()) }
    }

    pub fn remove(&self, id: u64) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(&self.directory, id.to_string(), AtFlags::empty())?)
    }

    /// Gives the file a name that is not in use.
    pub(crate) fn move_out(&self, id: u64, parent: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
        match rustix::fs::renameat_with(&self.directory, id.to_string(), parent, name, RenameFlags::NOREPLACE) {
            // NFS does not know the flag.
            Err(Errno::INVAL) => {
                rustix::fs::linkat(&self.directory, id.to_string(), parent, name, AtFlags::empty())?;
                self.remove(id)
            }
            moved => Ok(moved?),
        }
    }

    /// Like dropping it, but reports a failure.
    pub fn close(self) -> io::Result<()> {
        self.erase()
    }

    /// Unlike a `Scratch`, it detaches no mounts: that would follow a link that a Pod has put in its place.
    fn erase(&self) -> io::Result<()> {
        match trellis_sandbox::remove_tree(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Reports any write error of the file system since the pool was created.
    pub fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(&self.directory)?)
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        if let Err(error) = self.erase() {
            tracing::warn!(%error, "cannot remove received files; they go with their staging directory");
        }
    }
}

impl PoolFile {
    pub(crate) fn as_file(&self) -> &File {
        &self.0
    }

    pub fn write(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }

    pub(crate) fn punch_hole(&self, offset: u64, bytes: u64) -> io::Result<()> {
        match rustix::fs::fallocate(&self.0, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes) {
            Err(Errno::OPNOTSUPP) => self.write_zeros(offset, bytes),
            punched => Ok(punched?),
        }
    }

    fn write_zeros(&self, offset: u64, bytes: u64) -> io::Result<()> {
        static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
        let end = offset.saturating_add(bytes).min(self.0.metadata()?.len());
        for at in (offset..end).step_by(ZEROS.len()) {
            self.write(&ZEROS[..(end - at).min(ZEROS.len() as u64) as usize], at)?;
        }
        Ok(())
    }
}
