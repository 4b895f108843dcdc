//! Replaces and deletes the data of volumes.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::{Stream, TryStreamExt as _};
use tokio::sync::mpsc::{self, Receiver, Sender};
use tonic::{Status, Streaming};
use trellis_model::storage;
use trellis_model::volume_move::Move;
use trellis_proto::api::{VolumeSummary, WriteVolumeRequest};
use trellis_proto::trash::LiveCopy;
use trellis_sandbox::process::RetainedBuffers;

use super::archive::{self, Summary, delta};
use super::context::Context;
use super::error::{TransferError, blocking};
use super::fence::Fence;
use super::gate::Key;
use super::read::PASS_TIMEOUT;
use super::trash::room::Replaced;
use super::volume::{User, Volume, list};
use super::{freeze, space_guard, trash};
use crate::store::{Disposal, Location, Pool, Staging, StaleCopy, Store, TrashReason};
use crate::{arrival, departure};

/// A sender that pauses for longer gives up the volume's lock. No Pod waits meanwhile.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// How the new contents arrive.
pub(super) enum Format {
    Archive,
    /// See [`delta`]. Each pass but the last is answered on `synced`.
    Passes {
        synced: Sender<VolumeSummary>,
    },
}

/// The new contents are staged while the volume's Pods keep running.
pub(super) async fn write(
    ctx: Arc<Context>,
    volume: Volume,
    live: Option<LiveCopy>,
    format: Format,
    first: WriteVolumeRequest,
    rest: Streaming<WriteVolumeRequest>,
) -> Result<Summary, TransferError> {
    let WriteVolumeRequest { replace, fence, empty, data, .. } = first;
    let _volume = ctx.gate.lock([Key::volume(&volume.object)].into()).await?;
    let claim = Key::claim(&volume.object);
    let is_move = Move::of(&volume.object).is_some();
    let replaced = Replaced::ask(&ctx.conn).await;
    let job = Arc::new(Job { ctx: Arc::clone(&ctx), volume, replace, fence, live });
    let (chunks, received) = mpsc::channel(4);
    let stall_timeout = if matches!(format, Format::Archive) { STALL_TIMEOUT } else { PASS_TIMEOUT };
    let staging = {
        let job = Arc::clone(&job);
        blocking(move || {
            job.check()?;
            let location = &job.volume.location;
            if empty {
                return Ok((location.stage()?, Summary::default()));
            }
            let staged = match format {
                Format::Archive => unpack(&job.ctx, location, replaced, data, received),
                Format::Passes { synced } => {
                    receive_passes(&job.ctx, location, replaced, ChunkReader { current: data, received }, &synced)
                }
            };
            staged.map_err(|error| match error {
                TransferError::Shortage(_) | TransferError::TrashNeedsRoom { .. } if is_move => {
                    TransferError::MoveDoesNotFit(Box::new(error))
                }
                other => other,
            })
        })
    };
    let forwarded = forward(rest.map_ok(|message| message.data), chunks, stall_timeout).await;
    let (staging, summary) = match staging.await {
        Ok(staged) => staged,
        Err(error) => return forwarded.and(Err(error)),
    };
    let reason = if is_move || empty { TrashReason::Superseded } else { TrashReason::Import };
    let prepare = async {
        forwarded?;
        let disposal = trash::disposal(&ctx.conn, &job.volume.object, reason).await?;
        Ok::<_, TransferError>((disposal, ctx.gate.lock(claim.into_iter().collect()).await?))
    };
    let prepared = prepare.await;
    // Dropping a staged volume deletes its files, so the failures are handled on the blocking thread too.
    blocking(move || {
        let (disposal, _claim) = prepared?;
        job.install(staging, disposal)?;
        Ok(summary)
    })
    .await
}

/// Removes an obsolete copy. It goes to the trash unless `live` proves it to be a duplicate.
pub(super) async fn discard(
    ctx: Arc<Context>,
    volume: Volume,
    live: Option<LiveCopy>,
    revision: u64,
) -> Result<(), TransferError> {
    let _volume = ctx.gate.lock([Key::volume(&volume.object)].into()).await?;
    let disposal = trash::disposal(&ctx.conn, &volume.object, TrashReason::Superseded).await?;
    blocking(move || {
        let fence = Fence::new(&ctx.data_dir, &volume.object);
        fence.check(revision)?;
        remove_stale_copy(&ctx, &volume, live, disposal)?;
        fence.remove();
        arrival::set_unconfirmed(&Store::new(&ctx.data_dir), &volume.object, false)?;
        tracing::info!(volume = volume.name(), "removed a stale copy");
        Ok(())
    })
    .await
}

