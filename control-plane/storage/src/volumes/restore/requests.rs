//! What clients and agents ask about a restore.

use bytes::Bytes;
use futures::Stream;
use k8s_openapi::api::core::v1::PersistentVolume;
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::ApiError;
use trellis_base::reader;
use trellis_model::backup::{RESTORE_PENDING, awaits_restore, restore_of};
use trellis_model::names::check_dns1123_subdomain;
use trellis_proto::api::{BeginRestoreRequest, CancelRestoreRequest, ListStagedReply, RestoreStatus, VolumeSummary};

use super::record::{Decision, Delay, Entry, Record, State};
use super::{VOLUMES_PER_TRANSACTION, plan};
use crate::volumes::admission::{Action, Operation, annotate};
use crate::volumes::disks::is_disk;
use crate::volumes::{Refusal, Volume, VolumeError, VolumeOps, claim_of, names, node_of, refuse_if_moving};

pub const MAX_VOLUMES_PER_RESTORE: usize = 4096;
const MAX_MAPPED_NODES: usize = 1024;
const MAX_ID_BYTES: usize = 63;
const MAX_BACKUP_BYTES: usize = 256;

impl VolumeOps {
    /// Records a restore, or resumes the one in progress.
    pub async fn begin_restore(
        &self,
        caller: &Caller,
        request: &BeginRestoreRequest,
    ) -> Result<RestoreStatus, VolumeError> {
        validate(request)?;
        self.ops().backend().read_barrier().await?;
        let mut requested = Record {
            id: request.id.clone(),
            backup: request.backup.clone(),
            requested_by: caller.user_name(),
            decision: if request.stage_only { Decision::StageOnly } else { Decision::Prepare },
            node_map: request.node_map.clone().into_iter().collect(),
            expects_strays: request.stage_only || !request.node_map.is_empty(),
            ..Record::default()
        };
        let mut volumes = Vec::new();
        for (name, bytes) in &request.volumes {
            let volume = self.transferable(name)?;
            refuse_if_moving(&volume)?;
            requested.expects_strays |= awaits_restore(&volume.object);
            requested.volumes.insert(name.clone(), new_entry(&volume, *bytes));
            volumes.push(volume);
        }
        annotate("backup", &request.backup);
        annotate("restored-volumes", &Vec::from_iter(requested.volumes.keys().cloned()).join(","));
        for volume in &volumes {
            let target = request.node_map.get(node_of(volume)).map_or(node_of(volume), String::as_str);
            self.admit_restore(caller, volume, target).await?;
        }
        let begun = self.edit_restore(|record| Ok(plan::begin(record, requested.clone())?)).await?;
        annotate("restore", &begun.record.id);
        Ok(begun.record.status(Vec::new()))
    }

    /// Admission sees an import.
    async fn admit_restore(&self, caller: &Caller, volume: &Volume, target: &str) -> Result<(), ApiError> {
        let operation = Operation::begin(caller, Action::Import { replace: true }, false);
        self.admit_replacement(&operation, volume, target).await
    }

