//! Proposing: concurrent proposals share batches; a batch goes to whoever leads, wherever that
//! is, again and again until its deadline, as long as repeating is safe.
//!
//! Safe to repeat is what was certainly not taken, and what carries a request id, which the
//! state machine answers from memory the second time. Anything else ends as "outcome unknown".
//!
//! The API's batches are formed on its own runtime, after the requests that are ready have run. Another thread would see
//! their commands arrive one by one, take them for a single caller's, and pay for a batch each. All other threads use a
//! second proposer on the Raft thread, which does not wait for the API. Both deliver on the Raft thread.
//!
//! Kubernetes Events join the next batch of other commands, and start one of their own only after [`EVENT_WAIT`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::{self, Handle};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;
use trellis_proto::peer::ProposeRequest;
use trellis_proto::peer::leader_client::LeaderClient;

use super::consensus::Inner;
use super::leader::{Unanswered, Written};
use super::types::{Leadership, ProposeError};
use super::{reads, wire};
use crate::{Command, Outcome};

/// Proposals waiting for a batch; more wait in their callers.
const QUEUE: usize = 4096;
/// Most commands in a batch …
const BATCH_COMMANDS: usize = 256;
/// … and bytes, beyond the first.
const BATCH_BYTES: usize = 1024 * 1024;
/// Batches under way at most: enough to cover a slow fsync and a round trip.
const BATCHES: usize = 8;
/// Longest that a command waits for company while nothing is under way, and only where there was some a moment
/// ago; a timer adds up to as much.
const HOLD: Duration = Duration::from_millis(1);
/// The same beside batches that are: longer than they take, unless one of them is stuck.
const HOLD_BESIDE: Duration = Duration::from_millis(50);
/// How long an Event waits for a batch of other commands.
const EVENT_WAIT: Duration = Duration::from_millis(250);
/// Pause before trying again while nobody leads.
pub(super) const PAUSE: Duration = Duration::from_millis(20);

/// One command on its way.
pub(super) struct Proposal {
    pub command: Bytes,
    /// It has a request id.
    pub repeatable: bool,
    pub deadline: Instant,
    pub answer: oneshot::Sender<Result<Outcome, ProposeError>>,
    /// It may have been taken by an earlier try.
    pub unknown: bool,
}

impl Proposal {
    fn answer(self, result: Result<Outcome, ProposeError>) {
        // A caller that gave up needs no answer.
        drop(self.answer.send(result));
    }
}

/// The callers' end of the proposer's queue.
#[derive(Debug, Clone)]
pub(super) struct Queue {
    proposals: mpsc::Sender<Proposal>,
    events: mpsc::Sender<Proposal>,
    shared: Arc<Shared>,
}

/// The queues of both proposers.
#[derive(Debug, Clone)]
pub(super) struct Queues {
    /// The runtime that started the member.
    pub api_runtime: runtime::Id,
    pub api: Queue,
    pub others: Queue,
}

impl Queues {
    pub(super) fn of_caller(&self) -> &Queue {
        let is_api = Handle::try_current().is_ok_and(|current| current.id() == self.api_runtime);
        if is_api { &self.api } else { &self.others }
    }

    pub(super) fn pending(&self) -> usize {
        self.api.pending() + self.others.pending()
    }
}

/// The proposer's end.
pub(super) struct Proposed {
    proposals: mpsc::Receiver<Proposal>,
    shared: Arc<Shared>,
}

/// The Events that wait for a batch. They do not count as callers in [`Company`], so no other command waits for them.
pub(super) struct Events {
    queue: mpsc::Receiver<Proposal>,
    oldest: Option<Proposal>,
    due: Instant,
}

impl Events {
    /// Returns once the oldest has waited long enough. Cancel safe.
    async fn overdue(&mut self) -> Option<()> {
        if self.oldest.is_none() {
            self.oldest = Some(self.queue.recv().await?);
            self.due = Instant::now() + EVENT_WAIT;
        }
        tokio::time::sleep_until(self.due).await;
        Some(())
    }

    /// Appends as many as fit, in order.
    fn join(&mut self, mut batch: Vec<Proposal>) -> Vec<Proposal> {
        let mut bytes: usize = batch.iter().map(|p| p.command.len()).sum();
        while let Some(next) = self.oldest.take().or_else(|| self.queue.try_recv().ok()) {
            bytes += next.command.len();
            if !batch.is_empty() && (batch.len() >= BATCH_COMMANDS || bytes > BATCH_BYTES) {
                self.oldest = Some(next);
                break;
            }
            batch.push(next);
        }
        batch
    }
}

