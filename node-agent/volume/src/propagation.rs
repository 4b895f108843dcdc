//! `mountPropagation: Bidirectional`.
//!
//! The shim and the runtime make every mount a slave of the node's, so nothing that a container mounts gets out. For a
//! Bidirectional mount, the agent clones the source in its own mount namespace, where the clone is a peer of the node's
//! mount, and puts it in place of the slave between the container's creation and its start.
//!
//! The container's other volumes inside it are carried over. The clone leaves its peer group while each of them is
//! attached, so they never appear on the node, where nothing would unmount them.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::sched::{CloneFlags, setns, unshare};
use oci_spec::runtime::Mount;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags};
use serde::Deserialize;
use trellis_sandbox::mountinfo::MountTable;
use trellis_sandbox::subpath;
use trellis_shim_protocol::{CreateContainer, SubPath};

/// Why a mount cannot be Bidirectional.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs)]
pub enum PropagationError {
    #[error(
        "cannot mount {} with Bidirectional propagation: its source is not on a shared mount; run \
         `mount --make-rshared /` on the node",
        .0.display()
    )]
    NotShared(PathBuf),
    #[error(
        "cannot mount {} inside the Bidirectional mount {}: this needs Linux 5.15 or later",
        inner.display(),
        outer.display()
    )]
    Nested { inner: PathBuf, outer: PathBuf },
    #[error("cannot mount {} with Bidirectional propagation: {source}", destination.display())]
    Io { destination: PathBuf, source: io::Error },
}

const CLONE: OpenTreeFlags = OpenTreeFlags::OPEN_TREE_CLONE.union(OpenTreeFlags::OPEN_TREE_CLOEXEC);

/// One bind mount of a container.
#[derive(Debug)]
pub struct Bind {
    source: PathBuf,
    sub_path: Option<SubPath>,
    destination: PathBuf,
    read_only: bool,
    is_shared: bool,
}

/// A mount that has to be attached anew.
struct Replacement<'a> {
    bind: &'a Bind,
    /// Its destination without symbolic links.
    path: PathBuf,
    /// The closest replaced mount above it.
    outer: Option<&'a Bind>,
}

/// What [`install`] needs of a container's spec. Empty if it has no Bidirectional mount.
pub fn requested(create: &CreateContainer) -> Result<Vec<Bind>, PropagationError> {
    let mounts = Vec::<Mount>::deserialize(&create.spec["mounts"]).unwrap_or_default();
    binds(&mounts, &create.sub_paths, can_rejoin_peers)
}

/// The bind mounts from the first Bidirectional one on. Parents come first.
fn binds(mounts: &[Mount], sub_paths: &[SubPath], can_nest: fn() -> bool) -> Result<Vec<Bind>, PropagationError> {
    let has = |mount: &Mount, option: &str| mount.options().iter().flatten().any(|o| o == option);
    let describe = |mount: &Mount| Bind {
        source: mount.source().clone().unwrap_or_default(),
        sub_path: sub_paths.iter().find(|sub| sub.destination == *mount.destination()).cloned(),
        destination: mount.destination().clone(),
        read_only: has(mount, "ro"),
        is_shared: has(mount, "rshared"),
    };
    let all = mounts.iter().filter(|mount| mount.typ().as_deref() == Some("bind"));
    let mut binds: Vec<Bind> = all.skip_while(|mount| !has(mount, "rshared")).map(describe).collect();
    if binds.is_empty() || can_nest() {
        return Ok(binds);
    }
    if let Some((inner, outer)) = plan(&binds, Path::to_path_buf).iter().find_map(|one| Some((one.bind, one.outer?))) {
        return Err(PropagationError::Nested { inner: inner.destination.clone(), outer: outer.destination.clone() });
    }
    binds.retain(|bind| bind.is_shared);
    Ok(binds)
}

/// The Bidirectional mounts and those inside them.
fn plan(binds: &[Bind], resolve: impl Fn(&Path) -> PathBuf) -> Vec<Replacement<'_>> {
    let mut planned: Vec<Replacement<'_>> = Vec::new();
    for bind in binds {
        let path = resolve(&bind.destination);
        let enclosing = planned.iter().rev().find_map(|outer| Some((outer.bind, path.strip_prefix(&outer.path).ok()?)));
        let outer = match enclosing {
            // The enclosing mount shows the same directory there.
            Some((outer, inside)) if bind.is_shared && outer.is_shared && outer.source.join(inside) == bind.source => {
                continue;
            }
            Some((outer, _)) => Some(outer),
            None if bind.is_shared => None,
            None => continue,
        };
        planned.push(Replacement { bind, path, outer });
    }
    planned
}

/// Replaces the mounts in the container whose first process is `pid`. Blocks.
pub fn install(binds: &[Bind], pid: i32) -> Result<(), PropagationError> {
    let Some(first) = binds.first() else { return Ok(()) };
    let container = File::open(format!("/proc/{pid}/ns/mnt")).map_err(|error| first.failed(error))?;
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let planned = inside(&container, || plan(binds, resolve)).map_err(|error| first.failed(error))?;
    let mut peers = Vec::new();
    for Replacement { bind, .. } in &planned {
        peers.push(if bind.is_shared { Some(bind.clone_source()?) } else { None });
    }
    inside(&container, || replace(&planned, peers)).map_err(|error| first.failed(error))?
}

