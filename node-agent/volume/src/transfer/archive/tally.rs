//! The digest of a tree, summed up while the tree is built.
//!
//! Metadata is read back, because a file system can ignore or add some. Contents are hashed as they are written: reading
//! them again would only read the page cache, and the final sync reports a failed write.

use std::collections::HashMap;
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt as _;

use rustix::io::Errno;

use super::entry::{Entry, Kind};
use super::scan::{Inode, extents, pieces};
use super::walk::{Node, metadata_of};
use super::{ArchiveError, BUFFER_BYTES, Summary, digest, file_error};

/// Beyond this, a file is read again for each of its further names.
const MAX_KNOWN_FILES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Tally {
    /// Without `archive_bytes`.
    pub summary: Summary,
    /// The digests of the contents of files.
    known: HashMap<Inode, u64>,
}

impl Tally {
    /// For a tree whose files were written earlier, with these contents.
    pub fn with_contents(known: HashMap<Inode, u64>) -> Self {
        Self { summary: Summary::default(), known }
    }

    /// Adds a finished entry. A regular file is read unless its contents are known.
    pub fn add(&mut self, parent: BorrowedFd<'_>, name: &[u8], path: &[u8]) -> Result<(), ArchiveError> {
        let name = CString::new(name).map_err(file_error("inspect", path))?;
        let node = Node::at(parent, &name, path)?;
        let contents = if node.is_regular_file() { self.contents_of(&node)? } else { 0 };
        self.count(&node.entry()?, contents);
        Ok(())
    }

    /// Adds a finished file that is still open, and has the name `name` in `parent`.
    pub fn add_file(
        &mut self,
        parent: BorrowedFd<'_>,
        name: &[u8],
        path: &[u8],
        file: &File,
        contents: u64,
    ) -> Result<(), ArchiveError> {
        let entry = if matches!(rustix::fs::flistxattr(file, &mut [0_u8; 1][..]), Ok(0) | Err(Errno::NOTSUP)) {
            let stat = rustix::fs::fstat(file).map_err(file_error("inspect", path))?;
            let kind = Kind::File { size: u64::try_from(stat.st_size).unwrap_or(0) };
            Entry { path: path.to_vec(), kind, metadata: metadata_of(&stat) }
        } else {
            let name = CString::new(name).map_err(file_error("inspect", path))?;
            Node::at(parent, &name, path)?.entry()?
        };
        self.count(&entry, contents);
        Ok(())
    }

    fn contents_of(&mut self, node: &Node<'_>) -> Result<u64, ArchiveError> {
        let inode = (node.stat.st_dev, node.stat.st_ino);
        if let Some(contents) = self.known.get(&inode) {
            return Ok(*contents);
        }
        let contents = read_digest(&node.open_while_in_use()?).map_err(file_error("read", node.path))?;
        if self.known.len() < MAX_KNOWN_FILES {
            self.known.insert(inode, contents);
        }
        Ok(contents)
    }

    fn count(&mut self, entry: &Entry, contents: u64) {
        let digest = digest::of_entry(digest::of_metadata(entry), contents);
        self.summary.entries += 1;
        self.summary.tree_digest = self.summary.tree_digest.wrapping_add(digest);
    }
}

/// The digest of a file's contents.
pub(super) fn read_digest(file: &File) -> io::Result<u64> {
    let size = file.metadata()?.len();
    let mut buffer = vec![0; size.min(BUFFER_BYTES as u64) as usize];
    let mut sum = 0_u64;
    for extent in pieces(&extents(file, size)?, BUFFER_BYTES as u64) {
        let data = &mut buffer[..extent.bytes as usize];
        file.read_exact_at(data, extent.offset)?;
        sum = sum.wrapping_add(digest::of_contents(extent.offset, data));
    }
    Ok(sum)
}
