//! A local copy of a tree, from which its archive can be written later.
//!
//! It consists of two files without a name, so the kernel frees it after any error, crash or power cut. One has the
//! contents, most of which [`Spool::precopy`] stores by inode while the tree is in use. [`Spool::fill`] updates those and
//! lists the entries in the other. Checksums are left to [`Spool::pack`].

mod data;

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek as _, Write};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use rustix::fs::{Mode, OFlags};

use self::data::{Check, Data, PIECE_BYTES, Piece};
use super::changes::{FILE_OVERHEAD_BYTES, MAX_TABLE_BYTES, Pass, Stamp};
use super::entry::Extent;
use super::pack::Packer;
use super::scan::{Contents, Inode, Item, pieces, scan};
use super::{ArchiveError, Summary, read_number, shown};
use crate::layout::Layout;

pub(crate) struct Spool {
    index: File,
    data: Data,
    items: u64,
    precopied: HashMap<Inode, Precopied>,
}

#[derive(Default)]
struct Precopied {
    /// `None` if only a comparison can tell whether the file has changed.
    stamp: Option<Stamp>,
    pieces: Vec<Piece>,
}

impl Spool {
    /// An empty copy on the file system of `directory`.
    pub fn create(directory: &Path) -> io::Result<Self> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let unnamed = || rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR).map(File::from);
        Ok(Self { index: unnamed()?, data: Data::new(unnamed()?), items: 0, precopied: HashMap::new() })
    }

    /// Whether a copy of `root` would share its blocks. Call it while the copy is empty.
    pub(crate) fn can_reflink(&self, root: &Path) -> bool {
        let is_same_device = matches!((root.metadata(), self.index.metadata()), (Ok(a), Ok(b)) if a.dev() == b.dev());
        is_same_device && rustix::fs::ioctl_ficlone(&self.data.file, &self.index).is_ok()
    }

    /// How much of the tree all passes have copied or compared.
    pub(crate) fn bytes_read(&self) -> u64 {
        self.data.bytes_read
    }

    /// How much the next pass must compare even if nothing changes.
    pub(crate) fn unsettled_bytes(&self) -> u64 {
        let unsettled = self.precopied.values().filter(|copy| copy.stamp.is_none());
        unsettled.flat_map(|copy| &copy.pieces).map(|piece| piece.extent.bytes).sum()
    }

    /// Takes the place of [`Self::precopy`] for reflinks, which only have to wait for dirty pages.
    pub(crate) fn write_back(&mut self, pass: &Pass<'_>, check: Check<'_>) -> Result<(), ArchiveError> {
        pass.visit(&mut |found| {
            // The reflink reports the error, if it lasts.
            let _ = trellis_sandbox::page_cache::write_back(&found.file);
            self.data.account(found.stamp.size, check).map_err(ArchiveError::Spool)
        })?;
        Ok(())
    }

    /// Copies what has changed since the previous call. `check` is called before every few MiB, and its error ends the copy.
    pub fn precopy(&mut self, pass: &Pass<'_>, check: Check<'_>) -> Result<(), ArchiveError> {
        let mut unseen = std::mem::take(&mut self.precopied);
        let mut table_bytes = 0;
        let is_complete = pass.visit(&mut |found| {
            if table_bytes > MAX_TABLE_BYTES || self.precopied.contains_key(&found.inode) {
                return Ok(());
            }
            let mut copy = unseen.remove(&found.inode).unwrap_or_default();
            let is_unchanged = copy.stamp == Some(found.stamp);
            if !is_unchanged {
                copy.stamp = pass.settle(found);
            }
            let updated = self.data.update(&found.file, &found.extents, &mut copy.pieces, is_unchanged, check);
            if !updated.map_err(ArchiveError::Spool)? {
                copy.stamp = None;
            }
            table_bytes += FILE_OVERHEAD_BYTES + size_of_val(&copy.pieces[..]);
            self.precopied.insert(found.inode, copy);
            Ok(())
        })?;
        if is_complete {
            unseen.values().flat_map(|deleted| &deleted.pieces).for_each(|piece| self.data.free(piece));
        } else {
            self.precopied.extend(unseen);
        }
        Ok(())
    }

    /// Completes the copy. Nothing may write to the tree meanwhile.
    pub fn fill(&mut self, root: &Path, check: Check<'_>) -> Result<(), ArchiveError> {
        self.data.writeback = None;
        let mut index = BufWriter::new(&self.index);
        scan(root, Contents::Included, &mut |item, node, file| {
            self.data.account(item.header.len() as u64, check).map_err(ArchiveError::Spool)?;
            write_item(&mut index, item).map_err(ArchiveError::Spool)?;
            self.items += 1;
            let Some(file) = file else { return Ok(()) };
            let mut copy = self.precopied.remove(&item.inode).unwrap_or_default();
            let is_unchanged = copy.stamp == Some(Stamp::of(&node.stat));
            let updated = self.data.update(file, &item.extents, &mut copy.pieces, is_unchanged, check);
            if !updated.map_err(ArchiveError::Spool)? {
                return Err(ArchiveError::Changed { path: shown(node.path) });
            }
            let written = copy.pieces.iter().try_for_each(|piece| index.write_all(&piece.position.to_le_bytes()));
            written.map_err(ArchiveError::Spool)
        })?;
        index.flush().map_err(ArchiveError::Spool)
    }

    /// Writes what [`super::pack()`] would have written at the time of [`Self::fill`], and frees the copy as it goes.
    pub fn pack(mut self, layout: Option<Layout>, out: &mut dyn Write) -> Result<Summary, ArchiveError> {
        self.precopied.into_values().flat_map(|deleted| deleted.pieces).for_each(|piece| self.data.free(&piece));
        self.index.rewind().map_err(ArchiveError::Spool)?;
        let mut index = BufReader::new(&self.index);
        let mut packer = Packer::begin(layout, out)?;
        for _ in 0..self.items {
            let item = read_item(&mut index).map_err(ArchiveError::Spool)?;
            let locate = |extent| Ok(Piece { extent, position: read_number(&mut index)? });
            let stored: io::Result<Vec<Piece>> = pieces(&item.extents, PIECE_BYTES).map(locate).collect();
            let (stored, mut current) = (stored.map_err(ArchiveError::Spool)?, 0);
            packer.add(&item, &mut |buffer, offset| {
                let piece = &stored[current];
                let within = offset - piece.extent.offset;
                self.data.file.read_exact_at(buffer, piece.position + within).map_err(ArchiveError::Spool)?;
                if within + buffer.len() as u64 == piece.extent.bytes {
                    self.data.free(piece);
                    current += 1;
                }
                Ok(())
            })?;
        }
        // A failed writeback is reported only here, and the reads above may have returned zeros for it.
        self.data.file.sync_data().and_then(|()| self.index.sync_data()).map_err(ArchiveError::Spool)?;
        packer.finish()
    }
}

fn write_item(out: &mut impl Write, item: &Item) -> io::Result<()> {
    let Item { header, checksum, inode, has_more_names, extents } = item;
    let fixed = [u64::from(*checksum), inode.0, inode.1, u64::from(*has_more_names), extents.len() as u64];
    let ranges = extents.iter().flat_map(|extent| [extent.offset, extent.bytes]);
    for number in fixed.into_iter().chain(ranges).chain([header.len() as u64]) {
        out.write_all(&number.to_le_bytes())?;
    }
    out.write_all(header)
}

fn read_item(input: &mut impl Read) -> io::Result<Item> {
    let mut number = || read_number(input);
    let checksum = u32::try_from(number()?).map_err(io::Error::other)?;
    let inode = (number()?, number()?);
    let has_more_names = number()? != 0;
    let mut extents = Vec::new();
    for _ in 0..number()? {
        extents.push(Extent { offset: number()?, bytes: number()? });
    }
    let mut header = vec![0; number()? as usize];
    input.read_exact(&mut header)?;
    Ok(Item { header, checksum, inode, has_more_names, extents })
}
