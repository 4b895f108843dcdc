//! Pods' volumes at the kubelet's paths, `<kubelet dir>/pods/UID/volumes/PLUGIN/NAME`, where backup tools use them.
//!
//! Each is a bind mount that no container of the Pod depends on, except for CSI and NFS volumes.
//! Directories here are removed only with `rmdir`, and
//! nothing is mounted below the data directory, which older agents delete from recursively.
//!
//! The link `<data dir>/kubelet-pods/UID` records each directory. It tells ours from those of a real kubelet, and it
//! outlasts a Pod that an older agent removes.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use k8s_openapi::api::core::v1::{Pod, Volume};
use rustix::io::Errno;
use rustix::mount::{MountPropagationFlags, UnmountFlags};
use trellis_proto::client::Connection;
use trellis_sandbox::{SandboxError, mounts};

use super::persistent::{MountError, bound_volume};
use super::store::Store;
use super::{Places, nfs};

const RECORDS: &str = "kubelet-pods";
const DIRECTORY_MODE: u32 = 0o750;
const LOCAL_PLUGIN: &str = "kubernetes.io~local-volume";
/// Its directories belong to [`super::csi`].
const CSI_PLUGIN: &str = "kubernetes.io~csi";
/// Nearly every Pod has this volume, and each mount is copied into the namespace of every other Pod.
const TOKEN_VOLUME_PREFIX: &str = "kube-api-access-";
/// The target of the dangling link that stands in for an unmounted volume. Unlike an empty or missing directory, it
/// makes both a backup and a restore fail.
const UNAVAILABLE: &str = ".unavailable/volume";

/// One volume to expose.
#[derive(Debug)]
pub struct Exposure {
    plugin: &'static str,
    name: String,
    source: PathBuf,
    /// An import or a restore can put another directory at `source`.
    is_replaceable: bool,
}

impl Exposure {
    /// `None` unless the agent itself creates the volume.
    pub fn of_own(volume: &Volume, places: &Places) -> Option<Self> {
        let plugin = match volume {
            Volume { empty_dir: Some(_), .. } => "kubernetes.io~empty-dir",
            Volume { config_map: Some(_), .. } => "kubernetes.io~configmap",
            Volume { secret: Some(_), .. } => "kubernetes.io~secret",
            Volume { downward_api: Some(_), .. } => "kubernetes.io~downward-api",
            Volume { projected: Some(_), name, .. } if !name.starts_with(TOKEN_VOLUME_PREFIX) => {
                "kubernetes.io~projected"
            }
            _ => return None,
        };
        Some(Self { plugin, name: volume.name.clone(), source: places.of(volume), is_replaceable: false })
    }

    /// `None` unless the volume is a linked claim of a `local` PersistentVolume, after which it is named.
    pub async fn of_claim(
        conn: &Connection,
        data_dir: &Path,
        pod: &Pod,
        volume: &Volume,
        links: &Path,
    ) -> Result<Option<Self>, MountError> {
        let Some(claim) = trellis_model::storage::claim_name(pod, volume) else { return Ok(None) };
        let Ok(source) = fs::read_link(links.join(&volume.name)) else { return Ok(None) };
        let (_, persistent) = bound_volume(conn, pod, volume, &claim).await?;
        if persistent.spec.is_none_or(|spec| spec.local.is_none()) {
            return Ok(None);
        }
        let is_replaceable = Store::new(data_dir).containing(&source).is_some();
        Ok(persistent.metadata.name.map(|name| Self { plugin: LOCAL_PLUGIN, name, source, is_replaceable }))
    }
}

/// A Pod's volumes by mount point. `None` once it is closed, so that a task that outlasts the Pod mounts nothing.
type Exposures = Arc<Mutex<Option<BTreeMap<PathBuf, Exposure>>>>;

/// The Pods' directories below the kubelet directory. The methods block.
#[derive(Debug)]
pub struct KubeletPods {
    root: PathBuf,
    data_dir: PathBuf,
    pods: Mutex<HashMap<String, Exposures>>,
}

impl KubeletPods {
    /// Records the directories that it creates below `data_dir`.
    pub fn new(kubelet_dir: &Path, data_dir: &Path) -> Self {
        Self { root: kubelet_dir.join("pods"), data_dir: data_dir.to_owned(), pods: Mutex::default() }
    }

    /// The directory that holds them.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Allows [`Self::expose`] until [`Self::remove`]. Does not block.
    pub fn register(&self, uid: &str) {
        locked(&self.pods).entry(uid.to_owned()).or_insert_with(|| Arc::new(Mutex::new(Some(BTreeMap::new()))));
    }

