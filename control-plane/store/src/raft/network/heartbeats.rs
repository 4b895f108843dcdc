//! A leader's heartbeats to one follower. They share one long stream, which halves the packets of a call for each.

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

/// An open stream on which every request has been answered.
pub(super) struct Idle {
    requests: mpsc::Sender<RaftMessage>,
    /// The lock is never taken; it makes a [`Link`] `Sync`.
    replies: std::sync::Mutex<BoxStream<'static, Result<RaftMessage, Status>>>,
}

impl Idle {
    async fn exchange(mut self, request: RaftMessage) -> Result<(Self, RaftMessage), Status> {
        let ended = || Status::unavailable("the follower ended the stream");
        self.requests.try_send(request).map_err(|_| ended())?;
        let replies = self.replies.get_mut().map_err(|_| ended())?;
        let reply = replies.next().await.ok_or_else(ended)??;
        Ok((self, reply))
    }
}

impl Link {
    /// The stream is kept only after its reply has arrived. If the caller gives up, the stream is dropped, so a late
    /// reply never answers a later heartbeat, which would confirm a read that it does not cover.
    pub(super) async fn heartbeat(
        &mut self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, Status> {
        let request = wire::append(request)?;
        let reused = match self.idle.take() {
            // The follower may have restarted since.
            Some(idle) => idle.exchange(request.clone()).await.ok(),
            None => None,
        };
        let (idle, reply) = match reused {
            Some(answered) => answered,
            None => self.open_heartbeats()?.exchange(request).await?,
        };
        let (result, complaint) = wire::decode_append_reply(&reply.payload)?;
        self.peers.links.on_heartbeat_reply(self.member.id, complaint);
        // After a refusal the follower ends the stream.
        self.idle = result.is_ok().then_some(idle);
        Ok(result)
    }

    fn open_heartbeats(&self) -> Result<Idle, Status> {
        let mut client = self.client()?;
        let (requests, queued) = mpsc::channel(1);
        let call = async move { client.append(ReceiverStream::new(queued)).await.map(Response::into_inner) };
        Ok(Idle { requests, replies: futures::stream::once(call).try_flatten().boxed().into() })
    }
}
