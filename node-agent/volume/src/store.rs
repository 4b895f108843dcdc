//! The data of provisioned volumes on this node. Every call blocks.
//!
//! | Below `<data dir>/persistent-volumes` or `<nodePath>/trellis-volumes` | Holds |
//! |---|---|
//! | `NAME` | a volume's directory; for a size-limited volume, a link to `.mounts/NAME/data` |
//! | `.images/NAME`, `.mounts/NAME` | the image of a size-limited volume, and where it is mounted |
//! | `.growing/NAME` | marks an image that is larger than its file system |
//! | `.restores/NAME` | what a restore has staged for a volume |
//! | `.trash/ID` | data that was deleted or replaced |
//! | `.staging/ID` | a volume that is being filled or deleted; removed when the agent starts |
//!
//! Only `dispose` removes or replaces data.

mod disks;
#[expect(clippy::disallowed_methods, reason = "the one place that removes or replaces a volume's data")]
mod dispose;
mod locks;
mod replacement;
mod submounts;
mod trash;

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use k8s_openapi::api::core::v1::PersistentVolume;
use trellis_model::names::check_dns1123_subdomain;
use trellis_model::storage::{self, AGENT_DATA_DIRECTORY, LOCAL_DIRECTORY, node_path};
use trellis_sandbox::{SandboxError, mounts};

pub(crate) use self::dispose::Scratch;
pub(crate) use self::dispose::{
    Disk, DiskStaging, Disposal, Holder, Pool, PoolFile, Removal, StaleCopy, remove_record,
};
use self::locks::PathLock;
pub use self::locks::Pin;
pub(crate) use self::replacement::{Owner, Replacement};
pub(crate) use self::submounts::Contents;
pub(crate) use self::trash::{TRASH_CHANGED, TrashEntry, TrashReason, TrashRecord, TrashSize};
use super::disk_image::DiskImage;
use super::layout::Layout;

const IMAGES: &str = ".images";
const MOUNTS: &str = ".mounts";
const GROWING: &str = ".growing";
const STAGING: &str = ".staging";