#[derive(Debug, Default)]
struct Shared {
    /// Callers may be on other threads. While a batch fills, they wake the proposer only when so many are queued.
    wake_at: AtomicUsize,
    filled: Notify,
    pending: AtomicUsize,
}

/// Counts a proposal as pending until it is dropped.
pub(super) struct Pending<'a>(&'a Shared);

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.0.pending.fetch_sub(1, Ordering::Relaxed);
    }
}

pub(super) fn queue() -> (Queue, (Proposed, Events)) {
    let (send, receive) = mpsc::channel(QUEUE);
    let shared = Arc::new(Shared::default());
    let (events, queue) = mpsc::channel(QUEUE);
    let waiting = Events { queue, oldest: None, due: Instant::now() };
    (Queue { proposals: send, events, shared: shared.clone() }, (Proposed { proposals: receive, shared }, waiting))
}

impl Queue {
    /// `None`: the proposer has stopped.
    pub(super) async fn push(&self, proposal: Proposal) -> Option<Pending<'_>> {
        self.shared.pending.fetch_add(1, Ordering::Relaxed);
        let pending = Pending(&self.shared);
        if Command::encoded_records_event(&proposal.command) {
            return self.events.send(proposal).await.ok().map(|()| pending);
        }
        let is_large = proposal.command.len() >= BATCH_BYTES / 16;
        self.proposals.send(proposal).await.ok()?;
        if is_large || QUEUE - self.proposals.capacity() >= self.shared.wake_at.load(Ordering::SeqCst) {
            self.shared.filled.notify_one();
        }
        Some(pending)
    }

    fn pending(&self) -> usize {
        self.shared.pending.load(Ordering::Relaxed)
    }
}

impl Proposed {
    /// Returns the first proposal, or `None` when `count` are queued. Above 1, the caller needs a timer as well.
    async fn wait_for(&mut self, count: usize) -> Result<Option<Proposal>, Closed> {
        if count <= 1 {
            self.shared.wake_at.store(usize::MAX, Ordering::SeqCst);
            return self.proposals.recv().await.map(Some).ok_or(Closed);
        }
        self.shared.wake_at.store(count, Ordering::SeqCst);
        if self.proposals.len() < count {
            self.shared.filled.notified().await;
        }
        Ok(None)
    }

    fn drain_into(&mut self, waiting: &mut VecDeque<Proposal>) {
        while waiting.len() < 2 * BATCH_COMMANDS
            && let Ok(next) = self.proposals.try_recv()
        {
            waiting.push_back(next);
        }
    }
}

/// All callers are gone.
struct Closed;

/// How many callers write at the same time, as the last batches tell, and how much a batch must therefore
/// hold to start: each costs the same hop, log append, fsync and replication, whatever it holds.
///
/// ```text
/// 1 caller    every command goes at once
/// 64 callers  two groups by turns: one is on its way while the other is answered and sends again
/// ```
#[derive(Debug, Default)]
struct Company {
    callers: usize,
}

impl Company {
    /// The least number of commands that start a batch beside `batches` others. A little less than half of
    /// the callers: some are always late. Beside two batches, only what makes a full one.
    fn least(&self, batches: usize) -> usize {
        match batches {
            0 | 1 => (self.callers * 7 / 16).clamp(1, BATCH_COMMANDS),
            _ => BATCH_COMMANDS,
        }
    }

    /// A batch starts while so many commands wait or are under way. Who was answered just now is not among them.
    fn started(&mut self, commands: usize) {
        self.callers = self.callers.max(commands);
    }

    /// A batch ends, its own commands still counted: nearly all callers are there. Who has gone is forgotten by and by.
    fn ended(&mut self, commands: usize) {
        self.callers = commands.max(self.callers - self.callers.div_ceil(8));
    }

    /// Nobody else came for as long as was waited: so many there are.
    fn are(&mut self, commands: usize) {
        self.callers = commands;
    }
}

/// The next batch off the front, in order.
fn take(waiting: &mut VecDeque<Proposal>) -> Vec<Proposal> {
    let mut bytes = 0;
    let fits = |p: &&Proposal| {
        let first = bytes == 0;
        bytes += p.command.len().max(1);
        first || bytes <= BATCH_BYTES
    };
    let count = waiting.iter().take(BATCH_COMMANDS).take_while(fits).count();
    waiting.drain(..count).collect()
}

