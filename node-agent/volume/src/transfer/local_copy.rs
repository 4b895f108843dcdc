//! Finds room for the copies that let Pods thaw before their volumes are sent.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::archive::{self, ArchiveError, Pass, Size, Spool};
use super::context::Context;
use super::error::blocking;
use super::space;
use super::trash::room::{self, Loan};

/// A copy leaves this much before the trash gives way, before disk pressure, or before another disk is full. It covers
/// one unchecked step of every concurrent copy.
const SPARE_BYTES: u64 = 128 << 20;
const SPARE_INODES: u64 = 256;
/// A finished copy is given up once others have left less than this.
const YIELD_BYTES: u64 = 64 << 20;
const CHECK_PERIOD: Duration = Duration::from_millis(100);
/// The usual size of an entry's headers, rounded up.
const ENTRY_BYTES: u64 = 2048;
/// The reflinks of more entries would keep Pods frozen for longer than a last pass usually does.
const MAX_REFLINKED_ENTRIES: u64 = 10_000;

pub(super) struct LocalCopy {
    pub spool: Spool,
    /// On the spool's file system.
    pub directory: PathBuf,
    uses_reflinks: bool,
    /// From the first pass on. Dropped after the spool.
    loan: Option<Loan>,
}

/// The bytes that the copies of one export will take, by device.
#[derive(Default)]
pub(super) struct Plan(BTreeMap<u64, u64>);

impl Plan {
    /// An empty copy for the tree at `root`: on the volume's own file system, or else in the data directory.
    pub fn place(&mut self, ctx: &Context, root: &Path, size: Size, own_disk: &Path) -> Option<LocalCopy> {
        [own_disk, &ctx.data_dir].into_iter().find_map(|directory| {
            let space = room::for_copies(ctx, directory).ok()?;
            if space.inodes.is_some_and(|inodes| inodes < SPARE_INODES) {
                return None;
            }
            let spool = Spool::create(directory).ok()?;
            let uses_reflinks = spool.can_reflink(root);
            let contents = if uses_reflinks { 0 } else { size.allocated_bytes };
            let fits = self.reserve(&space, contents + size.entries * ENTRY_BYTES);
            fits.then(|| LocalCopy { spool, directory: directory.to_owned(), uses_reflinks, loan: None })
        })
    }

    fn reserve(&mut self, space: &space::Space, bytes: u64) -> bool {
        let planned = self.0.entry(space.device).or_default();
        let fits = *planned + bytes + SPARE_BYTES <= space.bytes;
        if fits {
            *planned += bytes;
        }
        fits
    }
}

impl LocalCopy {
    /// Returns how much of the volume it has read.
    pub fn precopy(
        &mut self,
        ctx: &Context,
        pass: &Pass<'_>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<u64, ArchiveError> {
        self.loan.get_or_insert_with(|| Loan::on(&self.directory));
        let check = || check(ctx, &self.directory, is_cancelled);
        let before = self.spool.bytes_read();
        if self.uses_reflinks {
            // The second time is for what was written during the first.
            (0..2).try_for_each(|_| self.spool.write_back(pass, &check))?;
        } else {
            self.spool.precopy(pass, &check)?;
        }
        Ok(self.spool.bytes_read() - before)
    }

    pub fn fill(&mut self, ctx: &Context, root: &Path, is_cancelled: &dyn Fn() -> bool) -> Result<(), ArchiveError> {
        self.loan.get_or_insert_with(|| Loan::on(&self.directory));
        self.spool.fill(root, &|| check(ctx, &self.directory, is_cancelled))
    }
}

/// Whether a copy of `root` takes almost no room and no time, however large the files that change.
pub(super) fn is_nearly_free(ctx: &Context, root: &Path, own_disk: &Path) -> bool {
    let can_reflink = |size| Plan::default().place(ctx, root, size, own_disk).is_some_and(|copy| copy.uses_reflinks);
    if !can_reflink(Size::default()) {
        return false;
    }
    archive::measure(root).is_ok_and(|size| size.entries <= MAX_REFLINKED_ENTRIES && can_reflink(size))
}

/// Fails unless a copy in `directory` may grow by a few MiB.
pub(super) fn check(ctx: &Context, directory: &Path, is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
    if is_cancelled() {
        return Err(io::ErrorKind::BrokenPipe.into());
    }
    let space = room::for_copies(ctx, directory).map_err(io::Error::other)?;
    if space.bytes < SPARE_BYTES { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
}

/// Waits until one of the file systems needs the space that the copies take, and returns its directory.
pub(super) async fn until_space_is_needed(ctx: &Arc<Context>, directories: BTreeSet<PathBuf>) -> PathBuf {
    loop {
        tokio::time::sleep(CHECK_PERIOD).await;
        let (ctx, directories) = (Arc::clone(ctx), directories.clone());
        let has_room =
            move |directory: &Path| room::for_copies(&ctx, directory).is_ok_and(|space| space.bytes >= YIELD_BYTES);
        if let Ok(Some(crowded)) = blocking(move || Ok(directories.into_iter().find(|path| !has_room(path)))).await {
            return crowded;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copies_on_one_disk_must_fit_together() {
        let disk = |device| space::Space { device, bytes: SPARE_BYTES + 100, ..Default::default() };
        let mut plan = Plan::default();
        assert!(plan.reserve(&disk(1), 60));
        assert!(!plan.reserve(&disk(1), 41));
        assert!(plan.reserve(&disk(2), 41));
        assert!(plan.reserve(&disk(1), 40));
    }
}
