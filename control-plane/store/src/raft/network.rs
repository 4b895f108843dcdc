//! The client side of Raft's messages: one [`Link`] per peer and purpose.
//!
//! Appends are one long stream a follower: the next request is sent while the one before is
//! still being fsynced there. Heartbeats and snapshots have connections of their own, so that
//! neither waits behind a large append. The dialer's timeouts end a stream whose peer lost power.

mod dialer;
mod heartbeats;
mod transfer;

use std::collections::HashMap;
use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

pub use dialer::{Dialer, TlsDialer};
use futures::{Stream, StreamExt, TryStreamExt as _};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::error::{NetworkError, RPCError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetStreamAppend, NetTransferLeader, NetVote, RPCOption, RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};
use trellis_proto::peer::RaftMessage;
use trellis_proto::peer::raft_client::RaftClient;

use super::addresses::AddressBook;
use super::config::TypeConfig;
use super::contact::Contact;
use super::format::{Encoded, messages};
use super::notices::{self, Wanted};
use super::progress::Links;
use super::types::{Leadership, Member};
use super::wire;

/// An unreachable member is tried again this often: it costs a connect, and one that returns
/// is brought up to date at once.
const RETRY: Duration = Duration::from_millis(100);
/// The time for opening an append stream doubles after a failure, so that a slow member still gets one.
const MAX_DOUBLINGS: u32 = 1;
/// A vote waits for the voter's disk. openraft counts a late one, and ignores one of an earlier term.
pub(super) const VOTE_TIMEOUT: Duration = Duration::from_secs(10);

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Purpose {
    Append,
    Heartbeat,
    Snapshot,
    Leader,
}

/// The connections of this member, made once per member, address and purpose.
#[derive(Debug, Clone)]
pub(super) struct Peers {
    dialer: Arc<dyn Dialer>,
    /// Runs the connections, whichever thread first asks for one.
    runtime: Handle,
    channels: Arc<Mutex<HashMap<(Member, Purpose), Channel>>>,
    pub(super) addresses: AddressBook,
    /// What followers' callers wait for.
    pub(super) wanted: Wanted,
    pub(super) links: Arc<Links>,
    pub(super) contact: Arc<Contact>,
    /// Wakes the links that still wait for the reply to a heartbeat.
    pub(super) heartbeat_due: Arc<Notify>,
    /// A member has stopped answering or has refused a message; [`version`](super::version) asks it why.
    pub(super) failed: Arc<Notify>,
    /// A follower found this member's snapshot damaged; [`upkeep`](super::upkeep) has a new one written.
    pub(super) damaged: Arc<Notify>,
    /// The snapshots on their way.
    pub(super) sending: transfer::Sending,
    /// The log has waited long enough for followers that lack entries before this one: what they were sent counts as lost.
    pub(super) let_go: Arc<watch::Sender<u64>>,
}

impl Peers {
    /// More than any cluster has; when reached, all are made anew.
    const LIMIT: usize = 128;

    pub(super) fn new(dialer: Arc<dyn Dialer>) -> Self {
        Self {
            dialer,
            runtime: Handle::current(),
            channels: Arc::default(),
            addresses: AddressBook::default(),
            wanted: Wanted::default(),
            links: Arc::default(),
            contact: Arc::default(),
            heartbeat_due: Arc::default(),
            failed: Arc::default(),
            damaged: Arc::default(),
            sending: Default::default(),
            let_go: Arc::new(watch::Sender::new(0)),
        }
    }

    /// To where the member is now. Its own address counts only while it is not in the membership.
    pub(super) fn channel(&self, member: &Member, purpose: Purpose) -> Result<Channel, Status> {
        self.dial(self.addresses.get(member.id).unwrap_or_else(|| member.clone()), purpose)
    }

    pub(super) fn leader_channel(&self, leadership: &Leadership) -> Result<Channel, Status> {
        match leadership.leader_id.and_then(|id| self.addresses.get(id)) {
            Some(leader) => self.dial(leader, Purpose::Leader),
            None => Err(wire::not_leader("the leader's address is unknown")),
        }
    }

    fn dial(&self, member: Member, purpose: Purpose) -> Result<Channel, Status> {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (member, purpose);
        if let Some(channel) = channels.get(&key) {
            return Ok(channel.clone());
        }
        let _runtime = self.runtime.enter();
        let Member { name, peer_address: address, .. } = &key.0;
        let verifying = self.dialer.only_member(name);
        let dialer = verifying.as_deref().unwrap_or(&*self.dialer);
        let made = match purpose {
            Purpose::Snapshot => dialer.bulk_channel(address),
            _ => dialer.channel(address),
        };
        let channel = made.map_err(|e| Status::unavailable(format!("member at {address}: {e}")))?;
        if channels.len() >= Self::LIMIT {
            channels.clear();
        }
        channels.insert(key, channel.clone());
        Ok(channel)
    }
}

/// Makes [`Link`]s.
#[derive(Debug, Clone)]
pub(super) struct Network {
    pub(super) peers: Peers,
}

