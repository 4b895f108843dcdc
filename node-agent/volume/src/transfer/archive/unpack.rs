//! Builds a tree from an archive, in an empty directory that nothing else writes to.

use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use trellis_sandbox::page_cache::Writeback;

use super::digest::{PAGE_BYTES, is_zero};
use super::entry::{Entry, Kind, Metadata};
use super::parse::{Parsed, Parser};
use super::scan::REFERENCE;
use super::tally::Tally;
use super::walk::{open_root, path_in};
use super::{ArchiveError, BUFFER_BYTES, Summary, digest_tree, file_error, refused};
use crate::store::Pool;

/// Unpacks and syncs the tree, and compares it with the archive's digest. After an error the directory holds a partial
/// tree.
pub fn unpack(input: &mut dyn Read, root: &Path) -> Result<Summary, ArchiveError> {
    let mut parser = Parser::new(input);
    let mut tree = Tree::open_root(root, Tally::default())?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let writeback = Writeback::for_tree();
    while let Some(parsed) = parser.next_entry()? {
        match tree.create(&parsed)? {
            Some(file) => {
                let contents = write_contents(&mut parser, &parsed, &file, &mut buffer, &writeback)?;
                tree.complete_file(&parsed.entry, &file, contents)?;
            }
            None => tree.complete(parsed)?,
        }
    }
    let expected = parser.finish()?;
    writeback.wait_for_sync().map_err(file_error("sync", b""))?;
    let tallied = tree.close()?;
    let written = match expected {
        Some(expected) if expected != tallied.tree_digest => return Err(ArchiveError::Mismatch),
        Some(_) => tallied,
        // Another program's archive may omit directories, or return to them.
        None => digest_tree(root)?,
    };
    Ok(Summary { archive_bytes: parser.position(), ..written })
}

/// Builds the tree of [`super::pack::pack_listing`] from the files in `pool`.
pub(super) fn unpack_listing(
    parser: &mut Parser<'_>,
    pool: &Pool,
    tally: Tally,
    root: &Path,
) -> Result<Summary, ArchiveError> {
    let mut tree = Tree::open_root(root, tally)?;
    while let Some(parsed) = parser.next_entry()? {
        let path = &parsed.entry.path[..];
        if parsed.extents == [REFERENCE] {
            let mut id = [0; size_of::<u64>()];
            parser.read(&mut id)?;
            tree.adopt(pool, u64::from_le_bytes(id), path)?;
        } else if tree.create(&parsed)?.is_some() {
            return Err(refused(path, "it does not refer to a file that was sent"));
        }
        tree.complete(parsed)?;
    }
    tree.close()
}

/// An open directory. Its metadata is applied last, because its children would change its times and inherit its ACL.
struct Level {
    name: Vec<u8>,
    directory: OwnedFd,
    entry: Option<Entry>,
}

impl Level {
    fn new(name: Vec<u8>, directory: OwnedFd) -> Self {
        Self { name, directory, entry: None }
    }

    fn finish(&self, tally: &mut Tally) -> Result<(), ArchiveError> {
        let Some(Entry { path, metadata, .. }) = &self.entry else { return Ok(()) };
        apply_to_open(self.directory.as_fd(), metadata).map_err(file_error("set the metadata of", path))?;
        tally.add(self.directory.as_fd(), b".", path)
    }
}

/// The directories from the root to the current entry.
pub(super) struct Tree {
    root: Level,
    below: Vec<Level>,
    tally: Tally,
}

impl Tree {
    /// Moves a file from `pool` to `path`.
    pub fn adopt(&mut self, pool: &Pool, id: u64, path: &[u8]) -> Result<(), ArchiveError> {
        let (directory, name) = split(path)?;
        self.enter(directory)?;
        pool.move_out(id, self.current().directory.as_fd(), name).map_err(file_error("create", path))
    }

    pub fn open_root(root: &Path, tally: Tally) -> Result<Self, ArchiveError> {
        Ok(Self { root: Level::new(Vec::new(), open_root(root)?), below: Vec::new(), tally })
    }

    fn current(&mut self) -> &mut Level {
        self.below.last_mut().unwrap_or(&mut self.root)
    }

