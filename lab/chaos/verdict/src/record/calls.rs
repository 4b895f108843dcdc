//! What the report keeps of a dependency's failure.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{Counts, Seconds, objects::Workload, weakness::HANG};

/// More than three attempts for each call, with room for requests that straddle the start or end of the fault.
const STORM_AMPLIFICATION: f64 = 3.5;
/// A ratio of fewer requests says too little.
const MIN_STORM_REQUESTS: u64 = 20;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DependencyRecord {
    /// Such as `Service shop/payments`.
    pub name: String,
    pub effect: CallEffect,
    /// The workloads that called it during the fault.
    pub callers: Vec<CallerRecord>,
    /// What became of each workload's own traffic. The test's probes do not count.
    pub contacts: Vec<(Workload, Contact)>,
    /// The liveness probes that failed when the test ran them during the fault, and passed afterwards.
    pub failed_liveness: Vec<(Workload, String)>,
    /// The checks that failed. It is filled in when the test is judged.
    pub checks: Vec<CheckImpact>,
    /// The fault was not required, and affected no call.
    pub untested: bool,
    /// The fault disturbed only some calls, and no probe.
    pub spares_pods: bool,
}

/// How a caller's traffic related to a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contact {
    /// It called only before the fault, or in a way that the fault does not select.
    Missed,
    /// It got answers that the fault should have prevented.
    Bypassed,
    Met,
    /// It met the fault, and never called again.
    Stopped,
}

/// What a fault does to the calls that it selects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallEffect {
    #[default]
    Other,
    Resets,
    /// Every packet.
    Drops,
    Http {
        delay: Option<Duration>,
        replies_only: bool,
    },
}

impl CallEffect {
    /// Whether the callers get an error without waiting.
    pub fn fails_at_once(self) -> bool {
        matches!(self, Self::Resets | Self::Http { delay: None, .. })
    }
}

impl Contact {
    /// Fewer may have been under way when the fault started.
    pub const MIN_ANSWERS: u64 = 3;

    /// `None` for a workload that is no caller.
    pub fn with_proxy(during: Counts, usual: Counts) -> Option<Self> {
        if during.affected > 0 {
            return Some(Self::Met);
        }
        (during.sent + usual.sent > 0).then_some(Self::Missed)
    }

    /// Like [`Contact::with_proxy`]. A subscriber may only receive.
    pub fn with_port_fault(effect: CallEffect, during: Counts, usual: Counts) -> Option<Self> {
        let sends = |counts: Counts| counts.sent + counts.opaque > 0;
        let connects = during.sent > 0 && 2 * during.accepted > during.sent;
        // After a reset, a server retransmits what it last sent.
        let receives = during.answers >= Self::MIN_ANSWERS && during.resets == 0;
        let has_waited = during.gave_up > 0 || during.longest_wait >= HANG;
        let lost_stream = effect == CallEffect::Drops && (has_waited || (usual.answers > 0 && !sends(usual)));
        if effect != CallEffect::Other && (connects || receives) {
            Some(Self::Bypassed)
        } else if sends(during) || during.resets > 0 || receives || lost_stream {
            Some(Self::Met)
        } else {
            (sends(usual) || usual.answers > 0).then_some(Self::Missed)
        }
    }
}

impl DependencyRecord {
    /// Why a check failed during the fault.
    pub fn causes(&self) -> Vec<String> {
        let name = &self.name;
        if self.untested {
            return vec!["The fault affected no request; see the requests and the logs.".to_owned()];
        }
        let mut causes =
            vec![format!("The check depends on {name}, and no timeout, retry or fallback hid its failure.")];
        for caller in self.callers.iter().filter(|caller| caller.retry_storm) {
            causes.push(format!("{caller}. Limit its retries, and add a backoff."));
        }
        causes
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CallerRecord {
    /// `None` for the nodes, which send the checks' requests.
    pub workload: Option<Workload>,
    pub sent: u64,
    /// 0 for a port fault, which acts on packets.
    pub affected: u64,
    pub received: u64,
    /// See [`Counts`].
    pub repeated: u64,
    pub gave_up: u64,
    pub longest_wait: Seconds,
    pub sent_per_received: Option<f64>,
    /// Before the first fault.
    pub usual_sent_per_received: Option<f64>,
    pub retry_storm: bool,
}

impl CallerRecord {
    pub fn new(workload: Option<Workload>, during: Counts, usual: Counts) -> Self {
        let ratio = |counts: Counts| (counts.received > 0).then(|| counts.sent as f64 / counts.received as f64);
        let record = Self {
            workload,
            sent: during.sent,
            affected: during.affected,
            received: during.received,
            repeated: during.repeated,
            gave_up: during.gave_up,
            longest_wait: during.longest_wait.as_secs_f64(),
            sent_per_received: ratio(during),
            usual_sent_per_received: ratio(usual),
            retry_storm: false,
        };
        let is_amplified = record.amplification().is_some_and(|factor| factor > STORM_AMPLIFICATION);
        Self { retry_storm: is_amplified && record.sent >= MIN_STORM_REQUESTS, ..record }
    }

    /// How many times more it sent for each request than usual, or than one if it usually sends none.
    pub(crate) fn amplification(&self) -> Option<f64> {
        Some(self.sent_per_received? / self.usual_sent_per_received.filter(|usual| *usual > 0.0).unwrap_or(1.0))
    }
}

impl fmt::Display for CallerRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.workload.as_ref().map_or("The checks".to_owned(), Workload::to_string);
        write!(f, "{name} sent {} request{}", self.sent, if self.sent == 1 { "" } else { "s" })?;
        if let Some(ratio) = self.sent_per_received {
            write!(f, " and received {}: {ratio:.2} for each", self.received)?;
            if let Some(usual) = self.usual_sent_per_received {
                write!(f, ", usually {usual:.2}")?;
            }
        }
        if self.retry_storm {
            f.write_str(" (retry storm)")?;
        }
        Ok(())
    }
}

/// A check's requests during a fault, and until the end of the outage that it caused.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CheckImpact {
    pub name: String,
    pub failed: usize,
    pub requests: usize,
    /// Whether it exceeded one of its limits.
    pub violated: bool,
}

impl fmt::Display for CheckImpact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Broke {}", self.name)?;
        if self.failed > 0 {
            write!(f, ": {} of {} requests failed", self.failed, self.requests)?;
        }
        f.write_str(if self.violated { "" } else { ", within its limits" })
    }
}
