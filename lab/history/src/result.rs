//! What a data check found, as the report shows it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::Serialize;

use crate::{Seconds, history::History, outcome::Outcome};

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DataResult {
    /// The name in the scenario.
    pub name: String,
    /// Part of the verdict.
    pub outcome: Outcome,
    /// The kinds of its violations.
    pub anomalies: BTreeSet<Anomaly>,
    /// Elle's names for the forbidden anomalies of transactions.
    pub anomaly_types: BTreeSet<String>,
    pub acknowledged: usize,
    pub unknown: usize,
    /// Refused or aborted by the store.
    pub failed: usize,
    pub lost: usize,
    /// Lost values from before the test.
    pub lost_initial: usize,
    pub duplicated: usize,
    pub invented: usize,
    pub stale_reads: Vec<StaleReads>,
    /// The shortest of each class that the isolation level forbids.
    pub cycles: Vec<Cycle>,
    pub evidence: DataEvidence,
    /// Every write, in the order of its completion. The report has them in `logs/writes.csv`.
    #[serde(skip)]
    pub writes: Vec<DataWrite>,
    /// Every read, in the order of its completion.
    #[serde(skip)]
    pub reads: Vec<DataRead>,
    /// For each lost value of a set, when a read first showed that it was gone.
    #[serde(skip)]
    pub losses: Vec<Seconds>,
    /// The words of the check's commands, or its Service. They tell which workloads it depends on.
    #[serde(skip)]
    pub mentions: Vec<String>,
    /// The checker's input, with its path in the report's directory.
    #[serde(skip)]
    pub history: Option<(String, Arc<History>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Anomaly {
    Lost,
    Duplicated,
    Invented,
    LostInitial,
    Diverged,
    NotLinearizable,
    NotRecovered,
    Stale,
    DirtyRead,
    FailedWrite,
    Reordered,
    G0,
    G1a,
    G1b,
    G1c,
    GSingle,
    GNonadjacent,
    G2,
    GRealtime,
    GProcess,
    LostUpdate,
    IncompatibleOrder,
    Internal,
    Resurrected,
    ReadYourWrites,
    MonotonicReads,
}

impl Anomaly {
    /// Saved reports have these names, and `shrink` compares them.
    pub fn failure_kind(self) -> &'static str {
        match self {
            Self::Lost => "lost writes",
            Self::Duplicated => "duplicated values",
            Self::Invented => "invented values",
            Self::LostInitial => "lost earlier data",
            Self::Diverged => "diverged replicas",
            Self::NotLinearizable => "failed",
            Self::NotRecovered => "no recovery",
            Self::Stale => "stale reads",
            Self::DirtyRead => "dirty reads",
            Self::FailedWrite => "failed writes took effect",
            Self::Reordered => "reordered messages",
            Self::G0 => "G0 (write cycle)",
            Self::G1a => "G1a (aborted read)",
            Self::G1b => "G1b (intermediate read)",
            Self::G1c => "G1c (circular information flow)",
            Self::GSingle => "G-single (read skew)",
            Self::GNonadjacent => "G-nonadjacent (long fork)",
            Self::G2 => "G2 (anti-dependency cycle)",
            Self::GRealtime => "G-realtime (real-time cycle)",
            Self::GProcess => "G-process (session cycle)",
            Self::LostUpdate => "lost updates",
            Self::IncompatibleOrder => "incompatible orders",
            Self::Internal => "internal inconsistency",
            Self::Resurrected => "resurrected values",
            Self::ReadYourWrites => "read-your-writes violations",
            Self::MonotonicReads => "non-monotonic reads",
        }
    }
}

/// Transactions of which each must precede the next, and the last the first.
#[derive(Clone, Debug, Serialize)]
pub struct Cycle {
    pub anomaly: Anomaly,
    /// Elle's name, such as `G-single-item-realtime`.
    #[serde(rename = "type")]
    pub anomaly_type: String,
    /// Its index among the check's violations.
    pub violation: usize,
    /// The number of transactions. `steps` has only the beginning of a long cycle.
    pub length: usize,
    pub steps: Vec<CycleStep>,
}

/// A transaction, and why it precedes the next.
#[derive(Clone, Debug, Serialize)]
pub struct CycleStep {
    /// Its index among the operations of the saved history, or its `:index` in Jepsen's.
    pub transaction: u64,
    pub node: String,
    pub at: Seconds,
    pub steps: Vec<String>,
    pub dependency: &'static str,
    pub explanation: String,
}

/// A period in which reads lacked values that are there in the end.
#[derive(Clone, Debug, Default, Serialize)]
pub struct StaleReads {
    pub from: Seconds,
    pub until: Seconds,
    /// The longest that one value was seen to be missing.
    pub staleness: Seconds,
    /// The most that one read lacked.
    pub values: usize,
    /// The number of stale reads, by the client's node.
    pub nodes: BTreeMap<String, usize>,
}

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DataEvidence {
    pub initial_values: usize,
    pub faults: Vec<FaultEvidence>,
    /// The successful reads before healing.
    pub reads: usize,
    /// The number of agreeing reads at the end, by the Pods that they reached.
    pub final_reads: BTreeMap<String, usize>,
    pub unread_replicas: Vec<String>,
}

/// Acknowledged writes, from the end of the previous fault to the start of the next.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct FaultEvidence {
    pub fault: String,
    pub before: usize,
    pub during: usize,
    pub after: usize,
    /// Successful reads in the same periods.
    pub reads_before: usize,
    pub reads_during: usize,
    pub reads_after: usize,
    /// Empty unless the fault is a partition.
    pub sides: Vec<SideEvidence>,
}

/// What the clients on one side of a partition did during it.
#[derive(Clone, Debug, Serialize)]
pub struct SideEvidence {
    pub nodes: Vec<String>,
    pub writes: Attempts,
    pub reads: Attempts,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Attempts {
    pub tried: usize,
    pub succeeded: usize,
}

/// A read, a receive, or a transaction or compare-and-set that depends on what it finds.
#[derive(Clone, Debug)]
pub struct DataRead {
    /// The node of the client.
    pub node: String,
    /// When it ended.
    pub at: Seconds,
    pub result: ReadResult,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadResult {
    Answered,
    Unanswered,
    /// It shows an anomaly that the check allows, such as a stale read of a set.
    Tolerated,
    Anomalous,
}

#[derive(Clone, Debug, Serialize)]
pub struct DataWrite {
    pub value: String,
    /// The node of the client.
    pub node: String,
    /// When it was acknowledged, or when it failed.
    pub at: Seconds,
    pub fate: Fate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Fate {
    Acknowledged,
    /// Not acknowledged. It may or may not have been stored.
    Unknown,
    /// Refused or aborted.
    Failed,
    /// Acknowledged, and missing from the final read.
    Lost,
}
