//! Resolves paths as a container would, across its layers and volumes, without mounting them.
//!
//! The kernel never follows a symbolic link or `..` here. Links are read as text and resolved against the container's
//! root, and every open is confined to one layer or volume, so no path leads to the node's other files. A lookup also
//! stops where the container's user would be refused.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use super::layout::{Layout, Mount};

/// The kernel's limits.
const MAX_LINKS: usize = 40;
const MAX_NAME_BYTES: usize = 255;
const MAX_PATH_BYTES: usize = 4096;
/// Steps and directory entries for one view. After that, every path is unknown.
const MAX_STEPS: u32 = 100_000;
const MAX_LISTED: usize = 2048;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    Container,
    /// Without mounts and the writable layer.
    Image,
    /// The container's files, without its user's restrictions. Only for placing mounts.
    Runtime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Permission {
    Read = 4,
    Write = 2,
    Execute = 1,
}

#[derive(Clone, Debug)]
pub(super) struct Node {
    /// Absolute, and free of links.
    pub path: PathBuf,
    pub kind: FileType,
    pub owner: u32,
    pub group: u32,
    pub mode: u32,
    /// Topmost first. Only a merged directory has several, and one that the runtime would create has none.
    origins: Vec<Origin>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Upper,
    Layer(usize),
    Mount(usize),
}

#[derive(Debug)]
pub(super) enum Lookup {
    Found(Node),
    Missing {
        ancestor: Node,
        rest: PathBuf,
    },
    /// The user may not search this directory.
    Denied(Node),
    /// The path, resolved as far as possible.
    Unknown(PathBuf),
}

pub(super) struct View<'a> {
    pub layout: &'a Layout,
    upper: Option<OwnedFd>,
    layers: Vec<OwnedFd>,
    /// Each with its destination after links.
    mounts: Vec<(PathBuf, &'a Mount)>,
    steps_left: Cell<u32>,
}

impl Node {
    fn implied_directory(path: PathBuf, origins: Vec<Origin>) -> Self {
        Self { path, kind: FileType::Directory, owner: 0, group: 0, mode: 0o755, origins }
    }

    pub(super) fn is_directory(&self) -> bool {
        self.kind == FileType::Directory
    }
}

impl<'a> View<'a> {
    /// `None` if the image was removed.
    pub(super) fn open(layout: &'a Layout) -> Option<Self> {
        let layers = layout.image.stack().iter().map(|layer| open_root(layer).ok()).collect::<Option<_>>()?;
        let upper = open_root(&layout.upper).ok();
        let mut view = Self { layout, upper, layers, mounts: Vec::new(), steps_left: Cell::new(MAX_STEPS) };
        for mount in layout.mounts.iter().filter(|mount| !mount.is_copy || mount.open().is_some()) {
            let place = match view.lookup(&mount.destination, Scope::Runtime) {
                Lookup::Found(node) | Lookup::Denied(node) => node.path,
                Lookup::Missing { ancestor, rest } => ancestor.path.join(rest),
                Lookup::Unknown(path) => path,
            };
            view.mounts.retain(|(earlier, _)| !earlier.starts_with(&place));
            view.mounts.push((place, mount));
        }
        Some(view)
    }

