//! Stages, publishes, unpublishes and unstages volumes. One operation at a time works on each volume.
//!
//! The mount table decides whether a volume is ready, because a record outlives a reboot. Directories are removed only
//! with `rmdir`, which cannot delete data.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use serde_json::{Value, json};
use tokio::sync::OwnedMutexGuard;
use tokio::task::spawn_blocking;
use trellis_proto::csi::attachment_name;
use trellis_proto::csi::node::{
    NodeExpandVolumeRequest, NodeFeature, NodePublishVolumeRequest, NodeStageVolumeRequest, NodeUnpublishVolumeRequest,
    NodeUnstageVolumeRequest,
};

use super::CsiError;
use super::loan;
use super::plugin::{Plugin, Plugins, is_final};
use super::record::{Publication, Record, Records, State, VolumeId};
use crate::ownership;

/// The kubelet's description of a volume, next to its mount point. Some drivers read it.
const VOLUME_DATA: &str = "vol_data.json";

/// What the driver is told. The mounter adds the volume's handle and the paths.
#[derive(Default)]
pub(super) struct Parameters {
    /// See [`Record::epoch`].
    pub epoch: String,
    pub stage: NodeStageVolumeRequest,
    pub publish: NodePublishVolumeRequest,
    /// The Pod's `fsGroup`, if the agent has to apply it.
    pub fs_group: Option<u32>,
    /// `fsGroupChangePolicy: OnRootMismatch`.
    pub trusts_root: bool,
}

/// What a driver has left at the target path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    /// A mount, files or a link.
    Provided,
    /// Valid, but also all that the node sees of a driver whose mounts do not propagate.
    EmptyDirectory,
}

#[derive(Debug)]
pub(super) struct Mounter {
    pub records: Records,
    kubelet_dir: PathBuf,
    locks: Mutex<BTreeMap<VolumeId, Weak<tokio::sync::Mutex<()>>>>,
    reserved: Mutex<BTreeSet<VolumeId>>,
}

pub(super) struct VolumeLock {
    id: VolumeId,
    _guard: OwnedMutexGuard<()>,
}

/// Locks a volume for one publication, and makes it count as in use meanwhile.
pub(super) struct Reservation<'a> {
    mounter: &'a Mounter,
    lock: VolumeLock,
    record: Record,
    /// In the record's publications.
    index: usize,
}

impl Reservation<'_> {
    pub fn target_path(&self) -> PathBuf {
        self.record.target_path(&self.record.publications[self.index])
    }

    /// Where a Pod has the volume mounted, under this [`Record::epoch`].
    pub async fn mount_of_pod(&self, epoch: &str) -> Result<Option<PathBuf>, CsiError> {
        let record = &self.record;
        let table = MountTable::read(record).await?;
        let mut live = record.publications.iter().filter(|one| one.is_mount && table.is_live(record, one));
        match live.find(|one| one.name != loan::NAME) {
            Some(stale) if record.epoch != epoch => Err(CsiError::StaleMount(stale.pod.clone())),
            found => Ok(found.map(|one| record.target_path(one))),
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.mounter.reserved.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.lock.id);
    }
}

impl Mounter {
    pub fn open(data_dir: &Path, kubelet_dir: &Path) -> Self {
        let (records, kubelet_dir) = (Records::load(data_dir), kubelet_dir.to_owned());
        Self { records, kubelet_dir, locks: Mutex::default(), reserved: Mutex::default() }
    }

    /// The unique names of the persistent volumes that may be mounted, each with [`Record::fence_seconds`].
    pub fn in_use(&self) -> BTreeMap<String, Option<u32>> {
        let reserved = self.reserved.lock().unwrap_or_else(PoisonError::into_inner);
        let records = self.records.lock();
        let used = records.values().filter(|record| record.is_active() || reserved.contains(&record.id));
        used.filter(|record| !record.id.is_inline)
            .map(|record| (record.id.unique_name(), record.fence_seconds))
            .collect()
    }

    /// Whether a container can be started on a Pod's volume.
    pub async fn is_ready(&self, pod: &str, name: &str) -> Result<bool, CsiError> {
        let Some((record, publication)) = self.records.find(pod, name) else { return Ok(false) };
        Ok(MountTable::read(&record).await?.is_live(&record, &publication))
    }

    /// Whether the driver has published a Pod's volume as a mount.
    pub fn is_mount(&self, pod: &str, name: &str) -> bool {
        self.records.find(pod, name).is_some_and(|(_, publication)| publication.is_mount)
    }

