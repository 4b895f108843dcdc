//! The server side of what members say to each other. The listener has verified already that
//! the peer is a member; serve it on 2380 only.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{Stream, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest, VoteResponse};
use openraft::{RaftMetrics, Snapshot};
use tokio::sync::mpsc;
use tonic::{Request, Response, Status, Streaming};
use trellis_proto::peer::leader_server::{Leader, LeaderServer};
use trellis_proto::peer::leases_server::LeasesServer;
use trellis_proto::peer::raft_server::{Raft, RaftServer};
use trellis_proto::peer::{
    ChangeMembersReply, ChangeMembersRequest, MembersRequest, ProposeReply, ProposeRequest, RaftMessage,
    ReadIndexReply, ReadIndexRequest, ReportNetworkReply, ReportNetworkRequest, VersionReply, VersionRequest,
    change_members_request::Change,
};

use super::config::{LogId, SnapshotMeta, TypeConfig, Vote};
use super::consensus::{Inner, RaftHandle};
use super::format::{Encoded, messages};
use super::leases::LeasesService;
use super::membership;
use super::snapshots::{Draft, Snapshots};
use super::types::MemberError;
use super::wire;
use crate::Store;

/// The leader sends a refused snapshot again at once, and each try fills a full disk anew: it is told so much later.
/// Less than the time after which it takes a receiver for stalled.
const FULL: Duration = Duration::from_secs(10);

/// The services for port 2380.
#[derive(Debug, Clone)]
pub struct PeerServices {
    /// Raft's own messages.
    pub raft: RaftServer<RaftService>,
    /// What any member asks of the leader.
    pub leader: LeaderServer<LeaderService>,
    /// The nodes' heartbeats that followers forward.
    pub leases: LeasesServer<LeasesService>,
}

impl PeerServices {
    pub(super) fn new(raft: RaftHandle, snapshots: Arc<Snapshots>, inner: Arc<Inner>, blank: Arc<AtomicBool>) -> Self {
        let service = RaftService { raft, inner: inner.clone(), snapshots, blank };
        Self {
            raft: RaftServer::new(service)
                .max_decoding_message_size(wire::MAX_MESSAGE)
                .max_encoding_message_size(wire::MAX_MESSAGE),
            leases: LeasesServer::new(LeasesService(inner.clone())).max_decoding_message_size(wire::MAX_MESSAGE),
            leader: LeaderServer::new(LeaderService { inner })
                .max_decoding_message_size(wire::MAX_MESSAGE)
                .max_encoding_message_size(wire::MAX_MESSAGE),
        }
    }
}

/// Serves Raft's own messages.
#[derive(Debug, Clone)]
pub struct RaftService {
    raft: RaftHandle,
    inner: Arc<Inner>,
    snapshots: Arc<Snapshots>,
    /// It started with an empty folder and has not caught up yet. It may be a voter that lost
    /// its disk, and with it what it promised: its vote could make a leader of a member that
    /// lacks acknowledged writes, so it gives none. [`catch_up`] ends it.
    blank: Arc<AtomicBool>,
}

/// Ends `blank` as soon as this member has caught up. Whoever looked only when asked for a vote would find it behind
/// again, if the leader died at a bad moment, and it would keep the one that lacks nothing from being elected.
pub(super) async fn catch_up(raft: RaftHandle, blank: Arc<AtomicBool>) {
    let mut metrics = raft.metrics();
    let mut goal = None;
    while !caught_up(&mut goal, &metrics.borrow_watched()) {
        if metrics.changed().await.is_err() {
            return;
        }
    }
    blank.store(false, Ordering::Relaxed);
}

/// The goal is what was committed when a leader first told of a commit of its own term: whatever this member promised
/// before it lost its disk lies before that, and what comes later it promises anew.
fn caught_up(goal: &mut Option<LogId>, now: &RaftMetrics<TypeConfig>) -> bool {
    let committed = now.cluster_committed.filter(|id| id.committed_leader_id().term == now.current_term);
    *goal = goal.or(committed);
    goal.is_some() && now.last_applied >= *goal
}

type Replies = Pin<Box<dyn Stream<Item = Result<RaftMessage, Status>> + Send>>;

fn stopped(e: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("this member has stopped: {e}"))
}

#[tonic::async_trait]
impl Raft for RaftService {
    type AppendStream = Replies;

    async fn append(&self, request: Request<Streaming<RaftMessage>>) -> Result<Response<Replies>, Status> {
        // Ends at the first broken message: the leader starts another stream then.
        let inner = self.inner.clone();
        let requests = request.into_inner().map_while_ok().take_while(move |request| {
            let accepted = inner.refuse_former_member(&request.vote).is_ok();
            if accepted {
                inner.on_append(request.vote.leader_id.term);
            }
            std::future::ready(accepted)
        });
        let results = self.raft.stream_append(requests);
        let inner = self.inner.clone();
        let replies = results.map(move |result| wire::append_reply(&result.map_err(stopped)?, inner.complaint()));
        Ok(Response::new(Box::pin(replies)))
    }

