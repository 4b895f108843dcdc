//! The Heartbeats service: one stream from each node's agent.
//!
//! It runs on the heartbeat thread, and must never take the store's lock there; what needs the store runs on Raft's
//! apply thread. [`relay`] batches the heartbeats for the leader, and [`fencing`] confirms fenced Pods.

mod fencing;
mod relay;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesOrdered;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use trellis_apiserver::ops::Ops;
use trellis_proto::api::heartbeats_server::Heartbeats;
use trellis_proto::api::{HeartbeatReply, HeartbeatRequest};
use trellis_proto::heartbeat::{MAX_CONFIRMATIONS, MAX_FENCED_PODS};
use trellis_proto::identity::Identity;
use trellis_proto::patience::stretched;
use trellis_proto::server::{PeerInfo, peer};
use trellis_store::raft::{Consensus, NodeHeartbeat};

use crate::grpc::nodes::{clipped, network_report};
use crate::limits::refuse_replaced;
use fencing::Fencing;
use relay::{Relay, Ticket};

/// The largest heartbeat: [`MAX_FENCED_PODS`] with the longest names, and a report.
pub const MAX_HEARTBEAT_BYTES: usize = 512 << 10;
/// If the leader has not answered by then, the agent is told that this member is running.
const PROGRESS_AFTER: Duration = Duration::from_millis(150);
/// Between two heartbeats that are read from one stream, so that no node can occupy the thread.
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// How often an open stream's machine is checked for having been replaced, at most, while system keys change.
const RECHECK_PERIOD: Duration = Duration::from_secs(1);
const REPLY_QUEUE: usize = 32;

type Replies = mpsc::Sender<Result<HeartbeatReply, Status>>;

/// The service; cheap to clone.
#[derive(Debug, Clone)]
pub struct HeartbeatService {
    consensus: Consensus,
    ops: Ops,
    relay: Arc<Relay>,
    stop: CancellationToken,
}

impl HeartbeatService {
    /// Its streams end with `stop`. [`HeartbeatService::forward_to_leader`] must run as well.
    pub fn new(consensus: Consensus, ops: Ops, stop: CancellationToken) -> Self {
        Self { consensus, ops, relay: Arc::default(), stop }
    }

    /// Runs until `stop`.
    pub async fn forward_to_leader(self) {
        self.stop.run_until_cancelled(self.relay.run(&self.consensus)).await;
    }

    async fn authorize(&self, peer: &PeerInfo) -> Result<(), Status> {
        let (ops, peer) = (self.ops.clone(), peer.clone());
        let checked = self.consensus.on_apply_thread(async move { refuse_replaced(&ops, Some(&peer)).await });
        checked.await.map_err(|error| Status::unavailable(error.to_string()))?
    }

    /// Returns when the node's machine has been replaced. Heartbeats do not wait for it.
    async fn until_refused(&self, peer: &PeerInfo) -> Status {
        let mut changes = self.ops.store().watch_system();
        loop {
            tokio::time::sleep(RECHECK_PERIOD.max(self.relay.ttl() / 3)).await;
            if let Err(status) = self.authorize(peer).await {
                return status;
            }
            let _ = changes.changed().await;
        }
    }

    async fn serve(
        &self,
        node: &str,
        mut requests: Streaming<HeartbeatRequest>,
        replies: &Replies,
    ) -> Result<(), Status> {
        let mut subscription = self.relay.subscribe(node);
        let fencing = Fencing::new(self.consensus.clone(), node);
        let mut confirmations = FuturesOrdered::new();
        let mut ungranted: Option<Ticket> = None;
        let mut progress_due: Option<tokio::time::Instant> = None;
        let mut next_read = tokio::time::Instant::now();
        loop {
            let mut reply = HeartbeatReply::default();
            tokio::select! {
                request = read_after(next_read, &mut requests) => {
                    let Some(request) = request? else { return Ok(()) };
                    let HeartbeatRequest { sequence, instance, network, fenced_pods } = request;
                    if !fenced_pods.is_empty() {
                        check_limits(fenced_pods.len(), confirmations.len())?;
                        confirmations.push_back(fencing.confirm(sequence, fenced_pods));
                    }
                    let (node, instance, network) = (node.to_owned(), clipped(instance), network.map(network_report));
                    let ticket = self.relay.submit(NodeHeartbeat { node, instance, received: Instant::now(), network });
                    ungranted.get_or_insert(ticket);
                    let now = tokio::time::Instant::now();
                    progress_due.get_or_insert(now + stretched(PROGRESS_AFTER));
                    next_read = now + MIN_INTERVAL;
                    continue;
                }
                grant = self.relay.granted(ungranted) => {
                    reply.grant = Some(grant);
                    ungranted = None;
                }
                Some(confirmation) = confirmations.next() => reply.confirmation = Some(confirmation),
                probed = subscription.probed() => {
                    probed?;
                    reply.probe = true;
                }
                () = tokio::time::sleep_until(progress_due.unwrap_or(next_read)), if progress_due.is_some() => {}
            }
            progress_due = None;
            replies
                .try_send(Ok(reply))
                .map_err(|_| Status::resource_exhausted("the agent does not read the replies"))?;
        }
    }
}

async fn read_after(
    at: tokio::time::Instant,
    requests: &mut Streaming<HeartbeatRequest>,
) -> Result<Option<HeartbeatRequest>, Status> {
    if tokio::time::Instant::now() < at {
        tokio::time::sleep_until(at).await;
    }
    requests.message().await
}

fn check_limits(pods: usize, unconfirmed: usize) -> Result<(), Status> {
    if pods > MAX_FENCED_PODS {
        return Err(Status::invalid_argument(format!("a heartbeat names {pods} Pods; the limit is {MAX_FENCED_PODS}")));
    }
    if unconfirmed >= MAX_CONFIRMATIONS {
        let why = format!("{MAX_CONFIRMATIONS} heartbeats are waiting for a confirmation, which is the limit");
        return Err(Status::resource_exhausted(why));
    }
    Ok(())
}

#[trellis_grpc_service::implement]
impl Heartbeats for HeartbeatService {
    type StreamStream = ReceiverStream<Result<HeartbeatReply, Status>>;

    async fn stream(
        &self,
        request: Request<Streaming<HeartbeatRequest>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let Some(peer @ PeerInfo { identity: Some(Identity::Agent(node)), .. }) = peer(&request) else {
            return Err(Status::permission_denied("only a node agent can send heartbeats"));
        };
        let (peer, node) = (peer.clone(), node.clone());
        self.authorize(&peer).await?;
        let (replies, receiver) = mpsc::channel(REPLY_QUEUE);
        let service = self.clone();
        tokio::spawn(async move {
            let ended = tokio::select! {
                ended = service.serve(&node, request.into_inner(), &replies) => ended,
                refusal = service.until_refused(&peer) => Err(refusal),
                () = service.stop.cancelled() => Err(Status::unavailable("this member is stopping")),
                () = replies.closed() => Ok(()),
            };
            if let Err(status) = ended {
                drop(replies.try_send(Err(status)));
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}