    pub async fn reserve(
        &self,
        id: &VolumeId,
        publication: Publication,
        is_once_pod: bool,
    ) -> Result<Reservation<'_>, CsiError> {
        let lock = self.lock(id).await;
        let clashes = |other: &Publication| other.pod == publication.pod && other.directory == publication.directory;
        if self.records.lock().values().any(|other| other.id != *id && other.publications.iter().any(clashes)) {
            return Err(CsiError::SameDirectory(publication.directory));
        }
        let mut record = self.records.get(id).unwrap_or_else(|| Record::new(id, &self.kubelet_dir));
        // A loan that uses the Pod's own mount stays reserved.
        let is_rival = |other: &Publication| {
            other.pod != publication.pod && (other.name != loan::NAME || other.state != State::Reserved)
        };
        if is_once_pod && record.publications.iter().any(is_rival) {
            return Err(CsiError::InUse);
        }
        let known = record.publications.iter().position(|other| other.is(&publication.pod, &publication.name));
        let index = known.unwrap_or(record.publications.len());
        let is_writing_loan = publication.name == loan::NAME && publication.fence_seconds.is_none();
        record.publications.extend(known.is_none().then_some(publication));
        if is_writing_loan {
            record.publications[index].fence_seconds = None;
        }
        record.update_fence();
        self.records.save(&record).await?;
        self.reserved.lock().unwrap_or_else(PoisonError::into_inner).insert(id.clone());
        Ok(Reservation { mounter: self, lock, record, index })
    }

    /// Stages the volume unless it is live for some Pod, and publishes it.
    pub async fn publish(
        &self,
        reservation: &Reservation<'_>,
        plugin: &Plugin,
        node: &str,
        parameters: Parameters,
    ) -> Result<Target, CsiError> {
        let (mut record, index) = (reservation.record.clone(), reservation.index);
        let table = MountTable::read(&record).await?;
        let was_live = table.is_live(&record, &record.publications[index]);
        let live_user = record.publications.iter().find(|one| table.is_live(&record, one)).map(|one| one.pod.clone());
        if record.epoch != parameters.epoch {
            // Another node may have written to the volume since, which a file system that is still mounted would undo.
            if let Some(pod) = live_user {
                return Err(CsiError::StaleMount(pod));
            }
            self.reset(&mut record, plugin).await?;
            record.epoch = parameters.epoch;
        }
        let stages = !record.id.is_inline && plugin.supports(NodeFeature::StageUnstageVolume);
        let (staging, target) = (record.staging_path(), record.target_path(&record.publications[index]));
        if stages && live_user.is_none() {
            record.is_stage_tentative |= !record.is_staged;
            record.is_staged = true;
            self.records.save(&record).await?;
            let data = json!({"driverName": record.id.driver, "volumeHandle": record.id.handle});
            prepare_directory(&staging, &staging, data).await?;
            let (volume_id, staging_target_path) = (record.id.handle.clone(), text(&staging));
            let request = NodeStageVolumeRequest { volume_id, staging_target_path, ..parameters.stage };
            if let Err(status) = plugin.client().node_stage_volume(request).await {
                if is_final(&status) {
                    self.cancel_stage(record).await;
                }
                return Err(plugin.failed("NodeStageVolume")(status));
            }
            record.is_stage_tentative = false;
            self.records.remember(&record);
        }
        if !was_live {
            let publication = &mut record.publications[index];
            publication.is_tentative |= publication.state == State::Reserved;
            publication.state = State::Attempted;
            self.records.save(&record).await?;
            // The driver creates the target itself.
            prepare_directory(target.parent().unwrap_or(&target), &target, volume_data(&record, index, node)).await?;
        }
        let request = NodePublishVolumeRequest {
            volume_id: record.id.handle.clone(),
            staging_target_path: if stages { text(&staging) } else { String::new() },
            target_path: text(&target),
            ..parameters.publish
        };
        if let Err(status) = plugin.client().node_publish_volume(request).await {
            if is_final(&status) {
                self.cancel_publication(record, index).await;
            }
            return Err(plugin.failed("NodePublishVolume")(status));
        }
        record.publications[index].is_tentative = false;
        self.records.remember(&record);
        if was_live {
            return Ok(Target::Provided);
        }

        let is_mount = MountTable::read(&record).await?.contains(&target);
        let (was_mount, driver) = (record.publications[index].is_mount, plugin.name.clone());
        let (fs_group, trusts_root) = (parameters.fs_group, parameters.trusts_root);
        let found = spawn_blocking(move || {
            if !is_mount && (was_mount || !target.is_dir()) {
                return Err(CsiError::NothingMounted { driver, path: target });
            }
            if let Some(group) = fs_group {
                ownership::apply(&target, group, trusts_root).map_err(CsiError::io("apply fsGroup to", &target))?;
            }
            Ok(if is_mount || has_content(&target) { Target::Provided } else { Target::EmptyDirectory })
        })
        .await??;
        let publication = &mut record.publications[index];
        publication.state = State::Published;
        publication.is_mount = is_mount;
        publication.is_confirmed = true;
        self.records.save(&record).await?;
        Ok(found)
    }

    /// After a final error there is nothing to unstage, unless an earlier call succeeded or left a mount.
    async fn cancel_stage(&self, mut record: Record) {
        if record.is_stage_tentative && remove_staging_directory(&record).await.is_ok() {
            record.is_staged = false;
            self.records.save_undone(&record).await;
        }
    }

    /// The same for a publication.
    async fn cancel_publication(&self, mut record: Record, index: usize) {
        let publication = &record.publications[index];
        if publication.is_tentative && remove_target_directory(&record, publication).await.is_ok() {
            record.publications[index].state = State::Reserved;
            self.records.save_undone(&record).await;
        }
    }

    /// Grows the file system of a Pod's volume. The mounter adds the handle and the paths to the request.
    pub async fn expand(
        &self,
        pod: &str,
        name: &str,
        plugin: &Plugin,
        request: NodeExpandVolumeRequest,
    ) -> Result<(), CsiError> {
        let (record, publication) = self.records.find(pod, name).ok_or(CsiError::NotCsi)?;
        let _lock = self.lock(&record.id).await;
        let target = record.target_path(&publication);
        if !self.is_ready(pod, name).await? {
            return Err(CsiError::NothingMounted { driver: plugin.name.clone(), path: target });
        }
        let request = NodeExpandVolumeRequest {
            volume_id: record.id.handle.clone(),
            volume_path: text(&target),
            staging_target_path: if record.is_staged { text(&record.staging_path()) } else { String::new() },
            ..request
        };
        plugin.client().node_expand_volume(request).await.map(drop).map_err(plugin.failed("NodeExpandVolume"))
    }

    /// Ends a Pod's use of a volume.
    pub async fn unpublish(&self, id: &VolumeId, pod: &str, plugins: &Plugins) -> Result<(), CsiError> {
        let _lock = self.lock(id).await;
        let Some(mut record) = self.records.get(id) else { return Ok(()) };
        for publication in record.publications.iter().filter(|one| one.pod == pod && one.state != State::Reserved) {
            let plugin = plugins.get(&id.driver)?;
            unpublish(&record, publication, &plugin).await?;
        }
        record.publications.retain(|publication| publication.pod != pod);
        record.update_fence();
        self.records.save_undone(&record).await;
        Ok(())
    }

    /// Locks the volumes that have no Pod and no operation in progress.
    pub(crate) fn lock_unused(&self) -> Vec<VolumeLock> {
        let records = self.records.lock();
        let unused = records.values().filter(|record| record.publications.is_empty());
        let try_lock =
            |id: &VolumeId| Some(VolumeLock { id: id.clone(), _guard: self.mutex(id).try_lock_owned().ok()? });
        unused.filter_map(|record| try_lock(&record.id)).collect()
    }

    /// Unstages a volume from [`Self::lock_unused`] and removes its record.
    pub(crate) async fn forget(&self, lock: VolumeLock, plugins: &Plugins) -> Result<(), CsiError> {
        if let Some(record) = self.records.get(&lock.id).filter(|record| record.is_staged) {
            let plugin = plugins.get(&lock.id.driver)?;
            unstage(&record, &plugin).await?;
        }
        self.records.remove(&lock.id).await
    }

    /// Unpublishes and unstages a volume that no container uses. Its Pods mount it again when they start.
    pub async fn release(&self, id: &VolumeId, plugins: &Plugins) -> Result<(), CsiError> {
        let _lock = self.lock(id).await;
        let Some(mut record) = self.records.get(id) else { return Ok(()) };
        self.reset(&mut record, &*plugins.get(&id.driver)?).await?;
        self.records.save_undone(&record).await;
        Ok(())
    }

    /// Undoes all that the driver was asked to do. No container may be using the volume.
    async fn reset(&self, record: &mut Record, plugin: &Plugin) -> Result<(), CsiError> {
        for publication in record.publications.iter().filter(|one| one.state != State::Reserved) {
            unpublish(record, publication, plugin).await?;
        }
        if record.is_staged {
            unstage(record, plugin).await?;
        }
        record.publications.iter_mut().for_each(|publication| publication.state = State::Reserved);
        record.is_staged = false;
        Ok(())
    }

    async fn lock(&self, id: &VolumeId) -> VolumeLock {
        VolumeLock { id: id.clone(), _guard: self.mutex(id).lock_owned().await }
    }

    fn mutex(&self, id: &VolumeId) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.locks.lock().unwrap_or_else(PoisonError::into_inner);
        locks.retain(|_, lock| lock.strong_count() > 0);
        let mutex = locks.get(id).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(id.clone(), Arc::downgrade(&mutex));
        mutex
    }
}

