//! A leader's heartbeats to one follower. They share one long stream, which halves the packets of a call for each.
//!
//! openraft sends no heartbeat until the one before is answered, so a distant follower would hear its leader only once
//! per round trip, and start an election. The unanswered heartbeat is therefore repeated whenever another is due.

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};
use trellis_proto::peer::RaftMessage;

use super::Link;
use crate::raft::config::TypeConfig;
use crate::raft::wire;

/// Heartbeats that the connection has not taken yet.
const SEND_QUEUE: usize = 16;

/// An open stream. The follower answers every request, in order.
pub(super) struct HeartbeatStream {
    requests: mpsc::Sender<RaftMessage>,
    /// The lock is never taken; it makes a [`Link`] `Sync`.
    replies: std::sync::Mutex<BoxStream<'static, Result<RaftMessage, Status>>>,
    /// Repetitions whose replies have not been read.
    unanswered: usize,
}

impl Link {
    /// A late reply must never answer a later heartbeat, which would confirm a read that it does not cover. So the
    /// stream counts the replies that are still to come, and is dropped if the caller gives up.
    pub(super) async fn heartbeat(
        &mut self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, Status> {
        let request = wire::append(request)?;
        let reused = match self.heartbeats.take() {
            // The follower may have restarted since.
            Some(stream) => self.exchange(stream, &request).await.ok(),
            None => None,
        };
        let (stream, result) = match reused {
            Some(answered) => answered,
            None => self.exchange(self.open_heartbeats()?, &request).await?,
        };
        // After a refusal the follower ends the stream.
        self.heartbeats = result.is_ok().then_some(stream);
        Ok(result)
    }

    async fn exchange(
        &self,
        mut stream: HeartbeatStream,
        request: &RaftMessage,
    ) -> Result<(HeartbeatStream, AppendResult<TypeConfig>), Status> {
        let ended = || Status::unavailable("the follower ended the stream");
        let mut earlier = std::mem::take(&mut stream.unanswered);
        stream.requests.try_send(request.clone()).map_err(|_| ended())?;
        loop {
            let replies = stream.replies.get_mut().map_err(|_| ended())?;
            tokio::select! {
                reply = replies.next() => {
                    let result = self.on_reply(&reply.ok_or_else(ended)??)?;
                    if earlier == 0 {
                        return Ok((stream, result));
                    }
                    earlier -= 1;
                }
                () = self.peers.heartbeat_due.notified() => {
                    if stream.requests.try_send(request.clone()).is_ok() {
                        stream.unanswered += 1;
                    }
                }
            }
        }
    }

    fn on_reply(&self, reply: &RaftMessage) -> Result<AppendResult<TypeConfig>, Status> {
        let (result, complaint) = wire::decode_append_reply(&reply.payload)?;
        self.peers.links.on_heartbeat_reply(self.member.id, complaint);
        if result.is_ok() {
            self.peers.contact.on_reply(self.member.id);
        }
        Ok(result)
    }

    fn open_heartbeats(&self) -> Result<HeartbeatStream, Status> {
        let mut client = self.client()?;
        let (requests, queued) = mpsc::channel(SEND_QUEUE);
        let call = async move { client.append(ReceiverStream::new(queued)).await.map(Response::into_inner) };
        let replies = futures::stream::once(call).try_flatten().boxed();
        Ok(HeartbeatStream { requests, replies: replies.into(), unanswered: 0 })
    }
}
