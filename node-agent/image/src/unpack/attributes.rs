//! Sets owners, modes, extended attributes and times, in containerd's order.

use std::{
    ffi::OsStr,
    os::fd::{AsFd, AsRawFd, OwnedFd},
};

use rustix::{
    fs::{
        AtFlags, FileType, Gid, Mode, OFlags, Stat, Timespec, Timestamps, Uid, XattrFlags, chmod, chownat, fchmod,
        fchown, fsetxattr, fstat, futimens, openat2, utimensat,
    },
    io::Result,
};

use super::{RESOLVE, entry::Entry};

impl Entry {
    /// For a regular file or directory; everything but the times. Most files are created with the right owner and mode,
    /// and checking that is much cheaper than setting them.
    pub(super) fn apply_to(&self, file: impl AsFd) -> Result<()> {
        let (file, wanted) = (file.as_fd(), &self.attributes);
        let stat = fstat(file)?;
        let owner = self.changed_owner(&stat);
        if let Some((uid, gid)) = owner {
            fchown(file, uid, gid)?;
        }
        for (name, value) in &wanted.xattrs {
            if let Err(error) = fsetxattr(file, &name[..], value, XattrFlags::empty()) {
                let (entry, name) = (self.shown(), String::from_utf8_lossy(name));
                match name.starts_with("user.") {
                    true => tracing::debug!(entry, ?name, %error, "skipping an extended attribute"),
                    false => tracing::warn!(entry, ?name, %error, "skipping an extended attribute"),
                }
            }
        }
        // A new owner clears the set-user-ID bit, and an ACL changes the permissions.
        if owner.is_some() || !wanted.xattrs.is_empty() || stat.st_mode & 0o7777 != wanted.mode {
            fchmod(file, Mode::from_raw_mode(wanted.mode))?;
        }
        Ok(())
    }

    /// For anything but a directory, by name. It neither follows a link nor opens a device.
    pub(super) fn apply_at(&self, parent: &OwnedFd, name: &OsStr) -> Result<()> {
        let open = |flags| openat2(parent, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty(), RESOLVE);
        let node = open(OFlags::PATH)?;
        let stat = fstat(&node)?;
        let kind = FileType::from_raw_mode(stat.st_mode);
        if matches!(kind, FileType::RegularFile | FileType::Fifo) {
            let file = open(OFlags::RDONLY | OFlags::NONBLOCK)?;
            self.apply_to(&file)?;
            return futimens(&file, &times(self.attributes.mtime));
        }
        if let Some((uid, gid)) = self.changed_owner(&stat) {
            chownat(&node, "", uid, gid, AtFlags::EMPTY_PATH)?;
        }
        if kind != FileType::Symlink {
            chmod(format!("/proc/self/fd/{}", node.as_raw_fd()), Mode::from_raw_mode(self.attributes.mode))?;
        }
        utimensat(parent, name, &times(self.attributes.mtime), AtFlags::SYMLINK_NOFOLLOW)
    }

    fn changed_owner(&self, stat: &Stat) -> Option<(Option<Uid>, Option<Gid>)> {
        let uid = self.attributes.uid.filter(|uid| *uid != stat.st_uid);
        let gid = self.attributes.gid.filter(|gid| *gid != stat.st_gid);
        uid.or(gid).map(|_| (uid.map(Uid::from_raw), gid.map(Gid::from_raw)))
    }
}

pub(super) fn times((tv_sec, tv_nsec): (i64, i64)) -> Timestamps {
    let stamp = Timespec { tv_sec, tv_nsec };
    Timestamps { last_access: stamp, last_modification: stamp }
}
