//! What one check has seen while a node was off, and whether that decides the kill.

use std::ops::Range;

use super::Fate;
use crate::{
    Seconds,
    check::{CheckKind, CheckSpec},
    dependencies::Dependencies,
    impact::Impact,
    record::{FaultRecord, Sample},
};

/// A check has recovered once it has succeeded for this long.
const STEADY: Seconds = 1.0;
/// Before the node returns, the test collects this many times the evidence that the verdict needs.
const MARGIN: usize = 3;
/// An application that gives another answer for this long is not just starting.
const SETTLED: Seconds = 30.0;
/// Missing values may also return within their limit, so the test waits for this much longer than that.
const PAST_LIMIT: Seconds = 3.0;

pub struct Seen<'a> {
    spec: &'a CheckSpec,
    pub last_failure: Option<&'a Sample>,
    /// The successes after that failure.
    streak: usize,
    /// For how long every request has got an answer that is neither the expected one nor a server error.
    other_answers: Seconds,
}

impl<'a> Seen<'a> {
    /// From when the check's requests show the application without the node. One read is enough, so it must not
    /// precede the power cut.
    pub fn start(spec: &CheckSpec, fault: &FaultRecord) -> Seconds {
        match (spec.kind, fault.injected) {
            (CheckKind::Reads, Some(injected)) => injected,
            _ => fault.start,
        }
    }

    /// Uses the requests that ended in `span`.
    pub fn of(spec: &'a CheckSpec, samples: impl Iterator<Item = &'a Sample>, span: Range<Seconds>) -> Self {
        let mut newest_first: Vec<&Sample> = samples.filter(|one| span.contains(&(one.start + one.latency))).collect();
        newest_first.sort_by(|a, b| b.start.total_cmp(&a.start));
        let last_failure = newest_first.iter().copied().find(|sample| sample.error.is_some());
        let successes = newest_first.iter().take_while(|sample| sample.error.is_none());
        let streak = successes.filter(|sample| sample.start >= span.start).count();
        let oldest = newest_first.iter().take_while(|sample| sample.is_other_answer()).last();
        let other_answers = oldest.map_or(0.0, |oldest| newest_first[0].start - oldest.start);
        Self { spec, last_failure, streak, other_answers }
    }

    fn needed(&self) -> usize {
        (STEADY * f64::from(self.spec.timeout_scale) / self.spec.interval.as_secs_f64()).ceil() as usize
    }

    /// While requests still go to the lost Pods, a few successes in a row are luck.
    pub(super) fn has_recovered(&self, hit: &[&Impact]) -> bool {
        match self.last_failure {
            None => self.streak > 0,
            Some(_) => self.streak >= self.needed() && !hit.iter().any(|one| one.fate == Some(Fate::Unnoticed)),
        }
    }

    /// Whether the application runs, and keeps giving another answer, such as a redirect to its installer.
    pub fn has_changed(&self) -> bool {
        let mut settled = SETTLED * f64::from(self.spec.timeout_scale);
        if self.spec.kind == CheckKind::Reads {
            settled = settled.max(self.spec.max_outage.as_secs_f64() + PAST_LIMIT);
        }
        self.other_answers >= settled
    }

    /// Whether a longer kill would show nothing new.
    pub fn is_decided(&self, fault: &FaultRecord, dependencies: &Dependencies) -> bool {
        if self.spec.kind == CheckKind::Reads && self.last_failure.is_none() {
            return self.streak > 0;
        }
        let hit = fault.impacts.iter().filter(|impact| dependencies.contains(&impact.workload));
        let fates: Vec<&Fate> = hit.filter_map(|impact| impact.fate.as_ref()).collect();
        if self.streak >= MARGIN * self.needed() {
            return !fates.contains(&&Fate::Unnoticed);
        }
        // A check that has begun to succeed gets the time to show that it has recovered.
        let is_failing = self.last_failure.is_some() && self.streak < self.needed();
        let is_stuck = fates.iter().any(|fate| fate.is_stuck());
        (is_stuck && is_failing) || (self.has_changed() && !fates.contains(&&Fate::Starting))
    }
}
