//! Sending a snapshot. It may take as long as it takes while it goes on: a limit for all of it would begin a large one
//! again and again.

use std::future::Future;
use std::io::Read;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use openraft::error::{ReplicationClosed, StreamingError};
use openraft::network::{NetSnapshot, RPCOption};
use openraft::raft::SnapshotResponse;
use openraft::{OptionalSend, Snapshot};
use tokio::sync::{mpsc, watch};
use tonic::{Code, Request, Status};
use trellis_proto::peer::RaftMessage;

use super::{Link, rpc_error};
use crate::raft::config::{TypeConfig, Vote};
use crate::raft::format::Encoded as _;
use crate::raft::snapshots::SnapshotFile;
use crate::raft::wire;

/// Bytes in one message of a snapshot.
const CHUNK: usize = 512 * 1024;
/// Messages of a snapshot read ahead of the network.
const CHUNKS_AHEAD: usize = 4;
/// A receiver that takes no further message for so long has stalled. One whose disk is busy takes none for some
/// seconds; one that lost power is noticed by the connection's keepalive.
const STALLED: Duration = Duration::from_secs(30);

/// The snapshots that are being sent, each by the index of the first entry that is not in it.
#[derive(Debug, Clone, Default)]
pub(in crate::raft) struct Sending(Arc<Mutex<Vec<u64>>>);

impl Sending {
    /// Entries from here on are needed by whoever has installed what is on its way: without them it would be sent
    /// another one, again and again.
    pub(in crate::raft) fn needs_from(&self) -> Option<u64> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().min().copied()
    }

    fn begin(&self, next: u64) -> OnItsWay {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(next);
        OnItsWay { all: self.clone(), next }
    }
}

struct OnItsWay {
    all: Sending,
    next: u64,
}

impl Drop for OnItsWay {
    fn drop(&mut self) {
        let mut all = self.all.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(at) = all.iter().position(|next| *next == self.next) {
            all.swap_remove(at);
        }
    }
}

fn streaming_error(status: &Status) -> StreamingError<TypeConfig> {
    StreamingError::from(rpc_error(status))
}

impl NetSnapshot<TypeConfig> for Link {
    type SnapshotData = SnapshotFile;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let Snapshot { meta, snapshot } = snapshot;
        let _on_its_way = self.peers.sending.begin(meta.last_log_id.as_ref().map_or(0, |id| id.index + 1));
        let first = wire::message(&(vote.to_format(), meta.to_format())).map_err(|s| streaming_error(&s))?;
        let (chunks, stream) = mpsc::channel(CHUNKS_AHEAD);
        let (tell_taken, taken) = watch::channel(0);
        let reading = tokio::task::spawn_blocking(move || send_chunks(snapshot, first, &chunks, &tell_taken));
        let stream = tokio_stream::wrappers::ReceiverStream::new(stream);
        let call = async {
            let reply = self.client()?.snapshot(Request::new(stream)).await?;
            wire::decode_as(&reply.into_inner().payload).map(SnapshotResponse::new)
        };
        let result = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            result = call => result,
            why = overdue(taken, STALLED, option.soft_ttl()) => {
                Err(Status::unavailable(format!("member at {} {why}", self.address())))
            }
        };
        // A failed read ended the stream early, and the receiver refused it; its cause is here.
        if let Ok(Err(error)) = reading.await {
            tracing::error!(%error, "cannot read a snapshot for a follower; building a new one");
            self.peers.damaged.notify_one();
        }
        result.map_err(|status| {
            if status.code() == Code::DataLoss {
                tracing::error!(
                    member = self.address(),
                    error = status.message(),
                    "a new snapshot replaces a damaged one"
                );
                self.peers.damaged.notify_one();
            }
            streaming_error(&status)
        })
    }
}

/// Ends when a transfer has: nothing more was taken for `stalled`, or, after all was, no answer came within `install`.
/// `taken` counts bytes and closes after the last one.
async fn overdue(mut taken: watch::Receiver<u64>, stalled: Duration, install: Duration) -> String {
    loop {
        match tokio::time::timeout(stalled, taken.changed()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => break,
            Err(_) => {
                let bytes = *taken.borrow();
                return format!("received {bytes} bytes of a snapshot, then stalled for {stalled:?}");
            }
        }
    }
    tokio::time::sleep(install).await;
    format!("received a snapshot, but did not install it within {install:?}")
}

fn send_chunks(
    mut snapshot: SnapshotFile,
    first: RaftMessage,
    chunks: &mpsc::Sender<RaftMessage>,
    taken: &watch::Sender<u64>,
) -> std::io::Result<()> {
    if chunks.blocking_send(first).is_err() {
        return Ok(());
    }
    loop {
        let mut chunk = Vec::with_capacity(CHUNK);
        let read = snapshot.reader.by_ref().take(CHUNK as u64).read_to_end(&mut chunk)?;
        // An empty message ends it: a stream that just breaks off is no snapshot.
        let message = RaftMessage { payload: chunk.into() };
        if chunks.blocking_send(message).is_err() || read == 0 {
            return Ok(());
        }
        taken.send_modify(|bytes| *bytes += read as u64);
    }
}

#[cfg(test)]
#[path = "transfer_tests.rs"]
mod tests;
