//! Mounts a volume for backups, restores, exports and imports, with or without a Pod.
//!
//! A loan is published like a Pod of its own, so it needs the same permission and keeps the volume in use. One that a
//! crash leaves behind is removed like any Pod that the node no longer has.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use trellis_client::node::objects;
use trellis_model::backup::{awaits_restore, restore_of};
use trellis_proto::api::CheckDiskRequest;
use trellis_proto::api::restores_client::RestoresClient;
use trellis_proto::patience::stretched;

use super::mounter::{Reservation, Target};
use super::record::{Publication, State, VolumeId};
use super::source::Source;
use super::{Csi, CsiError, LONGEST_POLL};
use crate::kubelet::locked;
use crate::persistent::MountError;
use crate::store::Disk;

/// The name of a loan's publication. No volume of a Pod can have it.
pub(super) const NAME: &str = "trellis.dev/transfer";
/// The steps of one operation follow each other within this time, and share a mount.
const LINGER: Duration = Duration::from_secs(3);
const CHECK_PERIOD: Duration = Duration::from_millis(250);

/// What a transfer does to a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

pub(super) type Loans = Mutex<BTreeMap<VolumeId, Arc<Loan>>>;

#[derive(Debug)]
pub(super) struct Loan {
    /// Stands for a Pod's uid.
    pub uid: String,
    id: VolumeId,
    /// The name of the PersistentVolume.
    volume: String,
    /// It uses a Pod's mount, which cannot be unpublished meanwhile.
    shares_mount: AtomicBool,
    /// A Pod is waiting for the loan to end.
    recalled: watch::Sender<bool>,
}

/// A mounted volume. It is unmounted soon after the last of these is dropped.
#[derive(Debug)]
pub(crate) struct Lent {
    pub disk: Disk,
    loan: Arc<Loan>,
    csi: Arc<Csi>,
}

impl Lent {
    /// The uids of the Pods that may have the volume mounted.
    pub fn pods(&self) -> Vec<String> {
        let publications =
            self.csi.mounter.records.get(&self.loan.id).into_iter().flat_map(|record| record.publications);
        let mut uids: Vec<String> =
            publications.filter(|one| one.name != NAME && one.state != State::Reserved).map(|one| one.pod).collect();
        uids.sort();
        uids.dedup();
        uids
    }

    /// Completes when a Pod is waiting for the volume. Does not keep it mounted.
    pub fn recalled(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut changes = self.loan.recalled.subscribe();
        async move {
            let has_ended = changes.wait_for(|is_recalled| *is_recalled).await.is_err();
            if has_ended {
                std::future::pending::<()>().await;
            }
        }
    }
}

impl Csi {
    /// Mounts the PersistentVolume `name`, without waiting for its attachment.
    pub(crate) async fn lend(self: &Arc<Self>, name: &str, access: Access) -> Result<Lent, CsiError> {
        let source = self.read_for_transfer(name).await?;
        source.permission(&self.conn, &self.node).await?;
        let loan = self.loan_of(&source.id, name);
        // Whoever only reads is as harmless on a lost node as a Pod that has stopped, and so delays no failover.
        let fence_seconds = (access == Access::Read).then_some(0);
        let publication = Publication {
            pod: loan.uid.clone(),
            name: NAME.to_owned(),
            directory: name.to_owned(),
            fence_seconds,
            ..Publication::default()
        };
        let reservation = self.mounter.reserve(&source.id, publication, false).await?;
        self.report_usage().await?;
        let current = self.read_for_transfer(name).await?;
        if current.id != source.id {
            return Err(CsiError::Replaced);
        }
        let path = self.publish_loan(&loan, &current, &reservation).await?;
        drop(reservation);
        let restore = current.volume().and_then(restore_of).map(str::to_owned);
        let key = source.id.unique_name();
        let open = move || -> Result<Disk, MountError> {
            let disk = Disk::open(&path, &key)?;
            disk.settle(restore.as_deref())?;
            Ok(disk)
        };
        Ok(Lent { disk: spawn_blocking(open).await??, loan, csi: Arc::clone(self) })
    }

    async fn read_for_transfer(&self, name: &str) -> Result<Source, CsiError> {
        let volume = objects::<PersistentVolume>(&self.conn, "").get(name).await?;
        Source::of_transfer(&self.conn, volume).await
    }

