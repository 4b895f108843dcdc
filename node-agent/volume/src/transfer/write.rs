//! Replaces and deletes the data of volumes.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::{Stream, TryStreamExt as _};
use tokio::sync::mpsc::{self, Receiver, Sender};
use tonic::{Status, Streaming};
use trellis_model::storage;
use trellis_model::volume_move::Move;
use trellis_proto::api::WriteVolumeRequest;

use super::archive::{self, Summary};
use super::context::Context;
use super::error::{TransferError, blocking};
use super::fence::Fence;
use super::gate::Key;
use super::volume::{User, Volume, list};
use super::{freeze, space_guard, trash};
use crate::store::{Location, Staging, Store, TrashReason, TrashRecord};
use crate::{arrival, departure};

/// A sender that pauses for longer gives up the volume's lock. No Pod waits meanwhile.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(300);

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
            unpack(&job.ctx, location, data, received)
        })
    };
    let forwarded = forward(rest.map_ok(|message| message.data), chunks).await;
    let staged = staging.await;
    let record = if staged.is_ok() { job.trash_record(empty).await } else { Ok(None) };
    let locked = match (forwarded, &staged) {
        (Ok(()), Ok(_)) => ctx.gate.lock(claim.into_iter().collect()).await,
        (forwarded, _) => forwarded.map(|()| Vec::new()),
    };
    // Dropping a staged volume deletes its files, so the failures are handled on the blocking thread too.
    blocking(move || {
        let _claim = locked?;
        let (staging, summary) = staged?;
        let staging = staging.with_trash(record?);
        let users = job.check()?;
        Fence::new(&job.ctx.data_dir, &job.volume.object).raise(job.fence)?;
        let is_foreign = storage::provisioned_on(&job.volume.object) != Some(&job.ctx.node_name);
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

/// Deletes an obsolete copy. It goes to the trash unless a move has sent or delivered it.
pub(super) async fn discard(ctx: Arc<Context>, volume: Volume, revision: u64) -> Result<(), TransferError> {
    let _volume = ctx.gate.lock([Key::volume(&volume.object)].into()).await?;
    let trash_record = trash::new_record(&ctx.conn, &volume.object, TrashReason::Superseded).await?;
    blocking(move || {
        let fence = Fence::new(&ctx.data_dir, &volume.object);
        fence.check(revision)?;
        let store = Store::new(&ctx.data_dir);
        let was_sent =
            departure::recorded(&store, &volume.object)?.as_deref() == storage::provisioned_on(&volume.object);
        let is_duplicate = was_sent || arrival::is_unconfirmed(&store, &volume.object);
        let trash_record = trash_record.filter(|_| !is_duplicate);
        // After a crash, an early record would make data for the trash look like the source of a move.
        let is_recorded = trash_record.is_none() && departure::record(&store, &volume.object).is_ok();
        volume.location.clone().with_trash(trash_record).remove()?;
        // A full disk has room only now.
        if !is_recorded {
            departure::record(&store, &volume.object)?;
        }
        fence.remove();
        arrival::set_unconfirmed(&store, &volume.object, false)?;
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
    /// Only a forced move replaces anything but a stale copy.
    async fn trash_record(&self, is_abandon: bool) -> Result<Option<TrashRecord>, TransferError> {
        let reason = match Move::of(&self.volume.object) {
            Some(state) if !state.force => return Ok(None),
            None if !is_abandon => TrashReason::Import,
            _ => TrashReason::Superseded,
        };
        Ok(trash::new_record(&self.ctx.conn, &self.volume.object, reason).await?)
    }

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
        let belongs_here = storage::provisioned_on(&volume.object) == Some(&ctx.node_name);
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
    ctx: &Context,
    location: &Location,
    first: Bytes,
    received: Receiver<Bytes>,
) -> Result<(Staging, Summary), TransferError> {
    let make_room = || trash::make_room(ctx, location.file_system(), 0);
    let (layout, mut input) = archive::peek_layout(ChunkReader { current: first, received, make_room: &make_room })?;
    let staging = location.stage_like(layout.or_else(|| location.layout()))?;
    let summary = space_guard::unpack(ctx, location, &mut input, &staging.path())?;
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

struct ChunkReader<'a> {
    current: Bytes,
    received: Receiver<Bytes>,
    /// Called for each chunk, so that the archive cannot outrun the emptying of the trash.
    make_room: &'a dyn Fn(),
}

impl Read for ChunkReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(next) = self.received.blocking_recv() else { return Ok(0) };
            (self.make_room)();
            self.current = next;
        }
        let bytes = buffer.len().min(self.current.len());
        self.current.copy_to_slice(&mut buffer[..bytes]);
        Ok(bytes)
    }
}
