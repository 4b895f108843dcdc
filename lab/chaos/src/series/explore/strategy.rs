//! The kinds of schedule that `explore` tries.

use super::survey::Component;
use crate::record::FaultKind;

macro_rules! strategies {
    (search: [$($search:ident,)*] checklist: [$($checklist:ident,)*]) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum Strategy { $($search,)* $($checklist,)* }

        impl Strategy {
            /// Those of the open-ended search, the most promising first.
            pub const ALL: &[Self] = &[$(Self::$search),*];
        }
    };
}

strategies! {
    search: [
        Isolate,
        BlackoutDuringSync,
        Blackout,
        Corrupt,
        RestartPod,
        FaultDuringRecovery,
        FailSyncs,
        PowerCut,
        LoseReplies,
        Freeze,
        FillDisk,
        ClockJump,
        CrashAll,
        OutlastLease,
        SlowDiskBlackout,
        Rollout,
        Drain,
        RollingRestart,
        KillPod,
        ResetConnections,
        FailDevice,
        Pause,
        IsolatePod,
        Bridge,
        Flap,
        OneWay,
        Delay,
        FailDns,
        MemoryPressure,
        Throttle,
        CpuPressure,
        IoPressure,
        CrashAgent,
        Overload,
        Wipe,
    ]
    checklist: [
        ResetCalls,
        FailCalls,
        HangCalls,
        AbortReplies,
        Replace,
    ]
}

impl Strategy {
    /// The kind of fault that it is about.
    pub fn kind(self) -> FaultKind {
        match self {
            Self::Isolate | Self::OutlastLease | Self::Bridge | Self::Flap | Self::OneWay => FaultKind::Partition,
            Self::BlackoutDuringSync | Self::Blackout | Self::FaultDuringRecovery | Self::PowerCut => FaultKind::Kill,
            Self::Corrupt => FaultKind::Corrupt,
            Self::RestartPod => FaultKind::RestartPod,
            Self::FailSyncs => FaultKind::DiskError,
            Self::LoseReplies => FaultKind::Loss,
            Self::Freeze => FaultKind::FreezePod,
            Self::FillDisk => FaultKind::DiskFull,
            Self::ClockJump => FaultKind::ClockJump,
            Self::CrashAll => FaultKind::KillContainer,
            Self::SlowDiskBlackout => FaultKind::DiskSlow,
            Self::Rollout => FaultKind::Rollout,
            Self::Drain => FaultKind::Drain,
            Self::RollingRestart | Self::Replace => FaultKind::RollingRestart,
            Self::KillPod => FaultKind::KillPod,
            Self::ResetConnections | Self::ResetCalls => FaultKind::Reset,
            Self::FailCalls | Self::HangCalls | Self::AbortReplies => FaultKind::Http,
            Self::FailDevice => FaultKind::DeviceFailure,
            Self::Pause => FaultKind::Pause,
            Self::IsolatePod => FaultKind::PartitionPod,
            Self::Delay => FaultKind::Delay,
            Self::FailDns => FaultKind::DnsFailure,
            Self::MemoryPressure => FaultKind::MemoryPressure,
            Self::Throttle => FaultKind::Bandwidth,
            Self::CpuPressure => FaultKind::CpuPressure,
            Self::IoPressure => FaultKind::IoPressure,
            Self::CrashAgent => FaultKind::Crash,
            Self::Overload => FaultKind::Overload,
            Self::Wipe => FaultKind::Wipe,
        }
    }

    pub(crate) fn needs_callers(self) -> bool {
        matches!(self, Self::ResetCalls | Self::FailCalls | Self::HangCalls | Self::AbortReplies)
    }

    pub(crate) fn destroys_data(self, component: &Component) -> bool {
        match self {
            Self::Corrupt | Self::FailSyncs | Self::Wipe => true,
            Self::RestartPod | Self::KillPod | Self::RollingRestart | Self::Rollout => component.has_volatile_files,
            // A node with a full disk evicts Pods.
            Self::Drain | Self::FillDisk => component.nodes.has_pod_with_volatile_files,
            _ => false,
        }
    }

    /// No application can be expected to stay available during these.
    pub(crate) fn forces_outage(self) -> bool {
        let stops_all = matches!(
            self,
            Self::BlackoutDuringSync
                | Self::Blackout
                | Self::FaultDuringRecovery
                | Self::CrashAll
                | Self::SlowDiskBlackout
        );
        let hits_all_requests =
            matches!(self, Self::LoseReplies | Self::ResetConnections | Self::Delay | Self::Throttle | Self::FailDns);
        stops_all || hits_all_requests
    }

    pub fn describe(self, component: &Component) -> String {
        let has_primary = component.primary.is_some();
        let who = if has_primary { "the primary" } else { "one replica at a time" };
        let one = if has_primary { "the primary" } else { "one replica" };
        let action = match self {
            Self::Isolate => format!("partition {who}"),
            Self::BlackoutDuringSync => "cut the power of all replicas during a sync".to_owned(),
            Self::Blackout => "cut the power of all replicas".to_owned(),
            Self::Corrupt => "corrupt a file of one replica".to_owned(),
            Self::RestartPod => format!("restart {who}"),
            Self::FaultDuringRecovery => "cut the power during a recovery".to_owned(),
            Self::FailSyncs => "fail the syncs of one replica, then cut its power".to_owned(),
            Self::PowerCut => format!("cut the power of {who}"),
            Self::LoseReplies => "drop the replies".to_owned(),
            Self::Freeze => format!("freeze {who}"),
            Self::FillDisk => format!("fill the disk of {one}"),
            Self::ClockJump => format!("move the clock of {who} back and forward"),
            Self::CrashAll => "crash all replicas".to_owned(),
            Self::OutlastLease => format!("partition {who} for longer than a lease"),
            Self::SlowDiskBlackout => "cut the power during slow syncs".to_owned(),
            Self::Rollout => "roll out another image, and roll back".to_owned(),
            Self::Drain => format!("drain the node of {one}"),
            Self::RollingRestart => "restart all replicas in a rollout".to_owned(),
            Self::KillPod => format!("kill and replace {one}"),
            Self::ResetConnections => "reset the connections".to_owned(),
            Self::FailDevice => "fail a device on a replica's node".to_owned(),
            Self::Pause => format!("pause the node of {one}"),
            Self::IsolatePod => format!("partition {one} without its node"),
            Self::Bridge => "partition two replicas that both reach a third".to_owned(),
            Self::Flap => format!("flap the network of {who}"),
            Self::OneWay => format!("partition {who} in one direction"),
            Self::Delay => "delay the packets".to_owned(),
            Self::FailDns => "fail all DNS queries".to_owned(),
            Self::MemoryPressure => format!("put {one} under memory pressure"),
            Self::Throttle => "limit the bandwidth".to_owned(),
            Self::CpuPressure => format!("put {one} under CPU pressure"),
            Self::IoPressure => format!("put {one} under disk I/O pressure"),
            Self::CrashAgent => format!("crash the node agent of {one}"),
            Self::Overload => "overload the API".to_owned(),
            Self::ResetCalls => "reset its callers' connections".to_owned(),
            Self::FailCalls => "answer its callers with 503".to_owned(),
            Self::HangCalls => "stop answering its callers".to_owned(),
            Self::AbortReplies => "lose its replies to POST requests".to_owned(),
            Self::Replace => "replace its Pods gracefully".to_owned(),
            Self::Wipe => "erase the node of one replica".to_owned(),
        };
        format!("{}: {action}", component.workload)
    }
}
