//! Turns a tree into the entries of its archive, without reading the contents of files.

use std::collections::HashMap;
use std::fs::File;
use std::path::Path;

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::digest::{self, PAGE_BYTES};
use super::entry::{Entry, Extent, Kind};
use super::walk::{Node, walk};
use super::{ArchiveError, MAX_EXTENTS, MAX_LINK_TABLE_BYTES, file_error, over_limit};

/// The memory of one entry in the link table, without its path.
const LINK_OVERHEAD_BYTES: usize = 128;

/// A device and an inode number.
pub(super) type Inode = (u64, u64);

/// An entry that is ready to be written.
#[derive(Default)]
pub(super) struct Item {
    pub header: Vec<u8>,
    /// See [`digest::of_metadata`].
    pub checksum: u32,
    pub inode: Inode,
    /// Whether a later item can be a hard link to the same inode.
    pub has_more_names: bool,
    /// The parts of the file that follow the header.
    pub extents: Vec<Extent>,
}

/// The extents, split at the multiples of `max_bytes`.
pub(super) fn pieces(extents: &[Extent], max_bytes: u64) -> impl Iterator<Item = Extent> {
    extents.iter().flat_map(move |extent| {
        let end = extent.offset + extent.bytes;
        (extent.offset / max_bytes..end.div_ceil(max_bytes)).map(move |index| {
            let offset = extent.offset.max(index * max_bytes);
            Extent { offset, bytes: end.min((index + 1) * max_bytes) - offset }
        })
    })
}

/// What follows the header of a regular file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Contents {
    Included,
    /// The number under which they were sent earlier.
    Referenced,
}

pub(super) const REFERENCE: Extent = Extent { offset: 0, bytes: size_of::<u64>() as u64 };

/// Gets each item, with the open file if its contents are included.
pub(super) type Visitor<'a> = dyn FnMut(&Item, &Node<'_>, Option<&File>) -> Result<(), ArchiveError> + 'a;

pub(super) fn scan(root: &Path, contents: Contents, visit: &mut Visitor<'_>) -> Result<(), ArchiveError> {
    let mut table = LinkTable::default();
    walk(root, &mut |node| {
        let entry = node.entry()?;
        let inode = (node.stat.st_dev, node.stat.st_ino);
        let first_path = table.visit(inode, node)?;
        let has_more_names = table.has_more_names(inode);
        let mut item = Item { checksum: digest::of_metadata(&entry), inode, has_more_names, ..Item::default() };
        let mut file = None;
        item.header = if let Some(first_path) = first_path {
            Entry { kind: Kind::HardLink(first_path), ..entry }.encode(None)
        } else if contents == Contents::Referenced && matches!(entry.kind, Kind::File { .. }) {
            item.extents = vec![REFERENCE];
            Entry { kind: Kind::File { size: REFERENCE.bytes }, ..entry }.encode(None)
        } else if let Kind::File { size } = entry.kind {
            let opened = file.insert(node.open()?);
            item.extents = extents(opened, size).map_err(file_error("find the holes of", node.path))?;
            let stored: u64 = item.extents.iter().map(|extent| extent.bytes).sum();
            entry.encode((stored < size).then_some(&item.extents[..]))
        } else {
            entry.encode(None)
        };
        visit(&item, node, file.as_ref())
    })
}

/// The inodes with names that are still to come.
#[derive(Default)]
pub(super) struct LinkTable {
    inodes: HashMap<Inode, Linked>,
    bytes: usize,
}

struct Linked {
    first_path: Vec<u8>,
    remaining: u64,
}

impl LinkTable {
    pub fn has_more_names(&self, inode: Inode) -> bool {
        self.inodes.contains_key(&inode)
    }

    /// Returns the inode's first path, unless this is it.
    pub fn visit(&mut self, inode: Inode, node: &Node<'_>) -> Result<Option<Vec<u8>>, ArchiveError> {
        if let Some(linked) = self.inodes.get_mut(&inode) {
            let first_path = linked.first_path.clone();
            linked.remaining -= 1;
            if linked.remaining == 0 {
                self.inodes.remove(&inode);
                self.bytes -= first_path.len() + LINK_OVERHEAD_BYTES;
            }
            return Ok(Some(first_path));
        }
        if !node.is_directory() && links(node) > 1 {
            self.bytes += node.path.len() + LINK_OVERHEAD_BYTES;
            if self.bytes > MAX_LINK_TABLE_BYTES {
                return Err(over_limit(node.path, MAX_LINK_TABLE_BYTES, "bytes for the paths of hard links"));
            }
            self.inodes.insert(inode, Linked { first_path: node.path.to_vec(), remaining: links(node) - 1 });
        }
        Ok(None)
    }
}

#[allow(clippy::useless_conversion)] // The field's type depends on the architecture.
pub(super) fn links(node: &Node<'_>) -> u64 {
    u64::from(node.stat.st_nlink)
}

/// The ranges that hold data, widened to whole pages.
pub(super) fn extents(file: &File, size: u64) -> Result<Vec<Extent>, Errno> {
    const PAGE: u64 = PAGE_BYTES as u64;
    let mut all = Vec::new();
    let mut position = 0;
    while position < size {
        let data = match rustix::fs::seek(file, SeekFrom::Data(position)) {
            Ok(data) if data < size => data,
            Ok(_) | Err(Errno::NXIO) => break,
            Err(error) => return Err(error),
        };
        // The archive's map has one more extent, which marks the end.
        let is_last = all.len() + 2 >= MAX_EXTENTS;
        let hole = if is_last { size } else { rustix::fs::seek(file, SeekFrom::Hole(data))? };
        let offset = data - data % PAGE;
        position = hole.max(data + 1).next_multiple_of(PAGE).min(size);
        all.push(Extent { offset, bytes: position - offset });
    }
    Ok(all)
}
