//! Sends a volume to the target of its move in passes, of which only the last needs the Pods stopped.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::Sender;
use tonic::Streaming;
use trellis_proto::api::{SendPassRequest, VolumeChunk};
use trellis_proto::patience::stretched;

use super::archive::{Pass, Summary, delta};
use super::chunks::{self, ChunkWriter, relay};
use super::context::Context;
use super::error::{TransferError, blocking};
use super::freeze;
use super::gate::Key;
use super::read::{PASS_TIMEOUT, begin_departure};
use super::volume::Volume;

/// The API can forget a Pod before this node has removed it.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// Serves `NodeMoves.SendPasses` after its first message.
pub(super) async fn send(
    ctx: Arc<Context>,
    volume: Volume,
    mut is_last: bool,
    mut requests: Streaming<SendPassRequest>,
    out: Sender<VolumeChunk>,
) -> Result<(), TransferError> {
    let _volume = ctx.gate.lock([Key::volume(&volume.object)].into()).await?;
    let location = volume.location.clone();
    let begin = move || Ok((location.open_pinned()?, delta::Sender::for_move(location.layout())?));
    // Mounted again, a size-limited volume could get another device number, and all its files would count as new.
    let (_pin, mut sender) = blocking(begin).await?;
    while !is_last {
        let (ctx, volume) = (Arc::clone(&ctx), volume.clone());
        let precopy = move |chunks: &Sender<VolumeChunk>| {
            let (contents, mut writer) = (volume.location.contents()?, ChunkWriter::new(volume.name(), chunks));
            sender.precopy(&Pass::begin(&contents.root, &freeze::processes(&ctx, &volume)?), &mut writer, &|| {
                chunks.is_closed()
            })?;
            Ok((sender, writer.finish(Summary::default())?))
        };
        let end;
        (sender, end) = relay(precopy, &out, PASS_TIMEOUT, std::future::pending()).await?;
        chunks::send(&out, end, PASS_TIMEOUT).await?;
        is_last = match tokio::time::timeout(PASS_TIMEOUT, requests.message()).await {
            Ok(Ok(Some(request))) => request.last,
            Ok(_) => return Err(TransferError::Disconnected),
            Err(_) => return Err(TransferError::Stalled(PASS_TIMEOUT.as_secs())),
        };
    }
    until_unused(&ctx, &volume, &out).await?;
    let _claim = ctx.gate.lock(Key::claim(&volume.object).into_iter().collect()).await?;
    let finish = move |chunks: &Sender<VolumeChunk>| {
        begin_departure(&ctx, std::slice::from_ref(&volume))?;
        let (contents, mut writer) = (volume.location.contents()?, ChunkWriter::new(volume.name(), chunks));
        let summary = sender.finish(&contents.root, &mut writer, &|| chunks.is_closed())?;
        Ok(writer.finish(summary)?)
    };
    let end = relay(finish, &out, PASS_TIMEOUT, std::future::pending()).await?;
    chunks::send(&out, end, PASS_TIMEOUT).await
}

/// Returns at the timeout too. Failing at once would waste the earlier passes.
async fn until_unused(ctx: &Arc<Context>, volume: &Volume, out: &Sender<VolumeChunk>) -> Result<(), TransferError> {
    let deadline = Instant::now() + stretched(UNMOUNT_TIMEOUT);
    while !out.is_closed() {
        let (ctx, volume) = (Arc::clone(ctx), volume.clone());
        if blocking(move || volume.users(&ctx)).await?.is_empty() || Instant::now() >= deadline {
            return Ok(());
        }
        tokio::time::sleep(POLL_PERIOD).await;
    }
    Err(TransferError::Disconnected)
}
