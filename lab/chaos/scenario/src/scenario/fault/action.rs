//! What a fault does.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{FaultKind, Layout, PortScope};
use crate::{
    fault::{
        calls::{DnsFault, HttpFault},
        corruption::Corruption,
        intercept::Interception,
        ports::Effect,
        shaper::Shape,
    },
    objects::Workload,
    scenario::values::Argv,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Kill,
    Shutdown,
    Pause,
    Wipe,
    Crash {
        daemon: String,
    },
    Partition {
        layout: Layout,
        /// It is in effect and healed in turns, for this long each.
        flap: Option<Duration>,
    },
    /// In hundredths of a percent.
    Loss(u32),
    Delay(Duration),
    DiskFull,
    KillPod,
    RestartPod,
    KillContainer {
        /// The Pod's first container if there is none.
        container: Option<String>,
    },
    FreezePod,
    PartitionPod,
    Ports {
        effect: Effect,
        scope: PortScope,
    },
    Http {
        fault: HttpFault,
        scope: PortScope,
    },
    /// Of the nodes' DNS servers.
    DnsFailure,
    /// Of the callers' queries.
    Dns(DnsFault),
    DeviceFailure,
    /// Floods its members' API.
    Overload,
    Pressure(Load),
    Drain,
    /// Drains and reboots its nodes, one after the other.
    RestartNodes,
    RestartWorkload(Workload),
    Rollout(ImageChange),
    Command(FaultCommands),
    ClockJump {
        millis: i64,
    },
    /// Acts on the system calls of its Pods.
    Intercept {
        fault: Interception,
        volume: Option<String>,
    },
    Corrupt {
        corruption: Corruption,
        volume: Option<String>,
    },
}

impl Action {
    pub fn kind(&self) -> FaultKind {
        match self {
            Self::Kill => FaultKind::Kill,
            Self::Shutdown => FaultKind::Shutdown,
            Self::Pause => FaultKind::Pause,
            Self::Wipe => FaultKind::Wipe,
            Self::Crash { .. } => FaultKind::Crash,
            Self::Partition { .. } => FaultKind::Partition,
            Self::Loss(_) => FaultKind::Loss,
            Self::Delay(_) => FaultKind::Delay,
            Self::DiskFull => FaultKind::DiskFull,
            Self::KillPod => FaultKind::KillPod,
            Self::RestartPod => FaultKind::RestartPod,
            Self::KillContainer { .. } => FaultKind::KillContainer,
            Self::FreezePod => FaultKind::FreezePod,
            Self::PartitionPod => FaultKind::PartitionPod,
            Self::Pressure(Load::Cpu { .. }) => FaultKind::CpuPressure,
            Self::Pressure(Load::Memory { .. }) => FaultKind::MemoryPressure,
            Self::Pressure(Load::Io { .. }) => FaultKind::IoPressure,
            Self::Ports { effect: Effect::Shape(shape) | Effect::Replies(shape), .. } => match shape {
                Shape::Delay(_) => FaultKind::Delay,
                Shape::Loss(_) => FaultKind::Loss,
                Shape::BitsPerSecond(_) => FaultKind::Bandwidth,
            },
            Self::Ports { effect: Effect::Reset, .. } => FaultKind::Reset,
            Self::DeviceFailure => FaultKind::DeviceFailure,
            Self::Http { .. } => FaultKind::Http,
            Self::DnsFailure | Self::Dns(_) => FaultKind::DnsFailure,
            Self::Overload => FaultKind::Overload,
            Self::Drain => FaultKind::Drain,
            Self::RestartNodes | Self::RestartWorkload(_) => FaultKind::RollingRestart,
            Self::Rollout(_) => FaultKind::Rollout,
            Self::Command(_) => FaultKind::Command,
            Self::ClockJump { .. } | Self::Intercept { fault: Interception::ClockJump { .. }, .. } => {
                FaultKind::ClockJump
            }
            Self::Intercept { fault: Interception::DiskError { .. }, .. } => FaultKind::DiskError,
            Self::Intercept { fault: Interception::DiskSlow { .. } | Interception::HoldSyncs { .. }, .. } => {
                FaultKind::DiskSlow
            }
            Self::Corrupt { .. } => FaultKind::Corrupt,
        }
    }

    /// Whether it acts on the node itself. A node can have only one such fault at a time.
    pub fn is_node_fault(&self) -> bool {
        self.stops_nodes() || matches!(self, Self::Crash { .. } | Self::DiskFull)
    }

    /// Whether its nodes run nothing meanwhile.
    pub fn stops_nodes(&self) -> bool {
        self.cuts_power() || *self == Self::Pause
    }

    pub fn cuts_power(&self) -> bool {
        matches!(self, Self::Kill | Self::Shutdown | Self::Wipe | Self::RestartNodes)
    }

    /// Whether it has no undo, because it is the cluster that repairs it.
    pub fn is_repaired_by_cluster(&self) -> bool {
        matches!(
            self,
            Self::Crash { .. }
                | Self::KillPod
                | Self::RestartPod
                | Self::KillContainer { .. }
                | Self::Corrupt { .. }
                | Self::RestartWorkload(_)
        )
    }

    /// Whether the two cannot be in effect on one node, or one Pod, at the same time.
    pub fn excludes(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Ports { scope, .. }, Self::Ports { scope: other, .. }) => return scope.overlaps(other),
            (Self::Ports { .. }, _) | (_, Self::Ports { .. }) => return false,
            _ => {}
        }
        let cordons = |action: &Self| matches!(action, Self::Drain | Self::RestartNodes);
        self.kind() == other.kind()
            || (cordons(self) && cordons(other))
            || (self.is_node_fault() && other.is_node_fault())
    }
}

/// What the worker of a pressure fault consumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Load {
    Cpu { workers: u32 },
    Memory { bytes: u64 },
    Io { workers: u32 },
}

/// What a `rollout` fault changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageChange {
    pub workload: Workload,
    /// The template's first container if there is none.
    pub container: Option<String>,
    pub image: String,
    pub rollback: bool,
}

/// The commands of a `command` fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultCommands {
    pub inject: Argv,
    pub undo: Argv,
    /// Succeeds while the fault is in effect, and only then.
    pub verify: Argv,
}
