//! Keeps the [trash](crate::store) within its time and its space.

pub(super) mod policy;

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use tonic::{Code, Status};
use trellis_proto::api::volume_trash_client::VolumeTrashClient;
use trellis_proto::api::{GetTrashPolicyRequest, TrashPolicy};
use trellis_proto::client::Connection;

use super::context::Context;
use super::error::{TransferError, blocking};
use super::{archive, space};
use crate::api::Note;
use crate::store::{Store, StoreError, TRASH_CHANGED, TrashEntry, TrashReason, TrashRecord, TrashSize};

const EXPIRY_PERIOD: Duration = Duration::from_secs(5);

/// Held while an entry is deleted. Until that ends, the free space does not tell whether another one must go.
static PURGING: Mutex<()> = Mutex::new(());
static LAST_PURGE_FAILED: AtomicBool = AtomicBool::new(false);

/// Data is neither deleted nor replaced without the control plane's answer.
#[derive(Debug, thiserror::Error)]
#[error("cannot ask the control plane whether old data goes to the trash: {}", .0.message())]
pub(crate) struct PolicyError(Status);

/// `None` if the control plane's release has no trash.
async fn fetch_policy(conn: &Connection) -> Result<Option<TrashPolicy>, PolicyError> {
    let call =
        conn.call(|channel| async move { VolumeTrashClient::new(channel).get_policy(GetTrashPolicyRequest {}).await });
    match call.await {
        Ok(reply) => Ok(Some(reply.into_inner())),
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        Err(status) => Err(PolicyError(status)),
    }
}

/// What to record about the data that `volume` is about to lose; `None` if the trash is off.
pub(crate) async fn new_record(
    conn: &Connection,
    volume: &PersistentVolume,
    reason: TrashReason,
) -> Result<Option<TrashRecord>, PolicyError> {
    Ok(fetch_policy(conn).await?.and_then(|policy| policy::record(&policy, volume, reason)))
}

/// Runs until the agent stops.
pub async fn maintain_trash(ctx: Arc<Context>) {
    let expiry = async {
        loop {
            if let Err(error) = expire(&ctx).await {
                tracing::warn!(%error, "cannot delete expired entries of the trash; retrying");
            }
            tokio::time::sleep(EXPIRY_PERIOD).await;
        }
    };
    let space = async {
        loop {
            let ctx = Arc::clone(&ctx);
            let period = blocking(move || Ok(check_disks(&ctx))).await.unwrap_or(policy::MAX_CHECK_PERIOD);
            let _ = tokio::time::timeout(period, TRASH_CHANGED.notified()).await;
        }
    };
    tokio::join!(expiry, space);
}

async fn expire(ctx: &Arc<Context>) -> Result<(), TransferError> {
    let data_dir = ctx.data_dir.clone();
    let entries = blocking(move || Ok(oldest_first(&Store::new(&data_dir).disks())?)).await?;
    if entries.is_empty() {
        return Ok(());
    }
    let (ctx, policy) = (Arc::clone(ctx), fetch_policy(&ctx.conn).await?);
    blocking(move || {
        let excess = entries.len().saturating_sub(policy::MAX_ENTRIES);
        for (index, entry) in entries.iter().enumerate() {
            let has_expired = policy.as_ref().is_some_and(|policy| policy::has_expired(policy, &entry.record));
            if !has_expired && index >= excess {
                // So that a list or a space check does not have to count its files.
                size_of(entry);
            } else if purge(entry)? && !has_expired {
                report_early_purge(&ctx, entry, &format!("the trash holds at most {} entries", policy::MAX_ENTRIES));
            }
        }
        Ok(())
    })
    .await
}

/// Returns the time until the next check.
fn check_disks(ctx: &Context) -> Duration {
    let mut period = EXPIRY_PERIOD;
    for disk in Store::new(&ctx.data_dir).disks().iter().filter(|disk| disk.has_purgeable_trash()) {
        make_room(ctx, disk.root(), 0);
        let free_bytes = space::available(ctx, disk.root()).map_or(u64::MAX, |space| space.bytes);
        let has_failed = LAST_PURGE_FAILED.load(Ordering::Relaxed);
        period = period.min(if has_failed { policy::MAX_CHECK_PERIOD } else { policy::check_period(free_bytes) });
    }
    period
}