impl Network {
    fn link(&self, node: &Member, purpose: Purpose) -> Link {
        Link { peers: self.peers.clone(), member: node.clone(), purpose, failures: 0, heartbeats: None }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Link;

    async fn new_client(&mut self, _target: u64, node: &Member) -> Link {
        self.link(node, Purpose::Append)
    }

    async fn new_heartbeat_client(&mut self, _target: u64, node: &Member) -> Link {
        self.link(node, Purpose::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, _target: u64, node: &Member) -> Link {
        self.link(node, Purpose::Snapshot)
    }
}

/// The way to one member for one purpose.
pub(super) struct Link {
    peers: Peers,
    member: Member,
    purpose: Purpose,
    /// How often in a row an append stream could not be opened.
    failures: u32,
    heartbeats: Option<heartbeats::HeartbeatStream>,
}

fn rpc_error(status: &Status) -> RPCError<TypeConfig> {
    match status.code() {
        // Backs off; the others are tried again at once.
        Code::Unavailable | Code::Unknown | Code::DataLoss => RPCError::Unreachable(Unreachable::from_string(status)),
        _ => RPCError::Network(NetworkError::from_string(status)),
    }
}

impl Link {
    fn address(&self) -> String {
        self.peers.addresses.get(self.member.id).unwrap_or_else(|| self.member.clone()).peer_address
    }

    fn client(&self) -> Result<RaftClient<Channel>, Status> {
        let channel = self.peers.channel(&self.member, self.purpose)?;
        Ok(RaftClient::new(channel)
            .max_decoding_message_size(wire::MAX_MESSAGE)
            .max_encoding_message_size(wire::MAX_MESSAGE))
    }

    /// Logs once, not ten times a second.
    fn cannot_open(&mut self, status: &Status) -> RPCError<TypeConfig> {
        self.failures = self.failures.saturating_add(1);
        if self.failures == 1 {
            tracing::warn!(member = self.address(), error = status.message(), "cannot replicate to a member");
            self.peers.failed.notify_one();
        }
        self.peers.links.on_append_failure(self.member.id);
        RPCError::Unreachable(Unreachable::from_string(status))
    }

    /// Asks what may be asked twice, and does so after a failure. A channel keeps a dial whose caller gave up, and
    /// hands its failure to the next caller, however much later: whoever had asked a dead member for its vote would
    /// lose a round of the next election, when that member is back.
    async fn ask<T, F>(&self, call: impl Fn() -> F) -> Result<T, RPCError<TypeConfig>>
    where
        T: Encoded,
        F: Future<Output = Result<Response<RaftMessage>, Status>>,
    {
        let twice = async {
            let reply = match call().await {
                Ok(reply) => reply,
                Err(_) => call().await?,
            };
            wire::decode_as(&reply.into_inner().payload)
        };
        self.within(VOTE_TIMEOUT, twice).await.map_err(|status| self.failed(&status))
    }

    fn failed(&self, status: &Status) -> RPCError<TypeConfig> {
        self.peers.failed.notify_one();
        rpc_error(status)
    }

    /// Runs a call for at most `limit`.
    async fn within<T>(&self, limit: Duration, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let late = |_| Status::unavailable(format!("member at {} did not answer within {limit:?}", self.address()));
        tokio::time::timeout(limit, call).await.map_err(late)?
    }
}

impl NetBackoff<TypeConfig> for Link {
    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY)))
    }
}

impl NetStreamAppend<TypeConfig> for Link {
    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            if self.purpose == Purpose::Heartbeat {
                // openraft passes one request, and sends no other until this one has ended.
                let mut result = None;
                if let Some(request) = input.next().await {
                    let late = |_| Err(Status::unavailable("the heartbeat was not answered in time"));
                    // A later reply would leave too little of openraft's lease for a write, so that follower counts as silent.
                    let reply = tokio::time::timeout(option.soft_ttl(), self.heartbeat(&request)).await;
                    result = Some(Ok(reply.unwrap_or_else(late).map_err(|status| self.failed(&status))?));
                }
                let results: BoxStream<'s, _> = Box::pin(futures::stream::iter(result));
                return Ok(results);
            }
            let sent = Arc::new(AtomicU64::new(0));
            let (counter, links) = (sent.clone(), self.peers.links.clone());
            let input =
                input.take_while(move |request| std::future::ready(links.may_append(request.vote.leader_id.term)));
            let requests = notices::joined(input, &self.peers.wanted, notices::HOLD).filter_map(move |request| {
                counter.fetch_add(1, Ordering::Relaxed);
                // Cannot fail, see `wire::encode`; dropping it would stall, not corrupt.
                std::future::ready(wire::append(&request).ok())
            });
            let call = async { self.client()?.append(Request::new(requests)).await };
            let opened = self.within(option.soft_ttl() * (1 << self.failures.min(MAX_DOUBLINGS)), call).await;
            let replies = opened.map_err(|status| self.cannot_open(&status))?;
            if std::mem::take(&mut self.failures) > 0 {
                tracing::info!(member = self.address(), "replication to a member resumed");
            }
            let let_go = self.peers.let_go.subscribe();
            let results = results(replies.into_inner(), sent, let_go);
            let results: BoxStream<'s, _> =
                Box::pin(results.inspect_err(|_| self.peers.links.on_append_failure(self.member.id)));
            Ok(results)
        })
    }
}

