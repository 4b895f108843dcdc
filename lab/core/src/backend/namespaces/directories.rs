//! The directories on a node's disk, and the links to them in the node's directory on the host.
//!
//! Earlier releases had real directories in place of the links, and only `data` was on the disk. Such a node is
//! converted when it next starts. Each link is created after its files have moved, so a conversion can be repeated.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{DirBuilderExt, symlink},
    path::Path,
};

use crate::{
    Error, Result,
    base::{files, layout::NodeLayout},
    disk,
    node::rootfs,
};

struct Directory {
    link: &'static str,
    /// Unlike any name in `/var/lib/trellis`, whose entries are its neighbors during a conversion.
    on_disk: &'static str,
    mode: u32,
}

const DATA: Directory = Directory { link: "data", on_disk: "var-lib-trellis", mode: 0o755 };
const CONFIG: Directory = Directory { link: "etc", on_disk: "etc-trellis", mode: 0o755 };
const KUBELET: Directory = Directory { link: "kubelet", on_disk: "var-lib-kubelet", mode: 0o755 };
/// Private, because a Pod may leave a setuid program there.
const LAYERS: Directory = Directory { link: rootfs::LAYERS, on_disk: "root-layers", mode: 0o700 };
const ALL: [Directory; 4] = [DATA, CONFIG, KUBELET, LAYERS];

/// Whether the node still has the layout of an earlier release.
pub(super) fn is_legacy(node: &NodeLayout) -> bool {
    !node.path(LAYERS.link).is_symlink()
}

/// Mounts the disk, and creates or converts its directories. The node must be off.
pub(super) fn prepare(node: &NodeLayout) -> Result<()> {
    let locked = File::open(&node.root).and_then(|directory| directory.lock().map(|()| directory));
    let _lock = locked.map_err(Error::io(format!("lock {}", node.root.display())))?;
    disk::mount(node)?;
    let root = node.path(disk::MOUNT_POINT);
    if disk::mount_point(node) != root {
        disk::unmount(node)?;
        files::rename(&disk::mount_point(node), &root)?;
        disk::mount(node)?;
    }
    let is_new = is_legacy(node);
    for directory in &ALL {
        let (link, target) = (node.path(directory.link), root.join(directory.on_disk));
        let created = fs::DirBuilder::new().recursive(true).mode(directory.mode).create(&target);
        created.map_err(Error::io(format!("create {}", target.display())))?;
        if link.is_symlink() {
            continue;
        }
        if directory.link == DATA.link {
            move_data(&root).map_err(Error::io(format!("move the node's data to {}", target.display())))?;
        } else if link.exists() {
            let copy = files::Temporary::create(&root)?;
            files::copy_into([link.clone()], copy.path())?;
            files::sync_tree(copy.path())?;
            empty(&target)?;
            files::rename(&copy.path().join(directory.link), &target)?;
            files::remove_atomically(&link)?;
        }
        let linked = symlink(Path::new(disk::MOUNT_POINT).join(directory.on_disk), &link);
        linked.map_err(Error::io(format!("create {}", link.display())))?;
    }
    if is_new { disk::sync(node) } else { Ok(()) }
}

/// Moves what an earlier release kept at the top of the disk.
fn move_data(root: &Path) -> io::Result<()> {
    let data = root.join(DATA.on_disk);
    let mut entries = fs::read_dir(root)?.collect::<io::Result<Vec<_>>>()?;
    entries.retain(|entry| ALL.iter().all(|directory| entry.file_name() != directory.on_disk));
    if entries.is_empty() {
        return Ok(());
    }
    for entry in entries {
        fs::rename(entry.path(), data.join(entry.file_name()))?;
    }
    File::open(&data)?.sync_all()?;
    File::open(root)?.sync_all()
}

/// Deletes all that the node has stored. It must be off, with its disk mounted.
pub(super) fn erase(node: &NodeLayout) -> Result<()> {
    // The configuration goes first: a member must never start with its identity and without its log.
    for directory in [CONFIG, KUBELET, LAYERS] {
        let path = node.path(directory.link);
        if path.exists() {
            empty(&path)?;
        }
    }
    empty(&disk::mount_point(node))?;
    prepare(node)?;
    // Or the next power cut would bring the files back.
    disk::sync(node)
}

/// Whether the node has not joined a cluster. A disk that is unmounted, or has lost its power, cannot tell.
pub(super) fn lacks_identity(node: &NodeLayout) -> bool {
    let config = node.path(CONFIG.link);
    // Another command may unmount or mount the disk in between.
    config.is_dir() && matches!(config.join("node.json").try_exists(), Ok(false)) && config.is_dir()
}

/// Copies all that the node has stored, in either layout. Its disk must be frozen.
pub(super) fn copy(node: &NodeLayout, target: &NodeLayout) -> Result<()> {
    let mount_point = disk::mount_point(node);
    let mut sources = ALL.map(|directory| node.path(directory.link)).to_vec();
    sources.retain(|path| *path != mount_point && path.symlink_metadata().is_ok());
    sources.push(if disk::exists(node) { node.path(disk::IMAGE) } else { mount_point });
    files::copy_into(sources, &target.root)
}

/// Whether a copy has lost none of its parts. `disk_bytes` is the size of its image, if it had one.
pub(super) fn is_complete(copy: &NodeLayout, disk_bytes: Option<u64>) -> bool {
    let config = copy.path(CONFIG.link);
    match disk_bytes {
        Some(_) => disk::size_bytes(copy) == disk_bytes && (config.is_symlink() || config.is_dir()),
        None => copy.path(DATA.link).is_dir() && config.is_dir(),
    }
}

/// Keeps the directory itself, which may be a mount point.
pub(super) fn empty(directory: &Path) -> Result<()> {
    let unreadable = || Error::io(directory.display().to_string());
    for entry in fs::read_dir(directory).map_err(unreadable())? {
        let path = entry.map_err(unreadable())?.path();
        let is_dir = fs::symlink_metadata(&path).is_ok_and(|m| m.is_dir());
        let removed = if is_dir { trellis_sandbox::cleanup::remove_tree(&path) } else { fs::remove_file(&path) };
        removed.map_err(Error::io(format!("remove {}", path.display())))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_conversion_keeps_every_file_wherever_it_was_interrupted() {
        let states: [&[&str]; 5] = [
            &["data/etc/a", "data/b", "etc/c", "kubelet/d"],
            &["disk/etc/a", "disk/b", "etc/c", "kubelet/d"],
            &["disk/var-lib-trellis/etc/a", "disk/b", "etc/c", "kubelet/d"],
            &["disk/var-lib-trellis/etc/a", "disk/var-lib-trellis/b", "etc/c", "disk/etc-trellis/c", "kubelet/d"],
            &["disk/var-lib-trellis/etc/a", "disk/var-lib-trellis/b", "disk/etc-trellis/c", "kubelet/d"],
        ];
        for state in states {
            let directory = tempfile::tempdir().unwrap();
            let node = NodeLayout { root: directory.path().to_owned() };
            for path in state.iter().map(|name| node.path(name)) {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, "kept").unwrap();
            }
            assert!(is_legacy(&node));
            for _ in 0..2 {
                prepare(&node).unwrap();
                for name in ["data/etc/a", "data/b", "etc/c", "kubelet/d"] {
                    assert_eq!(fs::read_to_string(node.path(name)).unwrap(), "kept", "{name} of {state:?}");
                }
                assert!(ALL.iter().all(|directory| node.path(directory.link).is_symlink()));
                assert_eq!(fs::read_dir(node.path("disk")).unwrap().count(), ALL.len());
            }
        }
    }
}
