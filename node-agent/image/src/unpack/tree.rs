//! Creates a layer's entries below its root.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs::File,
    io::{self, Read},
    os::{fd::OwnedFd, unix::fs::FileExt},
    path::{Path, PathBuf},
    rc::Rc,
};

use rustix::{
    fs::{
        AtFlags, FileType, Mode, OFlags, XattrFlags, fchmod, fsetxattr, futimens, linkat, mkdirat, mknodat, openat2,
        statat, symlinkat, unlinkat,
    },
    io::Errno,
};
use trellis_sandbox::page_cache::Writeback;

use super::{
    Limits, UnpackError,
    attributes::times,
    entry::{Entry, Kind, path_too_long},
    paths::{RESOLVE, open_directory, remove_all, resolve},
};
use crate::members::SparseMap;

/// Implied directories that are remembered; an ordinary archive has a handful.
const IMPLIED_MAX: usize = 1024;
/// Deeper ones are not remembered: each is looked up in every layer, at each step of its path.
const IMPLIED_DEPTH_MAX: usize = 64;
/// Paths of all directories of one layer together; a distribution's have a megabyte.
const DIRECTORY_PATHS_MAX_BYTES: u64 = 64 << 20;
const COPY_BUFFER_BYTES: usize = 256 << 10;

/// The directory that an entry goes into.
struct Parent {
    /// As the archive names it.
    named: PathBuf,
    /// Without symbolic links.
    resolved: PathBuf,
    fd: OwnedFd,
}

pub(super) struct Tree<'a> {
    root: &'a OwnedFd,
    limits: &'a Limits,
    /// The sizes of all files so far.
    file_bytes: u64,
    /// Directories with children but, so far, no entry of their own. Those whose path is not UTF-8 are not kept.
    implied: BTreeSet<String>,
    /// Set last, because creating a child changes them.
    directory_times: BTreeMap<PathBuf, (i64, i64)>,
    directory_path_bytes: u64,
    /// Archives are sorted, so most entries share it with the previous one.
    last_parent: Option<Rc<Parent>>,
    buffer: Vec<u8>,
    writeback: Writeback,
}

impl<'a> Tree<'a> {
    pub fn new(root: &'a OwnedFd, limits: &'a Limits) -> Self {
        Self {
            root,
            limits,
            file_bytes: 0,
            implied: BTreeSet::new(),
            directory_times: BTreeMap::new(),
            directory_path_bytes: 0,
            last_parent: None,
            buffer: vec![0; COPY_BUFFER_BYTES],
            writeback: Writeback::default(),
        }
    }

