//! A folder or file inside a volume. A container may write links into its volume, so the path is
//! resolved with the volume as root ([`trellis_sandbox::subpath`]): `..` and absolute links stay
//! inside, and links made by the kernel (/proc) are refused. What the shim mounts it opens again
//! in the same way, so a link exchanged in between gains nothing.
use std::{
    fs, io,
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    path::{Component, Path, PathBuf},
};
use trellis_sandbox::subpath::{make_folders, open};

/// The real path of `sub` in `root`. Missing folders are made with the mode of the volume itself, as Kubernetes
/// does it: who may write to an emptyDir may write to a part of it, root or not.
pub fn resolve(root: &Path, sub: &str) -> io::Result<PathBuf> {
    let sub = Path::new(sub);
    if sub.components().any(|c| !matches!(c, Component::Normal(_) | Component::CurDir)) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "must be relative and must not contain \"..\""));
    }
    let found = match open(root, sub) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            make_folders(root, sub, fs::metadata(root)?.mode() & 0o7777)?;
            open(root, sub)?
        }
        other => other?,
    };
    // The kernel's own word for where that is; it began at `root`, so it lies in it.
    let real = fs::read_link(format!("/proc/self/fd/{}", found.as_raw_fd()))?;
    let base = fs::canonicalize(root)?;
    if !real.starts_with(&base) {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, "leads out of its volume"));
    }
    Ok(real)
}