    /// Relays a volume's archive to its node, which has synced and verified it when this returns.
    pub async fn stage_restore(
        &self,
        caller: &Caller,
        id: &str,
        name: &str,
        archive: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<VolumeSummary, VolumeError> {
        self.ops().backend().read_barrier().await?;
        let fence = self.ops().store().revision();
        let awaiting = |record: &Record| match record.volumes.get(name) {
            Some(entry) if record.id == id && !record.is_cancelled() && entry.state == State::AwaitingData => {
                Ok(entry.clone())
            }
            _ => Err(Refusal::NotAwaitingData(name.to_owned())),
        };
        let record = Record::read(self.ops().store())?;
        let (entry, volume) = (awaiting(&record)?, self.transferable(name)?);
        annotate("restore", id);
        if record.requested_by != caller.user_name() {
            self.admit_restore(caller, &volume, &entry.node).await?;
        }
        let mut attempt = entry.clone();
        let outcome = self.stage_entry(id, volume, fence, &mut attempt, archive).await;
        let next = match &outcome {
            Ok(_) => attempt.entering(State::Staged),
            Err(error) => attempt.delayed(Delay::Failing, error.to_string()),
        };
        let store_outcome = |record: &mut Record| -> Result<(), VolumeError> {
            if awaiting(record)?.node == entry.node {
                record.volumes.insert(name.to_owned(), next.clone());
            }
            Ok(())
        };
        let stored = self.edit_restore(store_outcome).await;
        let summary = outcome?;
        stored.map(|_| summary)
    }

    /// Sets the node of `entry` to the one that a disk is on now, also if staging then fails.
    async fn stage_entry(
        &self,
        id: &str,
        volume: Volume,
        fence: u64,
        entry: &mut Entry,
        archive: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<VolumeSummary, VolumeError> {
        let opened = self.open(volume, Some(&entry.node)).await?;
        if is_disk(&opened.volume) {
            node_of(&opened.volume).clone_into(&mut entry.node);
        }
        let target = super::nodes::staged(id, &opened.volume, fence)?;
        let staged = self.stage_on(&entry.node, target, archive).await;
        staged.map_err(|error| self.explain_full_disk(&opened.volume, error.into()))
    }

    pub async fn restore_status(&self) -> Result<RestoreStatus, VolumeError> {
        self.ops().backend().read_barrier().await?;
        Ok(Record::read(self.ops().store())?.status(names(&self.pending_without_restore())))
    }

    /// Cancels the restore `id` if it is in progress, and stops waiting for the data of the volumes in `pending`.
    pub async fn cancel_restore(&self, request: &CancelRestoreRequest, pending: &[String]) -> Result<(), VolumeError> {
        let id = request.id.as_str();
        annotate("restore", id);
        self.edit_restore(|record| {
            if record.id == id && record.decision == Decision::Commit && request.force {
                plan::abort(record);
            } else if record.id == id {
                if !request.force {
                    plan::check_harmless_to_cancel(record)?;
                }
                plan::cancel(record, request.keep_pending)?;
            }
            Ok(())
        })
        .await?;
        for batch in pending.chunks(VOLUMES_PER_TRANSACTION) {
            self.transact(|transaction| {
                for volume in self.pending_without_restore() {
                    if batch.iter().any(|name| name == volume.name()) {
                        transaction.update(&volume, plan::stop_waiting)?;
                    }
                }
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// The volumes for which `node` must keep its staged data and its hold.
    pub async fn staged_on(&self, node: &str) -> Result<ListStagedReply, VolumeError> {
        self.ops().backend().read_barrier().await?;
        let Record { id, mut volumes, .. } = Record::read(self.ops().store())?;
        volumes.retain(|_, entry| entry.node == node && entry.state < State::Restored);
        Ok(ListStagedReply { restore_id: id, volumes: volumes.into_keys().collect() })
    }

    fn pending_without_restore(&self) -> Vec<Volume> {
        let mut volumes = reader::list::<PersistentVolume>(self.ops().store(), None, RESTORE_PENDING);
        volumes.retain(|volume| awaits_restore(&volume.object) && restore_of(&volume.object).is_none());
        volumes
    }
}

pub(super) fn new_entry(volume: &Volume, bytes: u64) -> Entry {
    Entry {
        uid: volume.uid().to_owned(),
        claim: claim_of(volume).map(|(namespace, name)| format!("{namespace}/{name}")).unwrap_or_default(),
        node: node_of(volume).to_owned(),
        bytes,
        was_pending: awaits_restore(&volume.object),
        ..Entry::default()
    }
}

fn validate(request: &BeginRestoreRequest) -> Result<(), ApiError> {
    let BeginRestoreRequest { id, backup, volumes, node_map, .. } = request;
    let is_plain = id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    let mut nodes = node_map.keys().chain(node_map.values());
    let problem = if !is_plain || !(1..=MAX_ID_BYTES).contains(&id.len()) {
        format!("the ID of a restore has 1 to {MAX_ID_BYTES} letters, digits and hyphens")
    } else if backup.len() > MAX_BACKUP_BYTES {
        format!("the description of the backup is longer than {MAX_BACKUP_BYTES} bytes")
    } else if !(1..=MAX_VOLUMES_PER_RESTORE).contains(&volumes.len()) {
        format!("a restore takes 1 to {MAX_VOLUMES_PER_RESTORE} volumes, not {}", volumes.len())
    } else if node_map.len() > MAX_MAPPED_NODES {
        format!("a restore maps at most {MAX_MAPPED_NODES} nodes")
    } else if let Some(node) = nodes.find(|node| !check_dns1123_subdomain(node).is_empty()) {
        format!("{node:?} is not a valid node name")
    } else {
        return Ok(());
    };
    Err(ApiError::BadRequest(problem))
}
