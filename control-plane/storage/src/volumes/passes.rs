//! Relays the passes of a move between the agents' NodeMoves services.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::mpsc::{self, Sender};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use trellis_base::agents::breakable;
use trellis_proto::api::node_moves_client::NodeMovesClient;
use trellis_proto::api::{SendPassRequest, VolumeChunk, VolumeSummary, WriteVolumeRequest};
use trellis_proto::trash::LiveCopy;

use super::agent::{Detail, describe, json, with_proof};
use super::{Volume, VolumeError, VolumeOps, node_of};

const MAX_PASSES: usize = 4;
/// After a pass with less, another would not shorten the last one.
const SMALL_PASS_BYTES: u64 = 16 << 20;
/// Each takes one of the 16 operations of both nodes. Further volumes are copied after the Pods have stopped.
const MAX_VOLUMES: usize = 8;

/// The open calls for one volume. When it is dropped, the target deletes what it has received.
pub(super) struct Transfer {
    pub volume: String,
    requests: Sender<SendPassRequest>,
    chunks: Replies<VolumeChunk>,
    parts: Sender<WriteVolumeRequest>,
    summaries: Replies<VolumeSummary>,
}

struct Replies<T> {
    ops: VolumeOps,
    node: String,
    stream: Streaming<T>,
    _connection: Box<dyn Send>,
}

impl<T> Replies<T> {
    async fn next(&mut self) -> Result<T, VolumeError> {
        let received = self.ops.unless_lost(&self.node, self.stream.message()).await?;
        received.map_err(|status| describe(&self.node, status))?.ok_or(VolumeError::Truncated)
    }
}

impl VolumeOps {
    /// Copies volumes that are in use, and then their changes for as long as those get fewer.
    pub(super) async fn precopy(
        &self,
        volumes: &[Volume],
        target: &str,
        copied: &AtomicU64,
    ) -> Result<Vec<Transfer>, VolumeError> {
        let mut transfers = Vec::new();
        for volume in volumes.iter().take(MAX_VOLUMES) {
            let source = self.measure_fully(node_of(volume), volume, Detail::Existence).await?;
            if source.usage.exists {
                let mut transfer = self.begin_transfer(volume, target, source.live).await?;
                transfer.relay_pass(copied).await?;
                transfers.push(transfer);
            }
        }
        let (mut counted, mut previous_bytes) = (0, u64::MAX);
        for _ in 1..MAX_PASSES {
            let bytes = copied.load(Ordering::Relaxed) - counted;
            if bytes < SMALL_PASS_BYTES || bytes > previous_bytes / 2 {
                break;
            }
            (counted, previous_bytes) = (counted + bytes, bytes);
            for transfer in &mut transfers {
                // If a call has ended, reading its reply gives the reason.
                let _ = transfer.requests.send(SendPassRequest::default()).await;
                transfer.relay_pass(copied).await?;
            }
        }
        Ok(transfers)
    }

    /// Asks for the first pass.
    async fn begin_transfer(
        &self,
        volume: &Volume,
        target: &str,
        live: Option<LiveCopy>,
    ) -> Result<Transfer, VolumeError> {
        let (source, object) = (node_of(volume), json(volume)?);
        let (requests, queued) = mpsc::channel(1);
        let _ = requests.send(SendPassRequest { volume: object.clone(), last: false }).await;
        let (channel, guard) = breakable(self.agents.of_node_for_bulk(source).await?);
        let mut sender = NodeMovesClient::new(channel);
        let reply = self.unless_lost(source, sender.send_passes(ReceiverStream::new(queued))).await?;
        let stream = reply.map_err(|status| describe(source, status))?.into_inner();
        let chunks = Replies { ops: self.clone(), node: source.to_owned(), stream, _connection: Box::new(guard) };

        let (parts, queued) = mpsc::channel(2);
        let header = WriteVolumeRequest { volume: object, replace: true, fence: volume.revision, ..Default::default() };
        let _ = parts.send(header).await;
        let (channel, guard) = breakable(self.agents.of_node_for_bulk(target).await?);
        let mut receiver = NodeMovesClient::new(channel);
        let request = with_proof(ReceiverStream::new(queued), live);
        let reply = self.unless_lost(target, receiver.receive_passes(request)).await?;
        let stream = reply.map_err(|status| describe(target, status))?.into_inner();
        let summaries = Replies { ops: self.clone(), node: target.to_owned(), stream, _connection: Box::new(guard) };
        Ok(Transfer { volume: volume.name().to_owned(), requests, chunks, parts, summaries })
    }
}

impl Transfer {
    async fn relay_pass(&mut self, copied: &AtomicU64) -> Result<(), VolumeError> {
        tokio::try_join!(relay(&mut self.chunks, self.parts.clone(), copied), self.summaries.next()).map(drop)
    }

    /// The last pass, after the Pods have stopped. The target verifies and installs the copy before it replies.
    pub async fn finish(mut self, copied: &AtomicU64) -> Result<(), VolumeError> {
        let _ = self.requests.send(SendPassRequest { last: true, ..SendPassRequest::default() }).await;
        let (sent, written) = tokio::try_join!(relay(&mut self.chunks, self.parts, copied), self.summaries.next())?;
        if sent != Some(written) {
            return Err(VolumeError::CopyDiffers { node: self.summaries.node, volume: self.volume });
        }
        Ok(())
    }
}

/// `None` if the target has ended its call.
async fn relay(
    chunks: &mut Replies<VolumeChunk>,
    parts: Sender<WriteVolumeRequest>,
    copied: &AtomicU64,
) -> Result<Option<VolumeSummary>, VolumeError> {
    loop {
        let VolumeChunk { data, end, .. } = chunks.next().await?;
        copied.fetch_add(data.len() as u64, Ordering::Relaxed);
        if end.is_some() || parts.send(WriteVolumeRequest { data, ..Default::default() }).await.is_err() {
            return Ok(end);
        }
    }
}
