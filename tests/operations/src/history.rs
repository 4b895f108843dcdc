//! What a run records, and the model judges.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::action::{Action, Claim, Kind, Node};
use crate::plan::{FaultKind, Phase};

/// Microseconds of the monotonic clock, which all nodes of a lab share.
pub type Time = u64;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct History {
    pub planned: Vec<Action>,
    pub rounds: Vec<Round>,
    /// In the order of their start.
    pub writers: Vec<Writer>,
    #[serde(default)]
    pub expiries: Vec<Expiry>,
}

/// The life of one trash entry.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Expiry {
    pub claim: Claim,
    pub ttl: Time,
    /// Before the claim was deleted.
    pub started: Time,
    /// After the first complete listing that lacked the entry, although the volume was gone.
    pub missing_at: Time,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Round {
    pub before: Observation,
    pub operations: Vec<Operation>,
    pub fault: Option<Injection>,
    /// The round repeats one failed operation on the healthy cluster, where it must succeed.
    pub is_retry: bool,
    pub ending: Ending,
    pub ended: Time,
    /// `None` if the round is stuck, or the programs have no trash.
    #[serde(default)]
    pub audit: Option<Audit>,
}

impl Round {
    pub fn actions(&self) -> impl Iterator<Item = &Action> {
        self.operations.iter().map(|operation| &operation.action)
    }
}

/// The data on the nodes of a settled cluster, except for the writers' volumes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Audit {
    pub at: Time,
    pub stored: Vec<Stored>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Stored {
    pub place: Place,
    pub node: Node,
    /// `None` if the files are damaged.
    pub state: Option<Vec<Segment>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Place {
    Trash {
        claim: String,
    },
    CloneOf(Claim),
    /// A PersistentVolume without a claim.
    Retained,
    /// A directory without a PersistentVolume.
    Forgotten,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Ending {
    /// No operation is in progress, and every application has written since.
    Settled(Observation),
    /// What was still missing at the deadline.
    Stuck(String),
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Injection {
    pub kind: FaultKind,
    pub nodes: Vec<Node>,
    pub during: Action,
    pub phase: Phase,
    pub at: Time,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Operation {
    pub action: Action,
    pub started: Time,
    pub ended: Time,
    /// Commands that failed before the last one.
    pub earlier: Vec<Exit>,
    pub exit: Exit,
    /// How many later commands began the operation again instead of resuming it.
    pub restarts: usize,
    /// The cluster right after a success, if it answered.
    pub after: Option<Observation>,
}

impl Operation {
    /// `--cancel` also succeeds if the move has committed, and only its output tells.
    pub fn cancelled_a_move(&self) -> bool {
        self.action.kind() == Kind::CancelMove && self.exit.output.contains("move cancelled")
    }

    /// For a damaged import, the goal is its refusal. A move to a full disk may end either way.
    pub fn reached_goal(&self) -> bool {
        if self.action.kind() == Kind::MoveToFullDisk {
            return self.exit.outcome != Outcome::Unknown;
        }
        let goal = if self.action.kind() == Kind::DamagedImport { Outcome::Failed } else { Outcome::Succeeded };
        self.exit.outcome == goal
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Exit {
    pub outcome: Outcome,
    pub output: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Succeeded,
    Failed,
    /// The command timed out, lost its connection or was killed.
    Unknown,
}

/// What the API reports.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Observation {
    pub volumes: BTreeMap<Claim, Node>,
    /// Of the size-limited claim.
    pub capacity_bytes: u64,
    pub replicas: usize,
    pub voters: BTreeSet<Node>,
    /// When each key was last rotated.
    pub rotated: BTreeMap<String, String>,
    pub is_rotating: bool,
}

/// The writes of one process that a volume holds. A volume's state is a list of these, oldest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    pub writer: u64,
    pub writes: u32,
}

/// One process of an application, from its start to its death.
#[derive(Debug, Serialize, Deserialize)]
pub struct Writer {
    pub id: u64,
    pub claim: Claim,
    pub node: Node,
    pub started: Time,
    pub found: Vec<Segment>,
    /// When each write had been synced.
    pub acknowledged: Vec<Time>,
    /// At its last write.
    pub file_system_bytes: u64,
    pub damage: Option<String>,
}

impl Writer {
    pub fn last_seen(&self) -> Time {
        self.acknowledged.last().copied().unwrap_or(self.started)
    }
}
