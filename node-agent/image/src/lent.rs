//! Folders that a layer leaves out. An archive may hold `tmp/x` without `tmp/`; the layer's folder has
//! a `tmp` then, and an overlay shows it with that one's mode and owner, not with those of the layer
//! below that says what `tmp` is. A container's writable layer, which lies on top, begins with such
//! folders as they are meant.
//!
//! It also has the directories in which the lowest layer has whiteouts. overlayfs would list those whiteouts in a
//! directory that only one layer has.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs::{self, File},
    io,
    os::fd::{AsFd, OwnedFd},
    os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
};

use rustix::{
    fs::{
        Gid, Mode, OFlags, Stat, Timespec, Timestamps, Uid, XattrFlags, fchmod, fchown, fgetxattr, flistxattr,
        fsetxattr, fstat, futimens, mkdirat, openat2,
    },
    io::Errno,
};
use serde::{Deserialize, Serialize};

use crate::{
    Image, ImageError,
    unpack::{RESOLVE, is_allowed_xattr, resolve},
};

/// Of one image; no more are looked for in the layers below.
const PATHS_MAX: usize = 4096;
/// Attributes of one folder: what a layer may hold, and what the kernel gives at once.
const XATTR_MAX_BYTES: usize = 64 << 10;

/// A folder that a writable layer begins with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lent {
    /// From the root, without a slash before it.
    path: String,
    /// Which layer, counted from the lowest, says what it is like. None does: it is root's, 0755.
    from: Option<usize>,
    /// Instead of `from`: the layer and the other path, if a symbolic link there leads to the directory to imitate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    linked: Option<(usize, String)>,
}

impl Lent {
    fn source(&self) -> Option<(usize, &str)> {
        let linked = self.linked.as_ref().map(|(layer, path)| (*layer, path.as_str()));
        linked.or(self.from.map(|layer| (layer, self.path.as_str())))
    }
}

/// The folders that an image's layers (lowest first) need to be lent, parents first; `implied` says
/// which each of them left out.
///
/// Cost: a listing of the lowest layer's directories, and two system calls for each folder left out and for each one
/// above it, in each layer.
pub(crate) fn find(layers: &[PathBuf], implied: &[Vec<String>]) -> io::Result<Vec<Lent>> {
    let Some(lowest) = layers.first() else { return Ok(Vec::new()) };
    let with_whiteouts = directories_with_whiteouts(lowest)?;
    let candidates = implied.iter().skip(1).flatten().chain(&with_whiteouts);
    let candidates: BTreeSet<&str> = candidates.map(String::as_str).take(PATHS_MAX).collect();
    let stack = Stack {
        roots: layers.iter().map(|l| File::open(l).map(OwnedFd::from)).collect::<Result<_, _>>()?,
        implied: implied.iter().map(|paths| paths.iter().map(String::as_str).collect()).collect(),
    };
    let mut lent = BTreeMap::new();
    for path in candidates {
        let Some(top) = stack.topmost(path)? else { continue };
        let inherits = stack.is_implied(top, path) && stack.lent(top, path).source().is_some();
        let shows_whiteouts = top == 0 && with_whiteouts.contains(path);
        if !inherits && !shows_whiteouts {
            continue;
        }
        // Those above it are made with it, and must show what they would without.
        for end in path.match_indices('/').map(|(at, _)| at).chain([path.len()]) {
            let path = &path[..end];
            if !lent.contains_key(path) {
                lent.insert(path, stack.lent(stack.topmost(path)?.unwrap_or(top), path));
            }
        }
    }
    Ok(lent.into_values().collect())
}

/// Without the root, which every layer has.
fn directories_with_whiteouts(layer: &Path) -> io::Result<BTreeSet<String>> {
    let (mut found, mut pending) = (BTreeSet::new(), vec![PathBuf::new()]);
    while let Some(directory) = pending.pop() {
        let entries = match fs::read_dir(layer.join(&directory)) {
            Err(error) if error.kind() == io::ErrorKind::InvalidFilename => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let kind = entry.file_type()?;
            if kind.is_dir() {
                pending.push(directory.join(entry.file_name()));
            } else if kind.is_char_device() && entry.metadata()?.rdev() == 0 {
                found.extend(directory.to_str().filter(|path| !path.is_empty()).map(str::to_owned));
            }
        }
    }
    Ok(found)
}

/// An image's layers, lowest first.
struct Stack<'a> {
    roots: Vec<OwnedFd>,
    implied: Vec<BTreeSet<&'a str>>,
}