    /// The mount that a resolved path is on, and the rest of the path.
    pub(super) fn mount_of<'p>(&self, path: &'p Path) -> Option<(&'a Mount, &'p Path)> {
        self.mounts.iter().rev().find_map(|(place, mount)| Some((*mount, path.strip_prefix(place).ok()?)))
    }

    pub(super) fn allows(&self, node: &Node, permission: Permission) -> bool {
        let user = &self.layout.user;
        let bits = if node.owner == user.uid {
            node.mode >> 6
        } else if node.group == user.gid || user.groups.contains(&node.group) {
            node.mode >> 3
        } else {
            node.mode
        };
        let is_overridden = match permission {
            Permission::Write => user.has("DAC_OVERRIDE"),
            Permission::Execute if !node.is_directory() => user.has("DAC_OVERRIDE") && node.mode & 0o111 != 0,
            Permission::Read | Permission::Execute => user.has("DAC_OVERRIDE") || user.has("DAC_READ_SEARCH"),
        };
        bits & permission as u32 != 0 || is_overridden
    }

    pub(super) fn lookup(&self, path: &Path, scope: Scope) -> Lookup {
        let upper = (scope != Scope::Image && self.upper.is_some()).then_some(Origin::Upper);
        let origins = upper.into_iter().chain((0..self.layers.len()).map(Origin::Layer));
        let root = Node::implied_directory("/".into(), origins.collect());
        let mut trail: Vec<Node> = Vec::new();
        let mut pending = reversed_names(&self.layout.working_directory.join(path));
        let mut links = 0;
        while let Some(name) = pending.pop() {
            let parent = trail.last().unwrap_or(&root);
            let rest = || std::iter::once(&name).chain(pending.iter().rev()).collect::<PathBuf>();
            if !parent.is_directory() || name.len() > MAX_NAME_BYTES {
                return Lookup::Missing { ancestor: parent.clone(), rest: rest() };
            }
            if scope != Scope::Runtime && !self.allows(parent, Permission::Execute) {
                return Lookup::Denied(parent.clone());
            }
            if name == ".." {
                trail.pop();
                continue;
            }
            let node = match self.child(parent, &name, scope) {
                Ok(Some(node)) => node,
                Ok(None) => return Lookup::Missing { ancestor: parent.clone(), rest: rest() },
                Err(_) => return Lookup::Unknown(parent.path.join(rest())),
            };
            if node.kind != FileType::Symlink {
                trail.push(node);
                continue;
            }
            links += 1;
            let Some(target) = self.read_link(&node).filter(|_| links <= MAX_LINKS) else {
                return Lookup::Unknown(node.path);
            };
            if target.is_absolute() {
                trail.clear();
            }
            pending.extend(reversed_names(&target));
        }
        Lookup::Found(trail.pop().unwrap_or(root))
    }

    fn child(&self, parent: &Node, name: &OsStr, scope: Scope) -> Result<Option<Node>, Errno> {
        self.step()?;
        let path = parent.path.join(name);
        if path.as_os_str().len() > MAX_PATH_BYTES {
            return Err(Errno::NAMETOOLONG);
        }
        if scope == Scope::Image {
            return self.merge(&path, &parent.origins);
        }
        if let Some(index) = self.mounts.iter().position(|(place, _)| *place == path) {
            return self.merge(&path, &[Origin::Mount(index)]);
        }
        let found = self.merge(&path, &parent.origins)?;
        let mut created = self.mounts.iter().map(|(place, _)| place).chain([&self.layout.working_directory]);
        if found.is_none() && created.any(|place| place.starts_with(&path)) {
            return Ok(Some(Node::implied_directory(path, Vec::new())));
        }
        Ok(found)
    }

    /// Applies the rules of overlayfs to what `origins` have at `path`.
    fn merge(&self, path: &Path, origins: &[Origin]) -> Result<Option<Node>, Errno> {
        let mut merged: Option<Node> = None;
        for &origin in origins {
            let handle = match self.handle(origin, path) {
                Err(Errno::NOENT) => continue,
                other => other?,
            };
            let mut stat = rustix::fs::fstat(&handle)?;
            let kind = FileType::from_raw_mode(stat.st_mode);
            let is_whiteout = kind == FileType::CharacterDevice && stat.st_rdev == 0;
            if is_whiteout || (merged.is_some() && kind != FileType::Directory) {
                break;
            }
            if let (Origin::Layer(_), Some(layer)) = (origin, self.layout.image.lender_of(path)) {
                stat = rustix::fs::fstat(open_beneath(&open_root(layer)?, path)?)?;
            }
            let (owner, group, mode) = (stat.st_uid, stat.st_gid, stat.st_mode & 0o7777);
            let topmost = || Node { path: path.to_owned(), kind, owner, group, mode, origins: Vec::new() };
            merged.get_or_insert_with(topmost).origins.push(origin);
            if kind != FileType::Directory || is_opaque(&handle) {
                break;
            }
        }
        Ok(merged)
    }

    fn step(&self) -> Result<(), Errno> {
        self.steps_left.set(self.steps_left.get().checked_sub(1).ok_or(Errno::TOOBIG)?);
        Ok(())
    }

    fn handle(&self, origin: Origin, path: &Path) -> Result<OwnedFd, Errno> {
        self.step()?;
        match origin {
            Origin::Upper => open_beneath(self.upper.as_ref().ok_or(Errno::NOENT)?, path),
            Origin::Layer(index) => open_beneath(&self.layers[index], path),
            Origin::Mount(index) => {
                let (place, mount) = &self.mounts[index];
                let root = mount.open().ok_or(Errno::STALE)?;
                let inside = path.strip_prefix(place).map_err(|_| Errno::XDEV)?;
                if path == place { Ok(root) } else { open_beneath(&root, inside) }
            }
        }
    }

    fn read_link(&self, node: &Node) -> Option<PathBuf> {
        let handle = self.handle(*node.origins.first()?, &node.path).ok()?;
        let target = rustix::fs::readlinkat(&handle, "", Vec::new()).ok()?;
        Some(OsStr::from_bytes(target.as_bytes()).into())
    }

    /// Opens a regular file that the user may read. Files of `/proc`, where reading can block, have no size.
    pub(super) fn read(&self, node: &Node) -> Option<File> {
        let handle = self.handle(*node.origins.first()?, &node.path).ok()?;
        // The file may have been replaced since the lookup.
        let stat = rustix::fs::fstat(&handle).ok()?;
        let now = Node { owner: stat.st_uid, group: stat.st_gid, mode: stat.st_mode, ..node.clone() };
        let is_regular = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile && stat.st_size > 0;
        if !is_regular || !self.allows(&now, Permission::Read) {
            return None;
        }
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        rustix::fs::open(by_descriptor(&handle), flags, Mode::empty()).ok().map(File::from)
    }

    /// Up to `limit` entries of a directory that the user may read, those most like `wanted` first.
    pub(super) fn entries(&self, directory: &Node, scope: Scope, wanted: &str, limit: usize) -> Vec<String> {
        if !directory.is_directory() || !self.allows(directory, Permission::Read) {
            return Vec::new();
        }
        let mount_points = self.mounts.iter().filter_map(|(place, _)| place.strip_prefix(&directory.path).ok());
        let mut names: BTreeSet<OsString> = mount_points.filter_map(|rest| Some(rest.iter().next()?.into())).collect();
        for &origin in &directory.origins {
            let Ok(handle) = self.handle(origin, &directory.path) else { continue };
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
            let opened = rustix::fs::openat(&handle, ".", flags, Mode::empty());
            let Ok(listing) = opened.and_then(rustix::fs::Dir::new) else { continue };
            let room = MAX_LISTED.saturating_sub(names.len());
            let listed = listing.map_while(Result::ok).take(room).take_while(|_| self.step().is_ok());
            names.extend(listed.map(|entry| OsStr::from_bytes(entry.file_name().to_bytes()).to_owned()));
        }
        let mut names: Vec<String> = names.into_iter().filter_map(|name| name.into_string().ok()).collect();
        // ConfigMap and Secret volumes keep their versions under names that start with two dots.
        names.retain(|name| name != "." && !name.starts_with(".."));
        if (1..=64).contains(&wanted.len()) {
            names.sort_by_cached_key(|name| strsim::osa_distance(&name.to_lowercase(), &wanted.to_lowercase()));
        }
        let is_visible = |name: &String| !matches!(self.child(directory, OsStr::new(name), scope), Ok(None));
        names.into_iter().filter(is_visible).take(limit).collect()
    }
}

fn reversed_names(path: &Path) -> Vec<OsString> {
    let names = path.components().filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir));
    names.rev().map(|part| part.as_os_str().to_owned()).collect()
}

fn open_root(path: &Path) -> Result<OwnedFd, Errno> {
    rustix::fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
}

/// With `O_PATH`, so that a device or pipe is not opened.
fn open_beneath(root: &OwnedFd, path: &Path) -> Result<OwnedFd, Errno> {
    let relative = Path::new(".").join(path.strip_prefix("/").unwrap_or(path));
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::openat2(root, relative, flags, Mode::empty(), ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS)
}

fn by_descriptor(handle: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", handle.as_raw_fd())
}

fn is_opaque(directory: &OwnedFd) -> bool {
    let mut value = [0; 1];
    rustix::fs::getxattr(by_descriptor(directory), "trusted.overlay.opaque", &mut value[..]).is_ok() && value == *b"y"
}
