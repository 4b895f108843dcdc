//! Mounts the host's shared folders in a node.
//!
//! They are opened in the host's root and attached in the node's, so that no symbolic link can lead a mount point
//! out of the node.

use std::{fs, os::fd::OwnedFd};

use rustix::{
    fs::{CWD, FileType, fstat},
    mount::{MountFlags, MoveMountFlags, OpenTreeFlags, mount_remount, move_mount, open_tree},
};

use crate::{Error, Result, base::topology::Mount};

pub(super) struct Detached<'a> {
    mounts: &'a [Mount],
    trees: Vec<OwnedFd>,
}

fn failed<E: Into<std::io::Error>>(mount: &Mount) -> impl FnOnce(E) -> Error {
    move |error| Error::io(format!("mount {mount}"))(error.into())
}

fn create_mount_point(mount: &Mount, tree: &OwnedFd) -> std::io::Result<()> {
    if FileType::from_raw_mode(fstat(tree)?.st_mode) == FileType::Directory {
        return fs::create_dir_all(&mount.node);
    }
    mount.node.parent().map_or(Ok(()), fs::create_dir_all)?;
    if mount.node.exists() { Ok(()) } else { fs::write(&mount.node, "") }
}

impl<'a> Detached<'a> {
    /// The node's mounts must be private by now, or a Pod's mounts could propagate to the host.
    pub fn open(mounts: &'a [Mount]) -> Result<Self> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let trees = mounts.iter().map(|mount| open_tree(CWD, &mount.host, flags).map_err(failed(mount)));
        Ok(Self { mounts, trees: trees.collect::<Result<_>>()? })
    }

    pub fn attach(self) -> Result<()> {
        // All mount points first, so that none is created in a shared folder.
        let mut targets = Vec::new();
        for (index, mount) in self.mounts.iter().enumerate() {
            mount.check_against(&self.mounts[..index])?;
            create_mount_point(mount, &self.trees[index]).map_err(failed(mount))?;
            targets.push(mount.node.canonicalize().map_err(failed(mount))?);
        }
        for ((mount, tree), target) in self.mounts.iter().zip(self.trees).zip(targets) {
            move_mount(tree, "", CWD, &target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH).map_err(failed(mount))?;
            if mount.read_only {
                let flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
                mount_remount(&target, flags, "").map_err(failed(mount))?;
            }
        }
        Ok(())
    }
}
