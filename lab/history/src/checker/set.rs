//! The set model: every final read has each earlier and acknowledged value once, and nothing that was not written.

use std::collections::BTreeMap;

use super::{
    Findings, count,
    ending::{Ending, MIN_READS},
    losses, sessions, tally, transient, with_counts,
};
use crate::{
    Seconds,
    history::{
        Completion, History, Kind, Operation, Read,
        difference::{Difference, EXAMPLES, Indexes},
        quoted,
    },
    outcome::Violation,
    result::Anomaly,
};

/// Lost writes that were acknowledged further apart than this are separate violations.
const EPISODE_GAP: Seconds = 3.0;
/// A message describes this many different results.
const MAX_RESULTS: usize = 5;
const TRUNCATION_HINT: &str = "If the store is intact, `read` exits with 0 although its output is cut short.";

/// `values` is the last read, which began at the position `called`.
pub(super) fn check(history: &History, ending: &Ending<'_>, values: &[String], called: u64) -> Findings {
    let mut findings = Findings::default();
    let mut last = Difference::of(history, values, called);
    // A delete that began after the read does not excuse an absent value.
    if let Some(read) = history.reads.iter().rfind(|read| read.called == called && history.deletes().next().is_some()) {
        last.missing.extend(&read.difference.missing);
    }
    let reads = late_reads(history, ending);
    let differences = history.reads.iter().map(|read| &read.difference).chain([&last]);
    let unacknowledged = differences.flat_map(|difference| difference.unacknowledged.iter());
    report_failed(unacknowledged.map(|index| &history.operations[index]), &mut findings);
    sessions::check_set(history, &mut findings);
    if is_catching_up(history, ending, &mut findings) {
        transient::report_invented(history, &last, &mut findings);
        report_additions(history, &last, &mut findings);
        return findings;
    }
    if ending.disagree() {
        // What only some reads show is part of the disagreement.
        reads.iter().for_each(|read| last.intersect(&read.difference));
        findings.fail(Anomaly::Diverged, disagreement(history, reads));
        findings.summary += "; the reads disagree";
        transient::report_invented(history, &last, &mut findings);
    } else {
        transient::check(history, &last, &mut findings);
    }
    report_additions(history, &last, &mut findings);
    if history.rules.may_be_paged {
        losses::keep_proven(history, &mut last, &mut findings);
    } else {
        findings.losses = losses::times(history, &last);
    }
    report_losses(history, &last, &mut findings);
    if let Some(latest) = findings.violations.last_mut()
        && !last.missing.is_empty()
        && history.has_read_command
        && !history.rules.may_be_paged
        && ending.lacks_latest_writes()
    {
        latest.causes.push(format!("Writes from after healing are absent too. {TRUNCATION_HINT}"));
    }
    let mut counts =
        format!("; {} lost, {} duplicated, {} invented", findings.lost.len(), last.duplicates(), findings.invented);
    if history.deletes().next().is_some() {
        let deleted = history.deletes().filter(|delete| delete.result == Completion::Ok).count();
        counts += &format!("; {deleted} deleted, {} resurrected", last.missing.len() - findings.lost.len());
    }
    findings.summary.insert_str(0, &counts);
    findings
}

/// The violations that the earlier reads show by themselves.
pub(super) fn check_without_final_read(history: &History) -> Findings {
    let mut findings = Findings::default();
    sessions::check_set(history, &mut findings);
    transient::report_invented(history, &Difference::default(), &mut findings);
    findings
}

/// Whether the final reads of lists agree, so that what they lack is lost. If not, that is reported.
pub(super) fn has_converged(history: &History, ending: &Ending<'_>, findings: &mut Findings) -> bool {
    if is_catching_up(history, ending, findings) {
        return false;
    }
    if ending.disagree() {
        findings.fail(Anomaly::Diverged, disagreement(history, late_reads(history, ending)));
        findings.summary += "; the reads disagree";
    }
    !ending.disagree()
}

