//! The weaknesses that a test can recognize, and their fixes. No fix may lose data when it is followed literally.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

/// A request hangs if it takes this long. It leaves a margin above the common timeout of 10 s.
pub const HANG: Duration = Duration::from_secs(11);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Weakness {
    NoTimeout,
    UnboundedRetries,
    NonIdempotentRetry,
    NoReconnect,
    CachedAddress,
    LivenessChecksDependency,
    ExitsWithDependency,
    SigtermIgnored,
    NoReadinessProbe,
    ReadyTooEarly,
    AbruptShutdown,
    LostState,
}

impl fmt::Display for Weakness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl Weakness {
    /// Follows the name of the workload. `target` is the one that had the fault.
    pub fn cause(self, target: &impl fmt::Display) -> String {
        match self {
            Self::NoTimeout => format!("has no timeout on its calls to {target}, or they add up to more than 10 s"),
            Self::UnboundedRetries => format!("retries its calls to {target} without a limit, or with a high one"),
            Self::NonIdempotentRetry => format!(
                "retries a non-idempotent request, so {target} carries it out twice unless it detects duplicates by their content"
            ),
            Self::NoReconnect => format!("keeps broken connections to {target} in its pool and never reconnects"),
            Self::CachedAddress => {
                format!("has cached the address of a Pod of {target}, and does not resolve the name again")
            }
            Self::LivenessChecksDependency => format!("has a liveness probe that depends on {target}"),
            Self::ExitsWithDependency => format!("exits when a call to {target} fails"),
            Self::SigtermIgnored => "ignores SIGTERM, or needs longer than its grace period to shut down".to_owned(),
            Self::NoReadinessProbe => {
                "has no readiness probe, so a new Pod gets requests before it can serve them".to_owned()
            }
            Self::ReadyTooEarly => "has a readiness probe that passes before the Pod can serve requests".to_owned(),
            Self::AbruptShutdown => "stops serving on SIGTERM while callers still send it requests".to_owned(),
            Self::LostState => "has no persistent volume, and lost data that its callers need".to_owned(),
        }
    }

    pub fn fix(self) -> &'static str {
        match self {
            Self::NoTimeout => {
                "Set connect and read timeouts, and return an error when they expire. A write that timed out may \
                 still have succeeded, so repeat it only if it is idempotent."
            }
            Self::UnboundedRetries => {
                "Make two or three attempts with backoff and jitter, then return the error. Work that was already \
                 acknowledged must stay in a durable queue instead of being dropped."
            }
            Self::NonIdempotentRetry => {
                "Give each operation a unique Idempotency-Key header that its retries share, and have the server \
                 store the key in the same transaction as the change. Until then, return the error instead of retrying."
            }
            Self::NoReconnect => {
                "Discard a connection after an error and open a new one. Report the interrupted operation as \
                 failed; repeat it only if it is idempotent."
            }
            Self::CachedAddress => "Resolve the name for each new connection, or limit the DNS cache to a few seconds.",
            Self::LivenessChecksDependency => {
                "Point the livenessProbe at a handler that checks only the process itself and does not wait behind \
                 other requests. A restart cannot repair a dependency."
            }
            Self::ExitsWithDependency => "Handle the error: fail that request, keep running, and reconnect.",
            Self::SigtermIgnored => {
                "On SIGTERM, stop accepting requests, finish the open ones, flush any data and exit. Process 1 needs \
                 its own handler, and a shell must start the server with exec. Do not shorten the grace period."
            }
            Self::NoReadinessProbe => "Add a readinessProbe that passes only when the server can handle requests.",
            Self::ReadyTooEarly => "Make the readinessProbe fail until start-up is complete.",
            Self::AbruptShutdown => {
                "Finish open requests before exiting. Keep serving for a few seconds first, for example with a sleep \
                 at the start of the preStop hook, and add that time to terminationGracePeriodSeconds."
            }
            Self::LostState => "Keep the data on a PersistentVolumeClaim, with one writer for each volume.",
        }
    }

    /// Whether a few seconds without CPU time can produce the same evidence.
    pub fn depends_on_timing(self) -> bool {
        matches!(
            self,
            Self::NoTimeout
                | Self::UnboundedRetries
                | Self::NonIdempotentRetry
                | Self::ReadyTooEarly
                | Self::AbruptShutdown
        )
    }

    pub fn is_lasting(self) -> bool {
        self.needs_restart() || self == Self::LostState
    }

    /// Whether the workload stays broken until its processes restart.
    pub fn needs_restart(self) -> bool {
        matches!(self, Self::NoReconnect | Self::CachedAddress)
    }
}
