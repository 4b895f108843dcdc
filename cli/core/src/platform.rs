//! What the client does differently on Linux, macOS and Windows.

use std::fs::{File, FileType};
use std::io;
#[cfg(unix)]
use std::os::fd::AsFd as AsStream;
#[cfg(windows)]
use std::os::windows::io::AsHandle as AsStream;

#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
#[cfg(target_os = "linux")]
pub use trellis_sandbox::page_cache::Writeback;

#[cfg(target_os = "linux")]
const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;

/// Pacing writes protects a member on the same disk, and members run only on Linux.
#[cfg(not(target_os = "linux"))]
#[derive(Default)]
#[non_exhaustive]
pub struct Writeback;

#[cfg(not(target_os = "linux"))]
impl Writeback {
    pub fn wrote(&self, _: &File, _: u64) -> io::Result<()> {
        Ok(())
    }
}

/// A standard stream as an unbuffered file.
pub fn duplicate(stream: impl AsStream) -> io::Result<File> {
    cfg_select! {
        unix => stream.as_fd().try_clone_to_owned().map(File::from),
        windows => stream.as_handle().try_clone_to_owned().map(File::from),
    }
}

/// On Windows, this also moves the file's position.
pub fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    cfg_select! {
        unix => std::os::unix::fs::FileExt::read_at(file, buffer, offset),
        windows => std::os::windows::fs::FileExt::seek_read(file, buffer, offset),
    }
}

pub fn is_pipe(kind: FileType) -> bool {
    cfg_select! {
        unix => std::os::unix::fs::FileTypeExt::is_fifo(&kind),
        windows => false,
    }
}

/// The free space of the file's file system. Windows reports a full disk only when a write fails.
pub fn available_bytes(file: &File) -> io::Result<u64> {
    cfg_select! {
        unix => Ok(rustix::fs::fstatvfs(file).map(|found| found.f_bavail.saturating_mul(found.f_frsize))?),
        windows => Ok(u64::MAX),
    }
}

/// False for a file in memory.
pub fn is_on_disk(file: &File) -> bool {
    cfg_select! {
        target_os = "linux" => rustix::fs::fstatfs(file).is_ok_and(|found| found.f_type != TMPFS_MAGIC),
        _ => true,
    }
}

/// Completes at Ctrl-C, or at SIGTERM or Ctrl-Break. From this call on, they no longer end the process.
pub fn stop_requested() -> io::Result<impl Future<Output = ()>> {
    let (mut interrupt, mut terminate) = cfg_select! {
        unix => (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?),
        windows => (tokio::signal::windows::ctrl_c()?, tokio::signal::windows::ctrl_break()?),
    };
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}
