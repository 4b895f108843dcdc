//! The writes of a data check, in the form of a check's requests, so that the same rules find their outages.

use std::collections::BTreeSet;

use trellis_lab_history::history::{Completion, History, Kind, Operation};

use crate::{Seconds, check::CheckSpec, record::Sample};

/// A transaction that fails this soon after another has succeeded has met a conflict, and no outage.
const CONFLICT_WINDOW: Seconds = 1.0;

/// The finished writes that started at or after `since`. `nodes` are those of the topology.
///
/// Successes are thinned out to one for each `spec.interval`, so that a number of them stands for a time.
pub fn write_samples(history: &History, spec: &CheckSpec, nodes: &[String], since: Seconds) -> Vec<Sample> {
    let first = history.operations.partition_point(|one| one.start < since || one.called < history.faults_from);
    let is_finished = |write: &&Operation| write.kind == Kind::Write && write.returned > write.called;
    let mut samples = Vec::new();
    let mut failing = BTreeSet::new();
    let mut last_success = Seconds::NEG_INFINITY;
    let mut next_due = Seconds::NEG_INFINITY;
    for write in history.operations[first..].iter().filter(is_finished) {
        let is_aborted = write.result == Completion::Failed && !write.steps.is_empty();
        let is_conflict = write.is_mismatch() || (is_aborted && write.start < last_success + CONFLICT_WINDOW);
        if write.result == Completion::NotStarted || is_conflict {
            continue;
        }
        let node = nodes.iter().position(|node| *node == write.node);
        let sample = Sample { node, start: write.start, latency: write.end - write.start, ..Sample::default() };
        if write.result.is_error() {
            failing.insert(node);
            next_due = write.start;
            samples.push(Sample { error: Some(write.error.clone().unwrap_or_default()), ..sample });
            continue;
        }
        last_success = write.start;
        if failing.remove(&node) || write.start >= next_due {
            next_due = write.start + spec.interval.as_secs_f64();
            samples.push(sample);
        }
    }
    samples
}
