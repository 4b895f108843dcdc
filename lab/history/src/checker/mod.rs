//! Judges a history. Everything here is a pure function, and knows no lab.

pub mod ending;
mod evidence;
mod list_append;
mod losses;
mod queue;
mod reads;
mod recovery;
mod register;
pub mod reliability;
mod sessions;
mod set;
#[cfg(test)]
mod tests;
mod transient;

use std::collections::{BTreeMap, BTreeSet};

use self::ending::Ending;
use super::history::{Completion, FinalRead, History};
use crate::{
    Seconds,
    guarantee::Model,
    outcome::{Outcome, Status, Violation},
    result::{Anomaly, Cycle, DataEvidence, DataResult, DataWrite, Fate, StaleReads},
};

/// The steps for which one register with repeated values is searched.
pub const DEFAULT_BUDGET: u64 = 100_000_000;

#[derive(Default)]
struct Findings {
    violations: Vec<Violation>,
    anomalies: BTreeSet<Anomaly>,
    anomaly_types: BTreeSet<String>,
    /// Why the history cannot support a pass.
    gaps: Vec<String>,
    notes: Vec<String>,
    /// Ascending indexes of operations.
    lost: Vec<usize>,
    /// Indexes of the operations, and of the history's `reads`, that the timeline marks as anomalous reads.
    anomalous_operations: BTreeSet<usize>,
    anomalous_reads: BTreeSet<usize>,
    lost_initial: usize,
    losses: Vec<Seconds>,
    duplicated: usize,
    invented: usize,
    stale_reads: Vec<StaleReads>,
    cycles: Vec<Cycle>,
    /// Lines that only this model has.
    evidence: Vec<String>,
    /// Continues the summary.
    summary: String,
}

impl Findings {
    fn fail(&mut self, anomaly: Anomaly, violation: Violation) {
        self.anomalies.insert(anomaly);
        self.violations.push(violation);
    }
}

impl History {
    pub fn judge(&self, name: &str) -> DataResult {
        self.judge_with_budget(name, DEFAULT_BUDGET)
    }

    pub fn judge_with_budget(&self, name: &str, budget: u64) -> DataResult {
        let ending = Ending::of(self);
        let mut findings = match (self.model, &self.final_read) {
            (Model::Set, FinalRead::Done { values, covers }) => set::check(self, &ending, values, *covers),
            (Model::Set, FinalRead::Missing(_)) => set::check_without_final_read(self),
            (Model::Register, _) if self.rules.consistency.is_some() => sessions::check_registers(self),
            (Model::Register, _) => register::check(self, budget),
            (Model::ListAppend, _) => list_append::check(self, &ending),
            (Model::Queue, _) => queue::check(self, &ending),
        };
        let mut evidence = DataEvidence::default();
        if let Some(imported) = &self.imported {
            findings.gaps.splice(..0, imported.gaps.iter().cloned());
            findings.notes.extend_from_slice(&imported.notes);
        } else {
            recovery::check(self, &ending, &mut findings);
            evidence = evidence::gather(self, &ending, &mut findings);
            findings.evidence.extend(evidence::describe(&evidence, &ending));
        }
        let reads = reads::classify(self, &findings);

        let writes = self.fates(&findings.lost);
        let unknown = writes.iter().filter(|write| write.fate == Fate::Unknown).count();
        let failed = writes.iter().filter(|write| write.fate == Fate::Failed).count();
        let acknowledged = writes.len() - unknown - failed;
        let refused = if failed > 0 { format!(", {failed} failed") } else { String::new() };
        let summary = format!("{acknowledged} writes acknowledged, {unknown} unknown{refused}{}", findings.summary);
        let mut outcome = Outcome::new(name, summary, findings.violations);
        if let Some(gap) = findings.gaps.first().filter(|_| outcome.status == Status::Passed) {
            outcome = Outcome::not_run(name, format!("{gap}; {}", outcome.summary));
        }
        outcome.evidence = findings.evidence;
        outcome.notes = findings.notes;
        DataResult {
            name: name.to_owned(),
            outcome,
            anomalies: findings.anomalies,
            anomaly_types: findings.anomaly_types,
            acknowledged,
            unknown,
            failed,
            lost: findings.lost.len(),
            lost_initial: findings.lost_initial,
            duplicated: findings.duplicated,
            invented: findings.invented,
            stale_reads: findings.stale_reads,
            cycles: findings.cycles,
            evidence,
            writes,
            reads,
            losses: findings.losses,
            mentions: Vec::new(),
            history: None,
        }
    }

    /// In the order of completion.
    fn fates(&self, lost: &[usize]) -> Vec<DataWrite> {
        let mut writes = Vec::new();
        for (index, write) in self.writes() {
            let fate = match write.result {
                Completion::Ok if lost.binary_search(&index).is_ok() => Fate::Lost,
                Completion::Ok => Fate::Acknowledged,
                Completion::Failed => Fate::Failed,
                Completion::Unknown | Completion::NotStarted => Fate::Unknown,
            };
            writes.push(DataWrite {
                value: write.written_with(self.names()),
                node: write.node.clone(),
                at: write.end,
                fate,
            });
        }
        writes.sort_by(|a, b| a.at.total_cmp(&b.at));
        writes
    }
}

pub(crate) fn count(number: usize, one: &str, several: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { several })
}

fn tally<T: Ord>(items: impl IntoIterator<Item = T>) -> BTreeMap<T, usize> {
    let mut counts = BTreeMap::new();
    for item in items {
        *counts.entry(item).or_default() += 1;
    }
    counts
}

/// Such as `n1 (3), n2 (1)`.
fn with_counts(counts: &BTreeMap<impl std::fmt::Display, usize>) -> String {
    let entries: Vec<String> = counts.iter().map(|(name, count)| format!("{name} ({count})")).collect();
    entries.join(", ")
}