    async fn vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let request = self.vote_request(request.get_ref())?;
        let candidate = request.vote.leader_id.voted_for;
        if let Some(refusal) = self.refusal(&request).await? {
            return wire::message(&refusal.to_format()).map(Response::new);
        }
        let reply = self.raft.vote(request).await.map_err(stopped)?;
        if reply.vote_granted {
            self.inner.election.on_vote_granted(self.inner.round_trips.to_member(candidate));
        }
        wire::message(&reply.to_format()).map(Response::new)
    }

    async fn pre_vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let request = self.vote_request(request.get_ref())?;
        let candidate = request.vote.leader_id.voted_for;
        if let Some(refusal) = self.refusal(&request).await? {
            return wire::message(&refusal.to_format()).map(Response::new);
        }
        let reply = self.raft.pre_vote(request).await.map_err(stopped)?;
        if reply.vote_granted {
            self.inner.election.on_pre_vote_granted(self.inner.round_trips.to_member(candidate));
        }
        wire::message(&reply.to_format()).map(Response::new)
    }

    async fn transfer_leader(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let request: TransferLeaderRequest<TypeConfig> = wire::decode_as(&request.into_inner().payload)?;
        let reply = self.raft.handle_transfer_leader(request).await.map_err(stopped)?;
        wire::message(&reply.to_format()).map(Response::new)
    }

    async fn version(&self, _: Request<VersionRequest>) -> Result<Response<VersionReply>, Status> {
        Ok(Response::new(VersionReply {
            feature_level: super::version::offered(&self.inner),
            disk_full: self.inner.space.is_full(),
            first_member_id: self.inner.first_member_id(),
        }))
    }

    async fn snapshot(&self, request: Request<Streaming<RaftMessage>>) -> Result<Response<RaftMessage>, Status> {
        let mut chunks = request.into_inner();
        let first = chunks.message().await?.ok_or_else(|| Status::invalid_argument("an empty snapshot stream"))?;
        let (vote, meta) = wire::decode(&first.payload)?;
        let (vote, meta) = (Vote::from_format(vote), SnapshotMeta::from_format(meta));
        self.inner.refuse_former_member(&vote)?;
        tracing::info!(snapshot = ?meta.last_log_id, "receiving a snapshot from the leader");
        let draft = self.receive(&meta, chunks).await?;
        let snapshot = self.snapshots.reopen(&draft).map_err(disk)?;
        // From here on the state machine owns the file: it adopts or removes it.
        draft.hand_over();
        let path = snapshot.path.clone();
        let reply = self.raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await.map_err(stopped)?;
        // A refused one reaches no state machine.
        self.snapshots.discard(&path);
        wire::message(&reply.vote.to_format()).map(Response::new)
    }
}

fn disk(e: std::io::Error) -> Status {
    Status::internal(format!("the snapshot cannot be written here: {e}"))
}

/// Why a snapshot was not taken in. Data loss: the leader writes another.
fn refused(e: std::io::Error) -> Status {
    tracing::warn!(error = %e, "refused a snapshot from the leader");
    match e.kind() {
        std::io::ErrorKind::InvalidData => Status::data_loss(format!("the received snapshot is damaged: {e}")),
        std::io::ErrorKind::Unsupported => Status::unimplemented(e.to_string()),
        _ => disk(e),
    }
}

impl RaftService {
    fn vote_request(&self, message: &RaftMessage) -> Result<VoteRequest<TypeConfig>, Status> {
        let own = self.raft.server_metrics().borrow_watched().vote;
        let request = wire::decode::<messages::VoteRequest>(&message.payload)?.received(own);
        self.inner.refuse_former_member(&request.vote)?;
        Ok(request)
    }