pub(super) async fn run(inner: Arc<Inner>, (mut queue, mut events): (Proposed, Events)) {
    let mut waiting: VecDeque<Proposal> = VecDeque::new();
    let mut under_way = JoinSet::new();
    let raft_thread = &inner.runtimes.raft;
    let delivery = |batch: Vec<Proposal>, count: usize| {
        let inner = inner.clone();
        async move {
            deliver(&inner, batch).await;
            count
        }
    };
    let mut commands = 0;
    let mut company = Company::default();
    // Until when the next batch may wait for company, and whether beside nothing.
    let mut held: Option<(Instant, bool)> = None;
    let mut due = false;
    loop {
        // Large commands fill a batch with less than the least number.
        let full = |w: &VecDeque<Proposal>| w.iter().map(|p| p.command.len()).sum::<usize>() >= BATCH_BYTES;
        while !waiting.is_empty()
            && under_way.len() < BATCHES
            && (due || waiting.len() >= company.least(under_way.len()) || full(&waiting))
        {
            company.started(commands + waiting.len());
            held = None;
            let batch = take(&mut waiting);
            let count = batch.len();
            commands += count;
            under_way.spawn_on(delivery(events.join(batch), count), raft_thread);
        }
        due = false;
        held = hold(held, waiting.len(), under_way.len(), Instant::now());
        let has_room = waiting.len() < 2 * BATCH_COMMANDS && under_way.len() < BATCHES;
        // The first command starts the timer.
        let missing = if waiting.is_empty() { 1 } else { company.least(under_way.len()).saturating_sub(waiting.len()) };
        tokio::select! {
            first = queue.wait_for(missing), if has_room => {
                let Ok(first) = first else { return };
                waiting.extend(first);
                queue.drain_into(&mut waiting);
            }
            Some(done) = under_way.join_next() => {
                queue.drain_into(&mut waiting);
                company.ended(commands + waiting.len());
                commands = if under_way.is_empty() { 0 } else { commands - done.unwrap_or(0) };
            }
            Some(()) = events.overdue(), if under_way.len() < BATCHES => {
                under_way.spawn_on(delivery(events.join(Vec::new()), 0), raft_thread);
            }
            () = until(held) => {
                queue.drain_into(&mut waiting);
                due = true;
                company.are(commands + waiting.len());
            }
        }
    }
}

/// Until when `waiting` commands may wait beside `batches`: as said `before`, since a batch started last.
fn hold(before: Option<(Instant, bool)>, waiting: usize, batches: usize, now: Instant) -> Option<(Instant, bool)> {
    if waiting == 0 || batches == BATCHES {
        return None;
    }
    let alone = batches == 0;
    let anew = || (now + if alone { HOLD } else { HOLD_BESIDE }, alone);
    Some(before.filter(|(_, was)| *was == alone).unwrap_or_else(anew))
}

async fn until(held: Option<(Instant, bool)>) {
    match held {
        Some((moment, _)) => tokio::time::sleep_until(moment).await,
        None => std::future::pending().await,
    }
}

async fn deliver(inner: &Arc<Inner>, mut batch: Vec<Proposal>) {
    crate::rounds::count();
    let started = Instant::now();
    let mut leadership = inner.leadership.clone();
    let mut reason = "no leader is known".to_string();
    loop {
        if let Some(silent) = inner.cut_off() {
            // Nothing has been sent, or nothing will come of it: another member may do better.
            reason = inner.cut_off_text(silent);
            let now = Instant::now();
            batch.iter_mut().for_each(|p| p.deadline = now);
        }
        batch = expire(inner, batch, started, &reason);
        let Some(deadline) = batch.iter().map(|p| p.deadline).max() else {
            return;
        };
        let now = leadership.borrow_and_update().clone();
        if now.leader_id.is_some() {
            let commands = batch.iter().map(|p| p.command.clone()).collect();
            let sent = tokio::select! {
                sent = send(inner, &now, commands) => sent,
                () = tokio::time::sleep_until(deadline) => Err(Status::unknown("no answer in time")),
                _ = reads::cut_off(inner) => Err(Status::unknown("lost quorum during the request")),
                () = superseded(&mut leadership, &now) => Err(Status::unknown("the leader changed during the request")),
            };
            match sent {
                Ok(written) => {
                    let local = now.leader_id == Some(inner.id);
                    (batch, reason) = settle(inner, batch, written, (local, deadline), reason).await;
                }
                Err(status) if wire::is_not_leader(&status) => reason = status.message().to_string(),
                Err(status) => (batch, reason) = doubt(batch, status.message()),
            }
            if batch.is_empty() {
                return;
            }
        }
        if inner.stopped.is_cancelled() {
            for proposal in batch {
                proposal.answer(Err(ProposeError::Stopped(reason.clone())));
            }
            return;
        }
        // Whatever comes first: news about the leader, or another try.
        let _ = tokio::time::timeout(PAUSE, leadership.changed()).await;
    }
}

