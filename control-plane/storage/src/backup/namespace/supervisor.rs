//! The leader's part: it ends the pause of a restore whose client is gone, and removes what a cancelled one has left.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, Pod};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trellis_apiserver::ops::encode::key_of;
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_base::leader::while_leading;
use trellis_base::reader;
use trellis_controllers::reconcile::Item;
use trellis_model::backup::{
    PAUSED_BY_RESTORE, RESTORE_PLACEHOLDER, awaits_restore, paused_by, restore_of, restored_from,
};
use trellis_model::{Resource, storage};
use trellis_store::raft::Leadership;
use trellis_store::{Op, Store, When};

use super::claims::{DELETE, has_delete_policy, is_placeholder, set_policy};
use super::contents::Contents;
use super::pause::{self, Phase, Record, Stored};
use super::retention;
use super::writes::{self, Write};
use crate::volumes::restore;

const POLL_PERIOD: Duration = Duration::from_secs(1);

/// Runs until `stop`, and works while this member leads.
pub async fn supervise(ops: Ops, leadership: watch::Receiver<Leadership>, stop: CancellationToken) {
    stop.run_until_cancelled(while_leading(&ops, leadership, lead)).await;
}

async fn lead(ops: Ops) {
    let mut supervisor = Supervisor::default();
    loop {
        let namespace_change = reader::next_change(ops.store(), Resource::Namespace);
        let volume_change = reader::next_change(ops.store(), Resource::PersistentVolume);
        let outcome = supervisor.step(&ops, Instant::now()).await;
        tokio::time::sleep(POLL_PERIOD).await;
        match outcome {
            Ok(Next::Poll) => {}
            Ok(Next::OnChange) => tokio::select! {
                () = namespace_change => {}
                () = volume_change => {}
            },
            Err(error) => tracing::warn!(%error, "cannot check the restores of Namespaces; retrying"),
        }
    }
}

pub(super) enum Next {
    Poll,
    OnChange,
}

/// Measures timeouts on its own clock, so each starts again under a new leader.
#[derive(Default)]
pub(super) struct Supervisor {
    /// By Namespace: the revision of its record, and when that was first seen.
    seen: HashMap<String, (u64, Instant)>,
}

impl Supervisor {
    /// A write that meets a conflict is made again by a later step.
    pub async fn step(&mut self, ops: &Ops, now: Instant) -> Result<Next, ApiError> {
        let store = ops.store();
        // Before the records, so that an annotation is never newer than they are.
        let annotated = reader::list::<Namespace>(store, None, PAUSED_BY_RESTORE);
        let records = Stored::all(store)?;
        self.seen.retain(|name, (revision, _)| {
            records.iter().any(|stored| stored.namespace == *name && stored.revision == *revision)
        });
        for stored in &records {
            if store.get(&key_of(Resource::Namespace, "", &stored.namespace)).is_none() {
                writes::commit(ops, vec![stored.deletion()]).await?;
            } else if stored.record.is_paused() || stored.record.phase == Phase::Complete {
                let (_, since) = *self.seen.entry(stored.namespace.clone()).or_insert((stored.revision, now));
                if now.duration_since(since) >= pause::TIMEOUT {
                    time_out(ops, stored).await?;
                }
            }
        }
        // The annotation came from a manifest.
        for namespace in annotated.into_iter().filter(|namespace| paused_by(&namespace.object).is_some()) {
            if !records.iter().any(|stored| stored.namespace == namespace.name() && stored.record.is_paused()) {
                let write = pause::without_annotation(ops, namespace.object, namespace.revision)?;
                writes::commit(ops, Vec::from_iter(write)).await?;
            }
        }
        let mut placeholders = reader::list::<PersistentVolume>(store, None, RESTORE_PLACEHOLDER);
        placeholders.retain(|volume| {
            is_placeholder(&volume.object) && !awaits_restore(&volume.object) && restore_of(&volume.object).is_none()
        });
        for volume in &placeholders {
            writes::commit(ops, Vec::from_iter(settle_placeholder(ops, volume)?)).await?;
        }
        Ok(if self.seen.is_empty() && placeholders.is_empty() { Next::OnChange } else { Next::Poll })
    }
}

/// Once the objects are replaced, the way to a running application is forward, so the staged data is swapped in.
async fn time_out(ops: &Ops, stored: &Stored) -> Result<(), ApiError> {
    let Stored { namespace, record, .. } = stored;
    let mut transaction = if record.phase == Phase::Complete {
        vec![stored.deletion()]
    } else {
        let is_half_restored = |current: &Contents| {
            record.phase == Phase::Replacing
                || current.all::<Pod>().any(|pod| pod.metadata.deletion_timestamp.is_some())
        };
        retention::retain_endangered(ops, namespace, is_half_restored).await?;
        stored.replace(ops, &Record { expired: true, ..record.clone() })?
    };
    if record.phase != Phase::Replacing {
        transaction.extend(restore::continue_staged(ops.store(), namespace)?);
    }
    if writes::commit(ops, transaction).await? && record.is_paused() {
        tracing::warn!(namespace, phase = ?record.phase, "the restore of a Namespace timed out; resuming its controllers");
    }
    Ok(())
}

/// For a volume that a restore has created, and that no longer waits for data.
fn settle_placeholder(ops: &Ops, volume: &Item<PersistentVolume>) -> Result<Option<Op>, ApiError> {
    let mut object = volume.object.clone();
    let is_disk = storage::csi::source(&object).is_some();
    if !storage::deletion::was_bound(&object) && storage::volume_phase(&object) == "Released" {
        if is_disk && restored_from(&object).is_some() && !has_delete_policy(&object) {
            // The restore has provisioned the disk, which only its provisioner can delete.
            set_policy(&mut object, DELETE);
            object.metadata.resource_version = Some(volume.revision.to_string());
            return Write::Update(object.into()).into_op(ops.admission(), writes::now()).map(Some);
        }
        // With the policy Retain, only the object goes.
        let (key, when) = (key_of(Resource::PersistentVolume, "", volume.name()), When::Revision(volume.revision));
        return Ok((!has_delete_policy(&object)).then_some(Op::Delete { key, when }));
    }
    if is_disk || !has_running_pod(ops.store(), &object) {
        return Ok(None);
    }
    // Its directory had been retained on the node.
    object.metadata.annotations.get_or_insert_default().remove(RESTORE_PLACEHOLDER);
    object.metadata.resource_version = Some(volume.revision.to_string());
    Write::Update(object.into()).into_op(ops.admission(), writes::now()).map(Some)
}

fn has_running_pod(store: &Store, volume: &PersistentVolume) -> bool {
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
    let (Some(namespace), Some(name)) = (claim.namespace, claim.name) else { return false };
    let pods = reader::list::<Pod>(store, Some(&namespace), r#""phase":"Running""#);
    let mut live = pods.iter().filter(|pod| !pod.deleting());
    live.any(|pod| storage::claims_of(&pod.object).any(|(_, used)| used == name))
}
