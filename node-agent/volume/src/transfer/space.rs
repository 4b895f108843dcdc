//! How much of a file system a transfer can use without causing disk pressure.

use std::path::Path;

use trellis_proto::file::FileError;

use super::context::Context;
use super::error::TransferError;
use super::trash::{self, policy};
use crate::store::TrashSize;

pub(super) struct Space {
    pub device: u64,
    pub bytes: u64,
    /// `None` if the file system has no limit.
    pub inodes: Option<u64>,
    /// So little is left that the trash must give way.
    pub is_low: bool,
}

/// What would be available if the trash were empty. A space check uses this: the trash gives way as the data arrives.
pub(super) fn available_without_trash(ctx: &Context, directory: &Path) -> Result<Space, TransferError> {
    let freed = trash::reclaimable(ctx, directory)?;
    Ok(measure(ctx, directory, freed)?)
}

pub(super) fn available(ctx: &Context, directory: &Path) -> Result<Space, FileError> {
    measure(ctx, directory, TrashSize::default())
}

fn measure(ctx: &Context, directory: &Path, freed: TrashSize) -> Result<Space, FileError> {
    let failed = |error: rustix::io::Errno| FileError::io(directory)(error.into());
    let space = rustix::fs::statvfs(directory).map_err(failed)?;
    let device = rustix::fs::stat(directory).map_err(failed)?.st_dev;
    // Only the file system of the data directory causes disk pressure.
    let is_monitored = rustix::fs::stat(&ctx.data_dir).is_ok_and(|stat| stat.st_dev == device);
    let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
    let reserved_bytes = if is_monitored { ctx.agent.reserved_bytes(bytes(space.f_blocks)) } else { 0 };
    let reserved_inodes = if is_monitored { ctx.agent.reserved_inodes(space.f_files) } else { 0 };
    let free_bytes = bytes(space.f_bavail).saturating_add(freed.bytes).saturating_sub(reserved_bytes);
    let free_inodes = space.f_favail.saturating_add(freed.inodes).saturating_sub(reserved_inodes);
    let is_low =
        free_bytes < policy::margin_bytes(bytes(space.f_blocks)) || free_inodes < policy::margin_inodes(space.f_files);
    Ok(Space { device, bytes: free_bytes, inodes: (space.f_files > 0).then_some(free_inodes), is_low })
}