    async fn publish_loan(
        &self,
        loan: &Loan,
        source: &Source,
        reservation: &Reservation<'_>,
    ) -> Result<PathBuf, CsiError> {
        let plugin = self.plugins.get(&source.id.driver)?;
        let permission = source.permission(&self.conn, &self.node).await?;
        // The driver may refuse a second publication, or one without a ServiceAccount token.
        if (source.is_once_pod() || source.needs_tokens())
            && let Some(path) = reservation.mount_of_pod(&permission.epoch).await?
        {
            loan.shares_mount.store(true, Ordering::Relaxed);
            return Ok(path);
        }
        let mut pod = Pod::default();
        pod.metadata.name = Some("trellis-transfer".to_owned());
        pod.metadata.namespace =
            source.volume().and_then(|volume| volume.spec.as_ref()?.claim_ref.as_ref()?.namespace.clone());
        pod.metadata.uid = Some(loan.uid.clone());
        let parameters = source.parameters(&self.conn, &pod, &plugin, permission).await?;
        let path = reservation.target_path();
        let target = self.mounter.publish(reservation, &plugin, &self.node, parameters).await?;
        // It would be saved as an empty volume, or take restored data to this node's own disk.
        if target == Target::EmptyDirectory || !self.mounter.is_mount(&loan.uid, NAME) {
            return Err(CsiError::NothingMounted { driver: source.id.driver.clone(), path });
        }
        Ok(path)
    }

    fn loan_of(self: &Arc<Self>, id: &VolumeId, volume: &str) -> Arc<Loan> {
        let mut loans = locked(&self.loans);
        let loan = loans.entry(id.clone()).or_insert_with(|| {
            tokio::spawn(Arc::clone(self).supervise(id.clone()));
            Arc::new(Loan {
                uid: uuid::Uuid::new_v4().to_string(),
                id: id.clone(),
                volume: volume.to_owned(),
                shares_mount: AtomicBool::new(false),
                recalled: watch::Sender::new(false),
            })
        });
        Arc::clone(loan)
    }

    /// Recalls a loan when a Pod needs the volume on another node, and ends it when it is no longer used.
    async fn supervise(self: Arc<Self>, id: VolumeId) {
        let Some(loan) = locked(&self.loans).get(&id).cloned() else { return };
        let mut used_at = Instant::now();
        loop {
            sleep(CHECK_PERIOD).await;
            let is_needed = *loan.recalled.borrow();
            let is_needed = is_needed || self.is_needed_elsewhere(&loan.volume).await;
            let mut loans = locked(&self.loans);
            // This task and the map have one reference each.
            if Arc::strong_count(&loan) > 2 {
                used_at = Instant::now();
                loan.recalled.send_if_modified(|was| is_needed && !std::mem::replace(was, true));
            } else if is_needed || used_at.elapsed() >= stretched(LINGER) {
                loans.remove(&id);
                break;
            }
        }
        while let Err(error) = self.mounter.unpublish(&id, &loan.uid, &self.plugins).await {
            tracing::warn!(%error, volume = loan.volume, "cannot unmount a CSI volume after a transfer; will retry");
            sleep(LONGEST_POLL).await;
        }
        self.released.notify_one();
    }

    async fn is_needed_elsewhere(&self, volume: &str) -> bool {
        let request = &CheckDiskRequest { volume: volume.to_owned() };
        let call = |channel| async move { RestoresClient::new(channel).check_disk(request.clone()).await };
        self.conn.call_within(LONGEST_POLL, call).await.is_ok_and(|reply| reply.into_inner().is_needed_elsewhere)
    }

    /// Ends the reads that keep a Pod from mounting the volume.
    pub(super) fn recall(&self, id: &VolumeId) {
        if let Some(loan) = locked(&self.loans).get(id) {
            loan.recalled.send_replace(true);
        }
    }

    /// Ends the reads that keep a Pod from unmounting it.
    pub(super) fn recall_shared_mount(&self, id: &VolumeId) {
        let is_shared = locked(&self.loans).get(id).is_some_and(|loan| loan.shares_mount.load(Ordering::Relaxed));
        if is_shared {
            self.recall(id);
        }
    }

    /// Fails while a restore keeps a Pod's mounted volume closed. Completes what an interrupted one has left on it.
    pub(super) async fn check_restore(&self, pod_uid: &str, name: &str) -> Result<(), CsiError> {
        let found = self.mounter.records.find(pod_uid, name).filter(|(record, _)| !record.id.is_inline);
        let Some((record, publication)) = found else { return Ok(()) };
        let path = record.target_path(&publication);
        let inspect = move || {
            let disk = Disk::open(&path, &record.id.unique_name()).ok().filter(Disk::has_staging)?;
            let is_closed = disk.is_closed();
            Some((disk, is_closed))
        };
        let Some((disk, is_closed)) = spawn_blocking(inspect).await? else { return Ok(()) };
        let volume = match objects::<PersistentVolume>(&self.conn, "").get(&publication.directory).await {
            Ok(volume) => volume,
            Err(_) if is_closed => return Err(MountError::RestoreUnconfirmed.into()),
            Err(_) => return Ok(()),
        };
        if awaits_restore(&volume) {
            return Err(MountError::Held.into());
        }
        let settle = move || {
            let settled = disk.settle(restore_of(&volume));
            if disk.is_closed() {
                return Err(settled.err().map_or(MountError::Held, MountError::from));
            }
            Ok(())
        };
        Ok(spawn_blocking(settle).await??)
    }
}
