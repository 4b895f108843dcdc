//! The list-append model: transactions keep the claimed isolation level, and no committed append is lost.
//!
//! The method is that of Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from Experimental Observations".
//! A list shows the order of its appends, and each value names its transaction. That gives Adya's dependency graph, in
//! which each isolation level forbids certain cycles. The tests compare the verdicts with a search of all executions.

mod cycles;
mod explain;
mod graph;
mod name;
#[cfg(test)]
mod tests;
mod versions;

use self::{
    cycles::Search,
    graph::{Edge, Graph},
    name::Name,
    versions::{Example, MAX_EDGES_TO_UNOBSERVED, Versions},
};
use super::{Findings, count, ending::Ending, set};
use crate::{
    guarantee::Isolation,
    history::{Completion, FinalRead, History, difference::Difference, transaction},
    outcome::{Limit, Violation},
    result::{Anomaly, Cycle},
};

pub(super) fn check(history: &History, ending: &Ending<'_>) -> Findings {
    let (mut findings, level) = (Findings::default(), history.rules.isolation);
    let versions = Versions::of(history);
    let graph = versions.graph();
    let mut cycles = find_cycles(history, &graph);
    let seen = cycles.iter().map(|(name, _)| *name).chain(versions.examples.keys().copied());
    let (forbidden, allowed): (Vec<Name>, _) = seen.partition(|name| is_forbidden(history, name.anomaly));
    cycles.sort_by_key(|(_, edges)| edges.len());
    for (name, edges) in cycles.iter().filter(|(name, _)| forbidden.contains(name)) {
        report_cycle(history, *name, edges, &mut findings);
    }
    for (name, example) in versions.examples.iter().filter(|(name, _)| forbidden.contains(*name)) {
        report_example(history, *name, example, &mut findings);
    }

    findings.anomaly_types = forbidden.iter().map(|name| name.anomaly_type()).collect();
    findings.summary = if forbidden.is_empty() {
        format!("; no isolation anomaly that {level} forbids")
    } else {
        format!("; not {level}: {}", join(&forbidden))
    };
    if !allowed.is_empty() {
        findings.notes.push(format!("The history has anomalies that {level} allows: {}.", join(&allowed)));
    }
    if versions.is_incomplete {
        findings.gaps.push(format!("appends that no read has cause more than {MAX_EDGES_TO_UNOBSERVED} dependencies"));
    }
    if matches!(history.final_read, FinalRead::Done { .. }) && set::has_converged(history, ending, &mut findings) {
        check_durability(history, &versions, &mut findings);
    }
    add_evidence(history, &graph, &mut findings);
    findings
}

/// The shortest cycle of each class.
fn find_cycles(history: &History, graph: &Graph) -> Vec<(Name, Vec<Edge>)> {
    let level = history.rules.isolation;
    let mut search = Search::new(graph);
    search.find_dependency_cycles();
    if level == Isolation::StrictSerializable {
        search.find_real_time_cycle(&history.operations);
    }
    let named = |cycle: Vec<Edge>| (Name::of_cycle(&cycle), cycle);
    let mut cycles: Vec<_> = search.shortest.into_values().map(named).collect();
    if matches!(level, Isolation::StrongSessionSnapshotIsolation | Isolation::StrongSessionSerializable) {
        let graph = graph.with_sessions(&history.operations);
        let mut search = Search::new(&graph);
        search.find_dependency_cycles();
        search.shortest.retain(|class, _| is_forbidden(history, *class));
        let of_sessions = search.shortest.into_values().map(named);
        cycles.extend(of_sessions.filter(|(name, _)| name.anomaly == Anomaly::GProcess));
    }
    cycles
}

fn is_forbidden(history: &History, anomaly: Anomaly) -> bool {
    use Isolation::{ReadCommitted, ReadUncommitted, SnapshotIsolation, StrongSessionSnapshotIsolation};
    let level = history.rules.isolation;
    match anomaly {
        Anomaly::G1b | Anomaly::G1c => level != ReadUncommitted,
        // At read uncommitted, these count only in a final read, where they show a failed rollback.
        Anomaly::G1a | Anomaly::Internal | Anomaly::IncompatibleOrder => {
            level != ReadUncommitted || history.imported.is_none()
        }
        Anomaly::LostUpdate | Anomaly::GSingle | Anomaly::GNonadjacent => {
            !matches!(level, ReadUncommitted | ReadCommitted)
        }
        Anomaly::G2 => {
            !matches!(level, ReadUncommitted | ReadCommitted | SnapshotIsolation | StrongSessionSnapshotIsolation)
        }
        _ => true,
    }
}