/// Runs `work` on a thread that ends in the mount namespace.
fn inside<T: Send>(namespace: &File, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || -> io::Result<T> {
            unshare(CloneFlags::CLONE_FS)?;
            setns(namespace, CloneFlags::CLONE_NEWNS)?;
            Ok(work())
        })?;
        thread.join().unwrap_or_else(|_| Err(io::Error::other("the mounting thread panicked")))
    })
}

/// Everything is unmounted before the first peer is attached, so no unmount can reach the node.
fn replace(planned: &[Replacement<'_>], peers: Vec<Option<OwnedFd>>) -> Result<(), PropagationError> {
    let mut trees = Vec::new();
    for (mount, peer) in planned.iter().zip(peers) {
        let carry_over = || rustix::mount::open_tree(CWD, &mount.path, CLONE | OpenTreeFlags::AT_RECURSIVE);
        trees.push(peer.map_or_else(carry_over, Ok).map_err(|error| mount.bind.failed(error))?);
    }
    for mount in planned.iter().filter(|mount| mount.outer.is_none()) {
        rustix::mount::unmount(&mount.path, UnmountFlags::DETACH).map_err(|error| mount.bind.failed(error))?;
    }
    for (mount, tree) in planned.iter().zip(&trees) {
        mount.attach(tree).map_err(|error| mount.bind.failed(error))?;
    }
    Ok(())
}

impl Replacement<'_> {
    fn attach(&self, tree: &OwnedFd) -> Result<(), Errno> {
        let attach = || rustix::mount::move_mount(tree, "", CWD, &self.path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH);
        match self.outer {
            Some(_) => without_propagation(&self.path, attach)?,
            None => attach()?,
        }
        if self.bind.is_shared && self.bind.read_only {
            rustix::mount::mount_remount(&self.path, MountFlags::BIND | MountFlags::RDONLY, "")?;
        }
        Ok(())
    }
}

/// Runs `change` while the mount that holds `path` has no peers.
fn without_propagation(path: &Path, change: impl FnOnce() -> Result<(), Errno>) -> Result<(), Errno> {
    let mount_id =
        |path: &Path| rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).map(|s| s.stx_mnt_id);
    let id = mount_id(path)?;
    let root = path.ancestors().take_while(|above| mount_id(above) == Ok(id)).last().unwrap_or(path);
    let mount = rustix::fs::open(root, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    // A private mount gets a group of its own, so that there is always one to return to.
    rustix::mount::mount_change(root, MountPropagationFlags::SHARED)?;
    let peer = rustix::mount::open_tree(CWD, root, CLONE)?;
    rustix::mount::mount_change(root, MountPropagationFlags::PRIVATE)?;
    change()?;
    let by_descriptor = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    rustix::mount::move_mount(&peer, "", &mount, "", by_descriptor | MoveMountFlags::MOVE_MOUNT_SET_GROUP)
}

/// A kernel that does not know the flag rejects it before it looks at the paths.
fn can_rejoin_peers() -> bool {
    rustix::mount::move_mount(CWD, "", CWD, "", MoveMountFlags::MOVE_MOUNT_SET_GROUP) != Err(Errno::INVAL)
}

impl Bind {
    /// A detached peer of the node's mount.
    fn clone_source(&self) -> Result<OwnedFd, PropagationError> {
        let source = self.open().map_err(|error| self.failed(error))?;
        if !is_on_shared_mount(&source).map_err(|error| self.failed(error))? {
            return Err(PropagationError::NotShared(self.destination.clone()));
        }
        let flags = CLONE | OpenTreeFlags::AT_EMPTY_PATH | OpenTreeFlags::AT_RECURSIVE;
        rustix::mount::open_tree(&source, "", flags).map_err(|error| self.failed(error))
    }

    fn open(&self) -> io::Result<OwnedFd> {
        match &self.sub_path {
            Some(sub) => subpath::open(&sub.volume, &Path::new(".").join(&sub.path)),
            None => Ok(rustix::fs::open(&self.source, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?),
        }
    }

    fn failed(&self, error: impl Into<io::Error>) -> PropagationError {
        PropagationError::Io { destination: self.destination.clone(), source: error.into() }
    }
}

fn is_on_shared_mount(file: &OwnedFd) -> io::Result<bool> {
    let id = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)?.stx_mnt_id;
    Ok(MountTable::own()?.by_id(id).is_some_and(|mount| mount.is_shared))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn mount(source: &str, destination: &str, propagation: &str) -> Mount {
        trellis_shim_protocol::defaults::mount(destination, "bind", source, &["rbind", propagation, "rw"])
    }

    #[test]
    fn an_old_kernel_mounts_no_other_volume_inside_a_bidirectional_mount() {
        let outer = mount("/var/lib/kubelet", "/k", "rshared");
        let with = |other| binds(&[outer.clone(), other], &[], || false).map(|all| plan(&all, Path::to_path_buf).len());
        assert_eq!(with(mount("/a", "/kk", "rslave")).unwrap(), 1);
        assert_eq!(with(mount("/a", "/a", "rshared")).unwrap(), 2);
        assert_eq!(with(mount("/var/lib/kubelet/pods", "/k/pods", "rshared")).unwrap(), 1);
        for propagation in ["rshared", "rprivate"] {
            assert!(matches!(with(mount("/a", "/k/pods", propagation)), Err(PropagationError::Nested { .. })));
        }
    }
}