impl Stack<'_> {
    fn is_implied(&self, layer: usize, path: &str) -> bool {
        self.implied.get(layer).is_some_and(|paths| paths.contains(path))
    }

    /// The layer whose directory an overlay shows at this path, if it shows one.
    fn topmost(&self, path: &str) -> io::Result<Option<usize>> {
        for (layer, root) in self.roots.iter().enumerate().rev() {
            match seen(root, path)? {
                Some((true, _)) => return Ok(Some(layer)),
                Some((false, false)) => {}
                Some((false, true)) | None => break,
            }
        }
        Ok(None)
    }

    /// As in containerd, an implied directory imitates the one in the nearest lower layer, following that layer's links.
    fn lent(&self, top: usize, path: &str) -> Lent {
        let mut lent = Lent { path: path.to_owned(), from: None, linked: None };
        let mut wanted = path.to_owned();
        for (layer, root) in self.roots[..=top].iter().enumerate().rev() {
            let resolved = resolve(root, Path::new(&wanted)).ok().and_then(|path| path.to_str().map(str::to_owned));
            let Some(resolved) = resolved.filter(|path| !path.is_empty()) else { break };
            match open(root, OsStr::new(&resolved)) {
                Err(Errno::NOENT) => continue,
                Err(_) => {}
                Ok(_) if self.is_implied(layer, &resolved) => {
                    wanted = resolved;
                    continue;
                }
                Ok(_) if resolved == path => lent.from = Some(layer),
                Ok(_) => lent.linked = Some((layer, resolved)),
            }
            break;
        }
        lent
    }
}

/// Has this layer the folder, and does it hide what the layers below have there? `None` where it has
/// something else in its place (a whiteout, too).
fn seen(root: &OwnedFd, path: &str) -> io::Result<Option<(bool, bool)>> {
    let mut hides = false;
    for end in path.match_indices('/').map(|(at, _)| at).chain([path.len()]) {
        let folder = match open(root, OsStr::new(&path[..end])) {
            Ok(folder) => folder,
            Err(Errno::NOENT) => return Ok(Some((false, hides))),
            // Too long for one call: nobody is lent that.
            Err(Errno::NOTDIR | Errno::LOOP | Errno::NAMETOOLONG) => return Ok(None),
            Err(e) => return Err(e.into()),
        };
        let mut value = [0_u8; 2];
        hides |= fgetxattr(&folder, "trusted.overlay.opaque", &mut value[..]).is_ok_and(|n| value[..n] == *b"y");
    }
    Ok(Some((true, hides)))
}

fn open(root: impl AsFd, path: &OsStr) -> Result<OwnedFd, Errno> {
    openat2(root, path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty(), RESOLVE)
}

impl Image {
    /// The layer that decides the owner and mode of the directory at this absolute path, if it is one of
    /// [`Image::lent`].
    #[must_use]
    pub fn lender_of(&self, directory: &Path) -> Option<&Path> {
        let relative = directory.to_str()?.strip_prefix('/')?;
        let index = self.lent.binary_search_by(|lent| lent.path.as_str().cmp(relative)).ok()?;
        self.layers.get(self.lent[index].from?).map(PathBuf::as_path)
    }

    /// Makes the folder of a container's writable layer begin with what [`Image::lent`] says. Blocking.
    pub fn lend(&self, upper: &Path) -> Result<(), ImageError> {
        if self.lent.is_empty() {
            return Ok(());
        }
        fs::create_dir_all(upper).map_err(ImageError::io(upper))?;
        fs::set_permissions(upper, fs::Permissions::from_mode(0o755)).map_err(ImageError::io(upper))?;
        let root = File::open(upper).map_err(ImageError::io(upper))?;
        // All are created first, so that none inherits its parent's default ACL or group.
        for lent in &self.lent {
            match mkdirat(&root, &*lent.path, Mode::from_raw_mode(0o700)) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(e) => return Err(ImageError::io(upper.join(&lent.path))(e.into())),
            }
        }
        for lent in &self.lent {
            let failed = |e: Errno| ImageError::io(upper.join(&lent.path))(e.into());
            let made = open(&root, OsStr::new(&lent.path)).map_err(failed)?;
            let Some((layer, source)) = lent.source().and_then(|(n, path)| Some((self.layers.get(n)?, path))) else {
                fchmod(&made, Mode::from_raw_mode(0o755)).map_err(failed)?;
                continue;
            };
            let layer = File::open(layer).map_err(ImageError::io(layer))?;
            let stat = open(&layer, OsStr::new(source)).and_then(|from| alike(&from, &made)).map_err(failed)?;
            let stamp = Timespec { tv_sec: stat.st_mtime, tv_nsec: i64::try_from(stat.st_mtime_nsec).unwrap_or(0) };
            futimens(&made, &Timestamps { last_access: stamp, last_modification: stamp }).map_err(failed)?;
        }
        Ok(())
    }
}

/// Owner, mode and extended attributes.
fn alike(from: &OwnedFd, to: &OwnedFd) -> Result<Stat, Errno> {
    let stat = fstat(from)?;
    fchown(to, Some(Uid::from_raw(stat.st_uid)), Some(Gid::from_raw(stat.st_gid)))?;
    fchmod(to, Mode::from_raw_mode(stat.st_mode & 0o7777))?;
    let mut names = vec![0_u8; XATTR_MAX_BYTES];
    let length = match flistxattr(from, &mut names[..]) {
        // The file system keeps none.
        Err(Errno::OPNOTSUPP) => 0,
        other => other?,
    };
    for name in names[..length].split(|b| *b == 0).filter(|name| is_allowed_xattr(name)) {
        let mut value = vec![0_u8; XATTR_MAX_BYTES];
        let length = fgetxattr(from, name, &mut value[..])?;
        fsetxattr(to, name, &value[..length], XattrFlags::empty())?;
    }
    Ok(stat)
}
