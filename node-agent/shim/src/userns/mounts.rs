//! The mounts of a container in a user namespace. libcontainer 0.7 refuses idmapped mounts, so it gets finished ones.
//!
//! The writable layer is mapped like the image and the volumes: no file on disk depends on the Pod's range.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::{LinuxNamespace, LinuxNamespaceType, Mount, Spec};
use nix::sched::{CloneFlags, unshare};
use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, TMPFS_MAGIC, fstatfs};
use rustix::fs::CWD;
use rustix::mount::{MountFlags, OpenTreeFlags};
use trellis_sandbox::SandboxError;
use trellis_sandbox::mounts::{self, Overlay};
use trellis_sandbox::userns::{MountChange, change_mount};
use trellis_shim_protocol::userns::IdRange;
use trellis_shim_protocol::volumes::Volume;

use super::UserNamespace;
use crate::sources::{attach, has_option};

/// A directory that every node has, every user may enter, and libcontainer does not need.
const STAGING: &str = "/dev/shm";

/// Tests whether this node can map a tmpfs, which nearly every Pod's token is on, and the file system of `dir`.
pub(crate) fn check(dir: &Path) -> Result<(), SandboxError> {
    let staging = enter_staging()?;
    let ids = IdRange::starting_at(IdRange::LENGTH).unwrap_or_else(|| unreachable!("the lowest valid range"));
    let users = UserNamespace::create(ids, staging)?;
    [staging, dir].into_iter().try_for_each(|path| mapped_clone(&users, path).map(drop))
}

/// Mounts a container's root. The mapped layers are attached in `scratch` meanwhile.
pub(crate) fn overlay(
    users: &UserNamespace,
    layers: Overlay<'_>,
    scratch: &Path,
    target: &Path,
) -> Result<(), SandboxError> {
    let attach_mapped = |source: &Path, name: &str| {
        let (tree, place) = (mapped_clone(users, source)?, scratch.join(name));
        let attached = fs::create_dir_all(scratch).and_then(|()| attach(&tree, &place, true));
        attached.map(|()| place).map_err(|e| SandboxError::new("attach layer", source.display(), e))
    };
    let lower = layers.lower.iter().enumerate().map(|(number, layer)| attach_mapped(layer, &number.to_string()));
    let lower = lower.collect::<Result<Vec<_>, _>>()?;
    // These two must be on one mount.
    let parent = layers.upper.ancestors().find(|dir| layers.work.starts_with(dir)).unwrap_or(layers.upper);
    let writable = attach_mapped(parent, "writable")?;
    let [upper, work] = [layers.upper, layers.work].map(|dir| writable.join(dir.strip_prefix(parent).unwrap_or(dir)));
    // overlayfs keeps these credentials for its own files.
    let _owner = users.create_files_as_root()?;
    mounts::overlay(Overlay { lower: &lower, upper: &upper, work: &work }, target)?;
    lower.iter().chain([&writable]).try_for_each(|layer| mounts::detach(layer))
}

/// Whether a mount brings files from the node. The shim's own mounts do not.
pub(crate) fn needs_mapping(mount: &Mount, shm: &Path, is_volume: bool) -> bool {
    is_bind(mount) && (is_volume || !is_cgroup(mount) && mount.source().as_deref() != Some(shm))
}

/// Maps the clone of a mount's source. An image volume, which is an overlay, and a device's read-only libraries may stay
/// unmapped: the container then has only the rights that their modes give to others.
pub(crate) fn map_source(
    users: &UserNamespace,
    tree: &OwnedFd,
    mount: &Mount,
    volume: Option<&Volume>,
) -> io::Result<()> {
    let is_overlay = fstatfs(tree)?.filesystem_type() == OVERLAYFS_SUPER_MAGIC;
    let is_optional = has_option(mount, "ro") && volume.is_none_or(|volume| volume.pod_owned && is_overlay);
    match map(users, tree) {
        Err(e) if is_optional && e.kind() == io::ErrorKind::Unsupported => Ok(()),
        mapped => mapped,
    }
}

