//! A file system of its own for all that a node stores, so that it can lose power and be filled.
//!
//! It is ext4 in a sparse image. Filling it with `fallocate` writes no data, so it takes no space on this machine.

pub mod csi;
pub mod images;
pub(crate) mod nbd;

use std::{
    fs::{self, File},
    os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use nix::{
    errno::Errno,
    mount::{MntFlags, MsFlags, umount2},
};
use trellis_sandbox::{
    faults::{freeze_file_system, shut_down_file_system, thaw_file_system},
    loop_device::LoopDevice,
};

use crate::{
    Error, Result,
    base::{
        error::{if_exists, require_success},
        layout::NodeLayout,
        paths::NODE_PATH,
    },
};

/// The size of a node's disk, unless the lab was created with another.
pub const DEFAULT_DISK_BYTES: u64 = 64 << 30;

/// A sparse image reads as zeros, so nothing needs to be initialized.
const FORMAT_OPTIONS: &[&str] = &[
    "-q",
    "-F",
    "-t",
    "ext4",
    "-m",
    "0",
    "-b",
    "4096",
    "-O",
    "sparse_super2,^resize_inode",
    "-E",
    "lazy_itable_init=1,lazy_journal_init=1,nodiscard",
];
/// A node's disk is large, and its journal need not be.
const JOURNAL_OPTIONS: &[&str] = &["-J", "size=16"];
/// `discard` returns the space of deleted files to this machine.
const MOUNT_OPTIONS: &str = "noinit_itable,discard";

/// The image's name in the node's directory.
pub(crate) const IMAGE: &str = "data.ext4";

/// In the node's directory. Without an image, the node's files are in it all the same.
pub(crate) const MOUNT_POINT: &str = "disk";

/// Earlier releases used the directory `data`, which is a link once the node has been converted.
pub(crate) fn mount_point(node: &NodeLayout) -> PathBuf {
    let legacy = node.path("data");
    if legacy.is_symlink() || !has_entry(&legacy) { node.path(MOUNT_POINT) } else { legacy }
}

/// Also true for the root of a file system that was shut down, which may refuse `stat`.
fn has_entry(path: &Path) -> bool {
    !matches!(path.try_exists(), Ok(false))
}

fn create_mount_point(node: &NodeLayout) -> Result<()> {
    let path = mount_point(node);
    if has_entry(&path) {
        return Ok(());
    }
    fs::create_dir_all(&path).map_err(Error::io(format!("create {}", path.display())))
}

fn image(node: &NodeLayout) -> PathBuf {
    node.path(IMAGE)
}

/// `None` if the node has no disk of its own.
pub(crate) fn size_bytes(node: &NodeLayout) -> Option<u64> {
    fs::metadata(image(node)).ok().map(|metadata| metadata.len())
}

/// Exists from a power cut until the dead file system is unmounted, so that an interrupted `kill` can be finished.
fn cut_marker(node: &NodeLayout) -> PathBuf {
    node.path("data.cut")
}

pub(crate) fn exists(node: &NodeLayout) -> bool {
    image(node).exists()
}

pub(crate) fn is_mounted(node: &NodeLayout) -> bool {
    let device = |path| fs::metadata(path).map(|metadata| metadata.dev());
    match (device(mount_point(node)), device(node.root.clone())) {
        (Ok(data), Ok(parent)) => data != parent,
        // A file system that was shut down may refuse even this.
        (Err(error), _) => error.raw_os_error() == Some(Errno::EIO as i32),
        _ => false,
    }
}

/// Creates the image from the mount point's files and mounts it there. The node must be off. After an error the node keeps
/// its directory.
pub(crate) fn create(node: &NodeLayout, size_bytes: u64) -> Result<()> {
    if exists(node) {
        return mount(node);
    }
    create_mount_point(node)?;
    let partial = node.path("data.ext4.part");
    let io = || Error::io(partial.display().to_string());
    // Whoever can read the image can read every file of the node, whatever its mode.
    let created = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&partial)
        .and_then(|file| file.set_len(size_bytes))
        .map_err(io())
        .and_then(|()| format(&partial, &mount_point(node), JOURNAL_OPTIONS))
        .and_then(|()| fs::rename(&partial, image(node)).map_err(io()))
        .and_then(|()| mount(node));
    if created.is_ok() {
        let _ = fs::remove_dir(mount_point(node).join("lost+found"));
        return Ok(());
    }
    let _ = fs::remove_file(&partial);
    let _ = fs::remove_file(image(node));
    created
}