    pub fn add(&mut self, entry: &Entry, content: &mut impl Read) -> Result<(), UnpackError> {
        let parent = self.parent(entry)?;
        let (at, name) = (&parent.fd, entry.name.as_os_str());
        let node = |kind, device| move || mknodat(at, name, kind, Mode::empty(), device);
        let created = match &entry.kind {
            Kind::File(sparse) => return self.file(&parent, entry, sparse.as_ref(), content),
            Kind::Directory => return self.directory(&parent, entry),
            Kind::Whiteout(hidden) => return whiteout(at, hidden).map_err(disk(entry)),
            Kind::Opaque => return set_opaque(at).map_err(disk(entry)),
            Kind::Symlink(target) => self.replacing(&parent, name, || symlinkat(target, at, name)),
            Kind::Fifo => self.replacing(&parent, name, node(FileType::Fifo, 0)),
            Kind::CharDevice(device) => self.replacing(&parent, name, node(FileType::CharacterDevice, *device)),
            Kind::HardLink(target) => {
                let root = self.root;
                let linked = self.replacing(&parent, name, || hard_link(root, target, at, name));
                if let Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::PERM) = linked {
                    return Err(UnpackError::HardLink { entry: entry.shown(), target: target.display().to_string() });
                }
                linked
            }
        };
        created.and_then(|()| entry.apply_at(at, name)).map_err(disk(entry))
    }

    /// Sets the directories' times, and returns the implied directories.
    pub fn finish(self) -> Result<Vec<String>, UnpackError> {
        for (path, mtime) in &self.directory_times {
            let result = open_directory(self.root, path).and_then(|directory| futimens(&directory, &times(*mtime)));
            result.map_err(|error| UnpackError::disk(&path.display().to_string(), error.into()))?;
        }
        if self.implied.len() >= IMPLIED_MAX {
            tracing::warn!(
                limit = IMPLIED_MAX,
                "a layer omits too many parent directories; the rest get owner root and mode 0755"
            );
        }
        Ok(self.implied.into_iter().collect())
    }

    fn parent(&mut self, entry: &Entry) -> Result<Rc<Parent>, UnpackError> {
        let named = &entry.parent;
        if let Some(last) = self.last_parent.as_ref().filter(|last| last.named.as_os_str() == named.as_os_str()) {
            return Ok(Rc::clone(last));
        }
        let opened = open_directory(self.root, named).map(|fd| (named.clone(), fd)).or_else(|_| {
            let resolved = resolve(self.root, named)?;
            self.create_implied(&resolved).map(|fd| (resolved, fd))
        });
        let (resolved, fd) = opened.map_err(|error| match error {
            Errno::LOOP => UnpackError::BehindSymlink { entry: entry.shown() },
            Errno::NOTDIR => {
                UnpackError::Conflict { entry: entry.shown(), what: "one of its parents is not a directory".to_owned() }
            }
            error => disk(entry)(error),
        })?;
        let parent = Rc::new(Parent { named: named.clone(), resolved, fd });
        self.last_parent = Some(Rc::clone(&parent));
        Ok(parent)
    }

    /// Opens a resolved path, and creates its missing directories.
    fn create_implied(&mut self, path: &Path) -> Result<OwnedFd, Errno> {
        let mut at = open_directory(self.root, "")?;
        let mut walked = PathBuf::new();
        for (depth, name) in path.iter().enumerate() {
            walked.push(name);
            at = match open_directory(&at, name) {
                Err(error) if error == Errno::NOENT || is_whiteout(&at, name) => {
                    let directory = create_directory(&at, name)?;
                    fchmod(&directory, Mode::from_raw_mode(0o755))?;
                    if self.implied.len() < IMPLIED_MAX && depth < IMPLIED_DEPTH_MAX {
                        self.implied.extend(walked.to_str().map(str::to_owned));
                    }
                    directory
                }
                result => result?,
            };
        }
        Ok(at)
    }

    /// Calls `create`, and again after removing whatever an earlier entry put under that name.
    fn replacing<T>(
        &mut self,
        parent: &Parent,
        name: &OsStr,
        create: impl Fn() -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        match create() {
            Err(Errno::EXIST) => {}
            result => return result,
        }
        remove_all(&parent.fd, name)?;
        // It may have been reached through what was removed.
        self.last_parent = None;
        let removed = parent.resolved.join(name);
        self.implied.retain(|path| !Path::new(path).starts_with(&removed));
        let below = self.directory_times.range(removed.clone()..).map(|(path, _)| path);
        for path in below.take_while(|path| path.starts_with(&removed)).cloned().collect::<Vec<_>>() {
            self.directory_times.remove(&path);
        }
        create()
    }

    fn file(
        &mut self,
        parent: &Parent,
        entry: &Entry,
        sparse: Option<&SparseMap>,
        content: &mut impl Read,
    ) -> Result<(), UnpackError> {
        // Holes count, because whatever copies the file may fill them.
        self.file_bytes = self.file_bytes.saturating_add(entry.file_bytes);
        if self.file_bytes > self.limits.layer_bytes {
            return Err(UnpackError::TooLarge { limit_bytes: self.limits.layer_bytes });
        }
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mode = Mode::from_raw_mode(entry.attributes.mode & 0o777);
        let create = || openat2(&parent.fd, &entry.name, flags, mode, RESOLVE);
        let file = File::from(self.replacing(parent, &entry.name, create).map_err(disk(entry))?);
        let failed = |error: io::Error| UnpackError::disk(&entry.shown(), error);
        let whole = [(0, entry.file_bytes)];
        for (start, length) in sparse.map_or(&whole[..], |map| &map.extents) {
            let end = start + length;
            for offset in (*start..end).step_by(COPY_BUFFER_BYTES) {
                let chunk = &mut self.buffer[..(end - offset).min(COPY_BUFFER_BYTES as u64) as usize];
                content.read_exact(chunk).map_err(UnpackError::Stream)?;
                file.write_all_at(chunk, offset).map_err(failed)?;
                self.writeback.wrote(&file, chunk.len() as u64).map_err(failed)?;
            }
        }
        if sparse.is_some() {
            file.set_len(entry.file_bytes).map_err(failed)?;
        }
        entry.apply_to(&file).and_then(|()| futimens(&file, &times(entry.attributes.mtime))).map_err(disk(entry))
    }

    fn directory(&mut self, parent: &Parent, entry: &Entry) -> Result<(), UnpackError> {
        let path = parent.resolved.join(&entry.name);
        if path.as_os_str().len() >= self.limits.path_bytes {
            return Err(path_too_long(entry.shown(), self.limits));
        }
        let create = || match create_directory(&parent.fd, &entry.name) {
            Err(Errno::EXIST) => open_directory(&parent.fd, &entry.name).map_err(|error| match error {
                Errno::NOTDIR | Errno::LOOP => Errno::EXIST,
                other => other,
            }),
            result => result,
        };
        self.replacing(parent, &entry.name, create).and_then(|fd| entry.apply_to(fd)).map_err(disk(entry))?;
        if let Some(path) = path.to_str() {
            self.implied.remove(path);
        }
        let path_bytes = path.as_os_str().len() as u64;
        if self.directory_times.insert(path, entry.attributes.mtime).is_none() {
            self.directory_path_bytes += path_bytes;
        }
        if self.directory_path_bytes > DIRECTORY_PATHS_MAX_BYTES {
            let limit = DIRECTORY_PATHS_MAX_BYTES;
            return Err(UnpackError::TooMany { entry: entry.shown(), what: "bytes of directories' paths", limit });
        }
        Ok(())
    }
}

