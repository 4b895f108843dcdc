//! Imports into and restores of CSI volumes. They take the steps of a local volume, but stage on the disk itself.

use std::io::Read;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use super::archive::{self, Summary};
use super::context::Context;
use super::error::{TransferError, blocking};
use super::freeze;
use super::gate::Key;
use super::volume::{User, Volume};
use super::write::{self, ChunkReader};
use crate::csi::Lent;
use crate::store::{Disk, DiskStaging};

/// The owner of what an import has staged. The ID of a restore cannot have a dot.
const IMPORT: &str = ".import";

/// Runs a read, and gives it up when a Pod is waiting for one of its disks.
pub(super) async fn unless_recalled<T>(
    recall: Recall,
    read: impl Future<Output = Result<T, TransferError>>,
) -> Result<T, TransferError> {
    if recall.0.is_empty() {
        return read.await;
    }
    tokio::select! {
        outcome = read => outcome,
        (volume, ..) = futures::future::select_all(recall.0) => Err(TransferError::Recalled(volume)),
    }
}

/// Each completes with the name of a disk.
pub(super) struct Recall(Vec<BoxFuture<'static, String>>);

impl Recall {
    pub fn of(volumes: &[Volume]) -> Self {
        let watch = |volume: &Volume| {
            let name = volume.name().to_owned();
            Some(volume.disk.as_ref()?.recalled().map(|()| name).boxed())
        };
        Self(volumes.iter().filter_map(watch).collect())
    }
}

/// Unpacks the archive beside the disk's contents, and passes the result to `complete` on a blocking thread.
async fn receive(
    lent: Arc<Lent>,
    archive: impl Stream<Item = Result<Bytes, Status>> + Unpin,
    complete: impl FnOnce(&Disk, &DiskStaging<'_>) -> Result<(), TransferError> + Send + 'static,
) -> Result<Summary, TransferError> {
    let (chunks, received) = mpsc::channel(4);
    let (confirm, confirmed) = oneshot::channel();
    let unpacked = blocking(move || {
        let staging = lent.disk.stage()?;
        let summary = unpack(&staging, ChunkReader { current: Bytes::new(), received })?;
        // An archive without a checksum can be cut off between two entries.
        confirmed.blocking_recv().map_err(|_| TransferError::Disconnected)?;
        complete(&lent.disk, &staging)?;
        Ok(summary)
    });
    let forwarded = write::forward(archive, chunks, write::STALL_TIMEOUT).await;
    if forwarded.is_ok() {
        // If the unpacker has stopped, it has its own error.
        let _ = confirm.send(());
    } else {
        drop(confirm);
    }
    let unpacked = unpacked.await;
    forwarded.and(unpacked)
}

fn unpack(staging: &DiskStaging<'_>, input: impl Read) -> Result<Summary, TransferError> {
    let (_, mut input) = archive::peek_layout(input)?;
    Ok(archive::unpack(&mut input, &staging.path())?)
}

/// The disk stays in use while the archive arrives.
pub(super) async fn stage(
    lent: Arc<Lent>,
    restore_id: String,
    archive: impl Stream<Item = Result<Bytes, Status>> + Unpin,
) -> Result<Summary, TransferError> {
    let keep = move |disk: &Disk, staging: &DiskStaging<'_>| {
        if !disk.is_staged_for(&restore_id)? {
            staging.keep_for(&restore_id)?;
        }
        Ok(())
    };
    receive(lent, archive, keep).await
}

pub(super) async fn import(
    ctx: Arc<Context>,
    volume: Volume,
    lent: Arc<Lent>,
    replace: bool,
    archive: impl Stream<Item = Result<Bytes, Status>> + Unpin,
) -> Result<Summary, TransferError> {
    let _volume = ctx.gate.lock([Key::volume(&volume.object)].into()).await?;
    let import = Arc::new(Import { ctx, volume, replace });
    let early = Arc::clone(&import);
    let disk = Arc::clone(&lent);
    blocking(move || early.check(&disk.disk)).await?;
    let runtime = Handle::current();
    let install = move |disk: &Disk, staging: &DiskStaging<'_>| {
        let Import { ctx, volume, .. } = &*import;
        let _claim = runtime.block_on(ctx.gate.lock(Key::claim(&volume.object).into_iter().collect()))?;
        let users = import.check(disk)?;
        staging.keep_for(IMPORT)?;
        let swap = || -> Result<(), TransferError> {
            disk.hold(IMPORT)?;
            users.iter().try_for_each(|pod| freeze::kill(ctx, pod))?;
            Ok(disk.swap(IMPORT)?)
        };
        let swapped = swap();
        disk.release(IMPORT)?;
        swapped
    };
    let imported = receive(Arc::clone(&lent), archive, install).await;
    // The old contents could not be deleted while the new ones were being staged.
    blocking(move || Ok(lent.disk.release(IMPORT)?)).await.and(imported)
}

struct Import {
    ctx: Arc<Context>,
    volume: Volume,
    replace: bool,
}

impl Import {
    /// Whether the disk may be written. Returns the Pods that must restart for it.
    fn check(&self, disk: &Disk) -> Result<Vec<User>, TransferError> {
        self.volume.location.check_no_submounts()?;
        if disk.is_closed() {
            return Err(TransferError::Busy);
        }
        let users = self.volume.users(&self.ctx)?;
        if self.replace {
            return Ok(users);
        }
        if let Some(pod) = users.first() {
            return Err(TransferError::WouldRestart(pod.name.clone()));
        }
        if disk.has_data()? { Err(TransferError::NotEmpty) } else { Ok(users) }
    }
}