/// Ends when somebody else leads, or in another term, than `then`.
async fn superseded(leadership: &mut tokio::sync::watch::Receiver<Leadership>, then: &Leadership) {
    let moved = |l: &Leadership| l.term > then.term && l.leader_id.is_some();
    if leadership.wait_for(moved).await.is_err() {
        std::future::pending::<()>().await;
    }
}

async fn send(inner: &Arc<Inner>, leadership: &Leadership, commands: Vec<Bytes>) -> Result<Written, Status> {
    if leadership.leader_id == Some(inner.id) {
        return inner.write_as_leader(commands).await;
    }
    let channel = inner.peers.leader_channel(leadership)?;
    let mut client = LeaderClient::new(channel)
        .max_decoding_message_size(wire::MAX_MESSAGE)
        .max_encoding_message_size(wire::MAX_MESSAGE);
    let reply = client.propose(ProposeRequest { commands }).await;
    let reply = reply.inspect_err(|status| inner.on_forward_failure(status))?.into_inner();
    let answers = reply.outcomes.iter().map(|o| wire::decode(o)).collect::<Result<_, _>>()?;
    Ok(Written { answers, next_index: reply.log_index })
}

/// Answers what has an outcome, once it is applied here; keeps what may be tried again.
async fn settle(
    inner: &Inner,
    batch: Vec<Proposal>,
    written: Written,
    (local, deadline): (bool, Instant),
    mut reason: String,
) -> (Vec<Proposal>, String) {
    let mut unread = None;
    if !local && written.next_index > 0 {
        // The caller shall read its own write on this member.
        unread = inner.wait_applied(written.next_index, deadline).await.err();
    }
    let mut again = Vec::new();
    for (mut proposal, answer) in batch.into_iter().zip(written.answers) {
        match answer {
            Ok(outcome) => proposal.answer(match &unread {
                None => Ok(outcome),
                Some(why) => Err(ProposeError::Unknown {
                    reason: format!("the write is committed, but not applied here: {why}"),
                }),
            }),
            Err(Unanswered::NotTaken(why)) => {
                reason = why;
                again.push(proposal);
            }
            Err(Unanswered::Unknown(why)) if proposal.repeatable => {
                reason = why;
                proposal.unknown = true;
                again.push(proposal);
            }
            Err(Unanswered::Unknown(reason)) => proposal.answer(Err(ProposeError::Unknown { reason })),
        }
    }
    (again, reason)
}

/// Nobody knows whether the batch was taken: keeps what may be repeated all the same.
fn doubt(batch: Vec<Proposal>, why: &str) -> (Vec<Proposal>, String) {
    let mut again = Vec::new();
    for mut proposal in batch {
        if proposal.repeatable {
            proposal.unknown = true;
            again.push(proposal);
        } else {
            proposal.answer(Err(ProposeError::Unknown { reason: why.to_string() }));
        }
    }
    (again, why.to_string())
}

