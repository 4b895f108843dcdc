//! Produces the parts of a backup, for a client or for a scheduled backup.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::PersistentVolume;
use tokio::sync::mpsc;
use trellis_apiserver::cluster_config::ClusterConfig;
use trellis_apiserver::keys::{self, KeyState};
use trellis_apiserver::ops::encode::key_of;
use trellis_apiserver::ops::{ApiError, Ops, now_millis};
use trellis_base::agents::Agents;
use trellis_model::{Resource, storage};
use trellis_proto::api::backup_part::Part;
use trellis_proto::api::backup_volume_end::State;
use trellis_proto::api::{BackupEnd, BackupHead, BackupVolume, BackupVolumeEnd, CreateBackupRequest, VolumeUsage};
use trellis_proto::export::ExportReport;
use trellis_proto::pki::{self, Key};
use trellis_proto::recovery::{self, Manifest};
use trellis_proto::tls::Credentials;
use trellis_proto::version;
use trellis_store::snapshot::Capture;
use trellis_store::{Store, Versioned};

use super::Requester;
use super::inventory::{self, Inventory};
use super::namespace::pause;
use super::volumes::GroupSender;
use crate::volumes::capture::Form;
use crate::volumes::{VolumeOps, restore};

const CHUNK_BYTES: usize = 256 * 1024;
const CONCURRENT_INSPECTIONS: usize = 8;
/// Below it, a backup must stay readable for release 0.9.
const PASSES_LEVEL: u32 = 10;

