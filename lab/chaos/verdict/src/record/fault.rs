//! What the report keeps of a fault.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{CallEffect, DependencyRecord, FaultKind, Gap, Impact};
use crate::{Seconds, objects::Workload};

/// A fault as it happened.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FaultRecord {
    pub kind: FaultKind,
    /// Such as `kill n2 (Trellis' leader)`.
    pub label: String,
    /// The index of its `[[fault]]` table.
    pub entry: usize,
    /// The nodes that it acted on. A fault of Pods has none.
    pub nodes: Vec<String>,
    /// The same nodes, by the side of a partition.
    pub groups: Vec<Vec<String>>,
    /// The Pods that it acted on directly, as `NAMESPACE/NAME`.
    pub pods: Vec<String>,
    /// The application's Pods that it touched. It is filled in when the test is judged.
    pub application_pods: Option<Vec<String>>,
    pub hit_leader: bool,
    pub lost_quorum: bool,
    /// The nodes that are off, frozen, on the minority side or behind a bad link.
    pub impaired: Vec<String>,
    /// Packets still pass the links of the impaired nodes, so their requests count.
    pub only_degrades: bool,
    /// The impaired nodes can send no request until this program has been uploaded to their helpers again.
    pub erases_helpers: bool,
    /// The duration that the seed chose.
    pub planned: Seconds,
    /// Its `at`.
    pub planned_start: Option<Seconds>,
    /// Repeats the damage of a `corrupt` fault, or the share of an `http` fault.
    #[serde(skip)]
    pub seed: Option<u32>,
    /// How many system calls of its Pods it failed, delayed or gave a wrong time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub intercepted_calls: Option<u64>,
    /// For a fault of a Service, a port or DNS names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dependency: Option<DependencyRecord>,
    /// For a fault with `on`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trigger: Option<TriggerRecord>,
    /// They appear among the report's notes.
    pub notes: Vec<String>,
    pub start: Seconds,
    /// When its injection was complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub injected: Option<Seconds>,
    /// When the test began to undo it, which can take long for a machine that boots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo_started: Option<Seconds>,
    pub end: Option<Seconds>,
    /// In the order of their starts.
    pub gaps: Vec<Gap>,
    pub converged: Option<Seconds>,
    pub effect: Proof,
    pub undone: Proof,
    pub impacts: Vec<Impact>,
    /// For a wipe with `[survival]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub erased: Vec<ErasedData>,
    /// The workloads on its nodes, whether or not it removes them. A repeated fault may follow one.
    #[serde(skip)]
    pub residents: Vec<Impact>,
}

impl FaultRecord {
    pub fn call_effect(&self) -> CallEffect {
        self.dependency.as_ref().map(|dependency| dependency.effect).unwrap_or_default()
    }

    /// Unbounded if it was not undone.
    pub fn span(&self) -> Range<Seconds> {
        self.start..self.end.unwrap_or(f64::INFINITY)
    }

    /// Whether it was planned to start during `other`, but started after it.
    pub(crate) fn missed_overlap_with(&self, other: &Self) -> bool {
        let (Some(start), Some(other_start)) = (self.planned_start, other.planned_start) else { return false };
        (other_start..other_start + other.planned).contains(&start) && self.start > other.span().end
    }

    /// Whether the impaired nodes are entirely out of the cluster's reach.
    pub fn removes_nodes(&self) -> bool {
        matches!(
            self.kind,
            FaultKind::Kill
                | FaultKind::Shutdown
                | FaultKind::Wipe
                | FaultKind::Pause
                | FaultKind::Partition
                | FaultKind::RollingRestart
        ) && !self.impaired.is_empty()
    }
}

/// Data that a Ready Pod had on a wiped disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ErasedData {
    pub workload: Workload,
    /// Such as `volume data-db-0`.
    pub name: String,
}

/// Whether a fault started on its event.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TriggerRecord {
    /// False if the event did not occur, or the fault was too late for it.
    pub hit: bool,
    pub required: bool,
    pub event_at: Option<Seconds>,
    /// Completes "the fault".
    pub evidence: String,
}

/// The evidence that a fault took effect, or that it was undone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "status", content = "evidence")]
pub enum Proof {
    /// The test ended first.
    #[default]
    Missing,
    Proven(String),
    /// An overlapping fault hid it throughout, as a power cut hides a partition of the same node.
    Masked(String),
    /// What was last seen instead.
    Failed(String),
}

impl Proof {
    pub fn holds(&self) -> bool {
        matches!(self, Self::Proven(_) | Self::Masked(_))
    }

    pub fn text(&self) -> &str {
        match self {
            Self::Missing => "the test ended before it was observed",
            Self::Proven(text) | Self::Masked(text) | Self::Failed(text) => text,
        }
    }
}
