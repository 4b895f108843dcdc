//! After healing, the store must serve writes and reads again within `converge_within`.

use std::collections::BTreeMap;

use super::{
    Findings, count,
    ending::{Ending, MIN_READS},
    reliability::Reliability,
};
use crate::{
    Seconds,
    guarantee::Model,
    history::{Completion, FinalRead, History, Phase, Read, failure::Failure},
    outcome::{Limit, Violation},
    result::Anomaly,
};

pub(super) fn check(history: &History, ending: &Ending<'_>, findings: &mut Findings) {
    between_faults(history, findings);
    if let Some(failure) = &history.relapse {
        let message = format!(
            "The store did not stay recovered: it accepted writes after healing, and then none. Last error: {failure}"
        );
        findings.fail(Anomaly::NotRecovered, violation(history.healed, message));
    }
    if history.finished {
        writes(history, ending, findings);
        reads(history, ending, findings);
        if !findings.anomalies.contains(&Anomaly::NotRecovered) && ending.unreadable.is_empty() {
            partly(history, &Reliability::of_writes(history), findings);
            partly(history, &Reliability::of_reads(history), findings);
        }
    }
    if findings.anomalies.contains(&Anomaly::NotRecovered) {
        findings.summary += "; did not recover";
    }
}

/// A later fault can repair a store by restarting it, which the end of the test would not show.
fn between_faults(history: &History, findings: &mut Findings) {
    let mut healed: Seconds = 0.0;
    for (index, pair) in history.faults.windows(2).enumerate() {
        healed = healed.max(pair[0].end);
        let pause = healed..pair[1].start;
        if pause.end - pause.start < history.rules.converge_within {
            continue;
        }
        let writes = || history.writes().map(|(_, write)| write).filter(|write| pause.contains(&write.end));
        if let Some(last) = writes().last().filter(|_| writes().all(|write| write.result != Completion::Ok)) {
            let message = format!(
                "The store did not recover from {}: it acknowledged no write in the {:.0} s until the next fault. Last error: {}",
                pair[0].label,
                pause.end - pause.start,
                last.error.as_deref().unwrap_or_default()
            );
            findings.fail(Anomaly::NotRecovered, Violation { fault: Some(index), ..violation(healed, message) });
        }
    }
}

fn writes(history: &History, ending: &Ending<'_>, findings: &mut Findings) {
    let Some(attempt) = ending.unwritable.values().next() else { return };
    let theirs = history.acknowledged().filter(|(_, write)| ending.unwritable.contains_key(write.node.as_str()));
    let since = theirs.map(|(_, write)| write.end).fold(0.0, Seconds::max);
    let message = format!(
        "The store did not recover: it has acknowledged no write on {} since {since:.1} s, also not within {:.0} s of healing. Last error: {}",
        names(&ending.unwritable),
        history.rules.converge_within,
        attempt.error.as_deref().unwrap_or_default()
    );
    findings.fail(Anomaly::NotRecovered, violation(since, message));
}

fn reads(history: &History, ending: &Ending<'_>, findings: &mut Findings) {
    let still_fail = |place: String, error: &str| {
        let limit = history.rules.converge_within;
        let message = format!(
            "The store did not recover: reads {place} still fail {limit:.0} s after healing. Last error: {error}"
        );
        violation(history.healed, message)
    };
    let Some(&failure) = ending.unreadable.values().next() else {
        if let Some(error) = ending.silent.values().next() {
            findings.fail(Anomaly::NotRecovered, still_fail(format!("of {}", names(&ending.silent)), error));
        }
        return;
    };
    let place = format!("on {}", names(&ending.unreadable));
    let is_set_unread = history.model == Model::Set && matches!(history.final_read, FinalRead::Missing(_));
    // A set may have outgrown its read command.
    if *failure == Failure::TooLong || (*failure == Failure::TimedOut && is_set_unread && ending.has_written) {
        findings.gaps.push(format!("no final read {place}: {failure}"));
        return;
    }
    findings.fail(Anomaly::NotRecovered, still_fail(place, &failure.to_string()));
    // Nothing is known about the data of a server that does not run.
    let is_refusal = |read: &Read| !read.pods.is_empty() && read.failure.as_ref().is_some_and(Failure::is_error_reply);
    if is_set_unread && history.reads_in(Phase::After).any(is_refusal) {
        findings.lost = history.acknowledged().map(|(index, _)| index).collect();
        findings.summary += &format!("; {} lost or unreadable", findings.lost.len());
        let subject = count(findings.lost.len(), "acknowledged write is", "acknowledged writes are");
        let message =
            format!("{subject} lost or unreadable: the store accepts connections, and returns none of its data.");
        findings.fail(Anomaly::Lost, Violation::at(history.healed, message));
    }
}

fn partly(history: &History, reliability: &Reliability, findings: &mut Findings) {
    let Reliability { command, attempts, .. } = reliability;
    let Some(error) = attempts.iter().take(MIN_READS).flatten().next() else { return };
    let failed = format!("{} of the last {} {command} after healing failed", reliability.failures(), attempts.len());
    if !reliability.is_restored() && reliability.is_degraded() {
        let message =
            format!("The store did not recover fully: {failed}, and none before the test. Last error: {error}");
        findings.fail(Anomaly::NotRecovered, violation(history.healed, message));
    } else {
        findings.notes.push(format!("{failed}. Last error: {error}"));
    }
}

fn violation(at: Seconds, message: String) -> Violation {
    Violation { limit: Some(Limit::ConvergeWithin), ..Violation::at(at, message) }
}

fn names<T>(by_name: &BTreeMap<&str, T>) -> String {
    by_name.keys().copied().collect::<Vec<_>>().join(", ")
}
