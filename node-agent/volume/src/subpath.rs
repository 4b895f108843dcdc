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

/// How the kubelet would treat the links in a subPath. It follows them on the node, and refuses to leave the volume.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum OnNode {
    /// As [`resolve`] does.
    Same,
    /// They lead to this path of the volume, by an absolute link that only the node can follow.
    Inside(PathBuf),
    /// They lead out of the volume, or nowhere.
    Refused,
}

/// The answer may be out of date at once, so the path still has to be opened with the volume as its root.
pub(crate) fn on_node(root: &Path, sub: &Path) -> OnNode {
    let Ok(base) = fs::canonicalize(root) else { return OnNode::Same };
    if !is_descending(sub) {
        return OnNode::Same;
    }
    let existing = sub.ancestors().find(|part| base.join(part).symlink_metadata().is_ok());
    let Some(existing) = existing else { return OnNode::Same };
    let real = fs::canonicalize(base.join(existing)).ok();
    match real.as_ref().and_then(|real| real.strip_prefix(&base).ok()) {
        None => OnNode::Refused,
        Some(_) if open(root, &Path::new(".").join(existing)).is_ok() => OnNode::Same,
        Some(inside) => OnNode::Inside(Path::new(".").join(inside).join(sub.strip_prefix(existing).unwrap_or(sub))),
    }
}

fn is_descending(sub: &Path) -> bool {
    sub.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
}

/// The real path of `sub` in `root`. Missing folders are made with the mode of the volume itself, as Kubernetes
/// does it: who may write to an emptyDir may write to a part of it, root or not.
pub fn resolve(root: &Path, sub: impl AsRef<Path>) -> io::Result<PathBuf> {
    let sub = sub.as_ref();
    if !is_descending(sub) {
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
