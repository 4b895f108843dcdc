//! Removing whatever a Pod has left on this machine, whoever was killed when.
//!
//! Processes first (by cgroup: nothing escapes it), then mounts (most died with the shim's mount
//! namespace), then cgroups, then folders. Every step is idempotent and does nothing where nothing is left.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, ResolveFlags, openat2, renameat, unlinkat};
use rustix::io::Errno;

use crate::SandboxError;
use crate::cgroup::{CgroupRoot, Cgroups};
use crate::mounts;

/// What to remove.
#[derive(Clone, Debug)]
pub struct Cleanup {
    /// What `cgroup_path` is relative to.
    pub cgroup_root: CgroupRoot,
    /// The Pod's cgroup; everything in it and below is killed.
    pub cgroup_path: String,
    /// Folders: everything mounted at or below them is unmounted, then they are removed.
    pub dirs: Vec<PathBuf>,
    /// How long processes and cgroups may take to vanish (each).
    pub within: Duration,
}

/// What was found and removed; all zero when nothing was left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cleaned {
    /// Processes killed.
    pub processes: usize,
    /// Mounts detached in this process' mount namespace.
    pub mounts: usize,
    /// Folders removed.
    pub dirs: usize,
}

/// Removes a Pod's leftovers. Idempotent. Blocks up to twice `within`.
///
/// # Errors
/// When a process cannot be killed or a mount not detached: nothing below it is removed then, or
/// the removal could reach through the mount.
pub fn cleanup(what: &Cleanup) -> Result<Cleaned, SandboxError> {
    let group = Cgroups::detect(&what.cgroup_root)?.group(&what.cgroup_path);
    if group.path().as_os_str().is_empty() {
        return Err(SandboxError::new(
            "clean up cgroup",
            &what.cgroup_path,
            io::Error::new(io::ErrorKind::InvalidInput, "it names the root"),
        ));
    }
    let mut cleaned = Cleaned { processes: group.kill(what.within)?, ..Cleaned::default() };
    for dir in &what.dirs {
        cleaned.mounts += mounts::detach_below(dir)?;
    }
    group.remove(what.within)?;
    for dir in &what.dirs {
        match remove_tree(dir) {
            Ok(()) => cleaned.dirs += 1,
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(SandboxError::new("remove folder", dir.display(), e)),
        }
    }
    Ok(cleaned)
}

/// Folders within each other that are open at once.
const LEVELS: u32 = 32;

/// Removes a folder with all that is in it, however deep it is. [`std::fs::remove_dir_all`] calls itself for each level:
/// a container that makes some ten thousand folders within each other would end the agent, and again at each start.
/// Here what lies too deep is moved to the top first. For whatever containers write to.
///
/// # Errors
/// `ENOENT` when there is none, `EXDEV` at a mount below it, which is never entered, and what else the kernel says.
pub fn remove_tree(dir: &Path) -> io::Result<()> {
    let top = open_folder(CWD, dir, ResolveFlags::empty())?;
    let mut moved = 0;
    loop {
        let before = moved;
        match empty(&top, &top, LEVELS, &mut moved).and_then(|()| unlinkat(CWD, dir, AtFlags::REMOVEDIR)) {
            Err(Errno::NOTEMPTY) if moved > before => {}
            Ok(()) | Err(Errno::NOENT) => return Ok(()),
            Err(e) => return Err(e.into()),
        }
    }
}

fn open_folder(at: impl AsFd, name: impl rustix::path::Arg, resolve: ResolveFlags) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat2(at, name, flags, Mode::empty(), resolve)
}

fn empty(folder: &OwnedFd, top: &OwnedFd, levels: u32, moved: &mut u64) -> Result<(), Errno> {
    for entry in Dir::read_from(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        let removed = match unlinkat(folder, name, AtFlags::empty()) {
            Err(Errno::ISDIR) if levels == 0 => move_up(folder, name, top, moved),
            Err(Errno::ISDIR) => open_folder(folder, name, ResolveFlags::NO_XDEV)
                .and_then(|inner| empty(&inner, top, levels - 1, moved))
                .and_then(|()| unlinkat(folder, name, AtFlags::REMOVEDIR)),
            other => other,
        };
        // Somebody else may be removing the same.
        if let Err(e) = removed
            && e != Errno::NOENT
        {
            return Err(e);
        }
    }
    Ok(())
}

/// Under a number as its name; what is there may have the same.
fn move_up(folder: &OwnedFd, name: &CStr, top: &OwnedFd, moved: &mut u64) -> Result<(), Errno> {
    loop {
        *moved += 1;
        match renameat(folder, name, top, format!("{moved}")) {
            Err(Errno::EXIST | Errno::NOTEMPTY | Errno::NOTDIR) => {}
            other => return other,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;

    #[test]
    fn a_folder_goes_however_deep_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let (top, precious) = (dir.path().join("top"), dir.path().join("precious"));
        fs::create_dir_all(top.join("2/full")).unwrap();
        fs::write(top.join("1"), "").unwrap();
        fs::write(&precious, "").unwrap();
        let mut at = open_folder(CWD, &top, ResolveFlags::empty()).unwrap();
        // More than a process may have open by default.
        for _ in 0..3_000 {
            rustix::fs::mkdirat(&at, "d", Mode::RWXU).unwrap();
            at = open_folder(&at, "d", ResolveFlags::empty()).unwrap();
        }
        rustix::fs::symlinkat(&precious, &at, "link").unwrap();
        remove_tree(&top).unwrap();
        assert!(!top.exists() && precious.exists());
        assert_eq!(remove_tree(&top).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
