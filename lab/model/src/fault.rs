//! The kinds of fault.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! fault_kinds {
    ($($kind:ident,)*) => {
        /// The `kind` of a fault in scenario files and reports.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum FaultKind {
            $($kind,)*
            /// A fault of a saved history, of which only the time and a label are known.
            #[default]
            #[serde(skip_deserializing)]
            Recorded,
        }

        impl FaultKind {
            /// Those that a scenario can inject.
            pub const ALL: &[Self] = &[$(Self::$kind),*];
        }
    };
}

// Reports list the kinds in this order.
fault_kinds! {
    Bandwidth,
    ClockJump,
    Command,
    Corrupt,
    CpuPressure,
    Crash,
    Delay,
    DeviceFailure,
    DiskError,
    DiskFull,
    DiskSlow,
    DnsFailure,
    Drain,
    FreezePod,
    Http,
    IoPressure,
    Kill,
    KillContainer,
    KillPod,
    Loss,
    MemoryPressure,
    Overload,
    Partition,
    PartitionPod,
    Pause,
    Reset,
    RestartPod,
    RollingRestart,
    Rollout,
    Shutdown,
    Wipe,
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
