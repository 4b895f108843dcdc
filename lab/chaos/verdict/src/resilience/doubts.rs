//! Recognizes a fault whose results may be those of a slow machine. It gets neither a finding nor a pass.

use std::ops::Range;

use super::{Episode, Finding, HANG, MIN_OCCURRENCES};
use crate::{
    Seconds,
    check::IN_FLIGHT_WINDOW,
    objects::Workload,
    outages::Availability,
    record::{CallEffect, Sample},
};

/// Less than the time by which a fault outlasts [`HANG`].
const MAX_STALL: Seconds = 1.5;
/// The undisturbed time before every fault.
const LEAD_IN: Seconds = 1.0;
/// A request is slow if it takes this much longer than three times the fastest of its check.
const SLOW_MARGIN: Seconds = 0.75;
/// Fewer may just have had to reconnect.
const MIN_SLOW_REQUESTS: usize = 10;

#[derive(Debug, thiserror::Error)]
pub(super) enum Doubt {
    #[error("the test itself stalled for {0:.1} s")]
    Stalled(Seconds),
    #[error("{0} was slow or failed before the fault")]
    UnhealthyBefore(String),
    #[error("even the successful requests were still slow long after the fault")]
    SlowAfter,
    #[error("requests timed out during the restart, but none was refused or reset")]
    OnlyTimeouts,
    #[error("the calls of {0} started too late to show whether they time out")]
    LateCalls(Workload),
}

pub(super) fn slow_latency(check: &Availability) -> Seconds {
    let successes = check.samples.iter().filter(|sample| sample.error.is_none());
    let fastest = successes.map(|sample| sample.latency).reduce(f64::min);
    3.0 * fastest.unwrap_or(0.0) + SLOW_MARGIN
}

/// Whether any request failed or was slow.
pub fn was_disturbed(check: &Availability) -> bool {
    let slow = slow_latency(check);
    check.samples.iter().any(|sample| sample.error.is_some() || sample.latency > slow)
}

impl Episode<'_> {
    pub(super) fn doubt(&self, findings: &[Finding]) -> Option<Doubt> {
        if findings.iter().any(|finding| finding.weakness.is_lasting()) {
            // Only an overload that lasts as long can explain why a caller stays broken.
            let end = self.report.duration - 2.0 * HANG.as_secs_f64()..self.report.duration;
            let (slow, all) = self.count_slow(|sample| sample.error.is_none() && end.contains(&sample.start));
            return (4 * slow > all).then_some(Doubt::SlowAfter);
        }
        let stall = self.longest_stall();
        if stall > MAX_STALL {
            return Some(Doubt::Stalled(stall));
        }
        let unhealthy = self.unhealthy_before().or_else(|| self.slow_after());
        unhealthy.or_else(|| self.only_timeouts()).or_else(|| self.late_calls())
    }

    /// Without spare CPU time, retries can keep an application overloaded after the fault.
    fn slow_after(&self) -> Option<Doubt> {
        let healed = if self.replaces_pods() { self.fault.converged? } else { self.fault.end? };
        let after = healed + HANG.as_secs_f64()..self.window.end;
        let (slow, _) = self.count_slow(|sample| sample.error.is_none() && after.contains(&sample.start));
        (slow >= MIN_SLOW_REQUESTS).then_some(Doubt::SlowAfter)
    }

    /// How many of the selected requests were slow, and how many there are.
    fn count_slow(&self, is_selected: impl Fn(&Sample) -> bool) -> (usize, usize) {
        let (mut slow, mut all) = (0, 0);
        for check in &self.report.availability {
            let limit = slow_latency(check);
            for sample in check.samples.iter().filter(|sample| is_selected(sample)) {
                slow += usize::from(sample.latency > limit);
                all += 1;
            }
        }
        (slow, all)
    }

    /// The longest time for which no request was sent although one was due.
    fn longest_stall(&self) -> Seconds {
        let repeated =
            self.report.input.checks.iter().filter(|one| one.spec.is_sent_by_nodes() && one.one_time.is_none());
        let Some(interval) = repeated.map(|check| check.spec.interval).min() else { return 0.0 };
        let mut starts = Vec::from_iter(self.samples().map(|(_, sample)| sample.start));
        starts.push(self.fault.start);
        starts.sort_by(f64::total_cmp);
        let converged = self.fault.converged.unwrap_or(f64::INFINITY);
        let is_at_limit = |gap: &[Seconds]| {
            let window = IN_FLIGHT_WINDOW.as_secs_f64();
            let spans = |one: &Sample| {
                one.latency >= window && one.start <= gap[0] && one.start + one.latency >= gap[1] - MAX_STALL
            };
            self.report.availability.iter().all(|check| check.samples.is_empty() || check.samples.iter().any(spans))
        };
        let gaps =
            starts.windows(2).filter(|gap| gap[0] < converged && gap[1] - gap[0] > MAX_STALL && !is_at_limit(gap));
        gaps.map(|pair| pair[1] - pair[0] - interval.as_secs_f64()).fold(0.0, f64::max)
    }

    /// Pods can be starved while the test is not.
    fn unhealthy_before(&self) -> Option<Doubt> {
        let before: Range<Seconds> = self.fault.start - LEAD_IN..self.fault.start;
        // The previous fault explains the requests that it met.
        let previous = self.report.faults[..self.index].last().and_then(|fault| fault.converged).unwrap_or(0.0);
        let unhealthy = self.report.availability.iter().find(|check| {
            let slow = slow_latency(check);
            let mut samples =
                check.samples.iter().filter(|sample| sample.start >= previous && sample.overlaps(&before));
            samples.any(|sample| {
                let until_fault = before.end - sample.start;
                sample.latency.min(until_fault) > slow || (sample.error.is_some() && sample.latency < until_fault)
            })
        })?;
        Some(Doubt::UnhealthyBefore(unhealthy.name.clone()))
    }

    /// Starting Pods may take the CPU from those that serve.
    fn only_timeouts(&self) -> Option<Doubt> {
        self.dropped_requests(|_| true)?;
        let (slow, all) = self.count_slow(|sample| sample.error.is_some() && self.window.contains(&sample.start));
        (slow == all).then_some(Doubt::OnlyTimeouts)
    }

    fn late_calls(&self) -> Option<Doubt> {
        let hang = HANG.as_secs_f64();
        let holds_calls = matches!(self.fault.call_effect(), CallEffect::Http { delay, .. } if delay > Some(HANG));
        if !holds_calls || self.fault.planned <= hang {
            return None;
        }
        let (workload, _) = self.measured_callers().find(|(_, caller)| {
            caller.affected >= MIN_OCCURRENCES && caller.gave_up == 0 && caller.longest_wait < hang
        })?;
        Some(Doubt::LateCalls(workload.clone()))
    }
}
