//! Kernel calls with which the lab injects faults.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::SandboxError;
use crate::error::check;
use crate::loop_device::LoopDevice;

const EXT4_IOC_SHUTDOWN: libc::Ioctl = libc::_IOR::<u32>(b'X' as u32, 125);
const EXT4_GOING_FLAGS_NOLOGFLUSH: u32 = 2;
const FIFREEZE: libc::Ioctl = libc::_IOWR::<libc::c_int>(b'X' as u32, 119);
const FITHAW: libc::Ioctl = libc::_IOWR::<libc::c_int>(b'X' as u32, 120);

/// Stops the ext4 file system of `device` as a power cut would: what was not synced never reaches the disk. All later
/// I/O fails until it is mounted again.
///
/// Returns false, and does nothing, if another file system is at `mount_point`.
pub fn shut_down_file_system(mount_point: &Path, device: &LoopDevice) -> Result<bool, SandboxError> {
    let shut_down = || -> io::Result<bool> {
        let Some(root) = open_root(mount_point, device)? else { return Ok(false) };
        let flags = EXT4_GOING_FLAGS_NOLOGFLUSH;
        // SAFETY: the ioctl reads one u32, and `flags` outlives the call.
        check(unsafe { libc::ioctl(root.as_raw_fd(), EXT4_IOC_SHUTDOWN, &raw const flags) })?;
        Ok(true)
    };
    shut_down().map_err(|e| SandboxError::new("shut down the file system at", mount_point.display(), e))
}

/// Flushes the file system of `device` and blocks all writes to it until [`thaw_file_system`], so that its image can
/// be copied. Does nothing if it is frozen already.
///
/// Returns false, and does nothing, if another file system is at `mount_point`.
pub fn freeze_file_system(mount_point: &Path, device: &LoopDevice) -> Result<bool, SandboxError> {
    set_frozen(mount_point, device, true)
        .map_err(|e| SandboxError::new("freeze the file system at", mount_point.display(), e))
}

/// Undoes [`freeze_file_system`], whichever process called it. Does nothing if the file system is not frozen.
pub fn thaw_file_system(mount_point: &Path, device: &LoopDevice) -> Result<bool, SandboxError> {
    set_frozen(mount_point, device, false)
        .map_err(|e| SandboxError::new("thaw the file system at", mount_point.display(), e))
}

fn set_frozen(mount_point: &Path, device: &LoopDevice, frozen: bool) -> io::Result<bool> {
    let Some(root) = open_root(mount_point, device)? else { return Ok(false) };
    let (request, unchanged) = if frozen { (FIFREEZE, libc::EBUSY) } else { (FITHAW, libc::EINVAL) };
    // SAFETY: both ioctls ignore their argument.
    if unsafe { libc::ioctl(root.as_raw_fd(), request, 0) } == 0 {
        return Ok(true);
    }
    let error = io::Error::last_os_error();
    if error.raw_os_error() == Some(unchanged) { Ok(true) } else { Err(error) }
}

/// `None` unless the file system at `mount_point` is that of `device`: the ioctls above must never hit the host's.
fn open_root(mount_point: &Path, device: &LoopDevice) -> io::Result<Option<File>> {
    let root = File::open(mount_point)?;
    let is_on_device = rustix::fs::fstat(&root)?.st_dev == rustix::fs::stat(device.path())?.st_rdev;
    Ok(is_on_device.then_some(root))
}

/// Creates a tap device in the calling thread's network namespace. The file is non-blocking, and the device is removed
/// when it is closed.
pub fn create_tap(name: &str) -> Result<File, SandboxError> {
    let create = || -> io::Result<File> {
        if name.len() >= libc::IFNAMSIZ {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let tap = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
        // SAFETY: ifreq is plain data that is valid when zeroed. The ioctl reads and writes only `request`, which
        // outlives the call. The name is shorter than its field, so it ends with a zero.
        unsafe {
            let mut request: libc::ifreq = std::mem::zeroed();
            for (target, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
                *target = byte as libc::c_char;
            }
            request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI) as libc::c_short;
            check(libc::ioctl(tap.as_raw_fd(), libc::TUNSETIFF, &raw mut request))?;
        }
        Ok(tap)
    };
    create().map_err(|e| SandboxError::new("create tap device", name, e))
}