/// Why a backup's stream ended early.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    #[error("{}", inventory::explain_unavailable(.0))]
    VolumesUnavailable(Vec<(BackupVolume, BackupVolumeEnd)>),
    #[error("the backup's receiver has stopped")]
    ReceiverStopped,
    #[error("the backup's destination made no progress for {} s", .0.as_secs())]
    ReceiverStalled(Duration),
    #[error("volumes were restored while the backup read them; try again")]
    Restored,
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Snapshot(#[from] io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// What a member makes backups from.
#[derive(Clone)]
pub struct Source {
    pub ops: Ops,
    pub credentials: Arc<Credentials>,
    pub gossip_key: Key,
}

/// The objects of a backup, at one revision.
pub struct Snapshot {
    pub manifest: Manifest,
    pub capture: Capture,
    volumes: Vec<Arc<Versioned>>,
}

/// Passes what is written to a function, in pieces that fit a gRPC message.
pub struct Chunks<F>(pub F);

impl<F: FnMut(Bytes) -> io::Result<()>> Chunks<F> {
    pub fn send(self, capture: &Capture) -> io::Result<()> {
        let mut out = BufWriter::with_capacity(CHUNK_BYTES, self);
        capture.write_to(&mut out)?;
        out.flush()
    }
}

impl<F: FnMut(Bytes) -> io::Result<()>> Write for Chunks<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(CHUNK_BYTES);
        (self.0)(Bytes::copy_from_slice(&bytes[..length]))?;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Source {
    /// Captures the objects. This is the only step that another member could do instead if it fails.
    pub async fn snapshot(&self, request: CreateBackupRequest) -> Result<Snapshot, ApiError> {
        if request.stale && request.volumes {
            return Err(ApiError::BadRequest("a stale backup cannot include volumes".into()));
        }
        if !request.stale {
            self.ops.backend().read_barrier().await?;
        }
        let store = self.ops.store();
        let keys = KeyState::read(store)?;
        // A restore may end just after the capture, or begin just before it.
        refuse_if_half_restored(store, request)?;
        let capture = store.capture().without_history();
        refuse_if_half_restored(store, request)?;
        let kind = (Resource::PersistentVolume.group(), Resource::PersistentVolume.name());
        let volumes = store.list(kind, None, None, 0, Some(capture.revision()));
        let volumes = volumes.map_err(|error| ApiError::Internal(format!("cannot list the volumes: {error}")))?;
        let manifest = self.manifest(&capture, &keys)?;
        if KeyState::read(store)?.generation != keys.generation {
            return Err(ApiError::Unavailable { why: "a key rotation took a step; try again".into(), leader: None });
        }
        Ok(Snapshot { manifest, capture, volumes: volumes.items })
    }

    /// The CA from `cluster init`. It identifies the cluster across rotations.
    pub(super) fn first_ca(&self) -> String {
        let cas = KeyState::read(self.ops.store()).ok().and_then(|state| state.cas);
        cas.map_or_else(|| self.credentials.ca_pem().to_owned(), |cas| cas.first)
    }

    fn manifest(&self, capture: &Capture, state: &KeyState) -> Result<Manifest, ApiError> {
        let store = self.ops.store();
        let Some(config) = ClusterConfig::read(store) else {
            return Err(ApiError::Precondition("the cluster is not initialized yet".into()));
        };
        // A backup whose keys do not fit together must fail now, not when it is needed.
        let ca = keys::authority(&self.ops, self.credentials.ca_pem(), None)?;
        let sealer = self.ops.admission().sealer();
        let kek = state.encryption_keys.first().map_or_else(|| Some(sealer.key()), |id| sealer.find(*id));
        let why = "this member does not have the current encryption key yet; try again".into();
        let kek = kek.ok_or(ApiError::Unavailable { why, leader: None })?;
        let (gossip_key, _) = keys::gossip_keys(&self.ops, &self.gossip_key)?;
        // A CLI refuses a later release's backup, but one made before the level has risen must survive a rollback.
        let release = match store.feature_level() {
            level if level <= version::ROLLBACK_LEVEL => version::first_release(level),
            _ => env!("CARGO_PKG_VERSION").to_owned(),
        };
        Ok(Manifest {
            version: recovery::VERSION,
            release,
            cluster_name: config.cluster_name,
            unix_seconds: now_millis() / 1_000,
            revision: capture.revision(),
            objects: capture.objects() as u64,
            pod_cidrs: config.pod_cidrs,
            service_cidr: config.service_cidr,
            certificate_lifetime_seconds: ClusterConfig::certificate_lifetime(store).as_secs(),
            ca_certificate: ca.certificate_pem().to_owned(),
            ca_key_sealed: pki::base64(&ca.seal_key(&kek)),
            key_encryption_key: kek.to_hex().to_string(),
            gossip_key: gossip_key.to_hex().to_string(),
        })
    }

    /// Sends the whole backup at the receiver's pace. After an error the end marker is missing.
    pub async fn send(
        &self,
        snapshot: Snapshot,
        request: CreateBackupRequest,
        requester: Requester,
        out: mpsc::Sender<Part>,
    ) -> Result<ExportReport, BackupError> {
        let Snapshot { manifest, capture, volumes } = snapshot;
        let restores_before = restore::commits(self.ops.store());
        let volume_ops = VolumeOps::new(Agents::new(self.ops.clone(), self.credentials.clone()));
        let inventory = self.inventory(&volume_ops, &requester, volumes, request).await?;
        let unavailable = inventory.unavailable();
        if !unavailable.is_empty() && !request.skip_unavailable {
            return Err(BackupError::VolumesUnavailable(unavailable));
        }

        let manifest = serde_json::to_vec(&manifest)?.into();
        let expected_bytes = inventory.expected_bytes + self.ops.store().stats().object_bytes as u64;
        let passes = request.passes && request.volumes && self.ops.store().feature_level() >= PASSES_LEVEL;
        send(&out, Part::Head(BackupHead { manifest, expected_bytes, passes })).await?;
        let sender = out.clone();
        let send_chunk = move |data| sender.blocking_send(Part::Snapshot(data)).map_err(io::Error::other);
        let encoded = tokio::task::spawn_blocking(move || Chunks(send_chunk).send(&capture)).await;
        encoded??;

        for (id, end) in &inventory.left_out {
            send(&out, Part::Volume(id.clone())).await?;
            send(&out, Part::VolumeEnd(end.clone())).await?;
        }
        let mut report = ExportReport::default();
        let skip_unavailable = request.skip_unavailable;
        let form = if passes { Form::Passes } else { Form::Archives };
        let sender = GroupSender { source: self, volume_ops: &volume_ops, skip_unavailable, form, out: &out };
        for group in inventory.into_groups() {
            report.merge(sender.send(&group).await?);
            if restore::commits(self.ops.store()) != restores_before {
                return Err(BackupError::Restored);
            }
        }
        send(&out, Part::End(BackupEnd {})).await?;
        Ok(report)
    }

    async fn inventory(
        &self,
        volume_ops: &VolumeOps,
        requester: &Requester,
        stored: Vec<Arc<Versioned>>,
        request: CreateBackupRequest,
    ) -> Result<Inventory, BackupError> {
        let decode = move || {
            let volumes = stored.iter().map(|volume| serde_json::from_slice(&volume.object.json));
            volumes.collect::<Result<Vec<PersistentVolume>, _>>()
        };
        let volumes = tokio::task::spawn_blocking(decode).await??;
        let store = self.ops.store();
        let mut inventory = Inventory::default();
        let mut inspections = Vec::new();
        for volume in volumes {
            match inventory::exclusion(&volume, request.volumes, store.feature_level())
                .or_else(|| inventory::opt_out(store, &volume))
            {
                Some(end) => inventory.left_out.push((inventory::identify(&volume), end)),
                None => inspections.push(self.inspect(volume_ops, requester, volume)),
            }
        }
        let mut inspected: Vec<_> = futures::stream::iter(inspections).buffered(CONCURRENT_INSPECTIONS).collect().await;
        if let Some(room_bytes) = request.room_bytes {
            let for_volumes = room_bytes.saturating_sub(store.stats().object_bytes as u64);
            inventory::fit(inspected.iter_mut().map(|(_, usage)| usage), for_volumes);
        }
        for (volume, usage) in inspected {
            inventory.add(&volume, inventory::group_name(store, &volume), usage);
        }
        Ok(inventory)
    }

    async fn inspect(
        &self,
        volume_ops: &VolumeOps,
        requester: &Requester,
        volume: PersistentVolume,
    ) -> (PersistentVolume, Result<VolumeUsage, BackupVolumeEnd>) {
        let name = volume.metadata.name.clone().unwrap_or_default();
        let admitted = async {
            requester.admit(volume_ops, &name).await?;
            volume_ops.inspect(&name).await
        };
        let usage = match admitted.await {
            _ if self.was_deleted(&name) => Err(inventory::end(State::Deleted, "")),
            usage => usage.map_err(|cause| inventory::end(State::Unavailable, cause.to_string())),
        };
        (volume, usage)
    }

    /// A claim may be deleted while the backup runs, which is no failure.
    pub(super) fn was_deleted(&self, name: &str) -> bool {
        let Some(stored) = self.ops.store().get(&key_of(Resource::PersistentVolume, "", name)) else { return true };
        serde_json::from_slice(&stored.object.json).is_ok_and(|volume| storage::awaits_deletion(&volume))
    }
}

/// A stale backup is the last resort without a quorum, when no restore can be finished or cancelled.
pub(super) fn refuse_if_half_restored(store: &Store, request: CreateBackupRequest) -> Result<(), ApiError> {
    if request.stale {
        return Ok(());
    }
    let with_newer_data = if request.volumes { restore::namespace_awaiting_swap(store)? } else { None };
    let Some(namespace) = pause::half_restored(store)?.or(with_newer_data) else { return Ok(()) };
    Err(ApiError::Precondition(format!(
        "Namespace {namespace} is half restored, so a backup would mix two states; finish or cancel that restore \
         first, see `trellis cluster restore-status`"
    )))
}

pub(super) async fn send(out: &mpsc::Sender<Part>, part: Part) -> Result<(), BackupError> {
    out.send(part).await.map_err(|_| BackupError::ReceiverStopped)
}
