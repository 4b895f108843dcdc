//! Linearizable reads: concurrent barriers share one read-index round with the leader.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tonic::Status;
use trellis_proto::peer::ReadIndexRequest;
use trellis_proto::peer::leader_client::LeaderClient;

use super::consensus::Inner;
use super::proposer::PAUSE;
use super::types::{LeaderError, Leadership};

/// Barriers waiting for a round; more wait in their callers.
pub(super) const QUEUE: usize = 4096;

/// How often a call under way looks whether there is a quorum still.
const LOOK: Duration = Duration::from_millis(200);

/// A round that takes longer, as between distant members, does not hold up the next.
const OVERLAP_AFTER: Duration = Duration::from_millis(200);
const MAX_ROUNDS: usize = 16;

/// Whom to tell that the barrier is passed.
pub(super) type Waiter = oneshot::Sender<Result<(), LeaderError>>;

pub(super) async fn run(inner: Arc<Inner>, mut queue: mpsc::Receiver<Waiter>) {
    let mut rounds = FuturesUnordered::new();
    let mut overlap_at = Instant::now();
    loop {
        let has_room = rounds.len() < MAX_ROUNDS;
        let may_start = rounds.is_empty() || (has_room && overlap_at <= Instant::now());
        let mut waiters = Vec::new();
        tokio::select! {
            // All that came before the round starts may share it; later ones need the next.
            count = queue.recv_many(&mut waiters, QUEUE), if may_start => {
                if count == 0 {
                    return;
                }
                overlap_at = Instant::now() + OVERLAP_AFTER;
                rounds.push(answer(&inner, waiters));
            }
            Some(()) = rounds.next() => {}
            () = tokio::time::sleep_until(overlap_at), if has_room && !may_start => {}
        }
    }
}

async fn answer(inner: &Inner, waiters: Vec<Waiter>) {
    let result = round(inner).await;
    for waiter in waiters {
        // A caller that gave up needs no answer.
        drop(waiter.send(result.clone()));
    }
}

async fn round(inner: &Inner) -> Result<(), LeaderError> {
    let started = Instant::now();
    let next_index = at_leader(inner, |leadership| async move {
        if leadership.leader_id == Some(inner.id) {
            return inner.read_index_as_leader().await;
        }
        let mut client = LeaderClient::new(leader_channel(inner, &leadership)?);
        Ok(client.read_index(ReadIndexRequest {}).await?.into_inner().log_index)
    })
    .await?;
    let applied = inner.wait_applied(next_index, started + inner.request_timeout()).await;
    applied.map_err(|reason| LeaderError::Unavailable {
        waited_millis: started.elapsed().as_millis() as u64,
        reason,
        leader_api_address: inner.leader_hint(),
    })
}

/// The channel to the present leader.
pub(super) fn leader_channel(inner: &Inner, leadership: &Leadership) -> Result<tonic::transport::Channel, Status> {
    inner.peers.leader_channel(leadership)
}

/// Ends when this member has been without a quorum for too long, and says for how long.
pub(super) async fn cut_off(inner: &Inner) -> Duration {
    loop {
        if let Some(silent) = inner.cut_off() {
            return silent;
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Repeats a call that may be repeated, to whoever leads, until the deadline.
pub(super) async fn at_leader<T, F, Fut>(inner: &Inner, call: F) -> Result<T, LeaderError>
where
    F: Fn(Leadership) -> Fut,
    Fut: Future<Output = Result<T, Status>>,
{
    at_leader_within(inner, inner.request_timeout(), call).await
}

/// The same with a deadline of its own, for what takes longer than a write.
pub(super) async fn at_leader_within<T, F, Fut>(inner: &Inner, limit: Duration, call: F) -> Result<T, LeaderError>
where
    F: Fn(Leadership) -> Fut,
    Fut: Future<Output = Result<T, Status>>,
{
    let started = Instant::now();
    let deadline = started + limit;
    let mut leadership = inner.leadership.clone();
    let mut reason = "no leader is known".to_string();
    while Instant::now() < deadline {
        if inner.stopped.is_cancelled() {
            return Err(LeaderError::Stopped(reason));
        }
        if let Some(silent) = inner.cut_off() {
            reason = inner.cut_off_text(silent);
            break;
        }
        let now = leadership.borrow_and_update().clone();
        if now.leader_id.is_some() {
            let moved = |l: &Leadership| l.term > now.term && l.leader_id.is_some();
            let result = tokio::select! {
                result = call(now.clone()) => result.inspect_err(|status| inner.on_forward_failure(status)),
                () = tokio::time::sleep_until(deadline) => Err(Status::unavailable("no answer in time")),
                _ = cut_off(inner) => Err(Status::unavailable("lost quorum during the request")),
                Ok(_) = leadership.wait_for(moved) => Err(Status::unavailable("the leader changed during the request")),
            };
            match result {
                Ok(value) => return Ok(value),
                Err(status) => reason = status.message().to_string(),
            }
        }
        let _ = tokio::time::timeout(PAUSE, leadership.changed()).await;
    }
    Err(LeaderError::Unavailable {
        waited_millis: started.elapsed().as_millis() as u64,
        reason,
        leader_api_address: inner.leader_hint(),
    })
}
