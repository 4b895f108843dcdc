//! How much of a file system a transfer can use without causing disk pressure.

use std::path::Path;

use trellis_proto::file::FileError;

use super::context::Context;
use super::trash::policy;
use crate::store::TrashSize;

#[derive(Clone, Copy, Default)]
pub(super) struct Space {
    pub device: u64,
    pub bytes: u64,
    /// `None` if the file system has no limit.
    pub inodes: Option<u64>,
    /// With less than this, the trash gives way.
    pub margin: TrashSize,
}

impl Space {
    pub(crate) fn is_low(&self) -> bool {
        self.bytes < self.margin.bytes || self.inodes.is_some_and(|inodes| inodes < self.margin.inodes)
    }

    /// What can be used before the trash gives way.
    pub(crate) fn above_margin(self) -> Self {
        let bytes = self.bytes.saturating_sub(self.margin.bytes);
        let inodes = self.inodes.map(|inodes| inodes.saturating_sub(self.margin.inodes));
        Self { device: self.device, bytes, inodes, margin: TrashSize::default() }
    }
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
    let free_bytes = bytes(space.f_bavail).saturating_sub(reserved_bytes);
    let free_inodes = space.f_favail.saturating_sub(reserved_inodes);
    let margin = TrashSize {
        bytes: policy::margin_bytes(bytes(space.f_blocks), reserved_bytes),
        inodes: policy::margin_inodes(space.f_files, reserved_inodes),
    };
    Ok(Space { device, bytes: free_bytes, inodes: (space.f_files > 0).then_some(free_inodes), margin })
}
