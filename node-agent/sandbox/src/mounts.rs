//! Mounts: overlay roots, binds, and finding and removing what is left below a folder.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MountPropagationFlags, MoveMountFlags, UnmountFlags,
};

use crate::SandboxError;
use crate::mountinfo::{self, Mount, MountTable};

/// One line of `/proc/self/mountinfo`. [`Mount`] has more of its fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountInfo {
    /// The part of the file system that is mounted.
    pub root: PathBuf,
    /// Where.
    pub mount_point: PathBuf,
    /// The file system's type, e.g. `cgroup2`.
    pub fs_type: String,
    /// The superblock's options, e.g. `rw,memory`.
    pub super_options: String,
}

impl From<Mount> for MountInfo {
    fn from(Mount { root, mount_point, fs_type, super_options, .. }: Mount) -> Self {
        Self { root, mount_point, fs_type, super_options }
    }
}

/// This process' mounts, in the order they were made.
///
/// # Errors
/// When /proc is not mounted.
pub fn all() -> Result<Vec<MountInfo>, SandboxError> {
    let table = MountTable::own().map_err(|e| SandboxError::new("read", mountinfo::OWN_PATH, e))?;
    Ok(table.mounts().map(MountInfo::from).collect())
}

/// The mount with this ID in the namespace of a process or thread.
#[must_use]
pub fn by_id(pid: i32, id: u64) -> Option<MountInfo> {
    MountTable::of(pid).ok()?.by_id(id).map(MountInfo::from)
}

/// An overlay: lower folders topmost first, a writable upper folder and its work folder.
#[derive(Clone, Copy, Debug)]
pub struct Overlay<'a> {
    /// At least one; the kernel takes 500.
    pub lower: &'a [PathBuf],
    /// The writable layer.
    pub upper: &'a Path,
    /// On the same file system as `upper`.
    pub work: &'a Path,
}

/// Mounts an overlay at `target`: through `fsopen` with one `lowerdir+` a layer (Linux 6.7), which
/// no path length limits and no character needs escaping; otherwise with one option string.
///
/// # Errors
/// What the kernel says.
pub fn overlay(overlay: Overlay<'_>, target: &Path) -> Result<(), SandboxError> {
    match overlay_by_descriptor(overlay, target) {
        Err(e) if matches!(e.raw_os_error(), Some(libc::EINVAL | libc::ENOSYS)) => overlay_by_string(overlay, target)
            .map_err(|second| SandboxError::new("mount an overlay at", target.display(), second)),
        other => other.map_err(|e| SandboxError::new("mount an overlay at", target.display(), e)),
    }
}

