//! Writes a tree as an archive.

use std::collections::HashMap;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::Timespec;

use super::entry::{Entry, Kind, Metadata, format_header};
use super::scan::{Contents, Inode, Item, REFERENCE, links, pieces, scan};
use super::walk::walk;
use super::{ArchiveError, BLOCK_BYTES, BUFFER_BYTES, Summary, digest, file_error, padding, shown, trailer};
use crate::layout::Layout;

pub fn pack(root: &Path, layout: Option<Layout>, out: &mut dyn Write) -> Result<Summary, ArchiveError> {
    let mut packer = Packer::begin(layout, out)?;
    packer.add_tree(root)?;
    packer.finish()
}

/// The archive of a volume that no Pod has used yet.
pub(crate) fn pack_empty(out: &mut dyn Write) -> Result<Summary, ArchiveError> {
    let now = Timespec { tv_sec: jiff::Timestamp::now().as_second(), tv_nsec: 0 };
    let metadata = Metadata { mode: 0o777, uid: 0, gid: 0, modified: now, accessed: now, xattrs: [].into() };
    let root = Entry { path: Vec::new(), kind: Kind::Directory, metadata };
    let mut packer = Packer::begin(None, out)?;
    packer.output.write(&root.encode(None))?;
    packer.count(digest::of_metadata(&root), 0);
    packer.finish()
}

/// Stands for the contents of a file that were sent earlier.
#[derive(Clone, Copy)]
pub(super) struct Reference {
    pub id: u64,
    pub digest: u64,
}

/// An archive with references instead of contents, and with the digest of the real tree.
pub(super) fn pack_listing(
    root: &Path,
    reference_of: &dyn Fn(Inode) -> Option<Reference>,
    out: &mut dyn Write,
) -> Result<Summary, ArchiveError> {
    let mut packer = Packer::begin(None, out)?;
    scan(root, Contents::Referenced, &mut |item, node, _| {
        packer.output.write(&item.header)?;
        if !node.is_regular_file() {
            packer.count(item.checksum, 0);
            return Ok(());
        }
        let reference = reference_of(item.inode).ok_or_else(|| ArchiveError::Changed { path: shown(node.path) })?;
        packer.count(item.checksum, reference.digest);
        // A further name of the file has none.
        if item.extents == [REFERENCE] {
            packer.output.write(&reference.id.to_le_bytes())?;
            packer.output.write(&[0; BLOCK_BYTES][..padding(REFERENCE.bytes)])?;
        }
        Ok(())
    })?;
    packer.finish()
}

/// Reads the whole tree for its entry count and digest.
pub(crate) fn digest_tree(root: &Path) -> Result<Summary, ArchiveError> {
    let mut packer = Packer::new(None);
    packer.add_tree(root)?;
    Ok(packer.summary)
}

/// The size of a tree.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Size {
    pub allocated_bytes: u64,
    pub entries: u64,
}

pub(crate) fn measure(root: &Path) -> Result<Size, ArchiveError> {
    let mut size = Size::default();
    walk(root, &mut |node| {
        let names = if node.is_directory() { 1 } else { links(node).max(1) };
        size.allocated_bytes += node.allocated_bytes() / names;
        size.entries += 1;
        Ok(())
    })?;
    Ok(size)
}

struct Output<'a> {
    /// `None` if only the digest is wanted.
    writer: Option<&'a mut dyn Write>,
    checksum: crc32fast::Hasher,
    bytes: u64,
}

impl Output<'_> {
    fn write(&mut self, data: &[u8]) -> Result<(), ArchiveError> {
        let Some(writer) = &mut self.writer else { return Ok(()) };
        self.checksum.update(data);
        self.bytes += data.len() as u64;
        writer.write_all(data).map_err(ArchiveError::Stream)
    }

    /// Returns the digest of this part of a file.
    fn write_contents(&mut self, offset: u64, data: &[u8]) -> Result<u64, ArchiveError> {
        let Some(writer) = &mut self.writer else { return Ok(digest::of_contents(offset, data)) };
        let contents = digest::of_archived_contents(&mut self.checksum, offset, data);
        self.bytes += data.len() as u64;
        writer.write_all(data).map_err(ArchiveError::Stream)?;
        Ok(contents)
    }
}

/// Fills a buffer with the contents at an offset in the file.
type ReadAt<'a> = dyn FnMut(&mut [u8], u64) -> Result<(), ArchiveError> + 'a;

pub(super) struct Packer<'a> {
    output: Output<'a>,
    summary: Summary,
    buffer: Vec<u8>,
    /// The digests of the contents of inodes with names that are still to come.
    linked: HashMap<Inode, u64>,
}

impl<'a> Packer<'a> {
    fn new(writer: Option<&'a mut dyn Write>) -> Self {
        Self {
            output: Output { writer, checksum: crc32fast::Hasher::new(), bytes: 0 },
            summary: Summary::default(),
            buffer: vec![0; BUFFER_BYTES],
            linked: HashMap::new(),
        }
    }

    pub fn begin(layout: Option<Layout>, out: &'a mut dyn Write) -> Result<Self, ArchiveError> {
        let mut packer = Self::new(Some(out));
        packer.output.write(&format_header(layout))?;
        Ok(packer)
    }

    fn add_tree(&mut self, root: &Path) -> Result<(), ArchiveError> {
        scan(root, Contents::Included, &mut |item, node, file| {
            let path = node.path;
            self.add(item, &mut |piece, offset| {
                let Some(file) = file else { return Ok(()) };
                file.read_exact_at(piece, offset).map_err(|error| match error.kind() {
                    io::ErrorKind::UnexpectedEof => ArchiveError::Changed { path: shown(path) },
                    _ => file_error("read", path)(error),
                })
            })
        })
    }

    pub fn add(&mut self, item: &Item, read_at: &mut ReadAt<'_>) -> Result<(), ArchiveError> {
        self.output.write(&item.header)?;
        let mut contents = self.linked.remove(&item.inode).unwrap_or(0);
        let mut stored = 0;
        for range in pieces(&item.extents, BUFFER_BYTES as u64) {
            let piece = &mut self.buffer[..range.bytes as usize];
            read_at(piece, range.offset)?;
            contents = contents.wrapping_add(self.output.write_contents(range.offset, piece)?);
            stored += range.bytes;
        }
        if item.has_more_names {
            self.linked.insert(item.inode, contents);
        }
        self.count(item.checksum, contents);
        self.output.write(&[0; BLOCK_BYTES][..padding(stored)])
    }

    fn count(&mut self, metadata: u32, contents: u64) {
        self.summary.entries += 1;
        self.summary.tree_digest = self.summary.tree_digest.wrapping_add(digest::of_entry(metadata, contents));
    }

    pub fn finish(mut self) -> Result<Summary, ArchiveError> {
        self.output.write(&[0; 2 * BLOCK_BYTES])?;
        let checksum = self.output.checksum.clone().finalize();
        self.output.write(&trailer(checksum, self.summary.tree_digest))?;
        Ok(Summary { archive_bytes: self.output.bytes, ..self.summary })
    }
}