/// Whether values were still arriving at the deadline, which leaves the verdict open.
pub(super) fn is_catching_up(history: &History, ending: &Ending<'_>, findings: &mut Findings) -> bool {
    let reads = late_reads(history, ending);
    let is_behind = ending.disagree() || reads.last().is_some_and(|read| read.difference.lacking() > 0);
    let Some((earlier, later)) = progress(reads).filter(|_| is_behind) else { return false };
    findings.gaps.push(format!(
        "the store was still catching up: reads lacked {earlier} values, later {later}; raise `converge_within`"
    ));
    true
}

/// `seen` are the writes whose values some read returned.
pub(super) fn report_failed<'a>(seen: impl Iterator<Item = &'a Operation>, findings: &mut Findings) {
    let failed = seen.filter(|write| write.result == Completion::Failed);
    let by_return: BTreeMap<u64, &Operation> = failed.map(|write| (write.returned, write)).collect();
    let writes: Vec<&Operation> = by_return.into_values().collect();
    let Some(first) = writes.first() else { return };
    let lead = format!("{} took effect: refused", count(writes.len(), "failed write", "failed writes"));
    let mut violation = of_writes(&lead, &writes);
    violation.message.extend(first.error.iter().map(|error| format!(" Its error: {error}")));
    findings.fail(Anomaly::FailedWrite, violation);
}

pub(super) fn report_losses(history: &History, last: &Difference, findings: &mut Findings) {
    findings.lost = last.missing.iter().filter(|index| history.operations[*index].kind != Kind::Delete).collect();
    findings.lost_initial = last.missing_initial.len();
    if findings.lost_initial > 0 {
        findings.fail(Anomaly::LostInitial, of_initial(history, &last.missing_initial, "lost"));
        findings.summary += &format!("; {} lost from before the test", findings.lost_initial);
    }
    let (deletes, writes) = deletes_and_writes(history, &last.missing);
    if !deletes.is_empty() {
        let subject = count(deletes.len(), "deleted value is", "deleted values are");
        findings.fail(Anomaly::Resurrected, of_writes(&format!("{subject} still stored: deleted"), &deletes));
    }
    for episode in writes.chunk_by(|earlier, later| later.end - earlier.end <= EPISODE_GAP) {
        let subject = count(episode.len(), "acknowledged write is", "acknowledged writes are");
        findings.fail(Anomaly::Lost, of_writes(&format!("{subject} lost: acknowledged"), episode));
    }
}

pub(super) fn report_additions(history: &History, last: &Difference, findings: &mut Findings) {
    findings.duplicated = last.duplicates();
    findings.invented = findings.invented.max(last.invented);
    if !last.duplicated.is_empty() {
        let lead = format!("{} duplicated: written once,", count(last.duplicated.len(), "value is", "values are"));
        findings.fail(Anomaly::Duplicated, of_writes(&lead, &by_time(history, &last.duplicated)));
    }
    if !last.duplicated_initial.is_empty() {
        findings.fail(Anomaly::Duplicated, of_initial(history, &last.duplicated_initial, "duplicated"));
    }
    if last.invented > 0 {
        let (subject, examples) = (count(last.invented, "value is", "values are"), last.invented_examples.join(", "));
        let message = format!("{subject} invented: neither written by a client nor there before, such as {examples}.");
        findings.fail(Anomaly::Invented, Violation::new(message));
    }
}

/// The reads of the second half of `converge_within`, or more if those are few.
fn late_reads<'a>(history: &History, ending: &'a Ending<'_>) -> &'a [&'a Read] {
    let middle = history.healed.midpoint(history.deadline());
    let first = ending.reads.partition_point(|read| read.end < middle);
    &ending.reads[first.min(ending.reads.len().saturating_sub(MIN_READS))..]
}

/// How many values the worst read lacked at first and at last, if that number fell steadily.
fn progress(reads: &[&Read]) -> Option<(usize, usize)> {
    let worst = |reads: &[&Read]| reads.iter().map(|read| read.difference.lacking()).max();
    let mut thirds = reads.chunks(reads.len().div_ceil(3).max(1)).filter_map(worst);
    let (first, second, third) = (thirds.next()?, thirds.next()?, thirds.next()?);
    (first > second && second > third).then_some((first, third))
}

