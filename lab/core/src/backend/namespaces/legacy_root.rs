//! Saves the root file system of a node that an earlier release started, which is in memory.
//!
//! The upper layer of its overlay has no path any more. But a file that the node has not changed has the same ctime as
//! on the host, and so has a directory below which it has changed nothing.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use trellis_sandbox::mountinfo::MountTable;

use crate::{
    Error, Result,
    base::{error::if_exists, files, layout::NodeLayout, process::Process},
    node::{identity, rootfs},
};

/// Keeps a command line below the kernel's limit.
const PATHS_PER_COPY: usize = 256;

/// Copies what the frozen node has created or changed to the layer that `target` will start with.
pub(super) fn save(init: Process, target: &NodeLayout) -> Result<()> {
    let root = PathBuf::from(format!("/proc/{}/root", init.pid));
    let table = MountTable::of(init.pid).map_err(Error::io("read the node's mounts"))?;
    let mount_points: Vec<PathBuf> = table.mounts().map(|mount| mount.mount_point).collect();
    let relative_mount_points = mount_points.iter().filter_map(|point| point.strip_prefix("/").ok());
    let skipped: Vec<&Path> = relative_mount_points.chain(identity::FILES.map(Path::new)).collect();
    let changed = changed_paths(&root, &skipped).map_err(Error::io("find the node's changed files"))?;

    let layers = target.path(rootfs::LAYERS);
    files::create_private(&layers)?;
    let upper = layers.join(rootfs::ROOT_UPPER);
    for paths in changed.chunks(PATHS_PER_COPY) {
        files::copy_with_parents(&root, paths, &upper)?;
    }
    files::sync_tree(&layers)?;
    // 9d31ef9 had this directory in the root file system, where its own mount would hide it now.
    let (in_root, own) = (upper.join("var/lib/kubelet"), target.path("kubelet"));
    if in_root.symlink_metadata().is_ok_and(|found| found.is_dir()) && !own.exists() {
        files::rename(&in_root, &own)?;
    }
    Ok(())
}

/// Changed files and new trees. All paths are relative to `root`.
fn changed_paths(root: &Path, skipped: &[&Path]) -> io::Result<Vec<PathBuf>> {
    let ctime = |metadata: &fs::Metadata| (metadata.ctime(), metadata.ctime_nsec());
    let (mut changed, mut pending) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(root.join(&directory))? {
            let path = directory.join(entry?.file_name());
            if skipped.contains(&path.as_path()) {
                continue;
            }
            // The host may have created or removed it while the node ran.
            let Some(on_node) = if_exists(root.join(&path).symlink_metadata())? else { continue };
            let on_host = Path::new("/").join(&path).symlink_metadata().ok();
            if on_host.as_ref().map(ctime) == Some(ctime(&on_node)) {
                continue;
            }
            let is_mixed = on_host.is_some() || skipped.iter().any(|other| other.starts_with(&path));
            if on_node.is_dir() && is_mixed { pending.push(path) } else { changed.push(path) }
        }
    }
    Ok(changed)
}
