//! What the agent has asked of CSI drivers: one file per volume in `<data dir>/csi`.
//!
//! A record is synced before the call that it announces, so every mount can be undone after a crash, without the
//! control plane. It holds no Secret.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use trellis_model::storage::csi;
use trellis_proto::csi::digest;
use trellis_proto::file;
use trellis_sandbox::{SandboxError, mounts};

use super::CsiError;

const DIRECTORY: &str = "csi";
const VERSION: u32 = 1;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct VolumeId {
    pub driver: String,
    pub handle: String,
    /// Defined in a Pod. Such a volume is neither attached nor staged.
    pub is_inline: bool,
}

impl VolumeId {
    pub(crate) fn unique_name(&self) -> String {
        csi::unique_name(&self.driver, &self.handle)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum State {
    /// The driver knows nothing of it.
    #[default]
    Reserved,
    /// The driver may have published it.
    Attempted,
    Published,
}

/// One Pod's use of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Publication {
    /// The Pod's uid.
    pub pod: String,
    /// The volume's name in the Pod.
    pub name: String,
    /// The name of the PersistentVolume, or of an inline volume.
    pub directory: String,
    /// The Pod's `fence-after`.
    pub fence_seconds: Option<u32>,
    pub state: State,
    /// The driver has mounted something there. A few drivers only write files.
    pub is_mount: bool,
    /// This process has seen it published, so the machine has not rebooted since.
    #[serde(skip)]
    pub is_confirmed: bool,
    /// This process has made all attempts to publish it, and none has succeeded.
    #[serde(skip)]
    pub is_tentative: bool,
}

impl Publication {
    pub fn is(&self, pod: &str, name: &str) -> bool {
        self.pod == pod && self.name == name
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    version: u32,
    pub id: VolumeId,
    pub kubelet_dir: PathBuf,
    /// Identifies the assignment and the VolumeAttachment under which it was mounted.
    pub epoch: String,
    /// The driver may have staged it.
    pub is_staged: bool,
    /// This process has made all attempts to stage it, and none has succeeded.
    #[serde(skip)]
    pub is_stage_tentative: bool,
    /// The longest `fence-after` of its current or last Pods, if all have one.
    pub fence_seconds: Option<u32>,
    pub publications: Vec<Publication>,
}

impl Record {
    pub fn new(id: &VolumeId, kubelet_dir: &Path) -> Self {
        Self {
            version: VERSION,
            id: id.clone(),
            kubelet_dir: kubelet_dir.to_owned(),
            epoch: String::new(),
            is_staged: false,
            is_stage_tentative: false,
            fence_seconds: None,
            publications: Vec::new(),
        }
    }

    pub(crate) fn staging_path(&self) -> PathBuf {
        let driver = self.kubelet_dir.join("plugins/kubernetes.io/csi").join(&self.id.driver);
        driver.join(digest(&[&self.id.handle])).join("globalmount")
    }

    pub(crate) fn target_path(&self, publication: &Publication) -> PathBuf {
        let volumes = self.kubelet_dir.join("pods").join(&publication.pod).join("volumes/kubernetes.io~csi");
        volumes.join(&publication.directory).join("mount")
    }

    /// Whether anything may be mounted.
    pub fn is_active(&self) -> bool {
        self.is_staged || self.publications.iter().any(|publication| publication.state != State::Reserved)
    }

    pub(crate) fn update_fence(&mut self) {
        if !self.publications.is_empty() {
            let all: Option<Vec<u32>> = self.publications.iter().map(|one| one.fence_seconds).collect();
            self.fence_seconds = all.and_then(|all| all.into_iter().max());
        }
    }
}

/// All records. The writer of one must hold its volume's lock.
#[derive(Debug)]
pub(super) struct Records {
    directory: PathBuf,
    all: Mutex<BTreeMap<VolumeId, Record>>,
    /// A record could not be read, so a volume that is not listed here may be mounted.
    pub is_incomplete: bool,
}

impl Records {
    pub fn load(data_dir: &Path) -> Self {
        let directory = data_dir.join(DIRECTORY);
        let listed = fs::read_dir(&directory);
        let mut is_incomplete = listed.as_ref().is_err_and(|error| error.kind() != std::io::ErrorKind::NotFound);
        let paths = listed.into_iter().flatten().flatten().map(|entry| entry.path());
        let mut all = BTreeMap::new();
        for path in paths.filter(|path| path.extension().is_some_and(|extension| extension == "json")) {
            match file::read::<Record>(&path, VERSION) {
                Ok(record) => all.extend(record.map(|record| (record.id.clone(), record))),
                Err(error) => {
                    tracing::error!(%error, "cannot read the record of a CSI volume; this node releases no volume");
                    is_incomplete = true;
                }
            }
        }
        Self { directory, all: Mutex::new(all), is_incomplete }
    }