fn join(names: &[Name]) -> String {
    names.iter().map(Name::to_string).collect::<Vec<_>>().join(", ")
}

fn report_cycle(history: &History, name: Name, edges: &[Edge], findings: &mut Findings) {
    let (steps, length, level) = (explain::cycle(edges, history), edges.len(), history.rules.isolation);
    let mut sentences = vec![format!("Found {name} among {length} transactions, which {level} forbids.")];
    sentences.extend(steps.iter().map(|step| step.explanation.clone()));
    if length > steps.len() {
        sentences.push(format!("{} more dependencies lead back.", length - steps.len()));
    }
    sentences.push(format!("So {} would have to precede itself.", history.names().transaction(edges[0].from)));
    let at = steps.iter().map(|step| step.at).fold(0.0, f64::max);
    let (anomaly, anomaly_type, violation) = (name.anomaly, name.anomaly_type(), findings.violations.len());
    findings.cycles.push(Cycle { anomaly, anomaly_type, violation, length, steps });
    findings.anomalous_operations.extend(edges.iter().map(|edge| edge.from));
    findings.fail(anomaly, Violation { limit: Some(Limit::Isolation), ..Violation::at(at, sentences.join(" ")) });
}

fn report_example(history: &History, name: Name, example: &Example, findings: &mut Findings) {
    let Example { text, readers } = example;
    match name.anomaly {
        Anomaly::Duplicated => findings.duplicated = readers.len(),
        Anomaly::Invented => findings.invented = readers.len(),
        _ => {}
    }
    let message = format!("Found {name} in {}. {text}", count(readers.len(), "read", "reads"));
    findings.anomalous_operations.extend(readers);
    findings.fail(name.anomaly, Violation::at(history.operations[readers[0]].end, message));
}

/// Isolation alone would let the final reads be stale, but they were repeated until they had settled.
fn check_durability(history: &History, versions: &Versions<'_>, findings: &mut Findings) {
    let (mut last, mut unread, mut undone) = (Difference::default(), None, None);
    for (index, write) in history.writes() {
        let is_acknowledged = write.result == Completion::Ok;
        let committed = if is_acknowledged { Some(&write.returned) } else { versions.seen_by.get(&index) };
        let Some(&committed) = committed else { continue };
        for (key, value) in transaction::appends(&write.steps) {
            let since = committed.max(history.faults_until);
            match versions.latest.get(&key).filter(|read| history.operations[read.reader].called > since) {
                Some(read) if read.values.contains(&value) => {}
                Some(_) if is_acknowledged => {
                    last.missing.push(index);
                    break;
                }
                Some(_) => undone = undone.or(Some((index, key, value))),
                None if is_acknowledged && write.called < history.faults_until => unread = Some(key),
                None => {}
            }
        }
    }
    findings.summary += &format!("; {} lost", last.missing.len());
    set::report_losses(history, &last, findings);
    if let Some((index, key, value)) = undone {
        let message = format!(
            "T{index} was not acknowledged, but a read saw it, and its {value} is not in key {key} in the end: \
             it was rolled back after the read, or committed only in part."
        );
        findings.fail(Anomaly::DirtyRead, Violation::at(history.operations[index].end, message));
    }
    findings.gaps.extend(unread.map(|key| format!("key {key} was not read after healing")));
}

fn add_evidence(history: &History, graph: &Graph, findings: &mut Findings) {
    let is_concurrent = |edge: &&Edge| {
        let (first, second) = (&history.operations[edge.from], &history.operations[edge.to]);
        first.called < second.returned && second.called < first.returned
    };
    let concurrent = graph.edges.iter().filter(is_concurrent).count();
    let committed = history.operations.iter().filter(|operation| operation.result == Completion::Ok).count();
    findings.evidence.push(format!(
        "{committed} committed transactions with {} dependencies, {concurrent} of them between concurrent ones",
        graph.edges.len()
    ));
    if concurrent == 0 && findings.violations.is_empty() && history.imported.is_none() {
        findings.summary += "; no concurrent transactions conflicted";
        let note = "No concurrent transactions conflicted, so the result says little about isolation. Raise `rate`.";
        findings.notes.push(note.to_owned());
    }
}
