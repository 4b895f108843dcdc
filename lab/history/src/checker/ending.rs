//! What the operations after healing have established, and whether more are needed.
//!
//! No read is repeated until it looks right, and none is dropped. The reads agree when the latest ones are all the
//! same, for `settle`, and are too many for a Service to have avoided a bad replica by chance.

use std::collections::{BTreeMap, BTreeSet};

use super::reliability::Reliability;
use crate::{
    Seconds,
    guarantee::Model,
    history::{Completion, History, Kind, Operation, Phase, Read, failure::Failure},
};

/// One of three replicas behind a proxy escapes this many reads once in 190,000 tests.
pub(super) const MIN_READS: usize = 30;
/// A replica that gets one read in n escapes n times this many with a probability below e^-12.
pub const READS_PER_REPLICA: usize = 12;
pub const MAX_READS: usize = 240;
/// How long values may be absent from every read and still come back, unless `max_staleness` says.
pub const LOSS_DELAY: Seconds = 15.0;
/// A replica that has this many writes in a row, from all nodes, is not cut off from the others.
pub const MARKER_WRITES: usize = MIN_READS;
/// How long the reads must have lacked the same values before those writes are made.
const MARKER_DELAY: Seconds = 0.5;
/// Replicas that only lag may still swap writes that are this close.
const LAG_JITTER: Seconds = 2.0;
/// How long to wait for a client Pod that is not connected.
const CLIENT_DELAY: Seconds = 15.0;
/// A client is briefly disconnected after each timeout, so it is absent only after this many attempts.
const ABSENT_ATTEMPTS: usize = 3;
/// Reads that agree at the deadline have this long, beyond `settle`, to become enough.
pub const OVERTIME: Seconds = 60.0;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Pending {
    #[error("read fails on {node}: {failure}")]
    Read { node: String, failure: Failure },
    #[error("write fails on {node}: {error}")]
    Write { node: String, error: String },
    #[error("no write has been acknowledged since healing")]
    NoWrite,
    #[error("the client Pod on {0} is not connected")]
    Client(String),
    #[error("{0} answers no read")]
    Replica(String),
    #[error("too few {0} in a row have succeeded")]
    Unreliable(&'static str),
    #[error("the reads disagree")]
    Disagreement,
    #[error("too few reads agree yet")]
    MoreReads,
    #[error("the reads have not settled")]
    Settling,
    #[error("the reads lack {0} values, which may still arrive")]
    Lacking(usize),
}

pub struct Ending<'a> {
    history: &'a History,
    /// The successful reads after healing and after the last acknowledged write.
    pub(super) reads: Vec<&'a Read>,
    /// The index in `reads` from which all are the same.
    agreed_from: usize,
    pub(super) has_written: bool,
    /// When the reads must agree. A store that recovers late still has time to replicate the last writes.
    read_deadline: Seconds,
    /// The last attempt of each node on which none succeeded.
    pub(super) unwritable: BTreeMap<&'a str, &'a Operation>,
    pub(super) unreadable: BTreeMap<&'a str, &'a Failure>,
    /// The nodes without a client Pod. They say nothing about the application.
    pub(super) absent: BTreeSet<&'a str>,
    /// Pods that fail every read, if fewer answer than before the faults. Which ones answer may change with roles.
    pub(super) silent: BTreeMap<&'a str, String>,
}

impl<'a> Ending<'a> {
    pub fn of(history: &'a History) -> Self {
        let first = history.operations.partition_point(|operation| operation.called < history.faults_until);
        let writes = || history.operations[first..].iter().filter(|operation| operation.kind == Kind::Write);
        let acknowledged = || writes().filter(|write| write.result == Completion::Ok);
        let last_write = acknowledged().map(|write| write.returned).max();
        let attempts: Vec<&Read> =
            history.reads_in(Phase::After).filter(|read| Some(read.called) > last_write).collect();
        let reads: Vec<&Read> = attempts.iter().copied().filter(|read| read.failure.is_none()).collect();
        let last_change = reads.windows(2).rposition(|pair| pair[0].difference != pair[1].difference);

        let absent = absent_nodes(&attempts, &history.operations[first..]);
        let failed_writes = writes().filter(|write| write.result.is_error());
        let mut unwritable: BTreeMap<_, _> = failed_writes.map(|write| (write.node.as_str(), write)).collect();
        unwritable.retain(|node, _| !absent.contains(node) && acknowledged().all(|write| write.node != *node));
        let mut unreadable = never_answered(&attempts, |read| Some(&read.node));
        unreadable.retain(|node, _| !absent.contains(node));
        let mut silent = failing_pods(&attempts);
        let has_shrunk = answering(reads.iter().copied()).len() < answering(history.reads_in(Phase::Before)).len();
        silent.retain(|pod, _| has_shrunk && history.replicas.contains(*pod));

        let agreed_from = last_change.map_or(0, |index| index + 1);
        let read_deadline = acknowledged().map(|write| write.end + LOSS_DELAY).fold(history.deadline(), Seconds::max);
        Self {
            history,
            read_deadline,
            reads,
            agreed_from,
            has_written: last_write.is_some(),
            unwritable,
            unreadable,
            absent,
            silent,
        }
    }