/// Why a volume's data cannot be reached or changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs)]
pub enum StoreError {
    #[error("volume {0:?} was not provisioned by Trellis")]
    NotProvisioned(String),
    #[error("its data directory {} is missing", .0.display())]
    Missing(PathBuf),
    #[error("its disk is not mounted: {} is missing; mount the disk, or create that directory if the disk was replaced", .0.display())]
    DiskMissing(PathBuf),
    #[error("nodePath {} is not a directory on the node; mount a disk there, or create it", .0.display())]
    NoNodePath(PathBuf),
    #[error("nodePath {} is shared with other machines, which would delete each other's volumes; use a hostPath volume", .0.display())]
    SharedNodePath(PathBuf),
    #[error("another file system is mounted inside it at {0:?}; unmount that first")]
    Submount(PathBuf),
    #[error("{} is not one of the node's provisioned directories, so Trellis does not replace or delete it", .0.display())]
    Unmanaged(PathBuf),
    #[error("{} has data, which a new volume does not replace", .0.display())]
    Occupied(PathBuf),
    #[error("{} is still mounted by the Pod with uid {pod}", path.display())]
    InUse { path: PathBuf, pod: String },
    #[error("{0} is not installed on the node; volumes with enforceSize need the e2fsprogs package")]
    ToolMissing(&'static str),
    #[error("the node has no /dev/loop-control; volumes with enforceSize need the kernel's loop module")]
    NoLoopDevices,
    #[error("{tool} failed ({status}): {message}")]
    ToolFailed { tool: &'static str, status: ExitStatus, message: String },
    #[error("cannot {verb} {}: {source}", path.display())]
    Io { verb: &'static str, path: PathBuf, source: io::Error },
    #[error(transparent)]
    Kernel(#[from] SandboxError),
}

impl StoreError {
    pub(crate) fn is_disk_full(&self) -> bool {
        let Self::Io { source, .. } = self else { return false };
        matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    }
}

/// The provisioned volumes of one node.
#[derive(Debug, Clone)]
pub struct Store {
    root: PathBuf,
    pods: PathBuf,
}

/// Where one volume's data is, or would be.
#[derive(Debug, Clone)]
pub struct Location {
    store: Store,
    /// A directory of the store, or any other path, which is only ever read.
    path: PathBuf,
    /// `None` outside the store.
    name: Option<String>,
    limit_bytes: Option<u64>,
}

/// An empty volume that is filled and then installed. Dropping it removes it.
#[derive(Debug)]
pub struct Staging {
    target: Location,
    scratch: Scratch,
    image: Option<DiskImage>,
}

/// The outcome of [`Location::grow`].
#[derive(Debug)]
pub(crate) enum Growth {
    /// The volume has its full size.
    Done,
    /// It is in use and cannot grow while mounted, for this reason.
    NeedsRestart(StoreError),
}

impl Store {
    /// The store in the agent's data directory.
    pub fn new(data_dir: &Path) -> Self {
        let data_dir = data_dir.canonicalize().unwrap_or_else(|_| data_dir.to_owned());
        Self { root: data_dir.join(LOCAL_DIRECTORY), pods: data_dir.join("pods") }
    }

    /// Follows `spec.local.path`. The volume's node is not checked, so this also serves the target of a move.
    pub fn locate(&self, volume: &PersistentVolume) -> Result<Location, StoreError> {
        let not_provisioned = || StoreError::NotProvisioned(volume.metadata.name.clone().unwrap_or_default());
        let path = storage::provisioned_on(volume).and(storage::data_path(volume)).ok_or_else(not_provisioned)?;
        let root = node_path::of_volume(volume).map(|disk| disk.join(node_path::DIRECTORY));
        let mut location = match root.filter(|root| path.starts_with(root)) {
            Some(root) => self.with_root(root).resolve(&path),
            None => self.at(&path),
        };
        let capacity = storage::capacity(volume).bytes().unsigned_abs();
        location.limit_bytes = storage::is_size_limited(volume).then_some(capacity);
        Ok(location)
    }

    /// The location of any path, such as the target of a Pod's link. A path below the default data directory stands
    /// for the same one below this agent's.
    pub fn at(&self, path: &Path) -> Location {
        self.disk_of(path).resolve(path)
    }

    /// A mounted CSI volume, for reading. It is valid for as long as `disk`.
    pub(crate) fn on_disk(&self, disk: &Disk) -> Location {
        Location { store: self.clone(), path: disk.path(), name: None, limit_bytes: None }
    }

    fn resolve(&self, path: &Path) -> Location {
        let shown_root = Path::new(AGENT_DATA_DIRECTORY).join(LOCAL_DIRECTORY);
        let inside = path.strip_prefix(&self.root).or_else(|_| path.strip_prefix(shown_root)).ok();
        let text = inside.and_then(Path::to_str).map(|name| name.trim_end_matches('/'));
        let name = text.filter(|name| check_dns1123_subdomain(name).is_empty()).map(str::to_owned);
        let path = match (&name, inside) {
            (Some(name), _) => self.root.join(name),
            (None, Some(inside)) => self.root.join(inside),
            (None, None) => path.to_owned(),
        };
        Location { store: self.clone(), path, name, limit_bytes: None }
    }

    /// The volume that a path is, or is inside of.
    pub fn containing(&self, path: &Path) -> Option<Location> {
        path.ancestors().map(|ancestor| self.at(ancestor)).find(|location| location.name.is_some())
    }

    /// Unmounts every size-limited volume, which detaches its loop device. No Pod may be running.
    pub fn unmount_all(&self) -> Result<(), StoreError> {
        self.disks().iter().try_for_each(Self::unmount_images)
    }

    fn unmount_images(&self) -> Result<(), StoreError> {
        let Ok(real_root) = self.root.canonicalize() else { return Ok(()) };
        mounts::detach_below(&real_root.join(STAGING))?;
        mounts::detach_below(&real_root.join(trash::DIRECTORY))?;
        for mount_point in entries(&self.root.join(MOUNTS))? {
            let name = mount_point.file_name().unwrap_or_default();
            self.at(&self.root.join(name)).image().map_or(Ok(()), |image| image.unmount())?;
        }
        Ok(())
    }

    /// The uid of each Pod that has a claim mounted, with the path that it links to.
    pub(super) fn links(&self) -> Result<Vec<(String, PathBuf)>, StoreError> {
        let mut links = Vec::new();
        for pod in entries(&self.pods)? {
            let uid = pod.file_name().unwrap_or_default().to_string_lossy();
            let targets = entries(&pod.join("volumes"))?.into_iter().filter_map(|link| fs::read_link(link).ok());
            links.extend(targets.map(|target| (uid.to_string(), target)));
        }
        Ok(links)
    }

    /// Another directory in the agent's data directory.
    pub(super) fn sibling(&self, name: &str) -> PathBuf {
        self.pods.with_file_name(name)
    }
}

impl Location {
    /// The path that Pods link to. For a size-limited volume it is a link that leads nowhere until [`Self::open`].
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the store may create, replace and delete it.
    pub(crate) fn is_managed(&self) -> bool {
        self.name.is_some()
    }

    /// Whether the node has the volume's data.
    pub fn exists(&self) -> bool {
        self.image().is_some() || self.path.is_dir()
    }

    /// The sparse file that holds a size-limited volume. Its allocated blocks are the volume's disk usage.
    pub fn image_file(&self) -> Option<PathBuf> {
        self.image().map(|image| image.file)
    }

    /// Returns the real directory of the data, and mounts a size-limited volume for that. Creates no data.
    pub fn open(&self) -> Result<PathBuf, StoreError> {
        let _lock = self.lock();
        self.open_locked()
    }

    /// Like [`Self::open`], for a reader without a Pod. The volume stays mounted until the guard is dropped.
    pub(crate) fn open_pinned(&self) -> Result<(PathBuf, Pin), StoreError> {
        let _lock = self.lock();
        let directory = self.open_locked()?;
        Ok((directory, Pin::new(&self.path)))
    }

    /// Runs `action` while the volume is mounted and nothing else changes it or links to it.
    pub(super) fn while_open<T>(&self, action: impl FnOnce() -> T) -> Result<T, StoreError> {
        let _lock = self.lock();
        if self.is_managed() {
            self.open_locked()?;
        }
        Ok(action())
    }

    /// Creates an empty volume of the kind and size that the PersistentVolume describes, on the same file system.
    pub fn stage(&self) -> Result<Staging, StoreError> {
        self.stage_like(None)
    }

    /// The layout of a size-limited volume.
    pub(crate) fn layout(&self) -> Option<Layout> {
        Layout::of(&self.image()?.file)
    }

    /// Like [`Self::stage`], with room for whatever fits into a volume with this layout.
    pub(crate) fn stage_like(&self, layout: Option<Layout>) -> Result<Staging, StoreError> {
        self.managed_name()?;
        self.check_no_submounts()?;
        let scratch = self.store.scratch()?;
        let image = self.limit_bytes.map(|_| DiskImage {
            file: scratch.path().join("image"),
            mount_point: scratch.path().join("mount"),
            growing_marker: scratch.path().join("growing"),
        });
        match image.as_ref().zip(self.limit_bytes) {
            Some((image, bytes)) => image.create(bytes, layout)?,
            None => create_open_directory(&scratch.path().join("data"))?,
        }
        Ok(Staging { target: self.clone(), scratch, image })
    }

    /// Grows a size-limited volume to its capacity: while mounted if the kernel allows it, or else while unused.
    pub(crate) fn grow(&self) -> Result<Growth, StoreError> {
        let _lock = self.lock();
        let Some((image, bytes)) = self.image().zip(self.limit_bytes) else { return Ok(Growth::Done) };
        if !image.is_smaller_than(bytes)? {
            return Ok(Growth::Done);
        }
        let Err(refusal) = image.mount().and_then(|()| image.grow_online(bytes)) else { return Ok(Growth::Done) };
        if !self.can_unmount()? {
            return Ok(Growth::NeedsRestart(refusal));
        }
        image.grow_offline(bytes)?;
        Ok(Growth::Done)
    }

    /// The uid of a Pod on this node that has the volume, or a part of it, mounted through a claim.
    pub fn user(&self) -> Result<Option<String>, StoreError> {
        let real = self.path.canonicalize().ok();
        let leads_here = |target: &Path| {
            let resolved = target.canonicalize().ok().zip(real.as_ref());
            target.starts_with(&self.path) || resolved.is_some_and(|(target, real)| target.starts_with(real))
        };
        Ok(self.store.links()?.into_iter().find(|(_, target)| leads_here(target)).map(|(pod, _)| pod))
    }

    /// Checks a size-limited volume whose file system has failed, so that it can be mounted afresh, unless it is in use.
    pub(super) fn repair(&self) -> Result<(), StoreError> {
        let _lock = self.lock();
        match self.image() {
            Some(image) if image.has_failed() && self.can_unmount()? => image.check(),
            _ => Ok(()),
        }
    }

    fn can_unmount(&self) -> Result<bool, StoreError> {
        Ok(!Pin::is_held(&self.path) && self.user()?.is_none())
    }

    fn open_locked(&self) -> Result<PathBuf, StoreError> {
        self.adopt_disk()?;
        let mut directory = self.path.clone();
        if let Some(image) = self.image() {
            image.mount()?;
            directory = image.data();
            self.link_to(&image)?;
        }
        if directory.is_dir() { Ok(directory) } else { Err(StoreError::Missing(self.path.clone())) }
    }

    fn link_to(&self, image: &DiskImage) -> Result<(), StoreError> {
        if self.path.symlink_metadata().is_ok() {
            return Ok(());
        }
        let data = image.data();
        symlink(data.strip_prefix(&self.store.root).unwrap_or(&data), &self.path)
            .map_err(io_error("create", &self.path))
    }

    fn image_paths(&self) -> Option<DiskImage> {
        let name = self.name.as_ref()?;
        let path = |directory| self.store.root.join(directory).join(name);
        Some(DiskImage { file: path(IMAGES), mount_point: path(MOUNTS), growing_marker: path(GROWING) })
    }

    /// What is on disk decides the kind, so that an annotation never hides data. A real directory comes first.
    fn image(&self) -> Option<DiskImage> {
        self.image_paths().filter(|image| image.file.is_file() && !is_real_directory(&self.path))
    }

    fn managed_name(&self) -> Result<&str, StoreError> {
        self.name.as_deref().ok_or_else(|| StoreError::Unmanaged(self.path.clone()))
    }

    pub(super) fn check_unused(&self) -> Result<(), StoreError> {
        match self.user()? {
            Some(pod) => Err(StoreError::InUse { path: self.path.clone(), pod }),
            None => Ok(()),
        }
    }

    fn lock(&self) -> PathLock {
        PathLock::acquire(&self.path)
    }
}

impl Staging {
    /// The directory to fill. It becomes the volume's root, with its owner and mode.
    pub fn path(&self) -> PathBuf {
        self.image.as_ref().map_or_else(|| self.scratch.path().join("data"), DiskImage::data)
    }
}

/// Also true for the link to an image that is not mounted.
fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

fn is_real_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
}

fn entries(directory: &Path) -> Result<Vec<PathBuf>, StoreError> {
    match fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Ok(entries) => Ok(entries.iter().map(fs::DirEntry::path).collect()),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(Vec::new()),
        Err(error) => Err(io_error("read", directory)(error)),
    }
}

pub(super) fn io_error(verb: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError + use<> {
    let path = path.to_owned();
    move |source| StoreError::Io { verb, path, source }
}

/// A new volume is writable for every user.
pub(super) fn create_open_directory(path: &Path) -> Result<(), StoreError> {
    fs::create_dir(path).map_err(io_error("create", path))?;
    fs::set_permissions(path, Permissions::from_mode(0o777)).map_err(io_error("set the mode of", path))
}

pub(super) fn create_parent(path: &Path) -> Result<(), StoreError> {
    let parent = path.parent().unwrap_or(path);
    fs::create_dir_all(parent).map_err(io_error("create", parent))
}

/// Creates an empty file, unless there is one.
pub(super) fn create_marker(path: &Path) -> Result<(), StoreError> {
    File::options().create(true).append(true).open(path).map(drop).map_err(io_error("create", path))
}

pub(super) fn sync(path: &Path) -> Result<(), StoreError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(io_error("sync", path))
}

/// The parent may be new too.
pub(super) fn sync_parents(path: &Path) -> Result<(), StoreError> {
    path.ancestors().skip(1).take(2).try_for_each(sync)
}

#[cfg(test)]
mod tests;
