//! Visits a tree whose contents a Pod controls.

use std::collections::BTreeMap;
use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, Stat, Timespec};
use rustix::io::Errno;
use trellis_model::storage::csi::STAGING_DIRECTORY;

use super::entry::{Entry, Kind, Metadata, SELINUX_LABEL};
use super::{ArchiveError, MAX_DEPTH, MAX_METADATA_BYTES, file_error, over_limit, shown};

/// Linux's limit for one attribute's value, and for the list of names.
const XATTR_BYTES: usize = 64 << 10;

/// A name in the tree.
pub(super) struct Node<'a> {
    parent: BorrowedFd<'a>,
    name: &'a CStr,
    pub path: &'a [u8],
    pub stat: Stat,
}

pub(super) type Visitor<'a> = dyn FnMut(&Node<'_>) -> Result<(), ArchiveError> + 'a;

/// Visits the root and everything below it except sockets and [`STAGING_DIRECTORY`], parents first.
pub(super) fn walk(root: &Path, visit: &mut Visitor<'_>) -> Result<(), ArchiveError> {
    let root = open_root(root)?;
    visit_name(root.as_fd(), c".", &mut Vec::new(), 0, visit)
}

/// The root itself may be a symbolic link: only the node's administrator can make it one.
pub(super) fn open_root(root: &Path) -> Result<OwnedFd, ArchiveError> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    rustix::fs::openat(CWD, root, flags, Mode::empty()).map_err(file_error("open", b""))
}

fn visit_name(
    parent: BorrowedFd<'_>,
    name: &CStr,
    path: &mut Vec<u8>,
    depth: usize,
    visit: &mut Visitor<'_>,
) -> Result<(), ArchiveError> {
    let stat = match rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        // Only a running Pod removes files, and a later pass sees the result.
        Err(Errno::NOENT) => return Ok(()),
        other => other.map_err(file_error("inspect", path))?,
    };
    let file_type = FileType::from_raw_mode(stat.st_mode);
    if file_type == FileType::Socket {
        return Ok(());
    }
    if depth > MAX_DEPTH {
        return Err(over_limit(path, MAX_DEPTH, "directory levels"));
    }
    visit(&Node { parent, name, path, stat })?;
    if file_type != FileType::Directory {
        return Ok(());
    }
    let directory = match open(parent, name, OFlags::DIRECTORY) {
        Err(Errno::NOENT) => return Ok(()),
        other => other.map_err(file_error("open", path))?,
    };
    let mut children = Dir::new(directory).map_err(file_error("list", path))?;
    let length = path.len();
    while let Some(child) = children.read() {
        let child = child.map_err(file_error("list", path))?;
        let name = child.file_name();
        if matches!(name.to_bytes(), b"." | b"..") || (depth == 0 && name.to_bytes() == STAGING_DIRECTORY.as_bytes()) {
            continue;
        }
        let directory = children.fd().map_err(file_error("list", path))?;
        if length > 0 {
            path.push(b'/');
        }
        path.extend_from_slice(name.to_bytes());
        visit_name(directory, name, path, depth + 1, visit)?;
        path.truncate(length);
    }
    Ok(())
}

/// Opens without following a link, waiting on a FIFO or, where permitted, changing the access time.
fn open(parent: BorrowedFd<'_>, name: &CStr, extra: OFlags) -> Result<OwnedFd, Errno> {
    open_following(parent, name, OFlags::NOFOLLOW | extra)
}

fn open_following(
    parent: BorrowedFd<'_>,
    name: impl rustix::path::Arg + Copy,
    extra: OFlags,
) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC | extra;
    match rustix::fs::openat(parent, name, flags | OFlags::NOATIME, Mode::empty()) {
        Err(Errno::PERM) => rustix::fs::openat(parent, name, flags, Mode::empty()),
        other => other,
    }
}

/// A path for the `l*xattr` calls, which have no variant relative to a directory.
pub(super) fn path_in(parent: BorrowedFd<'_>, name: &[u8]) -> PathBuf {
    Path::new("/proc/self/fd").join(parent.as_raw_fd().to_string()).join(OsStr::from_bytes(name))
}

/// Without extended attributes.
pub(super) fn metadata_of(stat: &Stat) -> Metadata {
    Metadata {
        mode: stat.st_mode & 0o7777,
        uid: stat.st_uid,
        gid: stat.st_gid,
        modified: Timespec { tv_sec: stat.st_mtime as _, tv_nsec: stat.st_mtime_nsec as _ },
        accessed: Timespec { tv_sec: stat.st_atime as _, tv_nsec: stat.st_atime_nsec as _ },
        xattrs: BTreeMap::new(),
    }
}