fn expire(inner: &Inner, batch: Vec<Proposal>, started: Instant, reason: &str) -> Vec<Proposal> {
    let now = Instant::now();
    let (late, live): (Vec<_>, Vec<_>) = batch.into_iter().partition(|p| p.deadline <= now);
    for proposal in late {
        let error = if proposal.unknown {
            ProposeError::Unknown { reason: reason.to_string() }
        } else {
            ProposeError::Unavailable {
                waited_millis: started.elapsed().as_millis() as u64,
                reason: reason.to_string(),
                leader_api_address: inner.leader_hint(),
            }
        };
        proposal.answer(Err(error));
    }
    live
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use futures::FutureExt as _;

    use super::*;

    fn put(group: &str, kind: &str, bytes: usize) -> Command {
        let json = vec![b' '; bytes].into();
        let object = crate::Stored { json, splice_at: 0, index: crate::Index::default(), sealed: false };
        let key = crate::Key::new(group, kind, "default", "a");
        Command::new(u64::MAX, vec![crate::Op::Put { key, when: crate::When::Absent, object }])
    }

    fn proposal(command: &Command) -> Proposal {
        let (command, answer) = (command.encode().unwrap(), oneshot::channel().0);
        Proposal { command, repeatable: false, deadline: Instant::now(), answer, unknown: false }
    }

    #[test]
    fn only_storing_an_event_waits() {
        let key = crate::Key::new("", "Event", "default", "a");
        for (command, waits) in [
            (put("", "Event", 1), true),
            (put("", "Event", 1).with_request_id("id").fenced(300), true),
            (put("", "Pod", 1), false),
            (put("example.com", "Event", 1), false),
            (Command::new(1, vec![crate::Op::Delete { key, when: crate::When::Always }]), false),
            (Command::new(1, Vec::new()), false),
        ] {
            assert_eq!(command.records_event(), waits, "{command:?}");
            assert_eq!(Command::encoded_records_event(&command.encode().unwrap()), waits, "{command:?}");
        }
    }

    #[tokio::test]
    async fn events_join_the_next_batch_or_leave_together_after_their_wait() {
        let (queue, (proposed, mut events)) = queue();
        let (begin, mut due) = (Instant::now(), None);
        for _ in 0..3 {
            queue.push(proposal(&put("", "Event", 1))).await.unwrap();
            let _ = events.overdue().now_or_never();
            assert_eq!(*due.get_or_insert(events.due), events.due, "later Events do not put it off");
        }
        assert!(proposed.proposals.is_empty());
        events.overdue().await.unwrap();
        assert!(begin.elapsed() >= EVENT_WAIT);
        assert_eq!(events.join(Vec::new()).len(), 3);

        queue.push(proposal(&put("", "Event", 1))).await.unwrap();
        assert_eq!(events.join(vec![proposal(&put("", "Pod", 1))]).len(), 2);
        assert!(events.overdue().now_or_never().is_none(), "none is left");
    }

    #[tokio::test]
    async fn events_do_not_overfill_a_batch_and_the_rest_does_not_wait_again() {
        for (count, bytes, batches) in [(BATCH_COMMANDS + 1, 1, [BATCH_COMMANDS, 1]), (2, 2 * BATCH_BYTES, [1, 1])] {
            let (queue, (_proposed, mut events)) = queue();
            for _ in 0..count {
                queue.push(proposal(&put("", "Event", bytes))).await.unwrap();
            }
            let mut due = None;
            for size in batches {
                events.overdue().await.unwrap();
                assert_eq!((events.join(Vec::new()).len(), events.due), (size, *due.get_or_insert(events.due)));
            }
        }
    }

    #[test]
    fn who_writes_alone_never_waits() {
        let mut company = Company::default();
        for _ in 0..10 {
            assert_eq!(company.least(0), 1);
            company.started(1);
        }
    }

    #[test]
    fn many_callers_share_batches_and_two_groups_take_turns() {
        let mut company = Company::default();
        // The first is alone; the others come while it is under way.
        company.started(1);
        assert_eq!(company.least(1), 1);
        company.started(64);
        assert_eq!((company.least(0), company.least(1)), (28, 28));
        // One group is on its way, the other is being answered: they are as many as before.
        company.ended(64);
        company.started(40);
        assert_eq!(company.least(1), 28);
        assert_eq!(company.least(2), BATCH_COMMANDS);
        company.started(5_000);
        assert_eq!(company.least(0), BATCH_COMMANDS);
    }

    #[test]
    fn what_waits_is_due_in_time_whatever_is_under_way() {
        let begin = Instant::now();
        let later = begin + HOLD / 2;
        let alone = hold(None, 1, 0, begin);
        assert_eq!(alone, Some((begin + HOLD, true)));
        // More that come do not put it off …
        assert_eq!(hold(alone, 2, 0, later), alone);
        let beside = hold(alone, 2, 1, later);
        assert_eq!(beside, Some((later + HOLD_BESIDE, false)));
        // … nor does another batch's end, unless it was the last: then it is due sooner.
        assert_eq!(hold(beside, 3, BATCHES - 1, later + HOLD), beside);
        assert_eq!(hold(beside, 3, 0, later), Some((later + HOLD, true)));
        // Nothing waits, or nothing could start: no timer runs.
        assert_eq!((hold(alone, 0, 0, later), hold(beside, 9, BATCHES, later)), (None, None));
    }

    #[test]
    fn callers_who_went_are_forgotten() {
        let mut company = Company::default();
        company.started(256);
        // At once, when they were waited for …
        company.are(2);
        assert_eq!(company.least(0), 1);
        // … or by and by, while others go on.
        company.started(256);
        let rounds = (0..100).take_while(|_| {
            company.started(8);
            company.ended(8);
            company.least(0) > 3
        });
        assert!(rounds.count() < 40);
        assert_eq!(company.least(0), 3);
    }
}
