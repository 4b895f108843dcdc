//! Looks up and removes paths below a layer's root. The kernel never follows a link here.

use std::{
    ffi::OsStr,
    os::{
        fd::{AsFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::{Path, PathBuf},
};

use rustix::{
    fs::{AtFlags, Dir, Mode, OFlags, ResolveFlags, openat2, readlinkat, unlinkat},
    io::{Errno, Result},
};

use super::entry::clean;

pub(crate) const RESOLVE: ResolveFlags =
    ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_MAGICLINKS);

/// The kernel's limits for one lookup.
const LINKS_MAX: usize = 40;
const PATH_MAX_BYTES: usize = 4096;

/// An empty path is `at` itself.
pub(super) fn open_directory(at: impl AsFd, path: impl AsRef<Path>) -> Result<OwnedFd> {
    let path = Some(path.as_ref()).filter(|path| !path.as_os_str().is_empty()).unwrap_or(Path::new("."));
    openat2(at, path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty(), RESOLVE)
}

/// Substitutes the symbolic links in a clean path, as if `root` were `/`. The result need not exist.
pub(crate) fn resolve(root: &OwnedFd, path: &Path) -> Result<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..=LINKS_MAX {
        if path.as_os_str().len() >= PATH_MAX_BYTES {
            return Err(Errno::NAMETOOLONG);
        }
        match substitute_first_link(root, &path)? {
            Some(next) => path = next,
            None => return Ok(path),
        }
    }
    Err(Errno::LOOP)
}

fn substitute_first_link(root: &OwnedFd, path: &Path) -> Result<Option<PathBuf>> {
    let (mut walked, mut directory) = (PathBuf::from("/"), None);
    let mut rest = path.iter();
    while let Some(name) = rest.next() {
        let at = directory.as_ref().unwrap_or(root);
        match open_directory(at, name) {
            Ok(next) => directory = Some(next),
            Err(Errno::NOENT) => break,
            Err(Errno::LOOP | Errno::NOTDIR) => {
                let Ok(target) = readlinkat(at, name, Vec::new()) else { break };
                let substituted = walked.join(OsStr::from_bytes(target.as_bytes())).join(rest.as_path());
                return Ok(Some(clean(substituted.as_os_str().as_bytes())));
            }
            Err(error) => return Err(error),
        }
        walked.push(name);
    }
    Ok(None)
}

/// Removes a file, or a directory with all its contents. Its depth costs neither stack nor descriptors.
pub(super) fn remove_all(parent: &OwnedFd, name: &OsStr) -> Result<()> {
    match unlinkat(parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => {}
        result => return result,
    }
    let mut directories = vec![PathBuf::from(name)];
    let mut next = 0;
    while let Some(path) = directories.get(next).cloned() {
        let directory = open_directory(parent, &path)?;
        for entry in Dir::read_from(&directory)? {
            let entry = entry?;
            let child = OsStr::from_bytes(entry.file_name().to_bytes());
            if child == "." || child == ".." {
                continue;
            }
            match unlinkat(&directory, child, AtFlags::empty()) {
                Err(Errno::ISDIR) => directories.push(path.join(child)),
                result => result?,
            }
        }
        next += 1;
    }
    for path in directories.iter().rev() {
        let above = open_directory(parent, path.parent().unwrap_or(Path::new("")))?;
        unlinkat(above, path.file_name().unwrap_or_default(), AtFlags::REMOVEDIR)?;
    }
    Ok(())
}