/// Makes the spec join the user namespace. libcontainer then works as the Pod's root, which can enter neither the agent's
/// directories nor another process's in `/proc`. So all that it opens is bound into a tmpfs that only this helper sees.
pub(crate) fn hand_over(users: &UserNamespace, spec: &mut Spec) -> Result<(), SandboxError> {
    let staging = enter_staging()?;
    let mut count = 0;
    let mut expose = |source: &Path, depth: OpenTreeFlags, changes: &[MountChange<'_>]| {
        count += 1;
        let target = staging.join(count.to_string());
        let bind = || -> io::Result<PathBuf> {
            let tree = clone_tree(source, depth)?;
            changes.iter().try_for_each(|change| change_mount(&tree, *change))?;
            attach(&tree, &target, false).map(|()| target)
        };
        bind().map_err(|e| SandboxError::new("give the user namespace access to", source.display(), e))
    };
    if let Some(root) = spec.root_mut() {
        root.set_path(expose(root.path(), OpenTreeFlags::AT_RECURSIVE, &[])?);
    }
    for mount in spec.mounts_mut().iter_mut().flatten().filter(|mount| is_bind(mount)) {
        // libcontainer creates the container's cgroups later.
        let Some(source) = mount.source().clone().filter(|source| source.exists()) else { continue };
        mount.set_source(Some(expose(&source, depth(mount), &locked_attributes(mount))?));
    }
    let namespaces = spec.linux_mut().get_or_insert_default().namespaces_mut().get_or_insert_default();
    for namespace in namespaces.iter_mut() {
        if let Some(file) = namespace.path().clone() {
            namespace.set_path(Some(expose(&file, OpenTreeFlags::empty(), &[])?));
        }
    }
    let mut user = LinuxNamespace::default();
    user.set_typ(LinuxNamespaceType::User).set_path(Some(users.file.clone()));
    namespaces.push(user);
    // libcontainer keeps them if the container has none of its own.
    nix::unistd::setgroups(&[]).map_err(|e| SandboxError::new("drop", "the supplementary groups", e))
}

/// The kernel locks the restrictions that a user namespace inherits, even against a privileged container.
fn locked_attributes(mount: &Mount) -> Vec<MountChange<'static>> {
    let all =
        [("ro", MountChange::ReadOnly), ("rro", MountChange::RecursiveReadOnly), ("rexec", MountChange::AllowExec)];
    all.into_iter().filter_map(|(option, change)| has_option(mount, option).then_some(change)).collect()
}

fn depth(mount: &Mount) -> OpenTreeFlags {
    if has_option(mount, "rbind") { OpenTreeFlags::AT_RECURSIVE } else { OpenTreeFlags::empty() }
}

fn is_bind(mount: &Mount) -> bool {
    mount.typ().as_deref() == Some("bind") || has_option(mount, "bind") || has_option(mount, "rbind")
}

fn is_cgroup(mount: &Mount) -> bool {
    mount.destination().starts_with("/sys/fs/cgroup")
}

fn enter_staging() -> Result<&'static Path, SandboxError> {
    unshare(CloneFlags::CLONE_NEWNS).map_err(|e| SandboxError::new("create", "a mount namespace", e))?;
    mounts::all_downstream()?;
    mounts::filesystem("tmpfs", Path::new(STAGING), MountFlags::empty(), "mode=755")?;
    Ok(Path::new(STAGING))
}

fn clone_tree(source: &Path, depth: OpenTreeFlags) -> io::Result<OwnedFd> {
    Ok(rustix::mount::open_tree(
        CWD,
        source,
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | depth,
    )?)
}

fn mapped_clone(users: &UserNamespace, source: &Path) -> Result<OwnedFd, SandboxError> {
    let mapped = clone_tree(source, OpenTreeFlags::empty()).and_then(|tree| map(users, &tree).map(|()| tree));
    mapped.map_err(|e| SandboxError::new("map the IDs of", source.display(), e))
}

fn map(users: &UserNamespace, tree: &OwnedFd) -> io::Result<()> {
    match change_mount(tree, MountChange::MapIds(File::open(&users.file)?.as_fd())) {
        Err(e) if matches!(e.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => {
            let hint =
                if fstatfs(tree)?.filesystem_type() == TMPFS_MAGIC { "; tmpfs has them since Linux 6.3" } else { "" };
            let why = format!(
                "hostUsers: false needs idmapped mounts, which its file system, or one mounted in it, lacks{hint}"
            );
            Err(io::Error::new(io::ErrorKind::Unsupported, why))
        }
        mapped => mapped,
    }
}

#[cfg(test)]
mod tests {
    use trellis_shim_protocol::defaults::{self, bind};

    use super::*;

    #[test]
    fn every_bind_is_mapped_except_the_shims_own() {
        for (mount, is_volume, expected) in [
            (bind("/pod/etc/hosts", "/etc/hosts", false), false, true),
            (bind("/shm", "/dev/shm", false), false, false),
            (bind("/pod/memory", "/dev/shm", false), true, true),
            (bind("/sys/fs/cgroup/cpu/c", "/sys/fs/cgroup/cpu", true), false, false),
            (bind("/sys/fs/cgroup", "/sys/fs/cgroup", true), true, true),
            (defaults::mount("/proc", "proc", "proc", &[]), false, false),
        ] {
            assert_eq!(needs_mapping(&mount, Path::new("/shm"), is_volume), expected, "{mount:?}");
        }
    }
}
