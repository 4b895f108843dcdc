//! Keeps openraft from dating a follower's reply later than the request that it answers.
//!
//! A leader confirms a read once a majority has answered requests that were sent after the read began. openraft matches
//! the replies of an append stream to its requests by log ID, and a commit notice has the same last log ID as the
//! request before it. A delayed reply is therefore credited with the send time of a later notice:
//!
//! ```text
//! leader     entries ..10 ─────────────────────── read ── notice (10) ── reply (10) arrives
//! follower              reply (10) ── elects another leader
//! ```
//!
//! The deposed leader would confirm the read. So a reply is withheld if openraft would credit it to a later request
//! and the difference matters. Replies are cumulative, and the one for that request replaces it.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt as _};
use openraft::raft::AppendEntriesRequest;

use crate::raft::config::{LogId, TypeConfig};

/// The most that a reply is postdated while no read depends on it. It delays a leader's noticing that it lost quorum.
const MAX_ERROR: Duration = Duration::from_millis(50);

/// Counts the leader's read-index requests. Shared by all links.
#[derive(Debug, Clone, Default)]
pub(in crate::raft) struct Reads(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    begun: AtomicU64,
    pending: AtomicU64,
}

/// A read that waits for a majority until this is dropped.
#[derive(Debug)]
pub(in crate::raft) struct PendingRead<'a>(&'a Counts);

impl Reads {
    /// Call this before asking openraft.
    pub(in crate::raft) fn begin(&self) -> PendingRead<'_> {
        self.0.pending.fetch_add(1, Ordering::SeqCst);
        self.0.begun.fetch_add(1, Ordering::SeqCst);
        PendingRead(&self.0)
    }
}

impl Drop for PendingRead<'_> {
    fn drop(&mut self) {
        self.0.pending.fetch_sub(1, Ordering::SeqCst);
    }
}

/// When a request was taken from openraft: after openraft dated it, and before it was sent.
#[derive(Debug, Clone, Copy)]
struct Stamp {
    reads_begun: u64,
    at: Instant,
}

#[derive(Debug, Default)]
struct Ledger {
    /// Mirrors openraft's queue of requests: the last log ID of each.
    taken: VecDeque<(Option<LogId>, Stamp)>,
    newest: Option<Stamp>,
    /// The requests that were sent, which excludes notices that a later request replaced.
    unanswered: VecDeque<Stamp>,
    /// The newest request that openraft considers answered, given all replies so far.
    credited: Option<Stamp>,
    /// openraft is processing a reply. A request that it queued now would be credited too.
    paused: bool,
    sender: Option<Waker>,
}

impl Ledger {
    fn take(&mut self, last: Option<LogId>, stamp: Stamp) {
        self.taken.push_back((last, stamp));
        self.newest = Some(stamp);
    }

    fn send(&mut self) {
        self.unanswered.extend(self.newest);
    }

    /// Whether openraft may see the next reply.
    fn admits(&mut self, matched: Option<LogId>, read_pending: bool) -> bool {
        while let Some((_, stamp)) = self.taken.front().filter(|(last, _)| *last <= matched) {
            self.credited = Some(*stamp);
            self.taken.pop_front();
        }
        let (Some(answered), Some(credited)) = (self.unanswered.pop_front(), self.credited) else { return true };
        let confirms_read = read_pending && credited.reads_begun > answered.reads_begun;
        !confirms_read && credited.at.saturating_duration_since(answered.at) <= MAX_ERROR
    }
}

/// The requests and replies of one append stream.
#[derive(Debug, Clone)]
pub(super) struct Acks {
    ledger: Arc<Mutex<Ledger>>,
    reads: Reads,
    withhold: bool,
}

impl Acks {
    pub(super) fn new(reads: Reads, withhold: bool) -> Self {
        Self { ledger: Arc::default(), reads, withhold }
    }

    fn lock(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records each request in the same step in which openraft queues it.
    pub(super) fn track<S>(self, mut input: S) -> impl Stream<Item = S::Item> + Unpin
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    {
        futures::stream::poll_fn(move |cx| {
            let mut ledger = self.lock();
            if ledger.paused {
                ledger.sender = Some(cx.waker().clone());
                return Poll::Pending;
            }
            let next = input.poll_next_unpin(cx);
            if let Poll::Ready(Some(request)) = &next {
                let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
                ledger.take(last, Stamp { reads_begun: self.reads.0.begun.load(Ordering::SeqCst), at: Instant::now() });
            }
            next
        })
    }

    /// The request that was taken last is being sent.
    pub(super) fn sent(&self) {
        self.lock().send();
    }

    /// Whether openraft may see this successful reply. If so, no request is taken until [`Acks::resume`].
    pub(super) fn admits(&self, matched: Option<LogId>) -> bool {
        let mut ledger = self.lock();
        ledger.paused = ledger.admits(matched, self.reads.0.pending.load(Ordering::SeqCst) > 0) || !self.withhold;
        ledger.paused
    }

    /// openraft has processed the previous reply.
    pub(super) fn resume(&self) {
        let mut ledger = self.lock();
        ledger.paused = false;
        if let Some(sender) = ledger.sender.take() {
            sender.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use openraft::vote::leader_id_std::CommittedLeaderId;

    use super::*;

    fn id(index: u64) -> Option<LogId> {
        Some(LogId::new(CommittedLeaderId::new(1), index))
    }

    /// Entries up to 10 were sent, and a commit notice was taken after `reads` reads and `later` time.
    fn with_notice(reads: u64, later: Duration) -> Ledger {
        let (mut ledger, at) = (Ledger::default(), Instant::now());
        ledger.take(id(10), Stamp { reads_begun: 0, at });
        ledger.send();
        ledger.take(id(10), Stamp { reads_begun: reads, at: at + later });
        ledger
    }

    #[test]
    fn a_reply_is_withheld_only_if_postdating_it_matters() {
        for (reads, later, pending, admitted) in [
            (0, Duration::ZERO, true, true),
            (1, Duration::ZERO, false, true),
            (1, Duration::ZERO, true, false),
            (0, MAX_ERROR * 2, false, false),
        ] {
            let mut ledger = with_notice(reads, later);
            ledger.send();
            assert_eq!(ledger.admits(id(10), pending), admitted, "{reads} reads, {later:?}, pending: {pending}");
            assert!(ledger.admits(id(10), pending), "the notice's own reply");
        }
    }

    #[test]
    fn a_notice_that_was_never_sent_is_covered_by_the_request_that_replaced_it() {
        let mut ledger = with_notice(1, Duration::ZERO);
        ledger.take(id(20), Stamp { reads_begun: 1, at: Instant::now() });
        ledger.send();
        assert!(!ledger.admits(id(10), true));
        assert!(ledger.admits(id(20), true));
    }

    #[test]
    fn no_request_is_taken_while_openraft_processes_a_reply() {
        let notice = || AppendEntriesRequest::<TypeConfig> {
            vote: openraft::Vote::new_committed(1, 1),
            prev_log_id: id(10),
            entries: Vec::new(),
            leader_commit: None,
        };
        let acks = Acks::new(Reads::default(), true);
        let mut requests = acks.clone().track(futures::stream::repeat_with(notice));
        assert!(requests.next().now_or_never().is_some());
        acks.sent();
        assert!(acks.admits(id(10)));
        assert!(requests.next().now_or_never().is_none());
        acks.resume();
        assert!(requests.next().now_or_never().is_some());
    }
}
