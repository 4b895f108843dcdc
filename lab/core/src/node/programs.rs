//! The cluster's programs on a node.
//!
//! [`NODE_BIN`] is a directory of the lab. Each program is mounted there by itself, because the directory that it was
//! built or downloaded in has other files of the developer.

use std::{
    fs::{self, File},
    io,
    os::{fd::OwnedFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
    thread,
};

use nix::sched::{CloneFlags, setns, unshare};
use rustix::{
    fs::CWD,
    mount::{MountFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount_remount, move_mount, open_tree, unmount},
};

use super::NODE_BIN;
use crate::{
    Error, Result,
    base::{process::Process, programs::NAMES},
};

/// Makes a running node see the programs that `bin_dir` has now. `lab_bin` is the host's path of its [`NODE_BIN`].
pub(crate) fn mount_current(init: Process, bin_dir: &Path, lab_bin: &Path) -> Result<()> {
    mount_changed(init, bin_dir, lab_bin).map_err(Error::io(format!("mount the programs of {}", bin_dir.display())))
}

fn mount_changed(init: Process, bin_dir: &Path, lab_bin: &Path) -> io::Result<()> {
    let seen = PathBuf::from(format!("/proc/{}/root{NODE_BIN}", init.pid));
    // A node that an earlier release started has `bin_dir` itself.
    if !is_same_file(&seen, lab_bin) {
        return Ok(());
    }
    let mut changed = Vec::new();
    for name in NAMES {
        let program = bin_dir.join(name);
        if !program.is_file() || is_same_file(&program, &seen.join(name)) {
            continue;
        }
        if !lab_bin.join(name).exists() {
            File::create(lab_bin.join(name))?;
        }
        let tree = open_tree(CWD, &program, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
        changed.push((Path::new(NODE_BIN).join(name), tree));
    }
    if changed.is_empty() {
        return Ok(());
    }
    let namespace = File::open(format!("/proc/{}/ns/mnt", init.pid))?;
    let inside = thread::spawn(move || {
        unshare(CloneFlags::CLONE_FS)?;
        setns(namespace, CloneFlags::CLONE_NEWNS)?;
        changed.into_iter().try_for_each(|(target, tree)| replace_mount(&target, tree))
    });
    inside.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn replace_mount(target: &Path, tree: OwnedFd) -> io::Result<()> {
    // There is none when the node has just started.
    let _ = unmount(target, UnmountFlags::DETACH);
    move_mount(tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    Ok(mount_remount(target, MountFlags::BIND | MountFlags::RDONLY, "")?)
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    let identity = |path| fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()));
    identity(one).is_some() && identity(one) == identity(other)
}