    /// Creates the Pod's directory and mounts the volumes. One that fails does not hold up the others.
    pub fn expose(&self, uid: &str, volumes: Vec<Exposure>) -> Result<(), SandboxError> {
        let entry = self.entry(uid);
        let mut guard = locked(&entry);
        let Some(exposed) = guard.as_mut() else { return Ok(()) };
        let directory = self.create_directory(uid)?;
        let mut outcome = Ok(());
        for volume in volumes {
            let target = directory.join("volumes").join(volume.plugin).join(&volume.name);
            outcome = outcome.and(bind(&volume.source, &target));
            exposed.insert(target, volume);
        }
        outcome
    }

    pub(crate) fn volume_path(&self, uid: &str, plugin: &str, name: &str) -> PathBuf {
        self.root.join(uid).join("volumes").join(plugin).join(name)
    }

    /// Creates a [`Self::volume_path`] that [`Self::remove`] will clean up. `false` if that has been called.
    pub(crate) fn create_mount_point(&self, uid: &str, target: &Path) -> Result<bool, SandboxError> {
        let entry = self.entry(uid);
        let guard = locked(&entry);
        if guard.is_none() {
            return Ok(false);
        }
        self.create_directory(uid)?;
        create_all(target.parent().unwrap_or(target))?;
        // Not recursively, which would look into a directory that exists.
        match DirBuilder::new().mode(DIRECTORY_MODE).create(target) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(failed("create", target)(error)),
            _ => Ok(true),
        }
    }

    /// Whether a volume has been replaced since it was mounted. Only reads cached inodes of the node's own disk.
    pub fn is_stale(&self, uid: &str) -> bool {
        let entry = self.entry(uid);
        let Ok(exposed) = entry.try_lock() else { return true };
        exposed.iter().flatten().any(|(target, volume)| volume.is_replaceable && !shows(target, &volume.source))
    }

    /// Mounts replaced volumes again. The caller keeps other transfers away from the Pod's claims.
    pub fn refresh(&self, uid: &str) {
        let entry = self.entry(uid);
        let exposed = locked(&entry);
        for (target, volume) in exposed.iter().flatten().filter(|(_, volume)| volume.is_replaceable) {
            if let Err(error) = bind(&volume.source, target) {
                tracing::debug!(%error, "cannot expose a replaced volume; will retry");
            }
        }
    }

    /// Call this before the Pod's volumes are removed, which allows their data to be moved or deleted.
    pub fn remove(&self, uid: &str) -> Result<(), SandboxError> {
        let entry = locked(&self.pods).remove(uid).unwrap_or_default();
        *locked(&entry) = None;
        remove_recorded(&self.data_dir, uid)
    }

    /// Unmounts the size-limited volumes. The next agent may be an older one, which could not release their loop devices.
    pub fn close(&self) {
        let store = Store::new(&self.data_dir);
        let pods = std::mem::take(&mut *locked(&self.pods));
        // A Pod whose lock is held may be waiting for a dead file server.
        let exposed = pods.values().filter_map(|entry| entry.try_lock().ok()?.take());
        for (target, volume) in exposed.flatten() {
            let is_in_image = store.containing(&volume.source).is_some_and(|location| location.image_file().is_some());
            if is_in_image && let Err(error) = withdraw(&target) {
                tracing::warn!(%error, "cannot unmount a volume from the kubelet directory");
            }
        }
    }

    fn entry(&self, uid: &str) -> Exposures {
        locked(&self.pods).get(uid).cloned().unwrap_or_default()
    }

    fn create_directory(&self, uid: &str) -> Result<PathBuf, SandboxError> {
        let (directory, records) = (self.root.join(uid), self.data_dir.join(RECORDS));
        let record = records.join(uid);
        if !fs::read_link(&record).is_ok_and(|recorded| recorded == directory) {
            // `--kubelet-dir` may have changed.
            remove_recorded(&self.data_dir, uid)?;
            create_all(&records)?;
            symlink(&directory, &record).map_err(failed("create", &record))?;
        }
        // This also keeps the directory when the last CSI volume is unpublished, which removes empty parents.
        create_all(&directory.join("plugins"))?;
        create_all(&directory.join("volumes"))?;
        // A hostPath volume may have created it, readable for all.
        let private = Permissions::from_mode(DIRECTORY_MODE);
        fs::set_permissions(&directory, private).map_err(failed("set the mode of", &directory))?;
        Ok(directory)
    }
}

