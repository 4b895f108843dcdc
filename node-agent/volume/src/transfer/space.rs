//! How much of a file system a transfer can use without causing disk pressure.

use std::path::Path;

use trellis_proto::file::FileError;

use super::context::Context;

pub(super) struct Space {
    pub device: u64,
    pub bytes: u64,
    /// `None` if the file system has no limit.
    pub inodes: Option<u64>,
}

pub(super) fn available(ctx: &Context, directory: &Path) -> Result<Space, FileError> {
    let failed = |error: rustix::io::Errno| FileError::io(directory)(error.into());
    let space = rustix::fs::statvfs(directory).map_err(failed)?;
    let device = rustix::fs::stat(directory).map_err(failed)?.st_dev;
    // Only the file system of the data directory causes disk pressure.
    let is_monitored = rustix::fs::stat(&ctx.data_dir).is_ok_and(|stat| stat.st_dev == device);
    let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
    let reserved_bytes = if is_monitored { ctx.agent.reserved_bytes(bytes(space.f_blocks)) } else { 0 };
    let reserved_inodes = if is_monitored { ctx.agent.reserved_inodes(space.f_files) } else { 0 };
    let inodes = space.f_favail.saturating_sub(reserved_inodes);
    Ok(Space {
        device,
        bytes: bytes(space.f_bavail).saturating_sub(reserved_bytes),
        inodes: (space.f_files > 0).then_some(inodes),
    })
}