    /// No vote while blank, or against a live leader. `None`: openraft decides.
    async fn refusal(&self, request: &VoteRequest<TypeConfig>) -> Result<Option<VoteResponse<TypeConfig>>, Status> {
        if self.blank.load(Ordering::Relaxed) {
            tracing::info!("not voting: this member started with an empty log and has not caught up yet");
        } else if !self.inner.lease_forbids(request) {
            self.inner.end_openraft_lease().await.map_err(stopped)?;
            return Ok(None);
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        Ok(Some(VoteResponse::new(metrics.vote, metrics.last_applied, false)))
    }

    async fn receive(&self, meta: &SnapshotMeta, mut chunks: Streaming<RaftMessage>) -> Result<Draft, Status> {
        let (arrived, arriving) = mpsc::channel(1);
        let (snapshots, meta) = (self.snapshots.clone(), meta.clone());
        let taking = tokio::task::spawn_blocking(move || snapshots.take_in(&meta, arriving));
        loop {
            let chunk =
                chunks.message().await?.ok_or_else(|| Status::aborted("the snapshot transfer was interrupted"))?;
            // One that is refused already is taken no further.
            if chunk.payload.is_empty() || arrived.send(chunk.payload).await.is_err() {
                break;
            }
        }
        drop(arrived);
        let taken = taking.await.map_err(stopped)?;
        let full = taken.as_ref().is_err_and(|e| e.kind() == std::io::ErrorKind::StorageFull);
        let taken = taken.map_err(refused);
        if full {
            tokio::time::sleep(FULL).await;
        }
        taken
    }
}

/// Ends a stream of messages at its first flaw.
trait MapWhileOk {
    fn map_while_ok(self) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static;
}

impl MapWhileOk for Streaming<RaftMessage> {
    fn map_while_ok(self) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static {
        futures::stream::unfold(self, |mut messages| async move {
            let message = match messages.message().await {
                Ok(message) => message?,
                Err(status) => {
                    tracing::debug!(%status, "a leader's stream ended");
                    return None;
                }
            };
            match wire::decode_as::<AppendEntriesRequest<TypeConfig>>(&message.payload) {
                Ok(request) => Some((request, messages)),
                Err(status) => {
                    tracing::warn!(%status, "cannot decode a message from the leader");
                    None
                }
            }
        })
    }
}

/// Serves what any member asks of the leader.
#[derive(Debug, Clone)]
pub struct LeaderService {
    inner: Arc<Inner>,
}

#[tonic::async_trait]
impl Leader for LeaderService {
    async fn propose(&self, request: Request<ProposeRequest>) -> Result<Response<ProposeReply>, Status> {
        let commands = request.into_inner().commands;
        // Once committed, a command that cannot be applied would stop every member.
        if let Some(error) = commands.iter().find_map(|command| Store::decode(command).err()) {
            return Err(Status::invalid_argument(format!("the leader cannot apply a forwarded command: {error}")));
        }
        let call = self.inner.peers.wanted.call();
        let written = self.inner.write_as_leader(commands).await?;
        call.done(written.next_index);
        // One answer a command: Ok(outcome), or why there is none.
        let outcomes = written.answers.iter().map(wire::encode).collect::<Result<_, _>>()?;
        Ok(Response::new(ProposeReply { outcomes, log_index: written.next_index }))
    }

    async fn read_index(&self, _: Request<ReadIndexRequest>) -> Result<Response<ReadIndexReply>, Status> {
        let call = self.inner.peers.wanted.call();
        let log_index = self.inner.read_index_as_leader().await?;
        call.done(log_index);
        Ok(Response::new(ReadIndexReply { log_index }))
    }

    async fn report_network(
        &self,
        request: Request<ReportNetworkRequest>,
    ) -> Result<Response<ReportNetworkReply>, Status> {
        let request = request.into_inner();
        self.inner.must_lead()?;
        let min_applied_revision = self.inner.hooks.report_network(&request.node.clone(), request.into());
        Ok(Response::new(ReportNetworkReply { min_applied_revision }))
    }

    async fn change_members(
        &self,
        request: Request<ChangeMembersRequest>,
    ) -> Result<Response<ChangeMembersReply>, Status> {
        let change = request.into_inner().change.ok_or_else(|| Status::invalid_argument("no change is named"))?;
        self.inner.must_lead()?;
        let result = match change {
            Change::Add(m) => membership::add(&self.inner, m.into()).await,
            Change::Remove(id) => membership::remove(&self.inner, id).await,
            Change::TransferTo(id) => membership::transfer(&self.inner, id).await,
        };
        match result {
            Ok(()) => Ok(Response::new(ChangeMembersReply {})),
            // Nothing was done: the asker looks for the leader again.
            Err(MemberError::Leader(e)) => Err(wire::not_leader(e)),
            Err(e) => Err(wire::member_status(&e)),
        }
    }
    async fn members(&self, _: Request<MembersRequest>) -> Result<Response<RaftMessage>, Status> {
        // Who still is the leader says so: one that was replaced unseen cannot pass this.
        self.inner.read_index_as_leader().await?;
        let reply = (self.inner.members(), self.inner.peers.links.causes(), self.inner.member_round_trips());
        wire::message(&reply).map(Response::new)
    }
}

#[cfg(test)]
mod tests {
    #![allow(missing_docs)]
    use openraft::vote::leader_id_std::CommittedLeaderId;

    use super::*;

    #[test]
    fn a_member_that_began_empty_has_caught_up_once_it_has_what_was_committed_when_it_came() {
        let id = |term, index| Some(LogId::new(CommittedLeaderId::new(term), index));
        let mut goal = None;
        let mut now = RaftMetrics::<TypeConfig>::new_initial(3);
        let mut at = |committed, applied| {
            (now.current_term, now.cluster_committed, now.last_applied) = (2, committed, applied);
            caught_up(&mut goal, &now)
        };
        assert!(!at(None, None));
        // A new leader does not know yet how much those before it committed.
        assert!(!at(id(1, 5), id(1, 5)));
        assert!(!at(id(2, 9), id(1, 5)));
        // The others go on meanwhile; that it is behind them is no reason to give no vote.
        assert!(!at(id(2, 90), id(1, 8)));
        assert!(at(id(2, 99), id(2, 9)));
    }
}
