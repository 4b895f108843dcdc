//! Thrifty replication: under load, a follower that the majority does without gets its entries in fewer, larger
//! requests. Each request costs two messages, an fsync and their wake-ups, whatever it holds.
//!
//! ```text
//! follower a   1..9   10..18   19..27   28..36   37..45      with the leader, the majority
//! follower b   1..9   ───────── rests ────────   10..45
//! ```
//! Only the time at which a request is made changes, on which Raft's safety does not rest. When the majority loses a
//! member, writes wait for the remainder of one rest. Each step costs O(members²), of five voters at most.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::{Stream, StreamExt};
use openraft::LogIdOptionExt;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::config::TypeConfig;
use super::consensus::RaftHandle;
use super::notices::Wanted;

/// Longest rest: several batches on a fast disk, and a tenth of a heartbeat. A watch at that follower is so much later.
pub(super) const REST: Duration = Duration::from_millis(10);
/// Entries in the time of a rest from which on there is load: more than one writer alone makes, or a Pod's start.
const LOAD_ENTRIES: u32 = 16;

type Append = AppendEntriesRequest<TypeConfig>;

/// What counts of a request. Positions in the log are an index + 1.
#[derive(Debug, Clone, Copy)]
struct Sent {
    entries: u32,
    /// Where the follower's log ends with it.
    end: u64,
    committed: u64,
}

impl From<&Append> for Sent {
    fn from(request: &Append) -> Self {
        let entries = u32::try_from(request.entries.len()).unwrap_or(u32::MAX);
        let end = request.prev_log_id.next_index() + u64::from(entries);
        Self { entries, end, committed: request.leader_commit.next_index() }
    }
}

#[derive(Debug)]
struct Follower {
    member: u64,
    /// What it has on disk, as index + 1.
    matched: u64,
    resting: bool,
    /// Since when entries are counted, and how many there were.
    counted: (Instant, u32),
    /// The count before this one showed load.
    loaded: bool,
}

/// Decides who rests; knows no stream and no clock. One follower for each open stream of appends.
#[derive(Debug)]
struct Followers {
    rest: Duration,
    /// This member.
    leader: u64,
    /// Who votes: one set, or two while members change; none until it is known.
    voters: Vec<BTreeSet<u64>>,
    last_id: u64,
    all: BTreeMap<u64, Follower>,
}

impl Followers {
    fn new(rest: Duration) -> Self {
        Self { rest, leader: 0, voters: Vec::new(), last_id: 0, all: BTreeMap::new() }
    }

    fn add(&mut self, member: u64, now: Instant) -> u64 {
        self.last_id += 1;
        self.all
            .insert(self.last_id, Follower { member, matched: 0, resting: false, counted: (now, 0), loaded: false });
        self.last_id
    }

    /// Whether others than follower `id` make a majority who do not rest, and have everything before `end`.
    fn do_without(&self, id: u64, end: u64) -> bool {
        let (Some(spared), [voters]) = (self.all.get(&id), self.voters.as_slice()) else { return false };
        let in_step = |member| self.all.values().any(|f| f.member == member && !f.resting && f.matched >= end);
        let others = voters.iter().filter(|v| **v == self.leader || (**v != spared.member && in_step(**v)));
        others.count() > voters.len() / 2
    }

    /// A request goes to follower `id`. Until when it rests after that, if it does.
    fn sent(&mut self, id: u64, sent: Sent, now: Instant) -> Option<Instant> {
        let spare = self.do_without(id, sent.committed);
        let follower = self.all.get_mut(&id)?;
        let (since, entries) = (follower.counted.0, follower.counted.1.saturating_add(sent.entries));
        follower.counted.1 = entries;
        if now >= since + self.rest {
            follower.loaded = self.rest.saturating_mul(entries) >= (now - since).saturating_mul(LOAD_ENTRIES);
            follower.counted = (now, 0);
        }
        let catching_up = sent.end < sent.committed;
        follower.resting = follower.loaded && spare && !catching_up;
        follower.resting.then(|| now + self.rest)
    }

    /// Follower `id` has everything before `matched`. Whether its rest is to end: the majority was waiting for that.
    fn answered(&mut self, id: u64, matched: u64) -> bool {
        let needed = !self.do_without(id, matched);
        let Some(follower) = self.all.get_mut(&id) else { return false };
        follower.matched = follower.matched.max(matched);
        needed && follower.resting
    }

    fn woke(&mut self, id: u64) {
        if let Some(follower) = self.all.get_mut(&id) {
            follower.resting = false;
        }
    }
}

/// The followers of this member. Shared by all links.
#[derive(Debug, Clone)]
pub(super) struct Thrift(Arc<Mutex<Followers>>);

impl Thrift {
    /// `rest`: as [`REST`].
    pub(super) fn new(rest: Duration) -> Self {
        Self(Arc::new(Mutex::new(Followers::new(rest))))
    }

    /// Keeps up with who votes, until raft stops. `id` is this member's.
    pub(super) async fn follow(self, raft: RaftHandle, id: u64) {
        self.lock().leader = id;
        let mut metrics = raft.server_metrics();
        loop {
            let voters = metrics.borrow_watched().membership_config.membership().get_joint_config().clone();
            self.lock().voters = voters;
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    /// A stream of appends to `member` begins.
    pub(super) fn seat(&self, member: u64) -> Arc<Seat> {
        let id = self.lock().add(member, Instant::now());
        Arc::new(Seat { thrift: self.clone(), id, needed: Notify::new() })
    }

    fn lock(&self) -> MutexGuard<'_, Followers> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One follower's place among them, given up when it is dropped.
#[derive(Debug)]
pub(super) struct Seat {
    thrift: Thrift,
    id: u64,
    needed: Notify,
}

impl Seat {
    /// The follower has everything before `next_index` on disk.
    pub(super) fn answered(&self, next_index: u64) {
        if self.thrift.lock().answered(self.id, next_index) {
            self.needed.notify_one();
        }
    }

    async fn rest(&self, until: Instant, wanted: &Wanted, told: u64) {
        tokio::select! {
            () = wanted.beyond(told) => {}
            () = self.needed.notified() => {}
            () = tokio::time::sleep_until(until) => {}
        }
        self.thrift.lock().woke(self.id);
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.thrift.lock().all.remove(&self.id);
    }
}

/// The same requests, none of them asked for during a rest: openraft puts all that came meanwhile into the next one.
/// Nobody rests while a follower's caller waits, or without a seat.
pub(super) fn rested<S>(input: S, seat: Option<Arc<Seat>>, wanted: Wanted) -> impl Stream<Item = Append> + Send
where
    S: Stream<Item = Append> + Unpin + Send,
{
    futures::stream::unfold((input, seat, wanted, None), |(mut input, seat, wanted, rest)| async move {
        if let (Some(seat), Some((until, told))) = (&seat, rest) {
            seat.rest(until, &wanted, told).await;
        }
        let request = input.next().await?;
        let sent = Sent::from(&request);
        let until = seat.as_ref().and_then(|seat| seat.thrift.lock().sent(seat.id, sent, Instant::now()));
        Some((request, (input, seat, wanted, until.map(|until| (until, sent.committed)))))
    })
}

#[cfg(test)]
#[path = "thrift_tests.rs"]
mod tests;
