//! ext4 file systems in image files. The caller serializes the calls for one image.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::mount::MountFlags;

use crate::SandboxError;
use crate::loop_device::LoopDevice;

/// `_IOW('f', 16, __u64)`
const EXT4_IOC_RESIZE_FS: libc::Ioctl = 0x4008_6610;
/// The kernel detaches a loop device shortly after its last unmount.
const DETACH_TIMEOUT: Duration = Duration::from_secs(5);
const DETACH_POLL: Duration = Duration::from_millis(10);

/// Mounts the image at `target`. Deleted files give their space back to the file system that holds the image.
///
/// # Errors
/// When the kernel has no loop devices, or the image holds no ext4 file system.
pub fn mount(image: &Path, target: &Path) -> Result<(), SandboxError> {
    let device = LoopDevice::open(image)?;
    rustix::mount::mount(device.path(), target, "ext4", MountFlags::NODEV, c"discard,errors=remount-ro")
        .map_err(|e| SandboxError::new("mount", image.display(), e))
}

/// Waits a few seconds until the image is mounted in no mount namespace.
///
/// # Errors
/// `EBUSY` when it is still mounted somewhere.
pub fn wait_until_detached(image: &Path) -> Result<(), SandboxError> {
    let deadline = Instant::now() + DETACH_TIMEOUT;
    while LoopDevice::find(image)?.is_some() {
        if Instant::now() >= deadline {
            return Err(SandboxError::new("release the loop device of", image.display(), Errno::BUSY));
        }
        std::thread::sleep(DETACH_POLL);
    }
    Ok(())
}

/// Grows the file system that is mounted at `target` to the size of its image.
///
/// # Errors
/// `EPERM` without `CAP_SYS_RESOURCE`.
pub fn grow_mounted(image: &Path, target: &Path) -> Result<(), SandboxError> {
    if let Some(device) = LoopDevice::find(image)? {
        device.refresh_size()?;
    }
    let grow = || -> io::Result<()> {
        let root = File::open(target)?;
        let blocks: u64 = fs::metadata(image)?.len() / rustix::fs::fstatvfs(&root)?.f_frsize;
        // SAFETY: the ioctl reads one u64, and `blocks` outlives the call.
        let result = unsafe { libc::ioctl(root.as_raw_fd(), EXT4_IOC_RESIZE_FS, &raw const blocks) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    };
    grow().map_err(|e| SandboxError::new("grow the mounted file system in", image.display(), e))
}
