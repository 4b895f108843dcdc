//! Finds a store that answers again, but only sometimes: one that has a dead replica behind a proxy, for example.

use super::ending::MIN_READS;
use crate::history::{Completion, History, Phase};

/// A store is held to no failures if this many operations in a row succeeded before the test. Others fail some by
/// design, as when a Service also selects replicas that refuse writes.
pub const BASELINE_OPERATIONS: usize = 20;
/// The share of failures is taken from this many attempts.
const WINDOW: usize = 2 * MIN_READS;
/// Rarer failures than one in this many may be timeouts on a busy machine, and are only noted.
const TOLERATED_ONE_IN: usize = 8;

/// The attempts of one command after healing.
pub(crate) struct Reliability {
    pub(super) command: &'static str,
    was_reliable: bool,
    /// The latest first, with the error of each that failed.
    pub(super) attempts: Vec<Option<String>>,
}

impl Reliability {
    pub(crate) fn of_writes(history: &History) -> Self {
        let before = history.writes().take_while(|(_, write)| write.called < history.faults_from);
        let finished = before.filter(|(_, write)| write.returned < history.faults_from && !write.is_mismatch());
        let after = history.operations.iter().rev().take_while(|write| write.called > history.faults_until);
        let attempts = after.filter(|write| write.is_started_write()).take(WINDOW);
        Self {
            command: "writes",
            was_reliable: ends_reliably(finished.map(|(_, write)| write.result == Completion::Ok)),
            attempts: attempts
                .map(|write| (write.result != Completion::Ok).then(|| write.error.clone().unwrap_or_default()))
                .collect(),
        }
    }

    pub(super) fn of_reads(history: &History) -> Self {
        let after = history.reads.iter().rev().filter(|read| read.phase == Phase::After && read.has_started());
        Self {
            command: "reads",
            was_reliable: ends_reliably(history.reads_in(Phase::Before).map(|read| read.failure.is_none())),
            attempts: after.take(WINDOW).map(|read| read.failure.as_ref().map(ToString::to_string)).collect(),
        }
    }

    pub fn is_restored(&self) -> bool {
        !self.was_reliable || self.successes_in_a_row() >= MIN_READS
    }

    pub(super) fn failures(&self) -> usize {
        self.attempts.iter().flatten().count()
    }

    /// Whether failures are mixed with the successes. Those before the first success are only the outage.
    pub(super) fn is_degraded(&self) -> bool {
        let Some(first_success) = self.attempts.iter().rposition(Option::is_none) else {
            return !self.attempts.is_empty();
        };
        let failures = self.attempts[..first_success].iter().flatten().count();
        failures * TOLERATED_ONE_IN > first_success.max(MIN_READS)
    }

    fn successes_in_a_row(&self) -> usize {
        self.attempts.iter().take_while(|error| error.is_none()).count()
    }
}

fn ends_reliably(successes: impl Iterator<Item = bool>) -> bool {
    successes.fold(0, |run, succeeded| if succeeded { run + 1 } else { 0 }) >= BASELINE_OPERATIONS
}
