//! A local copy of a tree, from which its archive can be written later.
//!
//! It consists of two files without a name, so the kernel frees it after any error, crash or power cut. One lists the
//! entries. The other has their contents at page boundaries, where `copy_file_range` makes reflinks if the file system
//! can. Checksums are left to [`Spool::pack`], so that making the copy need not read the contents.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek as _, SeekFrom, Write};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use rustix::fs::{FallocateFlags, Mode, OFlags};

use super::digest::PAGE_BYTES;
use super::entry::Extent;
use super::pack::Packer;
use super::scan::{Item, scan};
use super::{ArchiveError, Summary, shown};
use crate::layout::Layout;

const PAGE: u64 = PAGE_BYTES as u64;
/// The copy grows and shrinks in steps of this size.
const STEP_BYTES: u64 = 4 << 20;

pub(crate) struct Spool {
    index: File,
    data: File,
    items: u64,
}

impl Spool {
    /// An empty copy on the file system of `directory`.
    pub fn create(directory: &Path) -> io::Result<Self> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let unnamed = || rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR).map(File::from);
        Ok(Self { index: unnamed()?, data: unnamed()?, items: 0 })
    }

    /// Whether a copy of `root` would share its blocks. Call it before [`Self::fill`].
    pub fn can_reflink(&self, root: &Path) -> bool {
        let is_same_device = matches!((root.metadata(), self.data.metadata()), (Ok(a), Ok(b)) if a.dev() == b.dev());
        is_same_device && rustix::fs::ioctl_ficlone(&self.data, &self.index).is_ok()
    }

    /// Copies the tree. `check` is called before every few MiB, and its error ends the copy.
    pub fn fill(&mut self, root: &Path, check: &dyn Fn() -> io::Result<()>) -> Result<(), ArchiveError> {
        let mut index = BufWriter::new(&self.index);
        let (mut end, mut unchecked) = (0, STEP_BYTES);
        let mut reserve = |bytes: u64| {
            unchecked += bytes;
            if unchecked < STEP_BYTES {
                return Ok(());
            }
            unchecked = 0;
            check().map_err(ArchiveError::Spool)
        };
        scan(root, &mut |item, path, file| {
            reserve(PAGE + item.header.len() as u64)?;
            write_item(&mut index, item).map_err(ArchiveError::Spool)?;
            self.items += 1;
            let Some(file) = file else { return Ok(()) };
            for piece in item.pieces(STEP_BYTES) {
                reserve(piece.bytes)?;
                if copy_range(file, &piece, &self.data, end).map_err(ArchiveError::Spool)? < piece.bytes {
                    return Err(ArchiveError::Changed { path: shown(path) });
                }
                end += piece.bytes.next_multiple_of(PAGE);
            }
            Ok(())
        })?;
        index.flush().map_err(ArchiveError::Spool)
    }

    /// Writes what [`super::pack()`] would have written at the time of the copy, and frees the copy as it goes.
    pub fn pack(mut self, layout: Option<Layout>, out: &mut dyn Write) -> Result<Summary, ArchiveError> {
        self.index.rewind().map_err(ArchiveError::Spool)?;
        let mut index = BufReader::new(&self.index);
        let mut packer = Packer::begin(layout, out)?;
        let (mut position, mut freed) = (0, 0);
        for _ in 0..self.items {
            let item = read_item(&mut index).map_err(ArchiveError::Spool)?;
            packer.add(&item, &mut |piece, _| {
                self.data.read_exact_at(piece, position).map_err(ArchiveError::Spool)?;
                position += (piece.len() as u64).next_multiple_of(PAGE);
                if position - freed >= STEP_BYTES {
                    // If this fails, the space is freed at the end.
                    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                    let _ = rustix::fs::fallocate(&self.data, punch, freed, STEP_BYTES);
                    freed += STEP_BYTES;
                }
                Ok(())
            })?;
        }
        // A failed writeback is reported only here, and the reads above may have returned zeros for it.
        self.data.sync_data().and_then(|()| self.index.sync_data()).map_err(ArchiveError::Spool)?;
        packer.finish()
    }
}

/// Between two files, `io::copy` uses `copy_file_range`, and falls back if they are on different file systems.
fn copy_range(mut from: &File, range: &Extent, mut to: &File, offset: u64) -> io::Result<u64> {
    from.seek(SeekFrom::Start(range.offset))?;
    to.seek(SeekFrom::Start(offset))?;
    io::copy(&mut from.take(range.bytes), &mut to)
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
    let mut number = || {
        let mut bytes = [0; 8];
        input.read_exact(&mut bytes).map(|()| u64::from_le_bytes(bytes))
    };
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
