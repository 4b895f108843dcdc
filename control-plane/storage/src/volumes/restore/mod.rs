//! Restores a set of volumes as one operation: check, stage all, stop all users, swap all, release.
//!
//! Any member records a restore and relays its archives. The leader's [`driver`] takes the other steps that [`plan`]
//! decides. The annotations of the PersistentVolumes are derived from the [`record`].

mod checks;
mod driver;
#[cfg(test)]
mod fixture_tests;
mod from_trash;
mod locate;
mod nodes;
mod plan;
mod quarantine;
mod record;
mod replace;
mod requests;
mod strays;

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use trellis_apiserver::ops::ApiError;
use trellis_base::reader;
use trellis_controllers::reconcile::Item;
use trellis_model::backup::{RESTORE, RESTORE_PENDING, awaits_restore};
use trellis_model::storage;
use trellis_store::{Op, Store, SysWhen};

pub(super) use self::from_trash::{TrashSource, describe_undelete};
use self::record::{Decision, Record};
pub use self::requests::MAX_VOLUMES_PER_RESTORE;
use super::disks::is_disk;
use super::snapshot::{node_of_pod, running_users};
use super::transaction::Transaction;
use super::{Volume, VolumeError, VolumeOps, node_of};

/// Leaves room in the transaction for their Events and Pods.
const VOLUMES_PER_TRANSACTION: usize = 64;

/// The leader's part. `ops` must be fenced by its term.
pub(super) async fn lead(ops: &VolumeOps) {
    tokio::join!(driver::run(ops), locate::run(ops), quarantine::run(ops));
}

/// How many restores have begun to replace data.
pub(crate) fn commits(store: &Store) -> u64 {
    Record::read(store).map_or(0, |record| record.commits())
}

/// Whether some volume still has to get its data from a backup.
pub(crate) fn needs_its_backup(store: &Store) -> bool {
    let is_unfinished = |record: Record| !record.is_cancelled() && record.slowest() < record::State::Releasing;
    let marked = reader::list::<PersistentVolume>(store, None, RESTORE_PENDING);
    Record::read(store).map_or(true, is_unfinished) || marked.iter().any(|volume| awaits_restore(&volume.object))
}

/// The Namespace that has a backup's objects, while its volumes can still be read with their newer data.
pub(crate) fn namespace_awaiting_swap(store: &Store) -> Result<Option<String>, ApiError> {
    Ok(Record::read(store)?.namespace_awaiting_swap().map(str::to_owned))
}

/// The write that must precede the replacement of a Namespace's objects, unless it has been made.
pub(crate) fn mark_objects_replaced(store: &Store) -> Result<Option<Op>, ApiError> {
    let (record, unchanged) = Record::read_for_update(store)?;
    if record.is_cancelled() {
        return Err(ApiError::Precondition("the restore was cancelled".to_owned()));
    }
    let is_due = record.is_in_progress() && !record.objects_replaced;
    is_due.then(|| Record { objects_replaced: true, ..record }.to_op(unchanged)).transpose()
}

/// The write that lets the staged volumes of a Namespace go on without their client, once its objects are replaced.
pub(crate) fn continue_staged(store: &Store, namespace: &str) -> Result<Option<Op>, ApiError> {
    let (record, unchanged) = Record::read_for_update(store)?;
    let is_own = record.volumes.values().all(|entry| entry.claim.split('/').next() == Some(namespace));
    let is_due = is_own && record.is_in_progress() && record.objects_replaced && record.decision == Decision::StageOnly;
    is_due.then(|| Record { decision: Decision::Prepare, ..record }.to_op(unchanged)).transpose()
}

/// A restore that was recorded in a backup, and must not continue in the restored cluster.
pub(crate) struct Obsolete(Record);

impl Obsolete {
    pub fn read(store: &Store) -> Result<Self, ApiError> {
        Ok(Self(Record { decision: Decision::Cancel { keep_pending: true }, ..Record::read(store)? }))
    }

    pub(crate) fn remove_from(&self, volume: &mut PersistentVolume) {
        plan::apply_to(&self.0, volume);
    }