    /// Makes the directory at `path` the current one, and creates what is missing of it.
    fn enter(&mut self, path: &[u8]) -> Result<(), ArchiveError> {
        let names: Vec<&[u8]> = components(path).collect();
        let shared = self.below.iter().zip(&names).take_while(|(level, name)| level.name == **name).count();
        self.below.drain(shared..).rev().try_for_each(|level| level.finish(&mut self.tally))?;
        for name in &names[shared..] {
            let parent = self.current().directory.as_fd();
            match rustix::fs::mkdirat(parent, *name, Mode::from_raw_mode(0o755)) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => return Err(file_error("create", path)(error)),
            }
            let directory = open_directory(parent, name, path)?;
            self.below.push(Level::new(name.to_vec(), directory));
        }
        Ok(())
    }

    /// Returns the file if the entry is a regular one.
    pub fn create(&mut self, parsed: &Parsed) -> Result<Option<File>, ArchiveError> {
        let (path, kind) = (&parsed.entry.path[..], &parsed.entry.kind);
        if *kind == Kind::Directory {
            return self.enter(path).map(|()| None);
        }
        let (directory, name) = split(path)?;
        self.enter(directory)?;
        let parent = self.below.last().unwrap_or(&self.root).directory.as_fd();
        let private = Mode::from_raw_mode(0o600);
        let created = match kind {
            Kind::Directory | Kind::File { .. } => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                rustix::fs::openat(parent, name, flags, private).map(|file| Some(File::from(file)))
            }
            Kind::HardLink(target) => {
                let (target_directory, target_name) = split(target)?;
                let from = self.open(target_directory)?;
                rustix::fs::linkat(from, target_name, parent, name, AtFlags::empty()).map(|()| None)
            }
            Kind::Symlink(target) => rustix::fs::symlinkat(&target[..], parent, name).map(|()| None),
            Kind::Fifo => rustix::fs::mknodat(parent, name, FileType::Fifo, private, 0).map(|()| None),
            Kind::Device { block, major, minor } => {
                let file_type = if *block { FileType::BlockDevice } else { FileType::CharacterDevice };
                let device = rustix::fs::makedev(*major, *minor);
                rustix::fs::mknodat(parent, name, file_type, private, device).map(|()| None)
            }
        };
        match created {
            Err(Errno::EXIST) => Err(refused(path, "it appears twice")),
            other => other.map_err(file_error("create", path)),
        }
    }

    /// Sets the metadata of the entry that was just created.
    pub fn complete(&mut self, parsed: Parsed) -> Result<(), ArchiveError> {
        let entry = parsed.entry;
        if entry.kind == Kind::Directory {
            self.current().entry = Some(entry);
            return Ok(());
        }
        let (_, name) = split(&entry.path)?;
        let parent = self.below.last().unwrap_or(&self.root).directory.as_fd();
        if !matches!(entry.kind, Kind::HardLink(_)) {
            let applied = apply(parent, name, &entry.kind, &entry.metadata);
            applied.map_err(file_error("set the metadata of", &entry.path))?;
        }
        self.tally.add(parent, name, &entry.path)
    }

    /// The same for a regular file that is still open. `contents` is the digest of what was written to it.
    pub fn complete_file(&mut self, entry: &Entry, file: &File, contents: u64) -> Result<(), ArchiveError> {
        apply_to_open(file.as_fd(), &entry.metadata).map_err(file_error("set the metadata of", &entry.path))?;
        let (_, name) = split(&entry.path)?;
        let parent = self.below.last().unwrap_or(&self.root).directory.as_fd();
        self.tally.add_file(parent, name, &entry.path, file, contents)
    }

    fn open(&self, path: &[u8]) -> Result<OwnedFd, ArchiveError> {
        let root = open_directory(self.root.directory.as_fd(), b".", path)?;
        components(path).try_fold(root, |parent, name| open_directory(parent.as_fd(), name, path))
    }

    /// One `syncfs` is much faster than an `fsync` for each file.
    pub fn close(mut self) -> Result<Summary, ArchiveError> {
        self.enter(b"")?;
        self.root.finish(&mut self.tally)?;
        rustix::fs::syncfs(&self.root.directory).map_err(file_error("sync", b""))?;
        Ok(self.tally.summary)
    }
}

