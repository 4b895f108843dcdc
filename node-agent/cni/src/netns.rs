//! Plugins take a network namespace as a path, and their daemons look for it in `/var/run/netns`.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use rustix::io::Errno;
use rustix::mount::MountPropagationFlags;
use trellis_atomic_file::ignore_missing;
use trellis_proto::pod_link::{HIDDEN_POD_INTERFACE, POD_INTERFACE};
use trellis_sandbox::{mounts, netns};

pub(crate) const DIR: &str = "/var/run/netns";
/// `NSFS_MAGIC` of linux/magic.h.
const NAMESPACE_FS: i128 = 0x6e73_6673;

pub(crate) fn path_of(netns: BorrowedFd<'_>) -> PathBuf {
    format!("/proc/self/fd/{}", netns.as_raw_fd()).into()
}

pub(crate) fn mount(netns: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
    share(trellis_atomic_file::directory_of(path))?;
    File::create(path)?;
    mounts::bind(&path_of(netns), path, false).map_err(io::Error::other)
}

/// Makes the directory a shared mount, as `ip netns add` does. If that command did it later, it would hide the mounts
/// that exist by then under copies, and their files could no longer be removed.
fn share(dir: &Path) -> io::Result<()> {
    static EXCLUSIVE: Mutex<()> = Mutex::new(());
    let _held = EXCLUSIVE.lock().unwrap_or_else(PoisonError::into_inner);
    fs::create_dir_all(dir)?;
    let make_shared = || rustix::mount::mount_change(dir, MountPropagationFlags::SHARED | MountPropagationFlags::REC);
    match make_shared() {
        Err(Errno::INVAL) => mounts::bind(dir, dir, true).map_err(io::Error::other)?,
        done => return Ok(done?),
    }
    Ok(make_shared()?)
}

pub(crate) fn is_mounted(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|stat| i128::from(stat.f_type) == NAMESPACE_FS)
}

pub(crate) fn is_same(netns: BorrowedFd<'_>, path: &Path) -> bool {
    let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let held = identity(&path_of(netns));
    held.is_some() && held == identity(path)
}

pub(crate) fn unmount(path: &Path) -> io::Result<()> {
    if is_mounted(path) {
        mounts::detach(path).map_err(io::Error::other)?;
    }
    ignore_missing(fs::remove_file(path))
}

/// Renames `eth0`, because Multus refuses a Pod that has one before its first delegate has run.
pub(crate) fn hide_interface(path: &Path) -> io::Result<bool> {
    rename(path, POD_INTERFACE, HIDDEN_POD_INTERFACE)
}

/// Returns whether `eth0` was hidden. If so, it is down and has no routes until netd attaches the Pod again.
pub(crate) fn reveal_interface(path: &Path) -> io::Result<bool> {
    rename(path, HIDDEN_POD_INTERFACE, POD_INTERFACE)
}

fn rename(path: &Path, from: &str, to: &str) -> io::Result<bool> {
    if !is_mounted(path) {
        return Ok(false);
    }
    let namespace = File::open(path)?;
    netns::inside(namespace.as_fd(), || netns::rename_link(from, to)).map_err(io::Error::other)?
}
