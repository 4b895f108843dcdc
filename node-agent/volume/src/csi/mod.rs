//! Volumes of CSI drivers. [`trellis_model::storage::csi`] describes how a node gets permission to use one.
//!
//! | Module | Role |
//! |---|---|
//! | `registration` | Finds node plugins in `plugins_registry` |
//! | `source` | Reads from the API what a driver is told about a volume |
//! | `mounter` | Stages, publishes, unpublishes and unstages |
//! | `loan` | Mounts a volume for a transfer |
//! | `record` | What was asked of the drivers, on disk, and the kubelet's directory layout |
//! | `report` | The CSINode, and the Node's topology labels and `volumesInUse` |
//! | `maintenance` | Expansion and periodic republishing |
//! | `shutdown` | Unmounts the volumes while the machine shuts down |
//!
//! Unlike a local volume, a CSI volume has no link in the Pod's directory. After a reboot it would lead to an empty one.

mod error;
mod loan;
mod maintenance;
mod mounter;
mod plugin;
mod record;
mod registration;
mod report;
mod shutdown;
mod source;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Volume};
use tokio::sync::Notify;
use tokio::time::Instant;
use trellis_model::note::Note;
use trellis_proto::client::Connection;

pub use self::error::CsiError;
use self::loan::Loans;
pub(crate) use self::loan::{Access, Lent};
use self::mounter::{Mounter, Target};
use self::plugin::Plugins;
pub use self::record::detach_all;
pub use self::shutdown::Shutdown;
use self::source::Source;
use crate::kubelet::locked;

/// How long one attempt waits for a driver or an attachment before the Pod gets an Event.
const WAIT_LIMIT: Duration = Duration::from_secs(10);
const FIRST_POLL: Duration = Duration::from_millis(100);
const LONGEST_POLL: Duration = Duration::from_secs(1);
/// While there are volumes, failed unstaging is retried and the Node is checked this often.
const RESYNC_PERIOD: Duration = Duration::from_secs(10);

/// The CSI drivers and volumes of this node.
#[derive(Debug)]
pub struct Csi {
    conn: Connection,
    node: String,
    kubelet_dir: PathBuf,
    plugins: Plugins,
    mounter: Mounter,
    loans: Loans,
    /// Held from reading the volumes in use until the Node shows them.
    reporting: tokio::sync::Mutex<()>,
    /// A volume may have lost its last Pod.
    released: Notify,
}

impl Csi {
    /// Loads the records of the previous run.
    pub fn new(conn: Connection, node: &str, data_dir: &Path, kubelet_dir: &Path) -> Arc<Self> {
        Arc::new(Self {
            conn,
            node: node.to_owned(),
            kubelet_dir: kubelet_dir.to_owned(),
            plugins: Plugins::default(),
            mounter: Mounter::open(data_dir, kubelet_dir),
            loans: Loans::default(),
            reporting: tokio::sync::Mutex::default(),
            released: Notify::new(),
        })
    }

    /// Registers plugins, unstages unused volumes and keeps `volumesInUse` current. Never returns.
    pub async fn run(self: Arc<Self>) {
        tokio::join!(registration::run(&self), self.release_unused());
    }

    /// Reports the volumes in use even if there are none, because a restored Node may list some.
    pub fn report_again(&self) {
        self.released.notify_one();
    }

    /// The names of the Pod's volumes that are known to be CSI volumes, whether or not they are mounted.
    pub fn volumes_of(&self, pod_uid: &str) -> BTreeSet<String> {
        self.mounter.records.volumes_of(pod_uid)
    }

    /// Where the Pod's published volumes are, by name.
    pub fn paths(&self, pod_uid: &str) -> BTreeMap<String, PathBuf> {
        self.mounter.records.paths(pod_uid)
    }

    /// The uids of all Pods that have a volume to unpublish.
    pub fn pods(&self) -> BTreeSet<String> {
        let mut uids = self.mounter.records.pods();
        for loan in locked(&self.loans).values() {
            uids.remove(&loan.uid);
        }
        uids
    }