    pub fn deletion(&self) -> Option<Op> {
        (!self.0.id.is_empty()).then(|| Op::SysDelete { key: record::KEY.to_owned(), when: SysWhen::Always })
    }
}

/// The outcome of [`VolumeOps::edit_restore`].
struct Edited {
    record: Record,
    /// If so, further volumes may be left to update.
    changed: bool,
}

impl VolumeOps {
    /// Until its Pods are stopped, a volume's current data can still be saved.
    pub(super) fn refuse_if_swapping(&self, volume: &Volume) -> Result<(), VolumeError> {
        if matches!(Record::read(self.ops().store())?.decision, Decision::Stop | Decision::Commit) {
            super::refuse_if_busy(volume)?;
        }
        Ok(())
    }

    /// Changes the record, and in the same transaction the first volumes that do not match it.
    async fn edit_restore(&self, edit: impl Fn(&mut Record) -> Result<(), VolumeError>) -> Result<Edited, VolumeError> {
        let store = self.ops().store();
        self.transact(|transaction| {
            let (before, unchanged) = Record::read_for_update(store)?;
            let mut record = before.clone();
            edit(&mut record)?;
            let mut volumes = reader::list::<PersistentVolume>(store, None, RESTORE);
            if record.is_in_progress() {
                volumes.retain(|volume| !record.volumes.contains_key(volume.name()));
                for (name, entry) in &mut record.volumes {
                    let volume = reader::get::<PersistentVolume>(store, "", name);
                    let object = volume.as_ref().map(|volume| &volume.object);
                    if let Some(why) = plan::reason_to_skip(record.decision, entry, object) {
                        *entry = entry.skipped(why);
                    }
                    volumes.extend(volume);
                }
            }
            record.limit_messages();
            let changed = self.update_volumes(transaction, &record, &volumes)? || record != before;
            if changed && !record.id.is_empty() {
                transaction.push(record.to_op(unchanged)?);
            }
            Ok(Edited { record, changed })
        })
        .await
    }

    fn update_volumes(
        &self,
        transaction: &mut Transaction<'_>,
        record: &Record,
        volumes: &[Volume],
    ) -> Result<bool, ApiError> {
        let mut updated = 0;
        for volume in volumes {
            let mut desired = volume.object.clone();
            plan::apply_to(record, &mut desired);
            if desired == volume.object {
                continue;
            }
            let node = storage::provisioned_on(&desired).unwrap_or_default().to_owned();
            transaction.update(volume, |object| *object = desired)?;
            if let Some(entry) =
                record.volumes.get(volume.name()).filter(|entry| entry.state == record::State::Releasing)
            {
                transaction.event(
                    volume,
                    "VolumeRestored",
                    format!("Restored the volume on node {}", entry.node),
                    false,
                );
            }
            updated += 1;
            if !is_disk(volume) && node != node_of(volume) {
                // The next volume may have the same Pods.
                self.relocate_pods(transaction, volume, &node)?;
                break;
            }
            if updated == VOLUMES_PER_TRANSACTION {
                break;
            }
        }
        Ok(updated > 0)
    }

    /// Makes a volume's Pods follow it to `node`.
    fn relocate_pods(&self, transaction: &mut Transaction<'_>, volume: &Volume, node: &str) -> Result<(), ApiError> {
        for pod in running_users(self.ops().store(), std::slice::from_ref(volume)) {
            if node_of_pod(&pod.object) == Some(node) {
                continue;
            }
            if is_irreplaceable(&pod, volume) {
                transaction.rebind(&pod, node)?;
            } else {
                transaction.remove(&pod);
            }
        }
        Ok(())
    }
}

/// Nothing recreates a bare Pod, and a Pod's deletion would take its restored ephemeral volumes with it.
fn is_irreplaceable(pod: &Item<Pod>, volume: &Volume) -> bool {
    let has_ephemeral = storage::claims_of(&pod.object).any(|(source, _)| source.ephemeral.is_some());
    !pod.deleting() && (pod.controller().is_none() || (has_ephemeral && awaits_restore(&volume.object)))
}
