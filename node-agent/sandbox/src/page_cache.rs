//! Control of a file's cached pages.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

/// Writes the file's dirty pages back and waits for them, which also write-protects them in every mapping. Unlike
/// `fdatasync` it makes nothing durable, and does no I/O for a clean file.
pub fn write_back(file: &File) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call takes no pointers, and `file` keeps the descriptor open.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
