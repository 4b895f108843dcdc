//! What earlier reads of a set got wrong, compared with the last: stale reads, dirty reads and invented values.
//!
//! Many correct stores allow the first two, so they are notes unless the scenario forbids them.

use super::{Findings, count, tally, with_counts};
use crate::{
    Seconds,
    history::{Completion, History, Phase, Read, difference::Difference},
    outcome::{Limit, Violation},
    result::{Anomaly, StaleReads},
};

/// Fewer current reads than this between two stale ones may have reached other replicas.
const CURRENT_READS_BETWEEN_PERIODS: usize = 15;

pub(super) fn check(history: &History, last: &Difference, findings: &mut Findings) {
    let is_judged = |read: &&Read| read.phase != Phase::Before && read.failure.is_none() && read.shown != Some(0);
    let mut reads: Vec<&Read> = history.reads.iter().filter(is_judged).collect();
    reads.sort_by_key(|read| read.called);
    report_stale(history, stale_periods(history, &reads, last), findings);
    report_dirty(history, &reads, last, findings);
    report_invented(history, last, findings);
}

/// Reports the values that no client wrote, unless `last` has some too and is reported for them.
pub(super) fn report_invented(history: &History, last: &Difference, findings: &mut Findings) {
    let mut reads: Vec<&Read> = Vec::new();
    for (index, read) in history.reads.iter().enumerate().filter(|(_, read)| read.difference.invented > 0) {
        findings.anomalous_reads.insert(index);
        findings.invented = findings.invented.max(read.difference.invented);
        reads.push(read);
    }
    let (Some(first), Some(latest), 0) = (reads.first(), reads.last(), last.invented) else { return };
    let subject = count(findings.invented, "value is", "values are");
    let nodes = with_counts(&tally(reads.iter().map(|read| &read.node)));
    let message = format!(
        "{subject} invented: from {:.1} s to {:.1} s, reads on {nodes} returned what no client wrote, such as {}.",
        first.end,
        latest.end,
        first.difference.invented_examples.join(", ")
    );
    findings.fail(Anomaly::Invented, Violation { until: Some(latest.end), ..Violation::at(first.end, message) });
}

fn stale_periods(history: &History, reads: &[&Read], last: &Difference) -> Vec<StaleReads> {
    let mut periods: Vec<StaleReads> = Vec::new();
    // When the reads began that lacked nothing, and how many there were at the latest stale read.
    let (mut current, mut current_before): (Vec<Seconds>, usize) = (Vec::new(), 0);
    for read in reads {
        let Some(Delayed { values, oldest }) = Delayed::of(history, &read.difference, last) else {
            current.push(read.start);
            continue;
        };
        let fault = history.faults.iter().rfind(|fault| fault.start <= read.end).map_or(0.0, |fault| fault.start);
        let between = current.len() - std::mem::replace(&mut current_before, current.len());
        let continues = |period: &mut StaleReads| {
            between == 0 || (between < CURRENT_READS_BETWEEN_PERIODS && period.until >= fault)
        };
        let mut period = periods.pop_if(continues).unwrap_or(StaleReads { from: read.start, ..StaleReads::default() });
        // A value that was readable before the fault has vanished; any other has been late since it was acknowledged.
        let first_seen = current.get(current.partition_point(|start| *start < oldest));
        let has_vanished = oldest == 0.0 || first_seen.is_some_and(|start| *start < fault);
        let since = if has_vanished { period.from.max(oldest) } else { oldest };
        period.until = read.start;
        period.staleness = period.staleness.max(read.start - since);
        period.values = period.values.max(values);
        *period.nodes.entry(read.node.clone()).or_default() += 1;
        periods.push(period);
    }
    periods
}

/// The values that a read lacks although they are there in the end.
struct Delayed {
    values: usize,
    /// When the first was acknowledged; 0 for one from before the test.
    oldest: Seconds,
}

impl Delayed {
    fn of(history: &History, read: &Difference, last: &Difference) -> Option<Self> {
        let written = read.missing.iter().filter(|index| !last.missing.contains(*index));
        let initial = read.missing_initial.iter().filter(|index| !last.missing_initial.contains(*index));
        let mut times: Vec<Seconds> = written.map(|index| history.operations[index].end).collect();
        times.extend(initial.map(|_| 0.0));
        Some(Self { values: times.len(), oldest: times.into_iter().min_by(Seconds::total_cmp)? })
    }
}

fn report_stale(history: &History, periods: Vec<StaleReads>, findings: &mut Findings) {
    let Some(worst) = periods.iter().max_by(|a, b| a.staleness.total_cmp(&b.staleness)) else { return };
    findings.summary += &format!("; stale reads for up to {:.1} s", worst.staleness);
    if let Some(limit) = history.rules.max_staleness {
        for period in periods.iter().filter(|period| period.staleness >= limit) {
            let message = format!("{} The limit is {limit} s.", describe(history, period));
            let violation = Violation::at(period.from, message);
            findings.fail(Anomaly::Stale, Violation { limit: Some(Limit::MaxStaleness), ..violation });
        }
    } else {
        let others =
            if periods.len() > 1 { format!(" This is the worst of {} periods.", periods.len()) } else { String::new() };
        findings
            .notes
            .push(format!("{}{others} Set `max_staleness` to make this a failure.", describe(history, worst)));
    }
    findings.stale_reads = periods;
}

fn describe(history: &History, period: &StaleReads) -> String {
    let StaleReads { from, until, staleness, .. } = period;
    let (nodes, values) = (with_counts(&period.nodes), count(period.values, "value", "values"));
    let (subject, fate) = match history.deletes().next() {
        Some(_) => ("values or their deletes", "appeared later or were deleted"),
        None => ("stored values", "appeared later"),
    };
    format!(
        "Stale reads: {subject} were missing for {staleness:.1} s, and {fate}. \
         From {from:.1} s to {until:.1} s, reads on {nodes} lacked up to {values}."
    )
}

fn report_dirty(history: &History, reads: &[&Read], last: &Difference, findings: &mut Findings) {
    let with_excess = reads.iter().filter_map(|&read| Some((read, excess(history, &read.difference, last)?)));
    let dirty: Vec<(&Read, String)> = with_excess.collect();
    let (Some((first, example)), Some((latest, _))) = (dirty.first(), dirty.last()) else { return };
    findings.summary += &format!("; {}", count(dirty.len(), "dirty read", "dirty reads"));
    let nodes = with_counts(&tally(dirty.iter().map(|(read, _)| &read.node)));
    let message = format!(
        "Dirty reads: from {:.1} s to {:.1} s, reads on {nodes} returned what is not stored in the end, such as {example}.",
        first.start, latest.start
    );
    if history.rules.forbid_dirty_reads {
        let violation = Violation::at(first.start, message);
        findings.fail(Anomaly::DirtyRead, Violation { limit: Some(Limit::AllowDirtyReads), ..violation });
    } else {
        findings.notes.push(format!("{message} Set `allow_dirty_reads = false` to make this a failure."));
    }
}

/// Something that the read has and the last one does not. An acknowledged value is reported as lost instead.
fn excess(history: &History, read: &Difference, last: &Difference) -> Option<String> {
    let others = read.unacknowledged.iter().filter(|index| !last.unacknowledged.contains(*index));
    let mut writes = others.map(|index| &history.operations[index]);
    if let Some(write) = writes.find(|write| write.result != Completion::Ok) {
        return Some(format!("{}, whose write was never acknowledged", write.value));
    }
    (read.duplicates() > last.duplicates()).then(|| "a second copy of a value".to_owned())
}
