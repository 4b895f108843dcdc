//! `fsGroup` on a persistent volume: everything in it gets the group, and becomes readable and writable for it.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{AtFlags, Dir, FileType, Gid, Mode, OFlags, chownat, fchmod, fchown, fstat, open, openat, statat};
use rustix::io::Errno;

/// Each level holds two descriptors.
const MAX_DEPTH: usize = 256;
const FILE_BITS: u32 = 0o660;
/// With setgid, so that new files inherit the group.
const DIRECTORY_BITS: u32 = 0o2770;

/// Applies `group` to the tree. With `on_mismatch_only`, a root that has it already is trusted. Links are never
/// followed, even if another Pod swaps one in meanwhile.
pub fn apply(root: &Path, group: u32, on_mismatch_only: bool) -> io::Result<()> {
    let root = open(root, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let stat = fstat(&root)?;
    if on_mismatch_only && stat.st_gid == group && stat.st_mode & DIRECTORY_BITS == DIRECTORY_BITS {
        return Ok(());
    }
    visit(&root, Gid::from_raw(group), 0)
}

/// A directory is changed after its content, so an interrupted run is not mistaken for a complete one.
fn visit(file: &OwnedFd, group: Gid, depth: usize) -> io::Result<()> {
    let mode = fstat(file)?.st_mode;
    let is_directory = FileType::from_raw_mode(mode) == FileType::Directory;
    if is_directory {
        if depth == MAX_DEPTH {
            return Err(io::Error::other(format!(
                "cannot apply fsGroup: directories are nested more than {MAX_DEPTH} deep"
            )));
        }
        for entry in Dir::read_from(file)? {
            let entry = entry?;
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            let opened = statat(file, name, AtFlags::SYMLINK_NOFOLLOW).and_then(|stat| {
                match FileType::from_raw_mode(stat.st_mode) {
                    FileType::Directory | FileType::RegularFile => {
                        let flags =
                            OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
                        openat(file, name, flags, Mode::empty()).map(Some)
                    }
                    _ => chownat(file, name, None, Some(group), AtFlags::SYMLINK_NOFOLLOW).map(|()| None),
                }
            });
            match opened {
                Ok(Some(child)) => visit(&child, group, depth + 1)?,
                Ok(None) | Err(Errno::NOENT | Errno::LOOP) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    fchown(file, None, Some(group))?;
    Ok(fchmod(file, Mode::from_raw_mode(mode | if is_directory { DIRECTORY_BITS } else { FILE_BITS }))?)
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
        let (group, mode) = (rustix::process::getegid().as_raw(), |path| fs::metadata(path).unwrap().mode() & 0o7777);
        super::apply(&root, group, true).unwrap();
        assert_eq!((mode(&file), mode(&outside), mode(&root) & 0o2770), (0o660, 0o600, 0o2770));
        make_private(&file);
        super::apply(&root, group, true).unwrap();
        assert_eq!(mode(&file), 0o600, "OnRootMismatch trusts the root");
    }
}
