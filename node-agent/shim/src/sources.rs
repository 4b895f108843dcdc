//! Takes the sources of a container's volumes from the node's mount namespace.
//!
//! The shim's own namespace would not do: it has the Pod's `/proc` and rebased cgroup hierarchies, and on a node without
//! shared mounts it lacks what was mounted after the sandbox. Each source is cloned and attached in the bundle, in a
//! namespace that ends with the helper, and libcontainer mounts it from there. That also sets its propagation, which
//! libcontainer ignores, and pins a subPath, whose name a running container could exchange for a link.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::{Mount, Spec};
use nix::sched::{CloneFlags, setns, unshare};
use rustix::fs::{CWD, FileType};
use rustix::mount::{MountPropagationFlags, MoveMountFlags, OpenTreeFlags};
use trellis_sandbox::{SandboxError, mounts, subpath};
use trellis_shim_protocol::SubPath;
use trellis_shim_protocol::volumes::{self, Volumes};

use crate::mount_points::failure;
use crate::userns::UserNamespace;
use crate::userns::mounts::{map_source, needs_mapping};

const CLONE: OpenTreeFlags =
    OpenTreeFlags::OPEN_TREE_CLONE.union(OpenTreeFlags::OPEN_TREE_CLOEXEC).union(OpenTreeFlags::AT_RECURSIVE);

#[derive(Debug, thiserror::Error)]
pub(crate) enum StageError {
    #[error(transparent)]
    Setup(#[from] SandboxError),
    #[error("{}", failure(volumes, destination, &source.to_string()))]
    Mount { volumes: Volumes, destination: PathBuf, source: io::Error },
}

/// The calling process's mount namespace.
pub(crate) fn own_namespace() -> io::Result<OwnedFd> {
    File::open("/proc/self/ns/mnt").map(OwnedFd::from)
}

/// Attaches the sources below `dir`, and points the spec's mounts there. Only for a helper: it changes the process's
/// mount namespace. With `users`, all sources except `shm` are staged, and idmapped.
pub(crate) fn stage(
    spec: &mut Spec,
    sub_paths: &[SubPath],
    node: &OwnedFd,
    dir: &Path,
    users: Option<&UserNamespace>,
    shm: &Path,
) -> Result<(), StageError> {
    let volumes = volumes::of(spec);
    let sub_path_of = |mount: &Mount| sub_paths.iter().find(|sub| sub.destination == *mount.destination());
    let mut staged: Vec<&mut Mount> = spec.mounts_mut().iter_mut().flatten().collect();
    let is_mapped =
        |mount: &Mount| users.is_some() && needs_mapping(mount, shm, volumes.contains_key(mount.destination()));
    staged.retain(|mount| is_mapped(mount) || sub_path_of(mount).is_some() || may_hold_mounts(mount, &volumes));
    if staged.is_empty() {
        return Ok(());
    }
    // Before the clones exist: the mount table is sorted by age, and libcontainer takes the first cgroup mounts in it.
    let own = unshare(CloneFlags::CLONE_NEWNS).map_err(io::Error::from).and_then(|()| own_namespace());
    let own = own.map_err(|e| SandboxError::new("create", "a mount namespace", e))?;
    enter_copy(node).map_err(|e| SandboxError::new("enter", "the node's mount namespace", e))?;
    let failed = |mount: &Mount, source| StageError::Mount {
        volumes: volumes.clone(),
        destination: mount.destination().clone(),
        source,
    };
    let mut trees = Vec::new();
    for mount in &staged {
        let tree = clone_source(mount, sub_path_of(mount));
        trees.push(tree.map_err(|e| failed(mount, e))?);
    }
    setns(&own, CloneFlags::CLONE_NEWNS).map_err(|e| SandboxError::new("leave", "the node's mount namespace", e))?;
    fs::create_dir_all(dir).map_err(|e| SandboxError::new("create", dir.display(), e))?;
    for (number, (mount, tree)) in staged.into_iter().zip(trees).enumerate() {
        let target = dir.join(number.to_string());
        if let Some(users) = users {
            let mapped = map_source(users, &tree, mount, volumes.get(mount.destination()));
            mapped.map_err(|e| failed(mount, e))?;
        }
        let attached = attach(&tree, &target, has_option(mount, "rprivate"));
        attached.map_err(|e| failed(mount, e))?;
        mount.set_source(Some(target));
    }
    Ok(())
}

/// The agent names no propagation for a volume that has only its own files, such as nearly every Pod's token.
fn may_hold_mounts(mount: &Mount, volumes: &Volumes) -> bool {
    volumes.contains_key(mount.destination()) && ["rprivate", "rslave", "rshared"].iter().any(|o| has_option(mount, o))
}

pub(crate) fn has_option(mount: &Mount, option: &str) -> bool {
    mount.options().iter().flatten().any(|own| own == option)
}

/// Every mount of the copy is a slave, and so are its clones: no mount or unmount in them reaches the original.
fn enter_copy(namespace: &OwnedFd) -> io::Result<()> {
    setns(namespace, CloneFlags::CLONE_NEWNS)?;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mounts::all_downstream().map_err(|error| error.source)
}

fn clone_source(mount: &Mount, sub_path: Option<&SubPath>) -> io::Result<OwnedFd> {
    let Some(sub) = sub_path else {
        let source = mount.source().clone().unwrap_or_default();
        let tree = rustix::mount::open_tree(CWD, &source, CLONE);
        return tree.map_err(|e| io::Error::new(e.kind(), format!("{}: {}", source.display(), io::Error::from(e))));
    };
    let tree = subpath::open(&sub.volume, &Path::new(".").join(&sub.path))
        .and_then(|part| Ok(rustix::mount::open_tree(&part, "", CLONE | OpenTreeFlags::AT_EMPTY_PATH)?));
    // Without the path itself: subPathExpr may have put a Secret's value in it.
    tree.map_err(|e| io::Error::new(e.kind(), format!("cannot open its subPath: {e}")))
}

pub(crate) fn attach(tree: &OwnedFd, target: &Path, is_private: bool) -> io::Result<()> {
    if FileType::from_raw_mode(rustix::fs::fstat(tree)?.st_mode) == FileType::Directory {
        fs::create_dir(target)?;
    } else {
        File::create_new(target)?;
    }
    rustix::mount::move_mount(tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    if is_private {
        rustix::mount::mount_change(target, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    }
    Ok(())
}