/// Decodes replies. A stream that ends before every request is answered is an error: openraft
/// would take it for success without progress, and never purge what that follower lacks.
/// Being let go is an error too, for a follower that has not got so far.
fn results(
    replies: Streaming<RaftMessage>,
    sent: Arc<AtomicU64>,
    let_go: watch::Receiver<u64>,
) -> impl Stream<Item = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>> {
    let begin = Replies { replies, let_go, received: 0, next: 0 };
    futures::stream::unfold(Some(begin), move |state| {
        let sent = sent.clone();
        async move {
            let mut state = state?;
            let reply = match state.message().await {
                Ok(Some(reply)) => wire::decode_append_reply(&reply.payload).map(|(result, _)| result),
                Ok(None) if state.received >= sent.load(Ordering::Relaxed) => return None,
                Ok(None) => Err(Status::unavailable("the follower ended the stream")),
                Err(status) => Err(status),
            };
            match reply {
                Ok(Ok(matched)) => {
                    state.received += 1;
                    state.next = matched.map_or(state.next, |id| id.index + 1);
                    Some((Ok(Ok(matched)), Some(state)))
                }
                // After a refusal the follower ends the stream, whatever else was sent.
                Ok(refusal) => Some((Ok(refusal), None)),
                Err(status) => Some((Err(rpc_error(&status)), None)),
            }
        }
    })
}

/// What a follower answers, and how far it is.
struct Replies {
    replies: Streaming<RaftMessage>,
    let_go: watch::Receiver<u64>,
    received: u64,
    /// The entry after the last one that it has.
    next: u64,
}

impl Replies {
    async fn message(&mut self) -> Result<Option<RaftMessage>, Status> {
        loop {
            tokio::select! {
                answered = self.replies.message() => return answered,
                Ok(()) = self.let_go.changed() => {
                    if self.next < *self.let_go.borrow_and_update() {
                        return Err(Status::unavailable("it is too slow to catch up from the log"));
                    }
                }
            }
        }
    }
}

impl NetVote<TypeConfig> for Link {
    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = messages::VoteRequest::new(&rpc);
        self.ask(|| async { self.client()?.vote(wire::message(&request)?).await }).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = messages::VoteRequest::new(&rpc);
        self.ask(|| async { self.client()?.pre_vote(wire::message(&request)?).await }).await
    }
}

impl NetTransferLeader<TypeConfig> for Link {
    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask(|| async { self.client()?.transfer_leader(wire::message(&rpc.to_format())?).await }).await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use tonic::transport::Endpoint;

    use super::*;

    /// Dials without TLS.
    #[derive(Debug)]
    pub(super) struct Plain;

    impl Dialer for Plain {
        fn channel(&self, peer_address: &str) -> Result<Channel, String> {
            Ok(Endpoint::from_shared(format!("http://{peer_address}")).unwrap().connect_lazy())
        }
    }

    /// Each dial fails with its number, once `ends` lets it.
    #[derive(Clone, Debug)]
    struct Numbered {
        begun: watch::Sender<u32>,
        ends: tokio_util::sync::CancellationToken,
    }

    impl Dialer for Numbered {
        fn channel(&self, _: &str) -> Result<Channel, String> {
            let Self { begun, ends } = self.clone();
            let dial = tower::service_fn(move |_| {
                begun.send_modify(|dials| *dials += 1);
                let (number, ends) = (*begun.borrow(), ends.clone());
                async move {
                    ends.cancelled().await;
                    Err::<hyper_util::rt::TokioIo<tokio::net::TcpStream>, _>(std::io::Error::other(format!(
                        "dial {number}"
                    )))
                }
            });
            Ok(Endpoint::from_static("http://member").connect_with_connector_lazy(dial))
        }
    }

    #[tokio::test]
    async fn a_dial_that_was_given_up_does_not_answer_for_the_next_election() {
        let dialer = Numbered { begun: watch::Sender::new(0), ends: Default::default() };
        let network = Network { peers: Peers::new(Arc::new(dialer.clone())) };
        let ask = || async {
            let request = VoteRequest::new(openraft::Vote::new(1, 1), None);
            let mut link = network.link(&Member::default(), Purpose::Append);
            link.pre_vote(request, RPCOption::new(Duration::from_secs(30))).await
        };
        let mut begun = dialer.begun.subscribe();
        tokio::select! {
            answer = ask() => panic!("{answer:?}"),
            _ = begun.changed() => {}
        }
        dialer.ends.cancel();
        let error = ask().await.unwrap_err().to_string();
        assert!(error.contains("dial 2"), "{error}");
    }
}