    pub fn lock(&self) -> MutexGuard<'_, BTreeMap<VolumeId, Record>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn get(&self, id: &VolumeId) -> Option<Record> {
        self.lock().get(id).cloned()
    }

    pub fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// The record that has one volume of a Pod, and its publication.
    pub fn find(&self, pod: &str, name: &str) -> Option<(Record, Publication)> {
        self.lock().values().find_map(|record| {
            let publication = record.publications.iter().find(|publication| publication.is(pod, name))?;
            Some((record.clone(), publication.clone()))
        })
    }

    pub fn pods(&self) -> BTreeSet<String> {
        self.lock().values().flat_map(|record| &record.publications).map(|one| one.pod.clone()).collect()
    }

    pub(crate) fn used_by(&self, pod: &str) -> BTreeSet<VolumeId> {
        self.collect(pod, |record, _| Some(record.id.clone()))
    }

    pub fn volumes_of(&self, pod: &str) -> BTreeSet<String> {
        self.collect(pod, |_, publication| Some(publication.name.clone()))
    }

    pub fn paths(&self, pod: &str) -> BTreeMap<String, PathBuf> {
        self.collect(pod, |record, one| {
            (one.state == State::Published).then(|| (one.name.clone(), record.target_path(one)))
        })
    }

    fn collect<T, C: FromIterator<T>>(&self, pod: &str, map: impl Fn(&Record, &Publication) -> Option<T>) -> C {
        let all = self.lock();
        let pairs = all.values().flat_map(|record| record.publications.iter().map(move |one| (record, one)));
        pairs.filter(|(_, one)| one.pod == pod).filter_map(|(record, one)| map(record, one)).collect()
    }

    pub async fn save(&self, record: &Record) -> Result<(), CsiError> {
        if self.get(&record.id).as_ref() == Some(record) {
            return Ok(());
        }
        let (directory, path, copy) = (self.directory.clone(), self.path(&record.id), record.clone());
        let write = move || -> Result<(), CsiError> {
            if !directory.exists() {
                fs::create_dir_all(&directory).map_err(CsiError::io("create", &directory))?;
                let parent = directory.parent().unwrap_or(&directory);
                fs::File::open(parent).and_then(|parent| parent.sync_all()).map_err(CsiError::io("sync", parent))?;
            }
            Ok(file::write(&path, &copy)?)
        };
        tokio::task::spawn_blocking(write).await??;
        self.lock().insert(record.id.clone(), record.clone());
        Ok(())
    }

    /// Saves what has been undone. That must work on a full disk, where the old record only repeats a call.
    pub(crate) async fn save_undone(&self, record: &Record) {
        if let Err(error) = self.save(record).await {
            tracing::warn!(%error, "cannot update the record of a CSI volume");
            self.remember(record);
        }
    }

    /// Updates a record in memory only.
    pub fn remember(&self, record: &Record) {
        self.lock().insert(record.id.clone(), record.clone());
    }

    #[expect(clippy::disallowed_methods, reason = "the agent's own record")]
    pub async fn remove(&self, id: &VolumeId) -> Result<(), CsiError> {
        let path = self.path(id);
        match tokio::fs::remove_file(&path).await {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(CsiError::io("remove", &path)(error)),
            _ => {
                self.lock().remove(id);
                Ok(())
            }
        }
    }

    fn path(&self, id: &VolumeId) -> PathBuf {
        let kind = if id.is_inline { "inline" } else { "persistent" };
        self.directory.join(format!("{}.json", digest(&[kind, &id.unique_name()])))
    }
}

/// Unmounts every volume without its driver, when the node leaves the cluster. Deletes nothing.
pub fn detach_all(data_dir: &Path) -> Result<(), SandboxError> {
    let records = std::mem::take(&mut *Records::load(data_dir).lock());
    for mut record in records.into_values() {
        let Ok(real) = record.kubelet_dir.canonicalize() else { continue };
        record.kubelet_dir = real;
        for publication in &record.publications {
            mounts::detach_below(&record.target_path(publication))?;
        }
        mounts::detach_below(&record.staging_path())?;
    }
    Ok(())
}