/// Makes a file system with the files of `contents` in a sparse image. `options` are further arguments of mke2fs.
pub(crate) fn format(image: &Path, contents: &Path, options: &[&str]) -> Result<()> {
    let mut command = Command::new("mke2fs");
    command.args(FORMAT_OPTIONS).args(options).arg("-d").arg(contents).arg(image);
    let missing = |error| Error::lacking(format!("cannot run mke2fs ({error})"), "apt-get install e2fsprogs");
    let output = command.env("PATH", NODE_PATH).stdin(Stdio::null()).output().map_err(missing)?;
    require_success("mke2fs", output, |stderr| format!("\n    {}", stderr.trim())).map(drop)
}

/// Mounts the node's image, if it has one that is not mounted, as after a power cut or a reboot of this machine.
pub(crate) fn mount(node: &NodeLayout) -> Result<()> {
    create_mount_point(node)?;
    let Some(_lock) = lock(node)? else { return Ok(()) };
    let private = fs::set_permissions(image(node), fs::Permissions::from_mode(0o600));
    private.map_err(Error::io(image(node).display().to_string()))?;
    if cut_marker(node).exists() {
        shut_down(node)?;
        unmount(node)?;
        fs::remove_file(cut_marker(node)).map_err(Error::io(cut_marker(node).display().to_string()))?;
    }
    if is_mounted(node) {
        // A snapshot that was killed may have left it frozen.
        thaw_unlocked(node);
        return Ok(());
    }
    let (device, data) = (LoopDevice::open(&image(node))?, mount_point(node));
    nix::mount::mount(Some(device.path()), &data, Some("ext4"), MsFlags::empty(), Some(MOUNT_OPTIONS))
        .map_err(Error::errno(format!("mount {}", image(node).display())))
}

/// Drops everything that the node has not synced. The disk is unusable until [`mount`].
pub(crate) fn cut_power(node: &NodeLayout) -> Result<()> {
    let Some(_lock) = lock(node)? else { return Ok(()) };
    fs::write(cut_marker(node), "").map_err(Error::io(cut_marker(node).display().to_string()))?;
    shut_down(node)
}

/// The old file system can outlive its unmount, in another mount namespace or through an open file. Fencing its device
/// keeps it from writing to the image after that is mounted again.
fn shut_down(node: &NodeLayout) -> Result<()> {
    let Some(device) = LoopDevice::find(&image(node))? else { return Ok(()) };
    thaw_unlocked(node);
    match shut_down_file_system(&mount_point(node), &device) {
        Err(error) if error.errno() != Some(Errno::EIO as i32) => Err(error.into()),
        _ => Ok(device.fence()?),
    }
}

/// Writes everything to the disk, as an orderly shutdown does.
pub(crate) fn sync(node: &NodeLayout) -> Result<()> {
    if !exists(node) || cut_marker(node).exists() {
        return Ok(());
    }
    let data = mount_point(node);
    let synced = File::open(&data).and_then(|directory| Ok(rustix::fs::syncfs(directory)?));
    synced.map_err(Error::io(format!("sync {}", data.display())))
}

pub(crate) fn unmount(node: &NodeLayout) -> Result<()> {
    if !exists(node) || !is_mounted(node) {
        return Ok(());
    }
    // A frozen file system would outlive its mount.
    thaw_unlocked(node);
    let data = mount_point(node);
    umount2(&data, MntFlags::MNT_DETACH).map_err(Error::errno(format!("unmount {}", data.display())))
}

/// A disk whose image is complete and does not change until this is dropped.
pub(crate) struct Frozen {
    node: NodeLayout,
    _lock: File,
}

impl Drop for Frozen {
    fn drop(&mut self) {
        thaw_unlocked(&self.node);
    }
}

/// `None` if the node has no image.
pub(crate) fn freeze(node: &NodeLayout) -> Result<Option<Frozen>> {
    // The image may be mounted in another mount namespace only.
    mount(node)?;
    let Some(lock) = lock(node)? else { return Ok(None) };
    let frozen = Frozen { node: node.clone(), _lock: lock };
    if let Some(device) = LoopDevice::find(&image(node))? {
        freeze_file_system(&mount_point(node), &device)?;
    }
    Ok(Some(frozen))
}

/// Waits for a running snapshot to release the disk, and thaws what a killed one has left frozen.
pub(crate) fn thaw(node: &NodeLayout) -> Result<()> {
    if let Some(_lock) = lock(node)? {
        thaw_unlocked(node);
    }
    Ok(())
}

fn thaw_unlocked(node: &NodeLayout) {
    if let Ok(Some(device)) = LoopDevice::find(&image(node)) {
        // It fails only for a file system that was shut down.
        let _ = thaw_file_system(&mount_point(node), &device);
    }
}

/// Serializes the commands that act on one disk. `None` if the node has no image.
fn lock(node: &NodeLayout) -> Result<Option<File>> {
    let locked = File::open(image(node)).and_then(|file| file.lock().map(|()| file));
    if_exists(locked).map_err(Error::io(format!("lock {}", image(node).display())))
}