async fn unpublish(record: &Record, publication: &Publication, plugin: &Plugin) -> Result<(), CsiError> {
    let target = record.target_path(publication);
    let request = NodeUnpublishVolumeRequest { volume_id: record.id.handle.clone(), target_path: text(&target) };
    plugin.client().node_unpublish_volume(request).await.map_err(plugin.failed("NodeUnpublishVolume"))?;
    remove_target_directory(record, publication).await
}

async fn remove_target_directory(record: &Record, publication: &Publication) -> Result<(), CsiError> {
    remove_directories(record, record.target_path(publication), record.kubelet_dir.join("pods")).await
}

async fn unstage(record: &Record, plugin: &Plugin) -> Result<(), CsiError> {
    let staging = record.staging_path();
    let request = NodeUnstageVolumeRequest { volume_id: record.id.handle.clone(), staging_target_path: text(&staging) };
    plugin.client().node_unstage_volume(request).await.map_err(plugin.failed("NodeUnstageVolume"))?;
    remove_staging_directory(record).await
}

async fn remove_staging_directory(record: &Record) -> Result<(), CsiError> {
    let staging = record.staging_path();
    let driver_directory = staging.ancestors().nth(2).unwrap_or(&staging).to_owned();
    remove_directories(record, staging, driver_directory).await
}