pub(super) fn remove_stale_copy(
    ctx: &Context,
    volume: &Volume,
    live: Option<LiveCopy>,
    disposal: Disposal,
) -> Result<(), TransferError> {
    let (store, Volume { object, location, .. }) = (Store::new(&ctx.data_dir), volume);
    let installed_at = Fence::new(&ctx.data_dir, object).revision()?;
    let copy = StaleCopy {
        sent_at: departure::sent_at(&store, object)?,
        received_at: arrival::is_unconfirmed(&store, object).then_some(installed_at),
    };
    trash::remove_volume(ctx, location, disposal.unless_duplicate(copy, live))?;
    // A full disk has room only now.
    Ok(departure::record(&store, object)?)
}

pub(super) struct Job {
    pub ctx: Arc<Context>,
    pub volume: Volume,
    pub replace: bool,
    pub fence: u64,
    pub live: Option<LiveCopy>,
}

impl Job {
    pub fn install(&self, staging: Staging, disposal: Disposal) -> Result<(), TransferError> {
        let Self { ctx, volume, .. } = self;
        let (store, users) = (Store::new(&ctx.data_dir), self.check()?);
        let is_foreign = storage::provisioned_on(&volume.object) != Some(&ctx.node_name);
        // First, because after a crash the next two records would make the old data pass for an unused copy.
        if is_foreign && volume.location.has_data() {
            remove_stale_copy(ctx, volume, self.live, disposal.clone())?;
        }
        Fence::new(&ctx.data_dir, &volume.object).raise(self.fence)?;
        arrival::set_unconfirmed(&store, &volume.object, is_foreign)?;
        if users.is_empty() {
            staging.install(&disposal)?;
        } else {
            users.iter().try_for_each(|pod| freeze::kill(ctx, pod))?;
            staging.install_under_stopped_pods(&disposal)?;
        }
        departure::forget(&store, &volume.object);
        Ok(())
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
    replaced: Replaced,
    first: Bytes,
    received: Receiver<Bytes>,
) -> Result<(Staging, Summary), TransferError> {
    let (layout, mut input) = archive::peek_layout(ChunkReader { current: first, received })?;
    let staging = location.stage_like(layout.or_else(|| location.layout()))?;
    let summary = space_guard::unpack(ctx, location, replaced, &mut input, &staging.path(), archive::unpack)?;
    Ok((staging, summary))
}

fn receive_passes(
    ctx: &Context,
    location: &Location,
    replaced: Replaced,
    mut input: ChunkReader,
    synced: &Sender<VolumeSummary>,
) -> Result<(Staging, Summary), TransferError> {
    let staging = location.stage_like(delta::read_layout(&mut input)?)?;
    // Inside the image, for a size-limited volume.
    let pool = Pool::create(staging.path().with_file_name("pool"))?;
    let answer = || {
        // If the caller is gone, the input ends too.
        let _ = synced.blocking_send(VolumeSummary::default());
    };
    let fill = |input: &mut dyn Read, root: &Path| delta::receive(input, pool, root, &answer);
    let summary = space_guard::unpack(ctx, location, replaced, &mut input, &staging.path(), fill)?;
    Ok((staging, summary))
}

/// Ends without an error if the unpacker has stopped, which then has its own.
pub(super) async fn forward(
    mut messages: impl Stream<Item = Result<Bytes, Status>> + Unpin,
    chunks: Sender<Bytes>,
    stall_timeout: Duration,
) -> Result<(), TransferError> {
    let _buffers = RetainedBuffers::begin();
    loop {
        let next = tokio::select! {
            next = tokio::time::timeout(stall_timeout, messages.try_next()) => next,
            () = chunks.closed() => return Ok(()),
        };
        let next = next.map_err(|_| TransferError::Stalled(stall_timeout.as_secs()))?;
        let Some(message) = next.map_err(|_| TransferError::Disconnected)? else { return Ok(()) };
        if chunks.send(message).await.is_err() {
            return Ok(());
        }
    }
}

pub(super) struct ChunkReader {
    pub current: Bytes,
    pub received: Receiver<Bytes>,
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
