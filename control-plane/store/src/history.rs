//! The bounded history of changes: watches are cursors in it, and lists of an older revision
//! undo it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::{Key, Versioned};

/// The entry of [`History::dropped`] that applies to every kind.
const ALL_KINDS: &str = "";
/// Events age in steps of logged time, so that applying needs no clock.
const STEP_MILLIS: u64 = 20_000;
/// Five minutes, as in Kubernetes.
const MAX_AGE_STEPS: usize = 15;
/// A longer gap between two commands may be a jump of the clock, which must not end every watch.
const MAX_STEPS_AT_ONCE: u64 = 8;

/// One change of one object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The change's revision: the new version's, or the deletion's own.
    pub revision: u64,
    /// Revision of the last change of the same transaction.
    pub txn_end: u64,
    /// The version before; `None`: created.
    pub old: Option<Arc<Versioned>>,
    /// The version after; `None`: deleted.
    pub new: Option<Arc<Versioned>>,
}

impl Event {
    /// The newest version there is: for a deletion the last one before it.
    pub fn latest(&self) -> Option<&Arc<Versioned>> {
        self.new.as_ref().or(self.old.as_ref())
    }

    /// Which object changed.
    pub fn key(&self) -> Option<&Key> {
        self.latest().map(|v| &v.key)
    }

    fn weight(&self) -> usize {
        // The event's own slot. The new version is counted where it lives: in the state, or
        // as the old version of a later event.
        const SLOT: usize = 48;
        SLOT + self.old.as_ref().map_or(0, |v| v.weight())
    }
}

/// How much of the last five minutes a member keeps. Memory only: no outcome depends on it.
#[derive(Debug, Clone, Copy)]
pub struct HistoryLimits {
    /// Most events.
    pub events: usize,
    /// Most bytes that only the history keeps alive.
    pub bytes: usize,
}

impl Default for HistoryLimits {
    /// 50,000 events: ten seconds of the fastest churn aimed at (5,000 objects a second); and
    /// 24 MiB, so that it fits a control plane of 50 MB.
    fn default() -> Self {
        Self { events: 50_000, bytes: 24 * 1024 * 1024 }
    }
}

#[derive(Debug, Default)]
pub(super) struct History {
    events: VecDeque<Event>,
    bytes: usize,
    limits: HistoryLimits,
    /// Everything after this revision is here.
    floor: u64,
    /// Per kind, the newest revision that is no longer here: a watch of a quiet kind stays
    /// valid however much other kinds churn.
    dropped: BTreeMap<String, u64>,
    /// The revision at the end of each recent step. Snapshots omit it, so their events age from when they are loaded.
    step_ends: VecDeque<u64>,
}

impl History {
    pub(super) fn new(limits: HistoryLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Restores what [`History::parts`] gave.
    pub(super) fn restore(limits: HistoryLimits, floor: u64, dropped: BTreeMap<String, u64>) -> Self {
        Self { floor, dropped, ..Self::new(limits) }
    }

    /// A history in which every kind is compacted up to `revision`.
    pub(super) fn beginning_at(limits: HistoryLimits, revision: u64) -> Self {
        Self::restore(limits, revision, BTreeMap::from([(ALL_KINDS.to_owned(), revision)]))
    }

    pub(super) fn limits(&self) -> HistoryLimits {
        self.limits
    }

    pub(super) fn parts(&self) -> (&VecDeque<Event>, u64, &BTreeMap<String, u64>) {
        (&self.events, self.floor, &self.dropped)
    }

    pub(super) fn push(&mut self, event: Event) {
        self.bytes += event.weight();
        self.events.push_back(event);
    }

    /// Drops what exceeds the limits, whole transactions only.
    pub(super) fn trim(&mut self) {
        while self.events.len() > self.limits.events || self.bytes > self.limits.bytes {
            let Some(end) = self.events.front().map(|e| e.txn_end) else {
                return;
            };
            while self.events.front().is_some_and(|e| e.txn_end == end) {
                self.drop_first();
            }
        }
    }

    /// Drops what has become too old. The logged time has advanced, and the store is still at `revision`.
    pub(super) fn age(&mut self, from_millis: u64, to_millis: u64, revision: u64) {
        let steps = to_millis / STEP_MILLIS - from_millis / STEP_MILLIS;
        self.step_ends.extend((0..steps.min(MAX_STEPS_AT_ONCE)).map(|_| revision));
        let expired = self.step_ends.len().saturating_sub(MAX_AGE_STEPS);
        let end = self.step_ends.drain(..expired).next_back().unwrap_or(0);
        self.drop_through(end);
    }

    /// Drops everything up to the end of the last transaction that has such an event.
    pub(super) fn compact_through(&mut self, matches: impl Fn(&Event) -> bool) {
        let last = self.events.iter().rev().find(|event| matches(event));
        self.drop_through(last.map_or(0, |event| event.txn_end));
    }

    fn drop_through(&mut self, end: u64) {
        while self.events.front().is_some_and(|event| event.revision <= end) {
            self.drop_first();
        }
    }

    fn drop_first(&mut self) {
        let Some(event) = self.events.pop_front() else {
            return;
        };
        self.bytes -= event.weight();
        self.floor = event.revision;
        if let Some(key) = event.key() {
            if let Some(last) = self.dropped.get_mut(&key.kind) {
                *last = event.revision;
            } else {
                self.dropped.insert(key.kind.clone(), event.revision);
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.events.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The oldest revision from which everything (of all kinds) can still be told.
    pub(super) fn floor(&self) -> u64 {
        self.floor
    }

    /// The same for one kind. Groups that define the same kind share a floor, which errs on the side of listing again.
    pub(super) fn floor_of(&self, kind: &str) -> u64 {
        [kind, ALL_KINDS].into_iter().filter_map(|name| self.dropped.get(name).copied()).max().unwrap_or(0)
    }

    /// Events after `revision`, oldest first.
    pub(super) fn after(&self, revision: u64) -> impl DoubleEndedIterator<Item = &Event> {
        let start = self.events.partition_point(|e| e.revision <= revision);
        self.events.range(start..)
    }

    /// Events after `from`, up to and including `to`.
    pub(super) fn between(&self, from: u64, to: u64) -> impl DoubleEndedIterator<Item = &Event> {
        let [start, end] = [from, to].map(|revision| self.events.partition_point(|e| e.revision <= revision));
        self.events.range(start..end.max(start))
    }

    /// Revisions are consecutive, so this needs no search.
    pub(super) fn get(&self, revision: u64) -> Option<&Event> {
        let offset = revision.checked_sub(self.events.front()?.revision)?;
        self.events.get(usize::try_from(offset).ok()?)
    }
}

/// The history no longer reaches back to where a watcher wants to go on: list again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "changes after revision {requested} are compacted: the oldest kept are after {oldest}; list again and watch from there"
)]
pub struct Compacted {
    /// Where the watcher wanted to go on.
    pub requested: u64,
    /// The oldest revision that works.
    pub oldest: u64,
}