/// Removes a former mount point, and its empty ancestors below `top`. Fails while it is mounted.
#[expect(clippy::disallowed_methods, reason = "a link and a file in the kubelet directory")]
async fn remove_directories(record: &Record, mount_point: PathBuf, top: PathBuf) -> Result<(), CsiError> {
    if MountTable::read(record).await?.has_mount_below(&mount_point) {
        return Err(CsiError::StillMounted { driver: record.id.driver.clone(), path: mount_point });
    }
    let remove = move || {
        let removed =
            if mount_point.is_symlink() { fs::remove_file(&mount_point) } else { fs::remove_dir(&mount_point) };
        if let Some(error) = removed.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
            tracing::warn!(%error, path = %mount_point.display(), "leaving what a CSI driver did not remove");
        }
        drop(fs::remove_file(mount_point.with_file_name(VOLUME_DATA)));
        // Fails where another volume is still in the directory.
        mount_point.ancestors().skip(1).take_while(|path| *path != top).for_each(|path| drop(fs::remove_dir(path)));
    };
    Ok(spawn_blocking(remove).await?)
}

/// Creates `directory`, and writes `data` next to the mount point.
#[expect(clippy::disallowed_methods, reason = "a file in the kubelet directory")]
async fn prepare_directory(directory: &Path, mount_point: &Path, data: Value) -> Result<(), CsiError> {
    let (directory, file) = (directory.to_owned(), mount_point.with_file_name(VOLUME_DATA));
    spawn_blocking(move || {
        match fs::DirBuilder::new().recursive(true).mode(0o750).create(&directory) {
            // It is a mount that has failed, which the driver may repair.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            other => other.map_err(CsiError::io("create", &directory))?,
        }
        fs::write(&file, data.to_string()).map_err(CsiError::io("write", &file))
    })
    .await?
}

fn volume_data(record: &Record, index: usize, node: &str) -> Value {
    let VolumeId { driver, handle, is_inline } = &record.id;
    json!({
        "specVolID": record.publications[index].directory,
        "volumeHandle": handle,
        "driverName": driver,
        "nodeName": node,
        "attachmentID": attachment_name(driver, handle, node),
        "volumeLifecycleMode": if *is_inline { "Ephemeral" } else { "Persistent" },
    })
}

/// Whether a driver that mounts nothing has put files, or a link to a directory, at the target.
fn has_content(target: &Path) -> bool {
    fs::read_dir(target).is_ok_and(|mut entries| target.is_symlink() || entries.next().is_some())
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// The mount points below a record's kubelet directory. Reading them cannot hang on a dead file server.
struct MountTable(BTreeSet<PathBuf>);

impl MountTable {
    async fn read(record: &Record) -> Result<Self, CsiError> {
        let root = record.kubelet_dir.clone();
        spawn_blocking(move || {
            let real = root.canonicalize().unwrap_or_else(|_| root.clone());
            let mounts = trellis_sandbox::mounts::all()?;
            let below = mounts.iter().filter_map(|mount| mount.mount_point.strip_prefix(&real).ok());
            Ok(Self(below.map(|inside| root.join(inside)).collect()))
        })
        .await?
    }

    fn contains(&self, path: &Path) -> bool {
        self.0.contains(path)
    }

    fn has_mount_below(&self, path: &Path) -> bool {
        self.0.iter().any(|mount_point| mount_point.starts_with(path))
    }

    fn is_live(&self, record: &Record, publication: &Publication) -> bool {
        let is_there = match publication.is_mount {
            true => self.contains(&record.target_path(publication)),
            false => publication.is_confirmed,
        };
        publication.state == State::Published && is_there
    }
}