/// Deletes entries on the file system of `directory`, oldest first, until that has its margin and at least `bytes`
/// above the eviction threshold. Blocks.
pub fn make_room(ctx: &Context, directory: &Path, bytes: u64) {
    let is_short = || space::available(ctx, directory).is_ok_and(|space| space.is_low || space.bytes < bytes);
    if !is_short() {
        return;
    }
    let purge_while_short = || -> Result<(), StoreError> {
        let mut entries = entries_on(ctx, directory)?.into_iter();
        loop {
            let _purging = PURGING.lock().unwrap_or_else(PoisonError::into_inner);
            let Some(entry) = entries.next().filter(|_| is_short()) else { return Ok(()) };
            if purge_locked(&entry)? {
                report_early_purge(ctx, &entry, &format!("the disk of {} is short of space", directory.display()));
            }
        }
    };
    let outcome = purge_while_short();
    LAST_PURGE_FAILED.store(outcome.is_err(), Ordering::Relaxed);
    if let Err(error) = outcome {
        tracing::warn!(%error, "cannot empty the trash to free space");
    }
}

/// Whether the trash is about to free space in the data directory if that runs short. Touches no other disk.
pub fn trash_can_free_space(data_dir: &Path) -> bool {
    let is_purging = matches!(PURGING.try_lock(), Err(std::sync::TryLockError::WouldBlock));
    !LAST_PURGE_FAILED.load(Ordering::Relaxed) && (is_purging || Store::new(data_dir).has_purgeable_trash())
}

/// What emptying the trash would free on the file system of `directory`.
pub(super) fn reclaimable(ctx: &Context, directory: &Path) -> Result<TrashSize, StoreError> {
    let mut total = TrashSize::default();
    for size in entries_on(ctx, directory)?.iter().map(size_of) {
        total.bytes += size.bytes;
        total.inodes += size.inodes;
    }
    Ok(total)
}

/// Counts the entry's files the first time. A tree that cannot be read, as one beyond the limit on depth, counts as 0.
pub(super) fn size_of(entry: &TrashEntry) -> TrashSize {
    if let Some(size) = entry.record.size {
        return size;
    }
    let size = match entry.image_file() {
        Some(image) => TrashSize { bytes: image.metadata().map_or(0, |file| file.blocks() * 512), inodes: 1 },
        None => {
            let tree = archive::measure(&entry.data_directory()).unwrap_or_default();
            TrashSize { bytes: tree.allocated_bytes, inodes: tree.entries }
        }
    };
    if let Err(error) = entry.save_size(size) {
        tracing::debug!(%error, "cannot save the size of an entry of the trash");
    }
    size
}

/// Returns false if the entry is in use or gone.
fn purge(entry: &TrashEntry) -> Result<bool, StoreError> {
    let _purging = PURGING.lock().unwrap_or_else(PoisonError::into_inner);
    purge_locked(entry)
}

fn purge_locked(entry: &TrashEntry) -> Result<bool, StoreError> {
    let Some(data) = entry.take()? else { return Ok(false) };
    drop(data);
    tracing::info!(id = entry.id, volume = entry.record.volume, "deleted an entry of the trash");
    Ok(true)
}

fn report_early_purge(ctx: &Context, entry: &TrashEntry, cause: &str) {
    let TrashRecord { namespace, claim, .. } = &entry.record;
    let message = format!("Deleted trash entry {} of claim {namespace}/{claim} before it expired: {cause}", entry.id);
    ctx.agent.record_node_event(Note { warning: true, reason: "VolumeTrashPurged", message, container: None });
}

/// Those that can be deleted now, oldest first.
fn entries_on(ctx: &Context, directory: &Path) -> Result<Vec<TrashEntry>, StoreError> {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let mut disks = Store::new(&ctx.data_dir).disks();
    disks.retain(|disk| device(disk.root()) == device(directory));
    let mut entries = oldest_first(&disks)?;
    entries.retain(|entry| !entry.is_in_use());
    Ok(entries)
}

fn oldest_first(disks: &[Store]) -> Result<Vec<TrashEntry>, StoreError> {
    let mut entries = Vec::new();
    for disk in disks {
        entries.extend(disk.trash_entries()?);
    }
    entries.sort_by_key(|entry| entry.record.deleted_at_millis);
    Ok(entries)
}
