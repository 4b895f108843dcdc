//! What a run records for its verdict and its report.

mod calls;
mod fault;
mod gaps;
mod impact;

use std::{ops::Range, path::PathBuf};

use serde::{Deserialize, Serialize};
pub use trellis_lab_model::fault::FaultKind;

pub use self::{
    calls::{CallEffect, CallerRecord, CheckImpact, Contact, DependencyRecord},
    fault::{ErasedData, FaultRecord, Proof, TriggerRecord},
    gaps::{Gap, Lapse, Reason},
    impact::{Anchor, Fate, Impact, PinnedBy, Storage},
};
use crate::{Durability, Seconds, objects::Workload};

/// One request or command.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Sample {
    pub check: usize,
    /// The sender's index in the topology; `None` for a command or the outside client.
    pub node: Option<usize>,
    pub start: Seconds,
    pub latency: Seconds,
    pub error: Option<String>,
    /// The application answered the request, other than to say that it is unavailable.
    pub wrong_answer: bool,
    /// That of an HTTP response which the check did not expect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrong_status: Option<u16>,
    /// A read of a data check was answered, but without some acknowledged values.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_values: bool,
}

impl Sample {
    /// Whether it failed with an answer that is not a server error, such as a redirect to a login page.
    pub(crate) fn is_other_answer(&self) -> bool {
        self.lacks_values || self.wrong_status.is_some_and(|status| status < 500)
    }

    pub(crate) fn overlaps(&self, time: &Range<Seconds>) -> bool {
        self.start + self.latency >= time.start && self.start < time.end
    }
}

/// One run of a command.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CommandRun {
    pub check: String,
    pub at: Seconds,
    pub error: Option<String>,
    pub stdout: String,
    pub stderr: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Event {
    /// Its last occurrence. Most Events have whole seconds only.
    pub at: Seconds,
    pub warning: bool,
    /// Such as `Pod default/db-0`.
    pub object: String,
    pub reason: String,
    pub message: String,
    pub count: u64,
}

/// One container's log, across its restarts.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ContainerLog {
    pub namespace: String,
    pub pod: String,
    pub container: String,
    pub node: String,
    /// Whether the Pod was gone at the end of the test.
    pub deleted: bool,
    /// In the report's directory.
    pub file: String,
    #[serde(skip)]
    pub lines: Vec<(Seconds, String)>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct OffDiskPath {
    pub workload: Workload,
    pub path: PathBuf,
    pub durability: Durability,
}

impl OffDiskPath {
    pub fn note(&self) -> String {
        let consequence = match self.durability {
            Durability::Erased => "A reboot erases it, even what was synced",
            Durability::Shared => {
                "It is in a shared folder of the host: power cuts and wipes do not affect it, so an application \
                 that never calls fsync would pass"
            }
            _ => "Unsynced writes there survive a kill, so an application that never calls fsync would pass",
        };
        format!("The hostPath {:?} of {} is not on the node's disk. {consequence}.", self.path, self.workload)
    }
}

/// The value of `--timing`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Timing {
    /// Trellis' own failure detection, which takes about two seconds
    #[default]
    Trellis,
    /// As slow as the defaults of Kubernetes
    Kubernetes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Operation {
    /// `None`: the object was not found, or had no readable value.
    Read(Option<u64>),
    Swapped {
        from: u64,
        to: u64,
    },
    Conflict {
        from: u64,
    },
    /// A swap without an answer. It may take effect at any later time, or never.
    Unknown {
        from: u64,
        to: u64,
    },
    /// Added after all answered operations. The unknown swaps that are ordered after it never took effect.
    End,
}

#[derive(Clone, Debug, Serialize)]
pub struct Entry {
    pub register: usize,
    pub member: String,
    pub operation: Operation,
    pub at: Seconds,
    /// Positions in the order of all calls and returns.
    pub called: u64,
    pub returned: Option<u64>,
}
