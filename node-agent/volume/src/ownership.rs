//! `fsGroup` on a persistent volume: everything in it gets the group, and becomes readable and writable for it.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use rustix::fs::{
    AtFlags, Dir, FileType, Gid, Mode, OFlags, ResolveFlags, chownat, fchmod, fchown, fstat, open, openat2,
};
use rustix::io::Errno;

/// Each level holds two descriptors.
const MAX_DEPTH: usize = 256;
const FILE_BITS: u32 = 0o660;
/// With setgid, so that new files inherit the group.
const DIRECTORY_BITS: u32 = 0o2770;

/// Applies `group` to the tree. With `on_mismatch_only`, a root that has it already is trusted. Links are never
/// followed, even if another Pod swaps one in meanwhile.
///
/// Other mounts in the tree are skipped. Changes that the file system refuses, as read-only or root-squashed NFS does,
/// are only logged.
pub fn apply(root: &Path, group: u32, on_mismatch_only: bool) -> io::Result<()> {
    let mut walk = Walk { group: Gid::from_raw(group), refusals: 0, first_refusal: None };
    let opened = open(root, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    match opened {
        Ok(directory) => {
            let stat = fstat(&directory)?;
            if on_mismatch_only && stat.st_gid == group && stat.st_mode & DIRECTORY_BITS == DIRECTORY_BITS {
                return Ok(());
            }
            walk.visit(&directory, 0)?;
        }
        Err(error @ (Errno::ACCESS | Errno::PERM)) => walk.tolerate(Err(error)),
        Err(error) => return Err(error.into()),
    }
    if let Some(error) = walk.first_refusal {
        tracing::warn!(%error, files = walk.refusals, volume = %root.display(), "cannot apply fsGroup to all files");
    }
    Ok(())
}

struct Walk {
    group: Gid,
    refusals: u64,
    first_refusal: Option<Errno>,
}

impl Walk {
    /// A directory is changed after its content, so an interrupted run is not mistaken for a complete one.
    fn visit(&mut self, file: &OwnedFd, depth: usize) -> io::Result<()> {
        let mode = fstat(file)?.st_mode;
        let is_directory = FileType::from_raw_mode(mode) == FileType::Directory;
        if is_directory {
            self.visit_entries(file, depth)?;
        }
        let bits = if is_directory { DIRECTORY_BITS } else { FILE_BITS };
        let owned = fchown(file, None, Some(self.group));
        let permitted = fchmod(file, Mode::from_raw_mode(mode | bits));
        self.tolerate(owned.and(permitted));
        Ok(())
    }

    fn visit_entries(&mut self, directory: &OwnedFd, depth: usize) -> io::Result<()> {
        if depth == MAX_DEPTH {
            return Err(io::Error::other(format!(
                "cannot apply fsGroup: directories are nested more than {MAX_DEPTH} deep"
            )));
        }
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            match self.open_or_change(directory, name) {
                Ok(Some(child)) => self.visit(&child, depth + 1)?,
                Ok(None) | Err(Errno::NOENT | Errno::LOOP | Errno::XDEV) => {}
                Err(error @ (Errno::ACCESS | Errno::PERM)) => self.tolerate(Err(error)),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Opens a directory or a regular file. Anything else is changed at once.
    fn open_or_change(&mut self, directory: &OwnedFd, name: &CStr) -> Result<Option<OwnedFd>, Errno> {
        let open = |flags: OFlags| {
            openat2(directory, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_XDEV)
        };
        let handle = open(OFlags::PATH)?;
        let mode = fstat(&handle)?.st_mode;
        let kind = FileType::from_raw_mode(mode);
        if matches!(kind, FileType::Directory | FileType::RegularFile) {
            return open(OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY).map(Some);
        }
        self.tolerate(chownat(&handle, "", None, Some(self.group), AtFlags::EMPTY_PATH | AtFlags::SYMLINK_NOFOLLOW));
        if kind != FileType::Symlink {
            // fchmod takes no O_PATH descriptor, and opening a device could have effects.
            let by_descriptor = format!("/proc/self/fd/{}", handle.as_raw_fd());
            self.tolerate(rustix::fs::chmod(by_descriptor, Mode::from_raw_mode(mode | FILE_BITS)));
        }
        Ok(None)
    }

    fn tolerate(&mut self, change: Result<(), Errno>) {
        if let Err(error) = change {
            self.refusals += 1;
            self.first_refusal.get_or_insert(error);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    #[test]
    fn the_group_gets_access_to_everything_but_the_targets_of_links() {
        let dir = tempfile::tempdir().unwrap();
        let (root, outside) = (dir.path().join("volume"), dir.path().join("outside"));
        let file = root.join("sub/file");
        fs::create_dir_all(root.join("sub")).unwrap();
        let make_private =
            |path| fs::write(path, "").and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o600))).unwrap();
        make_private(&file);
        make_private(&outside);
        symlink(&outside, root.join("link")).unwrap();
        let pipe = root.join("pipe");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRUSR).unwrap();
        let (group, mode) = (rustix::process::getegid().as_raw(), |path| fs::metadata(path).unwrap().mode() & 0o7777);
        super::apply(&root, group, true).unwrap();
        assert_eq!((mode(&file), mode(&outside), mode(&root) & 0o2770), (0o660, 0o600, 0o2770));
        assert_eq!(mode(&pipe), 0o660);
        make_private(&file);
        super::apply(&root, group, true).unwrap();
        assert_eq!(mode(&file), 0o600, "OnRootMismatch trusts the root");
    }
}