fn overlay_by_descriptor(overlay: Overlay<'_>, target: &Path) -> io::Result<()> {
    let context = rustix::mount::fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let set = |key: &str, value: &Path| rustix::mount::fsconfig_set_string(context.as_fd(), key, value);
    for lower in overlay.lower {
        set("lowerdir+", lower)?;
    }
    set("upperdir", overlay.upper)?;
    set("workdir", overlay.work)?;
    rustix::mount::fsconfig_create(context.as_fd())?;
    let mount = rustix::mount::fsmount(context.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    rustix::mount::move_mount(mount.as_fd(), "", rustix::fs::CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    Ok(())
}

/// The kernel copies this much of the options, and drops the rest without a word.
const OPTIONS_MAX_BYTES: usize = 4095;

/// By descriptor each layer takes some 17 bytes, however long its path, and nothing needs escaping.
fn overlay_by_string(overlay: Overlay<'_>, target: &Path) -> io::Result<()> {
    let open = |path: &Path| {
        rustix::fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
            .map_err(|e| io::Error::new(io::Error::from(e).kind(), format!("{}: {e}", path.display())))
    };
    let name = |folder: &OwnedFd| format!("/proc/self/fd/{}", folder.as_raw_fd());
    let lower = overlay.lower.iter().map(|p| open(p)).collect::<io::Result<Vec<_>>>()?;
    let (upper, work) = (open(overlay.upper)?, open(overlay.work)?);
    let lowers = lower.iter().map(name).collect::<Vec<_>>().join(":");
    let options = format!("lowerdir={lowers},upperdir={},workdir={}", name(&upper), name(&work));
    if options.len() > OPTIONS_MAX_BYTES {
        let layers = lower.len();
        return Err(io::Error::other(format!(
            "{layers} layers are too many for this kernel; Linux 6.7 or later is required"
        )));
    }
    let options = std::ffi::CString::new(options)?;
    rustix::mount::mount("overlay", target, "overlay", MountFlags::empty(), Some(options.as_c_str()))?;
    Ok(())
}

/// Mounts a file system that has no device (`tmpfs`, `proc`, `cgroup`, …).
///
/// # Errors
/// What the kernel says.
pub fn filesystem(kind: &str, target: &Path, flags: MountFlags, options: &str) -> Result<(), SandboxError> {
    let error = |e: io::Error| SandboxError::new("mount a file system at", target.display(), e);
    let options = std::ffi::CString::new(options).map_err(|e| error(e.into()))?;
    rustix::mount::mount(kind, target, kind, flags, Some(options.as_c_str())).map_err(|e| error(e.into()))
}

/// Binds `source` (with what is mounted below, if `recursive`) over `target`.
///
/// # Errors
/// What the kernel says.
pub fn bind(source: &Path, target: &Path, recursive: bool) -> Result<(), SandboxError> {
    let done = if recursive {
        rustix::mount::mount_bind_recursive(source, target)
    } else {
        rustix::mount::mount_bind(source, target)
    };
    done.map_err(|e| SandboxError::new("bind", format!("{} over {}", source.display(), target.display()), e))
}

/// Moves the mount at `from`, with what is mounted below it, over what is at `to`.
///
/// # Errors
/// What the kernel says.
pub fn relocate(from: &Path, to: &Path) -> Result<(), SandboxError> {
    rustix::mount::mount_move(from, to)
        .map_err(|e| SandboxError::new("move mount", format!("{} to {}", from.display(), to.display()), e))
}

/// Makes all mounts receive what the original namespace mounts and send nothing back.
///
/// # Errors
/// What the kernel says.
pub fn all_downstream() -> Result<(), SandboxError> {
    propagation(MountPropagationFlags::DOWNSTREAM)
}

/// Cuts all mounts off from the original namespace.
///
/// # Errors
/// What the kernel says.
pub(crate) fn all_private() -> Result<(), SandboxError> {
    propagation(MountPropagationFlags::PRIVATE)
}

fn propagation(kind: MountPropagationFlags) -> Result<(), SandboxError> {
    rustix::mount::mount_change("/", kind | MountPropagationFlags::REC)
        .map_err(|e| SandboxError::new("change propagation of", "/", e))
}

/// Detaches the topmost mount at a path; no mount there is fine.
///
/// # Errors
/// What the kernel says.
pub fn detach(target: &Path) -> Result<(), SandboxError> {
    match rustix::mount::unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
        Ok(()) | Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOENT) => Ok(()),
        Err(e) => Err(SandboxError::new("unmount", target.display(), e)),
    }
}

/// Detaches everything mounted at or below `dir`, the latest first.
///
/// # Errors
/// When something stays mounted: what lies below must not be removed then.
pub fn detach_below(dir: &Path) -> Result<usize, SandboxError> {
    let below = || -> Result<Vec<PathBuf>, SandboxError> {
        Ok(all()?.into_iter().map(|m| m.mount_point).filter(|p| p.starts_with(dir)).collect())
    };
    let found = below()?;
    for mount_point in found.iter().rev() {
        detach(mount_point)?;
    }
    match below()?.first() {
        None => Ok(found.len()),
        Some(left) => Err(SandboxError::new("unmount", left.display(), io::Error::from_raw_os_error(libc::EBUSY))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;

    #[test]
    fn a_hundred_layers_fit_into_one_option_string() {
        let name = "a_hundred_layers_fit_into_one_option_string";
        if !rustix::process::geteuid().is_root() {
            eprintln!("SKIPPED: {name}: not root");
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let folder = |name: String| {
            let path = dir.path().join(name);
            fs::create_dir(&path).unwrap();
            path
        };
        // As long as a digest, with what an option string would need escaped.
        let lower: Vec<PathBuf> = (0..100).map(|n| folder(format!("sha256:{n:064},"))).collect();
        let (upper, work, at) = (folder("upper".into()), folder("work".into()), folder("at".into()));
        fs::write(lower[0].join("top"), "").unwrap();
        fs::write(lower[99].join("bottom"), "").unwrap();
        match overlay_by_string(Overlay { lower: &lower, upper: &upper, work: &work }, &at) {
            Err(e) if matches!(e.raw_os_error(), Some(libc::EPERM | libc::ENODEV)) => {
                eprintln!("SKIPPED: {name}: {e}");
                return;
            }
            done => done.unwrap(),
        }
        let seen = at.join("top").exists() && at.join("bottom").exists();
        let written = fs::write(at.join("new"), "").is_ok() && upper.join("new").exists();
        detach(&at).unwrap();
        assert!(seen && written, "{seen} {written}");
        let many = vec![lower[0].clone(); 300];
        let error = overlay_by_string(Overlay { lower: &many, upper: &upper, work: &work }, &at).unwrap_err();
        assert!(error.to_string().contains("300 layers"), "{error}");
    }
}
