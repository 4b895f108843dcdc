//! What the verdict of a check rests on, and whether that is enough for a pass.

use std::{ops::Range, time::Duration};

use super::{Availability, senders::Silence};
use crate::{Seconds, check::CheckSpec, record::FaultRecord};

/// A shorter fault may always fall between two requests.
const BRIEF_FAULT: Duration = Duration::from_secs(1);

impl Availability {
    /// A line for each fault, and for each kind of request that is not simply counted.
    pub(super) fn evidence(&self, faults: &[FaultRecord]) -> Vec<String> {
        let mut lines = Vec::new();
        for (index, fault) in faults.iter().enumerate() {
            let Range { start, end } = fault.span();
            let previous = faults[..index].iter().rev().filter_map(|other| other.end).find(|at| *at <= start);
            let next = faults[index + 1..].iter().map(|other| other.start).find(|at| *at >= end);
            let phases = [previous.unwrap_or(0.0)..start, start..end, end..next.unwrap_or(f64::INFINITY)];
            let [before, during, after] = phases.map(|phase| self.successes(phase));
            let (number, label) = (index + 1, &fault.label);
            lines.push(format!("fault {number}, {label}: {before} succeeded before, {during} during, {after} after"));
        }
        for (excuse, count) in &self.excused {
            let failed = self.excused_samples.iter().filter(|(own, sample)| own == excuse && sample.error.is_some());
            lines.push(format!("{count} excused because {excuse}; {} of them failed", failed.count()));
        }
        if self.unsent > 0 {
            lines.push(format!("{} could not be sent because no node was running, and count as failed", self.unsent));
        }
        lines
    }

    fn successes(&self, phase: Range<Seconds>) -> String {
        let position = |at: Seconds| self.samples.partition_point(|sample| sample.start < at);
        let samples = &self.samples[position(phase.start)..position(phase.end)];
        format!("{} of {}", samples.iter().filter(|sample| sample.error.is_none()).count(), samples.len())
    }

    /// Silence is not success: says why the requests could have missed a violation.
    pub(super) fn shortfall(&self, check: &CheckSpec, faults: &[FaultRecord], nodes: &[String]) -> Option<String> {
        if self.samples.is_empty() {
            return Some("no request was recorded".to_owned());
        }
        if let Some(Silence { node, during: Range { start, end } }) = &self.silence {
            let client = node.map_or("outside client".to_owned(), |node| format!("client on {}", nodes[node]));
            return Some(format!("the {client} reported no request from {start:.1} s to {end:.1} s"));
        }
        let overdue = (check.round(nodes.len()) + check.timeout) * 2;
        let tolerance = overdue.min(check.max_outage).max(BRIEF_FAULT * check.timeout_scale).as_secs_f64();
        for fault in self.unsampled(faults) {
            let Some(end) = fault.end else { continue };
            let shared = |off: &Range<Seconds>| (off.end.min(end) - off.start.max(fault.start)).max(0.0);
            if end - fault.start - self.blackouts.iter().map(shared).sum::<f64>() > tolerance {
                let (label, interval) = (&fault.label, check.interval);
                return Some(format!("no request was recorded during {label}; the interval is {interval:?}"));
            }
        }
        self.unrecovered.as_ref().map(|why| format!("it was not seen to work after healing: {why}"))
    }

    fn unsampled<'a>(&self, faults: &'a [FaultRecord]) -> impl Iterator<Item = &'a FaultRecord> {
        faults.iter().filter(|fault| {
            let span = fault.span();
            let sent = self.samples.partition_point(|sample| sample.start < span.end);
            !self.samples[..sent].iter().rev().any(|sample| sample.overlaps(&span))
        })
    }

    pub(super) fn notes(&self, check: &CheckSpec, faults: &[FaultRecord]) -> Vec<String> {
        let mut notes = Vec::new();
        if let count @ 1.. = self.unsampled(faults).count() {
            notes.push(format!("It has no result from during {count} of {} faults.", faults.len()));
        }
        if !check.invariant && check.interval > check.max_outage {
            notes.push(format!("An outage shorter than its interval of {:?} can go unseen.", check.interval));
        }
        if let Some(limit) = check.latency_p99 {
            let failed = self.samples.iter().filter(|sample| sample.error.is_some());
            if let count @ 1.. = failed.filter(|sample| sample.latency > limit.as_secs_f64()).count() {
                notes.push(format!("Its p99 leaves out {count} requests that failed after more than {limit:?}."));
            }
        }
        notes
    }
}
