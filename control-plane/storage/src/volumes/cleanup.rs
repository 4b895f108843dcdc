//! Removes stale copies. A copy goes only once the volume's own node has confirmed that it has data, or together with a
//! volume whose reclaim policy is Delete. It goes to the trash, unless that node's answer proves it to be a duplicate.

use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use tokio::sync::Notify;
use trellis_base::reader;
use trellis_base::reader::is_ready;
use trellis_model::storage;
use trellis_model::volume_move::{self, Move};

use super::agent::Detail;
use super::snapshot::marked_volumes;
use super::{Volume, VolumeError, VolumeOps, node_of, placement};

/// How often nodes with a stale copy are checked for their return.
const RETRY_PERIOD: Duration = Duration::from_secs(3);

/// Runs a round whenever it is woken, and periodically while copies are left.
pub(super) async fn run(ops: &VolumeOps, wake: &Notify) {
    loop {
        let mut volumes = marked_volumes(ops.ops().store());
        volumes.retain(|volume| Move::of(&volume.object).is_none());
        for volume in &volumes {
            if let Err(error) = clean(ops, volume).await {
                tracing::debug!(volume = volume.name(), %error, "cannot delete a stale copy yet");
            }
        }
        tokio::select! {
            () = wake.notified() => {}
            () = tokio::time::sleep(RETRY_PERIOD), if !volumes.is_empty() => {}
        }
    }
}

pub(super) async fn clean(ops: &VolumeOps, volume: &Volume) -> Result<(), VolumeError> {
    let listed = volume_move::stale_copies(&volume.object);
    let mut remaining = listed.clone();
    let mut result = Ok(());
    for node in &listed {
        match settle(ops, volume, node).await {
            Ok(true) => drop(remaining.remove(node)),
            Ok(false) => {}
            Err(error) => result = Err(error),
        }
    }
    // After a conflict the next round starts from the new version: a move may have listed the node again.
    let mut transaction = super::Transaction::new(ops.ops());
    transaction.update(volume, |object| volume_move::set_stale_copies(object, remaining))?;
    transaction.commit().await?;
    result
}

/// Whether the node can be taken off the list.
async fn settle(ops: &VolumeOps, volume: &Volume, name: &str) -> Result<bool, VolumeError> {
    if name == node_of(volume) {
        return Ok(true);
    }
    // A deleted Node may join again, but must not keep a deleted volume forever.
    let Some(node) = ops.node(name) else { return Ok(volume.deleting()) };
    if !is_ready(&node) {
        return Ok(false);
    }
    let all = reader::list::<PersistentVolume>(ops.ops().store(), None, "");
    if placement::check_directory(&all, volume, name).is_err() {
        return Ok(true);
    }
    let is_unwanted = volume.deleting() && storage::awaits_deletion(&volume.object);
    let mut live = None;
    if !is_unwanted {
        match ops.measure_fully(node_of(volume), volume, Detail::Existence).await {
            Ok(current) if current.usage.exists => live = current.live,
            _ => return Ok(volume.deleting()),
        }
    }
    ops.discard(name, volume, live).await?;
    Ok(true)
}
