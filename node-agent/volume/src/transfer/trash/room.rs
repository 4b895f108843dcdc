//! Keeps transfers from pushing data out of the trash.
//!
//! Entries are deleted once a disk has less than its margin free. A transfer therefore leaves the margin alone on a disk
//! that has entries, or that is about to get the data which a transfer replaces. On other disks it may use it.

use std::path::Path;
use std::sync::{Mutex, PoisonError};

use trellis_proto::client::Connection;
use trellis_proto::file::FileError;
use trellis_proto::trash::TrashSpace;

use super::{device_of, disks_on, fetch_policy, oldest_first, size_of};
use crate::store::{Location, Store};
use crate::transfer::context::Context;
use crate::transfer::error::TransferError;
use crate::transfer::space::{self, Space};
use crate::transfer::space_guard::{SPARE_BYTES, SPARE_INODES};

/// The device of each [`Loan`].
static LOANS: Mutex<Vec<Option<u64>>> = Mutex::new(Vec::new());

/// What becomes of the data that a transfer replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::transfer) enum Replaced {
    Kept,
    Deleted,
}

impl Replaced {
    /// Without an answer, the data may be kept.
    pub async fn ask(conn: &Connection) -> Self {
        match fetch_policy(conn).await {
            Ok(policy) if !policy.enabled => Self::Deleted,
            _ => Self::Kept,
        }
    }
}

/// Whether a transfer into `target` must leave the margin free.
pub(in crate::transfer) fn needs_margin(ctx: &Context, target: &Location, replaced: Replaced) -> bool {
    let disk = target.file_system();
    has_entries(ctx, disk) || (replaced == Replaced::Kept && (target.has_data() || restore_holds_data(ctx, disk)))
}

/// What a temporary copy can take of the file system of `directory`.
pub(in crate::transfer) fn for_copies(ctx: &Context, directory: &Path) -> Result<Space, FileError> {
    let space = space::available(ctx, directory)?;
    Ok(if has_entries(ctx, directory) { space.above_margin() } else { space })
}

/// The margin and the entries on the file system of `directory`, for a space check or a refusal.
pub(in crate::transfer) fn describe(ctx: &Context, directory: &Path) -> Result<TrashSpace, TransferError> {
    let margin = space::available(ctx, directory)?.margin;
    let mut trash = TrashSpace::default();
    trash.margin_bytes = margin.bytes + SPARE_BYTES;
    trash.margin_inodes = margin.inodes + SPARE_INODES;
    for entry in oldest_first(&disks_on(ctx, directory))? {
        let size = size_of(&entry);
        trash.entries += 1;
        trash.bytes += size.bytes;
        trash.inodes += size.inodes;
        if !entry.is_in_use() {
            trash.suggest(&entry.id, size.bytes);
        }
    }
    Ok(trash)
}

fn has_entries(ctx: &Context, directory: &Path) -> bool {
    disks_on(ctx, directory).iter().any(Store::has_trash)
}

/// Whether a restore is about to replace data on this file system, or has taken an entry that may have to return.
fn restore_holds_data(ctx: &Context, directory: &Path) -> bool {
    let Ok(mut staged) = Store::new(&ctx.data_dir).replacements() else { return true };
    staged.retain(|replacement| device_of(replacement.target.file_system()) == device_of(directory));
    let has_lent_entries = |disk: &Store| !disk.staged_trash_entries().is_ok_and(|entries| entries.is_empty());
    staged.iter().any(|replacement| replacement.target.has_data())
        || disks_on(ctx, directory).iter().any(has_lent_entries)
}

/// Space that a temporary copy has taken. Its owner watches [`for_copies`] and gives the copy up when that runs out, so
/// the trash waits for it.
pub(in crate::transfer) struct Loan(Option<u64>);

impl Loan {
    pub fn on(directory: &Path) -> Self {
        let device = device_of(directory);
        LOANS.lock().unwrap_or_else(PoisonError::into_inner).push(device);
        Self(device)
    }

    pub(super) fn exists_on(directory: &Path) -> bool {
        let device = device_of(directory);
        LOANS.lock().unwrap_or_else(PoisonError::into_inner).contains(&device)
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        let mut loans = LOANS.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(index) = loans.iter().position(|device| *device == self.0) {
            loans.swap_remove(index);
        }
    }
}
