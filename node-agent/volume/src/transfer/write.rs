//! Replaces and deletes the data of volumes.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::{Stream, TryStreamExt as _};
use tokio::sync::mpsc::{self, Receiver, Sender};
use tonic::{Status, Streaming};
use trellis_proto::api::WriteVolumeRequest;

use super::archive::{self, Summary};
use super::context::Context;
use super::error::{TransferError, blocking};
use super::fence::Fence;
use super::freeze;
use super::gate::Key;
use super::volume::{User, Volume, list};
use crate::store::{Location, Staging, Store};
use crate::{arrival, departure};

/// A sender that pauses for longer gives up the volume's lock. No Pod waits meanwhile.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// The new contents are staged while the volume's Pods keep running.
pub(super) async fn write(
    ctx: Arc<Context>,
    volume: Volume,
    first: WriteVolumeRequest,
    rest: Streaming<WriteVolumeRequest>,
) -> Result<Summary, TransferError> {
    let WriteVolumeRequest { replace, fence, empty, data, .. } = first;
    let _volume = ctx.gate.lock([Key::volume(&volume.object)].into()).await?;
    let claim = Key::claim(&volume.object);
    let job = Arc::new(Job { ctx: Arc::clone(&ctx), volume, replace, fence });
    let (chunks, received) = mpsc::channel(4);
    let staging = {
        let job = Arc::clone(&job);
        blocking(move || {
            job.check()?;
            let location = &job.volume.location;
            if empty {
                return Ok((location.stage()?, Summary::default()));
            }
            unpack(location, data, received)
        })
    };
    let forwarded = forward(rest.map_ok(|message| message.data), chunks).await;
    let staged = staging.await;
    let locked = match (forwarded, &staged) {
        (Ok(()), Ok(_)) => ctx.gate.lock(claim.into_iter().collect()).await,
        (forwarded, _) => forwarded.map(|()| Vec::new()),
    };
    // Dropping a staged volume deletes its files, so the failures are handled on the blocking thread too.
    blocking(move || {
        let _claim = locked?;
        let (staging, summary) = staged?;
        let users = job.check()?;
        Fence::new(&job.ctx.data_dir, &job.volume.object).raise(job.fence)?;
        let is_foreign = trellis_model::storage::provisioned_on(&job.volume.object) != Some(&job.ctx.node_name);
        arrival::set_unconfirmed(&Store::new(&job.ctx.data_dir), &job.volume.object, is_foreign)?;
        if users.is_empty() {
            staging.install()?;
        } else {
            users.iter().try_for_each(|pod| freeze::kill(&job.ctx, pod))?;
            staging.install_under_stopped_pods()?;
        }
        departure::forget(&Store::new(&job.ctx.data_dir), &job.volume.object);
        Ok(summary)
    })
    .await
}

/// Deletes an obsolete copy.
pub(super) async fn discard(ctx: Arc<Context>, volume: Volume, revision: u64) -> Result<(), TransferError> {
    let _volume = ctx.gate.lock([Key::volume(&volume.object)].into()).await?;
    blocking(move || {
        let fence = Fence::new(&ctx.data_dir, &volume.object);
        fence.check(revision)?;
        let record = || departure::record(&Store::new(&ctx.data_dir), &volume.object);
        let recorded = record();
        volume.location.remove()?;
        // A full disk has room only now.
        recorded.or_else(|_| record())?;
        fence.remove();
        arrival::set_unconfirmed(&Store::new(&ctx.data_dir), &volume.object, false)?;
        tracing::info!(volume = volume.name(), "deleted a stale copy");
        Ok(())
    })
    .await
}

struct Job {
    ctx: Arc<Context>,
    volume: Volume,
    replace: bool,
    fence: u64,
}

impl Job {
    /// Whether the volume may be written. Returns the Pods that must restart for it.
    fn check(&self) -> Result<Vec<User>, TransferError> {
        let Self { ctx, volume, .. } = self;
        Fence::new(&ctx.data_dir, &volume.object).check(self.fence)?;
        volume.location.check_no_submounts()?;
        if volume.location.is_held() {
            return Err(TransferError::Busy);
        }
        let mut users = volume.users(ctx)?;
        // A Pod on a node that the volume does not belong to yet is left over from the past, and must not see it.
        let belongs_here = trellis_model::storage::provisioned_on(&volume.object) == Some(&ctx.node_name);
        if self.replace && belongs_here {
            return Ok(users);
        }
        if let Some(pod) = users.pop() {
            return Err(if self.replace {
                TransferError::InUse(pod.name)
            } else {
                TransferError::WouldRestart(pod.name)
            });
        }
        if !self.replace && volume.location.exists() && !list(&volume.location.open()?)?.is_empty() {
            return Err(TransferError::NotEmpty);
        }
        Ok(users)
    }
}

/// Stages the archive that begins with `first`. Blocks.
pub(super) fn unpack(
    location: &Location,
    first: Bytes,
    received: Receiver<Bytes>,
) -> Result<(Staging, Summary), TransferError> {
    let (layout, mut input) = archive::peek_layout(ChunkReader { current: first, received })?;
    let staging = location.stage_like(layout.or_else(|| location.layout()))?;
    let summary = archive::unpack(&mut input, &staging.path())?;
    Ok((staging, summary))
}

/// Ends without an error if the unpacker has stopped, which then has its own.
pub(super) async fn forward(
    mut messages: impl Stream<Item = Result<Bytes, Status>> + Unpin,
    chunks: Sender<Bytes>,
) -> Result<(), TransferError> {
    loop {
        let next = tokio::select! {
            next = tokio::time::timeout(STALL_TIMEOUT, messages.try_next()) => next,
            () = chunks.closed() => return Ok(()),
        };
        let next = next.map_err(|_| TransferError::Stalled(STALL_TIMEOUT.as_secs()))?;
        let Some(message) = next.map_err(|_| TransferError::Disconnected)? else { return Ok(()) };
        if chunks.send(message).await.is_err() {
            return Ok(());
        }
    }
}

struct ChunkReader {
    current: Bytes,
    received: Receiver<Bytes>,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(next) = self.received.blocking_recv() else { return Ok(0) };
            self.current = next;
        }
        let bytes = buffer.len().min(self.current.len());
        self.current.copy_to_slice(&mut buffer[..bytes]);
        Ok(bytes)
    }
}
