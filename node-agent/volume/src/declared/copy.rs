//! Copies a directory tree that nobody changes meanwhile, with everything that an image can say about its files.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Read, Seek};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, SeekFrom, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use trellis_sandbox::page_cache::Writeback;

/// The kernel's limit for a file's list of attribute names, and for one value.
const XATTR_MAX_BYTES: usize = 64 * 1024;

/// Creates `to` as a copy of the directory `from`. No link is followed.
pub(super) fn tree(from: &Path, to: &Path) -> io::Result<()> {
    let mut attributes = Attributes { names: vec![0; XATTR_MAX_BYTES], value: vec![0; XATTR_MAX_BYTES] };
    let writeback = Writeback::default();
    let mut linked: HashMap<(u64, u64), PathBuf> = HashMap::new();
    let (mut pending, mut directories) = (vec![(from.to_owned(), to.to_owned())], Vec::new());
    while let Some((from, to)) = pending.pop() {
        fs::create_dir(&to)?;
        for entry in fs::read_dir(&from)? {
            let entry = entry?;
            let (source, target, metadata) = (entry.path(), to.join(entry.file_name()), entry.metadata()?);
            if metadata.is_dir() {
                pending.push((source, target));
                continue;
            }
            if metadata.nlink() > 1 {
                match linked.entry((metadata.dev(), metadata.ino())) {
                    Entry::Occupied(first) => {
                        fs::hard_link(first.get(), &target)?;
                        continue;
                    }
                    Entry::Vacant(slot) => drop(slot.insert(target.clone())),
                }
            }
            create(&source, &target, &metadata, &writeback)?;
            attributes.copy(&source, &target, &metadata)?;
        }
        directories.push((from, to));
    }
    // Last, because new entries change a directory's times, and inherit its default ACL.
    directories.iter().try_for_each(|(from, to)| attributes.copy(from, to, &from.symlink_metadata()?))
}

fn create(source: &Path, target: &Path, metadata: &Metadata, writeback: &Writeback) -> io::Result<()> {
    if metadata.is_symlink() {
        return symlink(fs::read_link(source)?, target);
    } else if metadata.is_file() {
        return copy_data(&File::open(source)?, &File::create_new(target)?, metadata.len(), writeback);
    }
    let is_device = metadata.file_type().is_char_device() || metadata.file_type().is_block_device();
    let device = if is_device { metadata.rdev() } else { 0 };
    Ok(rustix::fs::mknodat(CWD, target, FileType::from_raw_mode(metadata.mode()), Mode::empty(), device)?)
}

/// Holes stay holes.
fn copy_data(mut source: &File, mut target: &File, length: u64, writeback: &Writeback) -> io::Result<()> {
    let mut offset = 0;
    while offset < length {
        let start = match rustix::fs::seek(source, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => break,
            other => other?,
        };
        offset = rustix::fs::seek(source, SeekFrom::Hole(start))?;
        source.seek(io::SeekFrom::Start(start))?;
        target.seek(io::SeekFrom::Start(start))?;
        writeback.copy(source.take(offset - start), target)?;
    }
    target.set_len(length)
}

/// Buffers for extended attributes.
struct Attributes {
    names: Vec<u8>,
    value: Vec<u8>,
}

impl Attributes {
    /// The owner comes first: changing it clears the setuid bit and file capabilities.
    fn copy(&mut self, source: &Path, target: &Path, metadata: &Metadata) -> io::Result<()> {
        lchown(target, Some(metadata.uid()), Some(metadata.gid()))?;
        if !metadata.is_symlink() {
            fs::set_permissions(target, Permissions::from_mode(metadata.mode()))?;
        }
        let listed = match rustix::fs::llistxattr(source, &mut self.names[..]) {
            Err(Errno::NOTSUP) => 0,
            other => other?,
        };
        let names = self.names[..listed].split(|byte| *byte == 0);
        for name in names.filter(|name| !name.is_empty() && *name != b"security.selinux") {
            let length = rustix::fs::lgetxattr(source, name, &mut self.value[..])?;
            rustix::fs::lsetxattr(target, name, &self.value[..length], XattrFlags::empty())?;
        }
        let times = Timestamps {
            last_access: Timespec { tv_sec: metadata.atime(), tv_nsec: metadata.atime_nsec() },
            last_modification: Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() },
        };
        Ok(rustix::fs::utimensat(CWD, target, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}
