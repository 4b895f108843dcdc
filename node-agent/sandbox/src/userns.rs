//! Joining a user namespace, and preparing mounts for one.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use nix::sched::CloneFlags;
use nix::unistd::{Gid, Uid};
use rustix::mount::MountAttrFlags;
use rustix::process::DumpableBehavior;

use crate::error::check;

/// Makes this process the root of a user namespace, with no identity left on the node.
///
/// # Errors
/// What the kernel says; `EINVAL` if the process has more than one thread.
pub fn join(namespace: impl AsFd) -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(0), Gid::from_raw(0));
    nix::unistd::setgroups(&[])?;
    nix::sched::setns(namespace, CloneFlags::CLONE_NEWUSER)?;
    nix::unistd::setresgid(gid, gid, gid)?;
    nix::unistd::setresuid(uid, uid, uid)?;
    // A change of user resets this to `fs.suid_dumpable`.
    Ok(rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}

/// A change to a detached tree of mounts.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum MountChange<'a> {
    /// Processes in this user namespace see and store owners as they are on disk.
    MapIds(BorrowedFd<'a>),
    /// Only the top mount becomes read-only.
    ReadOnly,
    /// All mounts become read-only.
    RecursiveReadOnly,
    /// All mounts lose `noexec`.
    AllowExec,
}

/// Calls mount_setattr(2).
///
/// # Errors
/// What the kernel says; `EINVAL` if a file system in the tree does not support idmapped mounts.
pub fn change_mount(tree: impl AsFd, change: MountChange<'_>) -> io::Result<()> {
    let mut attr = libc::mount_attr { attr_set: 0, attr_clr: 0, propagation: 0, userns_fd: 0 };
    match change {
        MountChange::MapIds(namespace) => {
            attr.attr_set = MountAttrFlags::MOUNT_ATTR_IDMAP.bits().into();
            attr.userns_fd = namespace.as_raw_fd().cast_unsigned().into();
        }
        MountChange::ReadOnly | MountChange::RecursiveReadOnly => {
            attr.attr_set = MountAttrFlags::MOUNT_ATTR_RDONLY.bits().into();
        }
        MountChange::AllowExec => attr.attr_clr = MountAttrFlags::MOUNT_ATTR_NOEXEC.bits().into(),
    }
    let depth = if matches!(change, MountChange::ReadOnly) { 0 } else { libc::AT_RECURSIVE };
    let (fd, flags, size) = (tree.as_fd().as_raw_fd(), libc::AT_EMPTY_PATH | depth, size_of_val(&attr));
    // SAFETY: the path is NUL-terminated, and `attr` has the stated size and outlives the call.
    check(unsafe { libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), flags, &raw const attr, size) })?;
    Ok(())
}