    /// Why the clients must go on. `None` means that the history can be judged.
    pub fn pending(&self, now: Seconds) -> Option<Pending> {
        let deadline = self.read_deadline;
        if now < deadline {
            return self
                .unrecovered(now)
                .or_else(|| self.unsettled())
                .or_else(|| self.unconfirmed_loss())
                .or_else(|| self.unreliable_reads());
        }
        let is_over = now >= deadline + self.history.rules.settle + OVERTIME;
        if is_over || self.reads.is_empty() || self.disagree() { None } else { self.unsettled() }
    }

    /// Whether every node has written, but too few writes in a row have succeeded.
    pub fn needs_more_writes(&self, now: Seconds) -> bool {
        let is_writable = self.has_written && self.unwritable.is_empty();
        is_writable && now < self.history.deadline() && !Reliability::of_writes(self.history).is_restored()
    }

    fn unreliable_reads(&self) -> Option<Pending> {
        (!Reliability::of_reads(self.history).is_restored()).then_some(Pending::Unreliable("reads"))
    }

    fn unrecovered(&self, now: Seconds) -> Option<Pending> {
        if let Some((&node, &failure)) = self.unreadable.first_key_value() {
            return Some(Pending::Read { node: node.to_owned(), failure: failure.clone() });
        }
        if let Some((&node, write)) = self.unwritable.first_key_value() {
            return Some(Pending::Write { node: node.to_owned(), error: write.error.clone().unwrap_or_default() });
        }
        if let Some(&node) = self.absent.first()
            && (now < self.history.healed + CLIENT_DELAY || self.reads.is_empty())
        {
            return Some(Pending::Client(node.to_owned()));
        }
        if !self.has_written {
            return Some(Pending::NoWrite);
        }
        if self.needs_more_writes(now) {
            return Some(Pending::Unreliable("writes"));
        }
        self.silent.keys().next().map(|&pod| Pending::Replica(pod.to_owned()))
    }

    fn unsettled(&self) -> Option<Pending> {
        let agreed = self.agreed().len();
        if self.agreed_from > 0 && agreed < READS_PER_REPLICA {
            Some(Pending::Disagreement)
        } else if agreed < self.needed_reads() {
            Some(Pending::MoreReads)
        } else if self.agreed_for() < self.history.rules.settle {
            Some(Pending::Settling)
        } else {
            None
        }
    }

    fn unconfirmed_loss(&self) -> Option<Pending> {
        let lacking = self.reads.last()?.difference.lacking();
        let delay = match self.history.rules.max_staleness {
            // A broker may hold back a message that it has handed out for any time.
            _ if self.history.model == Model::Queue => Seconds::INFINITY,
            Some(limit) => limit,
            None if self.lacks_latest_writes() => Seconds::INFINITY,
            None => LOSS_DELAY,
        };
        (lacking > 0 && self.agreed_for() < delay).then_some(Pending::Lacking(lacking))
    }

    /// A replica that lacks writes from after healing may only be far behind, unless it has many later ones.
    pub(super) fn lacks_latest_writes(&self) -> bool {
        let Some(newest) = self.reads.last().and_then(|read| read.difference.missing.iter().last()) else {
            return false;
        };
        let (history, newest) = (self.history, &self.history.operations[newest]);
        let later = history.acknowledged().filter(|(_, write)| write.called > newest.returned);
        // A page of the newest values always lacks recent ones, and may be shorter than the markers.
        let enough = if history.rules.may_be_paged { 1 } else { MARKER_WRITES };
        newest.called > history.faults_until && later.count() < enough
    }