fn components(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}

/// The directory and the name of an entry other than the root.
fn split(path: &[u8]) -> Result<(&[u8], &[u8]), ArchiveError> {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => Ok((&path[..slash], &path[slash + 1..])),
        None if path.is_empty() => Err(refused(path, "the root must be a directory")),
        None => Ok((&[], path)),
    }
}

fn open_directory(parent: BorrowedFd<'_>, name: &[u8], path: &[u8]) -> Result<OwnedFd, ArchiveError> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match rustix::fs::openat(parent, name, flags, Mode::empty()) {
        Err(Errno::LOOP | Errno::NOTDIR) => Err(refused(path, "its path leads through a symbolic link or a file")),
        other => other.map_err(file_error("open", path)),
    }
}

/// The order matters: `chown` clears the setuid bit and file capabilities, and `chmod` changes an ACL's mask.
fn apply(parent: BorrowedFd<'_>, name: &[u8], kind: &Kind, metadata: &Metadata) -> Result<(), Errno> {
    let (owner, group) = (Uid::from_raw(metadata.uid), Gid::from_raw(metadata.gid));
    rustix::fs::chownat(parent, name, Some(owner), Some(group), AtFlags::SYMLINK_NOFOLLOW)?;
    if !matches!(kind, Kind::Symlink(_)) {
        // On a CSI volume a running Pod could put a link in its place, which `chmod` would follow.
        let handle =
            rustix::fs::openat(parent, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
        let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&handle));
        rustix::fs::chmod(path, Mode::from_raw_mode(metadata.mode))?;
    }
    for (key, value) in &metadata.xattrs {
        rustix::fs::lsetxattr(path_in(parent, name), &key[..], value, XattrFlags::empty())?;
    }
    let times = Timestamps { last_access: metadata.accessed, last_modification: metadata.modified };
    rustix::fs::utimensat(parent, name, &times, AtFlags::SYMLINK_NOFOLLOW)
}

/// Like [`apply`], without looking up a name for each step.
fn apply_to_open(file: BorrowedFd<'_>, metadata: &Metadata) -> Result<(), Errno> {
    rustix::fs::fchown(file, Some(Uid::from_raw(metadata.uid)), Some(Gid::from_raw(metadata.gid)))?;
    rustix::fs::fchmod(file, Mode::from_raw_mode(metadata.mode))?;
    for (key, value) in &metadata.xattrs {
        rustix::fs::fsetxattr(file, &key[..], value, XattrFlags::empty())?;
    }
    rustix::fs::futimens(file, &Timestamps { last_access: metadata.accessed, last_modification: metadata.modified })
}

/// Returns the digest of the contents.
fn write_contents(
    parser: &mut Parser<'_>,
    parsed: &Parsed,
    file: &File,
    buffer: &mut [u8],
    writeback: &Writeback,
) -> Result<u64, ArchiveError> {
    let mut contents = 0_u64;
    let failed = || file_error("write", &parsed.entry.path);
    if let (true, Kind::File { size }) = (parsed.sparse, &parsed.entry.kind) {
        file.set_len(*size).map_err(failed())?;
    }
    for extent in &parsed.extents {
        let end = extent.offset + extent.bytes;
        for offset in (extent.offset..end).step_by(BUFFER_BYTES) {
            let piece = &mut buffer[..(end - offset).min(BUFFER_BYTES as u64) as usize];
            contents = contents.wrapping_add(parser.read_contents(offset, piece)?);
            if parsed.sparse && piece.chunks(PAGE_BYTES).any(is_zero) {
                let pages = piece.chunks(PAGE_BYTES).zip((offset..).step_by(PAGE_BYTES));
                for (page, at) in pages.filter(|(page, _)| !is_zero(page)) {
                    file.write_all_at(page, at).map_err(failed())?;
                }
            } else {
                file.write_all_at(piece, offset).map_err(failed())?;
            }
            writeback.wrote(file, piece.len() as u64).map_err(failed())?;
        }
    }
    Ok(contents)
}
