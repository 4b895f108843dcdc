//! Keeps the [trash](crate::store) within its time and its space. Transfers never take an entry: see [`room`].

pub(super) mod policy;
pub(super) mod room;

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::PersistentVolume;
use tonic::Status;
use trellis_model::note::Note;
use trellis_proto::api::volume_trash_client::VolumeTrashClient;
use trellis_proto::api::{GetTrashPolicyRequest, TrashPolicy};
use trellis_proto::client::Connection;

use super::context::Context;
use super::error::{TransferError, blocking};
use super::{archive, space};
use crate::store::{
    Disposal, Holder, Location, Removal, Store, StoreError, TRASH_CHANGED, TrashEntry, TrashReason, TrashRecord,
    TrashSize,
};

const EXPIRY_PERIOD: Duration = Duration::from_secs(5);
/// With very many entries, the pause after a round of expiry is this many times as long as listing them.
const EXPIRY_PAUSE_FACTOR: u32 = 20;
const MAX_EXPIRY_PERIOD: Duration = Duration::from_secs(60);

/// Held while an entry is deleted. Until that ends, the free space does not tell whether another one must go.
static PURGING: Mutex<()> = Mutex::new(());
static LAST_PURGE_FAILED: AtomicBool = AtomicBool::new(false);

/// Data is neither deleted nor replaced without the control plane's answer.
#[derive(Debug, thiserror::Error)]
#[error("cannot ask the control plane whether old data goes to the trash: {}", .0.message())]
pub(crate) struct PolicyError(Status);

async fn fetch_policy(conn: &Connection) -> Result<TrashPolicy, PolicyError> {
    let call =
        conn.call(|channel| async move { VolumeTrashClient::new(channel).get_policy(GetTrashPolicyRequest {}).await });
    Ok(call.await.map_err(PolicyError)?.into_inner())
}

/// What becomes of the data that `volume` is about to lose.
pub(crate) async fn disposal(
    conn: &Connection,
    volume: &PersistentVolume,
    reason: TrashReason,
) -> Result<Disposal, PolicyError> {
    let policy = fetch_policy(conn).await?;
    Ok(Disposal::new(&policy, policy::record(&policy, volume, reason)))
}

/// Like [`Location::remove`], and also works on a full disk. Older entries go first, and the volume's data skips the
/// trash only if that was not enough. Blocks.
pub(crate) fn remove_volume(ctx: &Context, location: &Location, disposal: Disposal) -> Result<(), StoreError> {
    match location.remove(&disposal) {
        Err(error) if error.is_disk_full() => make_room(ctx, location.file_system(), 0),
        outcome => return outcome,
    }
    let failure = match location.remove(&disposal) {
        Err(error) if error.is_disk_full() && location.has_data() => error,
        outcome => return outcome,
    };
    location.remove(&disposal.unless_disk_full(&failure, |TrashRecord { namespace, claim, volume, .. }| {
        let data = format!("volume {volume} of claim {namespace}/{claim}");
        report_loss(ctx, format!("Deleted {data} instead of moving it to the trash: its disk is full"));
    }))
}

/// Runs until the agent stops.
pub async fn maintain_trash(ctx: Arc<Context>) {
    let expiry = async {
        loop {
            let pause = expire(&ctx).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot delete expired entries of the trash; retrying");
                EXPIRY_PERIOD
            });
            tokio::time::sleep(pause).await;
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

/// Returns the time until the next round.
async fn expire(ctx: &Context) -> Result<Duration, TransferError> {
    let (data_dir, started) = (ctx.data_dir.clone(), Instant::now());
    let list = blocking(move || {
        Holder::retry_stuck();
        Ok(oldest_first(&Store::new(&data_dir).disks())?)
    });
    let entries = list.await?;
    let pause = (started.elapsed() * EXPIRY_PAUSE_FACTOR).clamp(EXPIRY_PERIOD, MAX_EXPIRY_PERIOD);
    if !entries.is_empty() {
        let policy = fetch_policy(&ctx.conn).await?;
        blocking(move || Ok(remove_expired(&policy, &entries)?)).await?;
    }
    Ok(pause)
}

pub(super) fn remove_expired(policy: &TrashPolicy, entries: &[TrashEntry]) -> Result<(), StoreError> {
    for entry in entries {
        if policy::has_expired(policy, &entry.record) {
            let _purging = PURGING.lock().unwrap_or_else(PoisonError::into_inner);
            remove_entry(entry, Removal::Expired)?;
        } else {
            // So that a list or a space check does not have to count its files.
            size_of(entry);
        }
    }
    Ok(())
}

/// Returns the time until the next check.
pub(super) fn check_disks(ctx: &Context) -> Duration {
    let mut period = EXPIRY_PERIOD;
    for disk in Store::new(&ctx.data_dir).disks().iter().filter(|disk| disk.has_purgeable_trash()) {
        if !room::Loan::exists_on(disk.root()) {
            make_room(ctx, disk.root(), 0);
        }
        let free_bytes = space::available(ctx, disk.root()).map_or(u64::MAX, |space| space.above_margin().bytes);
        let has_failed = LAST_PURGE_FAILED.load(Ordering::Relaxed);
        period = period.min(if has_failed { policy::MAX_CHECK_PERIOD } else { policy::check_period(free_bytes) });
    }
    period
}

/// Deletes entries on the file system of `directory`, oldest first, until that has its margin and at least `bytes`
/// above the eviction threshold. An Event names each. Blocks.
pub fn make_room(ctx: &Context, directory: &Path, bytes: u64) {
    let is_short = || space::available(ctx, directory).is_ok_and(|space| space.is_low() || space.bytes < bytes);
    if !is_short() {
        return;
    }
    let purge_while_short = || -> Result<(), StoreError> {
        for entry in oldest_first(&disks_on(ctx, directory))? {
            let _purging = PURGING.lock().unwrap_or_else(PoisonError::into_inner);
            if !is_short() {
                break;
            }
            remove_entry(&entry, Removal::Pressure { announce: &|| report_early_removal(ctx, &entry, directory) })?;
        }
        Ok(())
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

/// Does nothing if the entry is in use or gone.
fn remove_entry(entry: &TrashEntry, why: Removal<'_>) -> Result<(), StoreError> {
    if let Some(data) = entry.take(why)? {
        data.dispose_or_warn();
    }
    Ok(())
}

fn report_early_removal(ctx: &Context, entry: &TrashEntry, directory: &Path) {
    let TrashEntry { id, record: TrashRecord { namespace, claim, .. }, .. } = entry;
    let cause = format!("the disk of {} is short of space", directory.display());
    report_loss(ctx, format!("Deleted trash entry {id} of claim {namespace}/{claim} before it expired: {cause}"));
}

fn report_loss(ctx: &Context, message: String) {
    ctx.agent.record_node_event(Note { warning: true, reason: "VolumeTrashPurged", message, container: None });
}

/// The stores on the file system of `directory`.
fn disks_on(ctx: &Context, directory: &Path) -> Vec<Store> {
    let mut disks = Store::new(&ctx.data_dir).disks();
    disks.retain(|disk| device_of(disk.root()) == device_of(directory));
    disks
}

fn device_of(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|metadata| metadata.dev())
}

fn oldest_first(disks: &[Store]) -> Result<Vec<TrashEntry>, StoreError> {
    let mut entries = Vec::new();
    for disk in disks {
        entries.extend(disk.trash_entries()?);
    }
    entries.sort_by_key(|entry| entry.record.deleted_at_millis);
    Ok(entries)
}