    /// Whether [`MARKER_WRITES`] could show that the store is not just behind, which would take `converge_within`.
    /// That is likely if the reads have skipped values, as when a deposed primary took the first writes after healing.
    pub fn needs_marker_writes(&self, now: Seconds) -> bool {
        let history = self.history;
        let would_wait = history.rules.max_staleness.is_none() && history.model != Model::Queue;
        let is_steady = self.unrecovered(now).is_none() && self.agreed_for() >= MARKER_DELAY;
        if !would_wait || !is_steady || !self.lacks_latest_writes() {
            return false;
        }
        let Some(missing) = self.reads.last().map(|read| &read.difference.missing) else { return false };
        let oldest = missing.iter().map(|index| history.operations[index].end).fold(Seconds::INFINITY, Seconds::min);
        let has_skipped =
            history.acknowledged().any(|(index, write)| write.start > oldest + LAG_JITTER && !missing.contains(index));
        has_skipped && now < history.healed + LOSS_DELAY
    }

    fn needed_reads(&self) -> usize {
        let Some(last) = self.reads.last() else { return MIN_READS };
        // The rarer the deviating reads were, the longer a run without one can be by chance.
        let deviating = self.reads[..self.agreed_from].iter().filter(|read| read.difference != last.difference).count();
        let by_chance = (READS_PER_REPLICA * self.agreed_from).checked_div(deviating).unwrap_or(0);
        let for_replicas = if self.unread().is_empty() { 0 } else { READS_PER_REPLICA * self.history.replicas.len() };
        by_chance.max(for_replicas).clamp(MIN_READS, MAX_READS)
    }

    pub(super) fn agreed(&self) -> &[&'a Read] {
        &self.reads[self.agreed_from..]
    }

    pub(super) fn agreed_for(&self) -> Seconds {
        match self.agreed() {
            [first, .., last] => (last.start - first.start).max(0.0),
            _ => 0.0,
        }
    }

    /// The replicas that are not known to have answered one of the agreeing reads.
    pub(super) fn unread(&self) -> Vec<&'a str> {
        let answered = answering(self.agreed().iter().copied());
        self.history.replicas.iter().map(String::as_str).filter(|pod| !answered.contains(pod)).collect()
    }

    /// Whether two reads still differed after the deadline.
    pub(super) fn disagree(&self) -> bool {
        self.agreed_from > 0 && self.reads[self.agreed_from - 1].end >= self.read_deadline
    }

    pub(super) fn is_settled(&self) -> bool {
        self.unsettled().is_none()
    }
}

/// The Pods that are known to have answered one of the reads.
fn answering<'a>(reads: impl Iterator<Item = &'a Read>) -> BTreeSet<&'a str> {
    reads.filter(|read| read.failure.is_none()).filter_map(Read::replica).collect()
}

/// The last failure for each key that has no successful read, or none among its last [`MIN_READS`].
fn never_answered<'a>(attempts: &[&'a Read], key: fn(&Read) -> Option<&str>) -> BTreeMap<&'a str, &'a Failure> {
    let mut by_key: BTreeMap<&str, Vec<&Read>> = BTreeMap::new();
    for &read in attempts.iter().filter(|read| read.has_started()) {
        if let Some(key) = key(read) {
            by_key.entry(key).or_default().push(read);
        }
    }
    by_key.retain(|_, reads| reads.iter().rev().take(MIN_READS).all(|read| read.failure.is_some()));
    by_key.into_iter().filter_map(|(key, reads)| Some((key, reads.last()?.failure.as_ref()?))).collect()
}

/// With the last error. A client that goes on to another replica hides an unreachable one from its exit code.
fn failing_pods<'a>(attempts: &[&'a Read]) -> BTreeMap<&'a str, String> {
    let mut unreachable: BTreeSet<&String> = attempts.iter().flat_map(|read| &read.unreachable).collect();
    unreachable.retain(|pod| attempts.iter().all(|read| !read.pods.contains(*pod)));
    let unreachable = unreachable.into_iter().map(|pod| (pod.as_str(), "it accepts no connection".to_owned()));
    let refusing = never_answered(attempts, Read::replica).into_iter().map(|(pod, failure)| (pod, failure.to_string()));
    unreachable.chain(refusing).collect()
}

fn absent_nodes<'a>(attempts: &[&'a Read], operations: &[Operation]) -> BTreeSet<&'a str> {
    let mut nodes: BTreeSet<&str> = attempts.iter().map(|read| read.node.as_str()).collect();
    nodes.retain(|node| {
        let latest_first = attempts.iter().rev().filter(|read| read.node == *node);
        let last_write = operations.iter().rfind(|write| write.kind == Kind::Write && write.node == *node);
        let is_retrying = last_write.is_some_and(|write| write.result.is_error());
        !is_retrying && latest_first.take(ABSENT_ATTEMPTS).all(|read| !read.has_started())
    });
    nodes
}
