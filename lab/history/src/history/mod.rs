//! What the clients of one data check did and saw. The verdict is a function of this alone.

pub mod difference;
pub mod failure;
pub mod transaction;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use self::{difference::Difference, failure::Failure, transaction::Step};
use super::imported::{Imported, Names};
use crate::{
    Seconds,
    guarantee::{Consistency, Delivery, Isolation, MessageOrder, Model},
};

/// The clients stop at this many, because the history is kept in memory.
pub const MAX_OPERATIONS: usize = 2_000_000;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct History {
    pub model: Model,
    /// The values that a set had before the test, or the one with which every register began.
    /// With `consistency`, the values that the registers had.
    pub initial: BTreeSet<String>,
    /// In the order of their calls.
    pub operations: Vec<Operation>,
    /// The positions at which the faults began and were all undone.
    pub faults_from: u64,
    pub faults_until: u64,
    pub final_read: FinalRead,
    /// The initial values that were there more than once, and how often.
    #[serde(default)]
    pub initial_repeated: BTreeMap<String, usize>,
    /// In the order of their completion.
    #[serde(default)]
    pub reads: Vec<Read>,
    /// The Pods that could have answered the final reads.
    #[serde(default)]
    pub replicas: BTreeSet<String>,
    /// Those of them whose Service has session affinity.
    #[serde(default)]
    pub behind_affinity: BTreeSet<String>,
    #[serde(default)]
    pub faults: Vec<FaultSpan>,
    #[serde(default)]
    pub rules: Rules,
    /// When the final writes and reads began, and whether they ran to their end.
    #[serde(default)]
    pub healed: Seconds,
    #[serde(default)]
    pub finished: bool,
    /// Why no node could write after the final reads, although some had since healing.
    #[serde(default)]
    pub relapse: Option<Failure>,
    /// The reads are the output of a user's command, which may be cut short unnoticed.
    #[serde(default)]
    pub has_read_command: bool,
    /// Set for a history from another tool, which has no healing and no final phase.
    #[serde(skip)]
    pub imported: Option<Imported>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum FinalRead {
    Done {
        values: Vec<String>,
        /// The read must have the writes that were acknowledged before this position.
        covers: u64,
    },
    /// Why there is none.
    Missing(String),
}

impl Default for FinalRead {
    fn default() -> Self {
        Self::Missing("the test ended early".to_owned())
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Operation {
    pub node: String,
    /// A client runs one operation at a time. Its number is unique among all nodes.
    #[serde(default)]
    pub client: u32,
    /// Counts up when the client connects anew. Session guarantees hold within one `client` and `session`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub session: u32,
    pub kind: Kind,
    /// Tells apart the registers of one history.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// Makes a write a compare-and-set, which takes effect only if the register holds this. Empty means no value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected: Option<String>,
    /// What was written, or what the read of a register or a queue returned.
    pub value: String,
    /// Those of a transaction.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<Step>,
    pub result: Completion,
    /// Positions in the order of all calls and returns. This machine assigns them, so no node's clock matters.
    pub called: u64,
    pub returned: u64,
    pub start: Seconds,
    pub end: Seconds,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Write,
    /// A receive that has `Failed` and has a value delivered that message, which was definitely not acknowledged.
    Read,
    /// Removes the value of an acknowledged write from a set. A value is deleted at most once.
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Completion {
    Ok,
    /// A write may take effect at any later time, or never.
    Unknown,
    /// The store refused or aborted it, so it must never take effect.
    Failed,
    /// The client was not running.
    NotStarted,
}

/// A read of a set, or a register's before the faults or after healing.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Read {
    pub node: String,
    /// As in an [`Operation`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub client: u32,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub session: u32,
    pub phase: Phase,
    pub called: u64,
    pub start: Seconds,
    pub end: Seconds,
    /// The Pods that the command connected to. Unknown during the faults, when its Pod also writes.
    pub pods: BTreeSet<String>,
    /// The Pods that did not accept its connection.
    pub unreachable: BTreeSet<String>,
    pub failure: Option<Failure>,
    /// Empty for a register, and before the faults.
    pub difference: Difference,
    /// How many values it returned. Only a history with [`Rules::may_be_paged`] has this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shown: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    Before,
    During,
    After,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FaultSpan {
    pub label: String,
    pub start: Seconds,
    pub end: Seconds,
    /// The nodes on which no client could run.
    pub stopped_nodes: Vec<String>,
    /// The clients' nodes on each side of a partition.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sides: Vec<Vec<String>>,
}

/// What the scenario expects of the store.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rules {
    pub settle: Seconds,
    pub converge_within: Seconds,
    pub max_staleness: Option<Seconds>,
    pub forbid_dirty_reads: bool,
    #[serde(default)]
    pub isolation: Isolation,
    #[serde(default)]
    pub delivery: Delivery,
    #[serde(default)]
    pub order: MessageOrder,
    /// For a register, it replaces linearizability.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consistency: Option<Consistency>,
    /// A read of the set may return only some of its values, such as the newest 50.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_be_paged: bool,
}

impl FinalRead {
    /// A read after all writes.
    pub fn complete(values: Vec<String>) -> Self {
        Self::Done { values, covers: u64::MAX }
    }
}

impl History {
    pub fn new(model: Model) -> Self {
        Self { model, faults_until: u64::MAX, ..Self::default() }
    }

    pub(crate) fn names(&self) -> Names<'_> {
        Names(self.imported.as_ref())
    }

    /// The writes that a client started, with their indexes.
    pub fn writes(&self) -> impl Iterator<Item = (usize, &Operation)> {
        self.operations.iter().enumerate().filter(|(_, operation)| operation.is_started_write())
    }

    pub fn acknowledged(&self) -> impl Iterator<Item = (usize, &Operation)> {
        self.writes().filter(|(_, write)| write.result == Completion::Ok)
    }

    /// The deletes that have taken effect, or may.
    pub fn deletes(&self) -> impl Iterator<Item = &Operation> {
        let deletes = self.operations.iter().filter(|operation| operation.kind == Kind::Delete);
        deletes.filter(|delete| matches!(delete.result, Completion::Ok | Completion::Unknown))
    }

    /// Whether a read of a set has lacked this acknowledged value. The search for its write starts at `first_index`.
    pub fn was_missed(&self, value: &str, first_index: usize) -> bool {
        let mut candidates = self.operations.iter().enumerate().skip(first_index);
        let Some((index, _)) = candidates.find(|(_, write)| write.kind == Kind::Write && write.value == value) else {
            return false;
        };
        self.reads.iter().any(|read| read.difference.missing.contains(index))
    }

    /// Whether a read that ended after `since` showed fewer values than the one before it, as when replicas disagree.
    pub fn has_shrunk_since(&self, since: Seconds) -> bool {
        let recent = self.reads.iter().rev().take_while(|read| read.end > since);
        let newest_first: Vec<&Read> = recent.filter(|read| read.shown.is_some()).collect();
        newest_first.windows(2).any(|pair| pair[1].end <= pair[0].start && pair[0].shown < pair[1].shown)
    }

    /// Whether a set is read during the faults, but no read has shown it since the writes resumed after `healed`.
    pub fn is_unread_since(&self, healed: Seconds) -> bool {
        let Some((_, resumed)) = self.acknowledged().find(|(_, write)| write.end >= healed) else { return false };
        let shows_set = |read: &Read| read.start >= resumed.end && read.failure.is_none() && read.shown != Some(0);
        self.reads_in(Phase::During).next().is_some() && !self.reads_in(Phase::During).any(shows_set)
    }

    pub(crate) fn reads_in(&self, phase: Phase) -> impl Iterator<Item = &Read> {
        self.reads.iter().filter(move |read| read.phase == phase)
    }

    /// The most values that a set can hold.
    pub fn size(&self) -> usize {
        self.initial.len() + self.operations.len()
    }

    /// When the store must have recovered.
    pub fn deadline(&self) -> Seconds {
        self.healed + self.rules.converge_within
    }
}

impl Read {
    pub fn has_started(&self) -> bool {
        !matches!(self.failure, Some(Failure::NotStarted(_)))
    }

    /// The Pod that answered. Of several that a client connects to, any may have.
    pub fn replica(&self) -> Option<&str> {
        self.pods.first().filter(|_| self.pods.len() == 1).map(String::as_str)
    }

    /// Where the result came from, for a message.
    pub fn source(&self) -> String {
        if self.pods.is_empty() {
            return format!("the client on {}", self.node);
        }
        self.pods.iter().map(String::as_str).collect::<Vec<_>>().join(" or ")
    }
}

impl Completion {
    /// Whether a client tried, and got no acknowledgement.
    pub fn is_error(self) -> bool {
        matches!(self, Self::Unknown | Self::Failed)
    }
}

impl Operation {
    pub(crate) fn is_started_write(&self) -> bool {
        self.kind == Kind::Write && self.result != Completion::NotStarted
    }

    /// Whether it is a compare-and-set that did not swap, as happens in a healthy store.
    pub fn is_mismatch(&self) -> bool {
        self.expected.is_some() && self.result == Completion::Failed
    }

    /// The value of a write, or `KEY:VALUE` for each append of a transaction.
    pub fn written(&self) -> String {
        self.written_with(Names::default())
    }

    pub(crate) fn written_with(&self, names: Names<'_>) -> String {
        if self.steps.is_empty() {
            return self.value.clone();
        }
        let appends =
            transaction::appends(&self.steps).map(|(key, value)| format!("{}:{}", names.atom(key), names.atom(value)));
        appends.collect::<Vec<_>>().join(" ")
    }

    pub fn synthetic_transaction(steps: Vec<Step>, result: Completion, called: u64, returned: u64) -> Self {
        let kind = transaction::kind(&steps);
        Self { steps, ..Self::synthetic(kind, "", result, called, returned) }
    }

    /// An operation whose positions are also its times, for tests and the benchmark.
    pub fn synthetic(kind: Kind, value: impl ToString, result: Completion, called: u64, returned: u64) -> Self {
        let begun = Self::begun(format!("n{}", called % 5 + 1), kind, value.to_string(), called, called as f64);
        Self { result, returned, end: returned as f64, ..begun }
    }

    /// An operation of client 0 that has been called and has not returned.
    pub fn begun(node: String, kind: Kind, value: String, called: u64, start: Seconds) -> Self {
        Self {
            node,
            client: 0,
            session: 0,
            kind,
            key: String::new(),
            expected: None,
            value,
            steps: Vec::new(),
            result: Completion::Unknown,
            called,
            returned: called,
            start,
            end: start,
            error: None,
        }
    }
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// A value that the application returned, short enough for a message.
pub fn quoted(value: &str) -> String {
    format!("{:?}", value.chars().take(60).collect::<String>())
}