/// The uids of the Pods that have a directory.
pub fn recorded(data_dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(data_dir.join(RECORDS)).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

/// Unmounts a Pod's volumes and removes its empty directories. Files that others have put there stay.
#[expect(clippy::disallowed_methods, reason = "the agent's own record")]
pub fn remove_recorded(data_dir: &Path, uid: &str) -> Result<(), SandboxError> {
    let record = data_dir.join(RECORDS).join(uid);
    let directory = match fs::read_link(&record) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        other => other.map_err(failed("read", &record))?,
    };
    let volumes = directory.join("volumes");
    for plugin in children(&volumes)? {
        if !plugin.ends_with(CSI_PLUGIN) && !plugin.is_symlink() {
            let unmount = if plugin.ends_with(nfs::PLUGIN) { nfs::unmount } else { unbind };
            children(&plugin)?.iter().try_for_each(|target| unmount(target))?;
        }
        drop(fs::remove_dir(plugin));
    }
    for path in [volumes, directory.join("plugins"), directory] {
        drop(fs::remove_dir(path));
    }
    fs::remove_file(&record).map_err(failed("remove", &record))
}

/// Unmounts the NFS volumes of all Pods. It is for a shutdown, after which the servers cannot be reached.
pub fn unmount_nfs(data_dir: &Path) {
    let records = recorded(data_dir).into_iter().map(|uid| data_dir.join(RECORDS).join(uid));
    let plugins = records.map(|record| record.join("volumes").join(nfs::PLUGIN));
    let targets = plugins.flat_map(|plugin| children(&plugin).unwrap_or_default());
    // Concurrently, since each may wait for a dead server.
    std::thread::scope(|scope| {
        for target in targets {
            scope.spawn(move || {
                if let Err(error) = nfs::unmount(&target) {
                    tracing::warn!(%error, "cannot unmount an NFS volume");
                }
            });
        }
    });
}

/// Unmounts all that exposes the disk image at `mount_point`, so that its loop device can be released.
pub(super) fn release_image(mount_point: &Path) -> Result<(), SandboxError> {
    let device = fs::metadata(mount_point).map_err(failed("read", mount_point))?.dev();
    for mount in mounts::all()?.iter().filter(|mount| mount.fs_type == "ext4") {
        let target = &mount.mount_point;
        let is_exposure = target.parent().is_some_and(|plugin| plugin.ends_with(LOCAL_PLUGIN));
        if is_exposure && fs::metadata(target).is_ok_and(|found| found.dev() == device) {
            withdraw(target)?;
        }
    }
    Ok(())
}

fn shows(target: &Path, source: &Path) -> bool {
    let identity = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    identity(source).is_some_and(|source| identity(target) == Some(source))
}

fn bind(source: &Path, target: &Path) -> Result<(), SandboxError> {
    if shows(target, source) {
        return Ok(());
    }
    if let Err(error) = fs::metadata(source) {
        withdraw(target)?;
        return Err(failed("read", source)(error));
    }
    unbind(target)?;
    create_all(target)?;
    mounts::bind(source, target, false).inspect_err(|_| drop(withdraw(target)))?;
    make_private(target).map_err(|error| failed("change the propagation of", target)(error.into()))
}

/// As a peer of the source, the mount would pass its own unmounting on to file systems that are mounted in the volume.
fn make_private(target: &Path) -> Result<(), Errno> {
    rustix::mount::mount_change(target, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
}

/// Also removes the mount point, which detaches the mount's copies in other namespaces.
#[expect(clippy::disallowed_methods, reason = "a link in the kubelet directory")]
fn unbind(target: &Path) -> Result<(), SandboxError> {
    if target.is_symlink() {
        return fs::remove_file(target).map_err(failed("remove", target));
    }
    let flags = UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
    while fs::remove_dir(target).is_err_and(|error| error.kind() == ErrorKind::ResourceBusy) {
        match make_private(target).and_then(|()| rustix::mount::unmount(target, flags)) {
            Ok(()) => {}
            Err(Errno::INVAL | Errno::NOENT) => break,
            Err(error) => return Err(failed("unmount", target)(error.into())),
        }
    }
    Ok(())
}

fn withdraw(target: &Path) -> Result<(), SandboxError> {
    if !target.is_symlink() {
        unbind(target)?;
        // A full disk must not keep the volume from being released.
        drop(symlink(UNAVAILABLE, target));
    }
    Ok(())
}

fn children(directory: &Path) -> Result<Vec<PathBuf>, SandboxError> {
    match fs::read_dir(directory) {
        Ok(entries) => Ok(entries.flatten().map(|entry| entry.path()).collect()),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(Vec::new()),
        Err(error) => Err(failed("read", directory)(error)),
    }
}

fn create_all(directory: &Path) -> Result<(), SandboxError> {
    DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(directory).map_err(failed("create", directory))
}

fn failed(verb: &'static str, path: &Path) -> impl FnOnce(io::Error) -> SandboxError {
    move |error| SandboxError::new(verb, path.display(), error)
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
