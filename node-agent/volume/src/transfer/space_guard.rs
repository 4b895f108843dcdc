//! Stops the unpacking of an archive before it causes disk pressure or pushes data out of the trash. Its size does not
//! tell what it will take: every small file needs a whole block and an inode.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{fstat, fstatvfs, syncfs};
use trellis_proto::file::FileError;

use super::archive::{ArchiveError, Summary};
use super::context::Context;
use super::error::TransferError;
use super::space::{self, Space};
use super::trash::room::{self, Replaced};
use crate::store::Location;

/// This much of an archive has at most 256 entries.
const CHECK_INTERVAL_BYTES: usize = 128 << 10;
/// A trash that was empty is listed again after this many checks.
const CHECKS_PER_LISTING: u64 = 32;
/// For those entries, and for what Pods write before the staged files are deleted again.
pub(super) const SPARE_BYTES: u64 = 16 << 20;
pub(super) const SPARE_INODES: u64 = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Shortage {
    #[error("the node has too little space to unpack it")]
    Bytes,
    #[error("the node has too few inodes to unpack it")]
    Inodes,
}

/// Runs `fill`, which unpacks `input` into `root`, a staging directory of `location`.
pub(super) fn unpack(
    ctx: &Context,
    location: &Location,
    replaced: Replaced,
    input: &mut dyn Read,
    root: &Path,
    fill: impl FnOnce(&mut dyn Read, &Path) -> Result<Summary, ArchiveError>,
) -> Result<Summary, TransferError> {
    let disk = location.file_system();
    let device_of = |path: &Path| path.metadata().map(|found| found.dev()).map_err(FileError::io(path));
    let causes_evictions = device_of(disk)? == device_of(&ctx.data_dir)?;
    let (mut checks, mut needs_margin) = (0_u64, false);
    let available = || {
        if !needs_margin && checks.is_multiple_of(CHECKS_PER_LISTING) {
            needs_margin = room::needs_margin(ctx, location, replaced);
        }
        checks += 1;
        let space = space::available(ctx, disk).map_err(io::Error::other)?;
        if needs_margin {
            return Ok(space.above_margin());
        }
        Ok(if causes_evictions { space } else { Space { bytes: u64::MAX, inodes: None, ..space } })
    };
    let mut guard = SpaceGuard::new(input, File::open(root).map_err(FileError::io(root))?, available);
    let unpacked = fill(&mut guard, root);
    let shortage = guard.shortage;
    drop(guard);
    match shortage {
        Some(shortage) if needs_margin => {
            Err(TransferError::TrashNeedsRoom { shortage, trash: Box::new(room::describe(ctx, disk)?) })
        }
        Some(shortage) => Err(shortage.into()),
        None => Ok(unpacked?),
    }
}

/// An archive that fails once the disk is nearly as full as it may get.
struct SpaceGuard<R, F> {
    archive: R,
    /// Of the node's disk.
    available: F,
    /// The directory that is being filled. For a size-limited volume, it is in an image on that disk.
    target: File,
    image_bytes_at_sync: u64,
    bytes_until_check: usize,
    /// Why reading has failed.
    shortage: Option<Shortage>,
}

impl<R: Read, F: FnMut() -> io::Result<Space>> SpaceGuard<R, F> {
    fn new(archive: R, target: File, available: F) -> Self {
        Self { archive, available, target, image_bytes_at_sync: 0, bytes_until_check: 0, shortage: None }
    }

    fn check(&mut self) -> io::Result<Option<Shortage>> {
        let mut space = (self.available)()?;
        if fstat(&self.target)?.st_dev != space.device {
            // An image grows only when its file system writes back.
            let image = fstatvfs(&self.target)?;
            let used = image.f_blocks.saturating_sub(image.f_bfree).saturating_mul(image.f_frsize);
            if space.bytes < SPARE_BYTES + used.saturating_sub(self.image_bytes_at_sync) {
                syncfs(&self.target)?;
                self.image_bytes_at_sync = used;
                space = (self.available)()?;
            }
        }
        if space.bytes < SPARE_BYTES {
            return Ok(Some(Shortage::Bytes));
        }
        Ok(space.inodes.is_some_and(|free| free < SPARE_INODES).then_some(Shortage::Inodes))
    }
}

impl<R: Read, F: FnMut() -> io::Result<Space>> Read for SpaceGuard<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.bytes_until_check == 0 {
            self.shortage = self.check()?;
            if let Some(shortage) = self.shortage {
                return Err(io::Error::other(shortage));
            }
            self.bytes_until_check = CHECK_INTERVAL_BYTES;
        }
        let limit = buffer.len().min(self.bytes_until_check);
        let bytes = self.archive.read(&mut buffer[..limit])?;
        self.bytes_until_check -= bytes;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::cell::Cell;

    use super::*;

    #[test]
    fn reading_stops_at_the_first_check_that_finds_a_shortage() {
        let directory = tempfile::tempdir().unwrap();
        for (bytes, inodes, expected) in [
            (SPARE_BYTES, None, None),
            (SPARE_BYTES - 1, None, Some(Shortage::Bytes)),
            (SPARE_BYTES, Some(SPARE_INODES - 1), Some(Shortage::Inodes)),
        ] {
            let target = File::open(directory.path()).unwrap();
            let (device, is_first) = (fstat(&target).unwrap().st_dev, Cell::new(true));
            let available = || match is_first.replace(false) {
                true => Ok(Space { device, bytes: u64::MAX, inodes: None, ..Space::default() }),
                false => Ok(Space { device, bytes, inodes, ..Space::default() }),
            };
            let archive = vec![0; 3 * CHECK_INTERVAL_BYTES];
            let (mut guard, mut read) = (SpaceGuard::new(&archive[..], target, available), Vec::new());
            assert_eq!(guard.read_to_end(&mut read).is_err(), expected.is_some());
            let length = if expected.is_some() { CHECK_INTERVAL_BYTES } else { archive.len() };
            assert_eq!((guard.shortage, read.len()), (expected, length));
        }
    }
}