    /// Makes sure that a volume is mounted. If it is, neither the driver nor the control plane is asked.
    /// Stops waiting for them once `is_wanted` is false. Returns a warning for the Pod, if there is one.
    pub async fn mount(
        &self,
        pod: &Pod,
        volume: &Volume,
        is_wanted: impl Fn() -> bool,
    ) -> Result<Option<Note>, CsiError> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        if self.mounter.is_ready(uid, &volume.name).await? {
            self.check_restore(uid, &volume.name).await?;
            return Ok(None);
        }
        let (deadline, mut pause) = (Instant::now() + WAIT_LIMIT, FIRST_POLL);
        loop {
            match self.publish(pod, volume).await {
                Err(error) if error.is_waiting() && Instant::now() < deadline && is_wanted() => {}
                Err(error) => return Err(error),
                Ok((source, target)) => {
                    self.check_restore(uid, &volume.name).await?;
                    // Some drivers can grow a volume only while it is idle. A failure is retried and reported later.
                    if let Err(error) = self.expand_if_pending(pod, &volume.name, &source).await {
                        tracing::debug!(%error, volume = volume.name, "cannot expand a volume before its first use");
                    }
                    return Ok((target == Target::EmptyDirectory).then(|| not_mounted(&source.id.driver, &volume.name)));
                }
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LONGEST_POLL);
        }
    }

    async fn publish(&self, pod: &Pod, volume: &Volume) -> Result<(Source, Target), CsiError> {
        let source = Source::read(&self.conn, pod, volume).await?;
        source.refuse_without_data()?;
        let plugin = self.plugins.get(&source.id.driver)?;
        // Reporting a volume that is another node's would keep that node from giving it to a third.
        source.permission(&self.conn, &self.node).await?;
        let reservation = self.mounter.reserve(&source.id, source.publication(pod, volume), source.is_once_pod()).await;
        if matches!(reservation, Err(CsiError::InUse)) {
            self.recall(&source.id);
        }
        let reservation = reservation?;
        let published = async {
            self.report_usage().await?;
            let current = Source::read(&self.conn, pod, volume).await?;
            if current.id != source.id {
                return Err(CsiError::Replaced);
            }
            current.refuse_without_data()?;
            let permission = current.permission(&self.conn, &self.node).await?;
            let parameters = current.parameters(&self.conn, pod, &plugin, permission).await?;
            let target = self.mounter.publish(&reservation, &plugin, &self.node, parameters).await?;
            Ok((current, target))
        };
        let published = published.await;
        drop(reservation);
        self.released.notify_one();
        published
    }

    /// Unpublishes all volumes of a Pod whose containers are gone. They are unstaged in the background.
    pub async fn unmount_all(&self, pod_uid: &str) -> Result<(), CsiError> {
        let mut outcome = Ok(());
        for id in self.mounter.records.used_by(pod_uid) {
            self.recall_shared_mount(&id);
            outcome = outcome.and(self.mounter.unpublish(&id, pod_uid, &self.plugins).await);
            self.released.notify_one();
        }
        outcome
    }

    async fn release_unused(self: &Arc<Self>) {
        loop {
            for lock in self.mounter.lock_unused() {
                let csi = Arc::clone(self);
                // A driver that hangs must not hold up the volumes of others.
                tokio::spawn(async move {
                    match csi.mounter.forget(lock, &csi.plugins).await {
                        Ok(()) => csi.released.notify_one(),
                        Err(error) => tracing::warn!(%error, "cannot unstage a CSI volume; will retry"),
                    }
                });
            }
            let reported = self.report_usage().await;
            if let Err(error) = &reported {
                tracing::debug!(%error, "cannot report the volumes in use; will retry");
            }
            let pause = if reported.is_err() { LONGEST_POLL } else { RESYNC_PERIOD };
            let is_idle = reported.is_ok() && self.mounter.records.is_empty();
            tokio::select! {
                () = self.released.notified() => {}
                () = tokio::time::sleep(pause), if !is_idle => {}
            }
        }
    }
}

fn not_mounted(driver: &str, volume: &str) -> Note {
    let message = format!(
        "CSI driver {driver} published volume {volume:?} as an empty directory without a mount, so its data stays on \
         this node's disk; check that the driver's Pod mounts the kubelet directory with mountPropagation: Bidirectional"
    );
    Note { warning: true, reason: "VolumeNotMounted", message, container: None }
}