impl<'a> Node<'a> {
    /// Inspects one name, outside a walk.
    pub fn at(parent: BorrowedFd<'a>, name: &'a CStr, path: &'a [u8]) -> Result<Self, ArchiveError> {
        let stat = rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).map_err(file_error("inspect", path))?;
        Ok(Self { parent, name, path, stat })
    }

    pub fn is_directory(&self) -> bool {
        FileType::from_raw_mode(self.stat.st_mode) == FileType::Directory
    }

    pub(crate) fn is_regular_file(&self) -> bool {
        FileType::from_raw_mode(self.stat.st_mode) == FileType::RegularFile
    }

    pub(crate) fn allocated_bytes(&self) -> u64 {
        u64::try_from(self.stat.st_blocks).unwrap_or(0) * 512
    }

    /// Never returns a [`Kind::HardLink`].
    pub fn entry(&self) -> Result<Entry, ArchiveError> {
        let mut entry = self.entry_without_xattrs()?;
        entry.metadata.xattrs = self.xattrs()?;
        Ok(entry)
    }

    /// Listing the attributes takes longer than all the rest.
    pub fn entry_without_xattrs(&self) -> Result<Entry, ArchiveError> {
        let stat = &self.stat;
        let (major, minor) = (rustix::fs::major(stat.st_rdev), rustix::fs::minor(stat.st_rdev));
        let kind = match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => Kind::Directory,
            FileType::Symlink => {
                let target = rustix::fs::readlinkat(self.parent, self.name, Vec::new());
                Kind::Symlink(target.map_err(file_error("read", self.path))?.into_bytes())
            }
            FileType::Fifo => Kind::Fifo,
            FileType::BlockDevice => Kind::Device { block: true, major, minor },
            FileType::CharacterDevice => Kind::Device { block: false, major, minor },
            _ => Kind::File { size: u64::try_from(stat.st_size).unwrap_or(0) },
        };
        let metadata = metadata_of(stat);
        Ok(Entry { path: self.path.to_vec(), kind, metadata })
    }

    /// Opens the regular file that was visited, and nothing that has taken its name since.
    pub fn open(&self) -> Result<File, ArchiveError> {
        self.open_with(OFlags::empty())
    }

    /// Checks before it opens: a running Pod could put a device in the file's place, and opening one has effects.
    pub(crate) fn open_while_in_use(&self) -> Result<File, ArchiveError> {
        let handle = self.open_with(OFlags::PATH)?;
        let path = format!("/proc/self/fd/{}", handle.as_raw_fd());
        open_following(CWD, path.as_str(), OFlags::empty()).map(File::from).map_err(file_error("open", self.path))
    }

    fn open_with(&self, flags: OFlags) -> Result<File, ArchiveError> {
        let file = open(self.parent, self.name, flags).map_err(file_error("open", self.path))?;
        let opened = rustix::fs::fstat(&file).map_err(file_error("inspect", self.path))?;
        if (opened.st_dev, opened.st_ino, opened.st_mode) != (self.stat.st_dev, self.stat.st_ino, self.stat.st_mode) {
            return Err(ArchiveError::Changed { path: shown(self.path) });
        }
        Ok(file.into())
    }

    fn xattrs(&self) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, ArchiveError> {
        let path = path_in(self.parent, self.name.to_bytes());
        let failed = || file_error("read the extended attributes of", self.path);
        let mut all = BTreeMap::new();
        // No name fits in one byte. Most files have no attributes, and need no buffers.
        match rustix::fs::llistxattr(&path, &mut [0_u8; 1][..]) {
            Ok(_) | Err(Errno::NOTSUP) => return Ok(all),
            Err(Errno::RANGE) => {}
            Err(error) => return Err(failed()(error)),
        }
        let (mut names, mut value) = (vec![0_u8; XATTR_BYTES], vec![0_u8; XATTR_BYTES]);
        let listed = rustix::fs::llistxattr(&path, &mut names[..]).map_err(failed())?;
        let mut total = 0;
        for name in names[..listed].split(|byte| *byte == 0).filter(|name| !name.is_empty() && *name != SELINUX_LABEL) {
            let length = rustix::fs::lgetxattr(&path, name, &mut value[..]).map_err(failed())?;
            total += name.len() + length;
            if total > MAX_METADATA_BYTES / 4 {
                return Err(over_limit(self.path, MAX_METADATA_BYTES / 4, "bytes of extended attributes"));
            }
            all.insert(name.to_vec(), value[..length].to_vec());
        }
        Ok(all)
    }
}