/// A directory in the place of a whiteout goes on hiding what the lower layers have there.
fn create_directory(parent: &OwnedFd, name: &OsStr) -> Result<OwnedFd, Errno> {
    let create = || mkdirat(parent, name, Mode::from_raw_mode(0o755)).and_then(|()| open_directory(parent, name));
    match create() {
        Err(Errno::EXIST) if is_whiteout(parent, name) => {
            unlinkat(parent, name, AtFlags::empty())?;
            let directory = create()?;
            set_opaque(&directory).map(|()| directory)
        }
        result => result,
    }
}

fn hard_link(root: &OwnedFd, target: &Path, parent: &OwnedFd, name: &OsStr) -> Result<(), Errno> {
    let (directory, target_name) = target.parent().zip(target.file_name()).ok_or(Errno::PERM)?;
    let at = open_directory(root, directory).or_else(|_| open_directory(root, resolve(root, directory)?))?;
    // Without AT_SYMLINK_FOLLOW, a link to a symbolic link is made to that itself.
    linkat(&at, target_name, parent, name, AtFlags::empty())
}

/// Hides only what lower layers have. An entry of this layer stays, and a directory becomes opaque.
fn whiteout(parent: &OwnedFd, name: &OsStr) -> Result<(), Errno> {
    match mknodat(parent, name, FileType::CharacterDevice, Mode::empty(), 0) {
        Err(Errno::EXIST) => match open_directory(parent, name) {
            Err(Errno::NOTDIR | Errno::LOOP) => Ok(()),
            directory => set_opaque(&directory?),
        },
        result => result,
    }
}

fn is_whiteout(parent: &OwnedFd, name: &OsStr) -> bool {
    statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice && stat.st_rdev == 0)
}

fn set_opaque(directory: &OwnedFd) -> Result<(), Errno> {
    fsetxattr(directory, "trusted.overlay.opaque", b"y", XattrFlags::empty())
}

fn disk(entry: &Entry) -> impl Fn(Errno) -> UnpackError + '_ {
    move |error| UnpackError::disk(&entry.shown(), error.into())
}