fn disagreement(history: &History, reads: &[&Read]) -> Violation {
    let mut results: Vec<Vec<&Read>> = Vec::new();
    for &read in reads.iter().rev() {
        match results.iter_mut().find(|same| same[0].difference == read.difference) {
            Some(same) => same.push(read),
            None => results.push(vec![read]),
        }
    }
    results.truncate(MAX_RESULTS);
    let mut everywhere = reads[0].difference.unacknowledged.clone();
    reads.iter().for_each(|read| everywhere.intersect(&read.difference.unacknowledged));
    let mut message = format!("The reads still disagree {:.0} s after healing.", history.rules.converge_within);
    for same in &results {
        let sources = with_counts(&tally(same.iter().map(|read| read.source())));
        message += &format!(" Reads of {sources} {}.", describe(history, &same[0].difference, &everywhere));
    }
    let mut violation = Violation::at(history.healed, message);
    // One Pod that gives several results is a proxy, or the command is at fault.
    if let [latest, previous, ..] = &results[..]
        && history.has_read_command
        && latest.iter().any(|read| previous.iter().any(|other| other.pods == read.pods))
    {
        violation.causes.push(TRUNCATION_HINT.to_owned());
    }
    violation
}

/// `everywhere` are the unacknowledged writes that all reads have.
fn describe(history: &History, difference: &Difference, everywhere: &Indexes) -> String {
    let mut parts = Vec::new();
    let (deletes, missing) = deletes_and_writes(history, &difference.missing);
    if let (Some(first), Some(last)) = (missing.first(), missing.last()) {
        let values = count(missing.len(), "value", "values");
        parts.push(format!(
            "lack {values} acknowledged from {:.1} s to {:.1} s, such as {}",
            first.end,
            last.end,
            first.written()
        ));
    }
    for (verb, number, which) in [
        ("lack", difference.missing_initial.len(), "from before the test"),
        ("have", difference.unacknowledged.len() - everywhere.len(), "of unacknowledged writes that other reads lack"),
        ("have", deletes.len(), "in spite of acknowledged deletes"),
        ("lack", difference.unacknowledged_deletes.len(), "of unacknowledged deletes"),
        ("have", difference.duplicates(), "more than once"),
        ("have", difference.invented, "that no client wrote"),
    ] {
        if number > 0 {
            parts.push(format!("{verb} {} {which}", count(number, "value", "values")));
        }
    }
    if parts.is_empty() { "have every acknowledged value".to_owned() } else { parts.join(", and ") }
}

fn by_time<'a>(history: &'a History, indexes: &Indexes) -> Vec<&'a Operation> {
    let mut writes: Vec<&Operation> = indexes.iter().map(|index| &history.operations[index]).collect();
    writes.sort_by(|a, b| a.end.total_cmp(&b.end));
    writes
}

fn deletes_and_writes<'a>(history: &'a History, indexes: &Indexes) -> (Vec<&'a Operation>, Vec<&'a Operation>) {
    by_time(history, indexes).into_iter().partition(|operation| operation.kind == Kind::Delete)
}

/// Says when and where `writes` completed. They are sorted by time, and there is at least one.
fn of_writes(lead: &str, writes: &[&Operation]) -> Violation {
    let nodes = with_counts(&tally(writes.iter().map(|write| &write.node)));
    let (first, last) = (writes[0], writes[writes.len() - 1]);
    let (from, until) = (first.end, last.end);
    let message = format!("{lead} from {from:.1} s to {until:.1} s on {nodes}. The first is {}.", first.written());
    Violation { until: Some(until), ..Violation::at(from, message) }
}

fn of_initial(history: &History, indexes: &Indexes, fate: &str) -> Violation {
    let examples = indexes.iter().take(EXAMPLES).filter_map(|index| history.initial.iter().nth(index));
    let examples: Vec<String> = examples.map(|value| quoted(value)).collect();
    let subject = count(indexes.len(), "value from before the test is", "values from before the test are");
    Violation::new(format!("{subject} {fate}, such as {}.", examples.join(", ")))
}
