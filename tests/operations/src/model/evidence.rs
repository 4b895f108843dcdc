//! What a run has shown, and what it lacks for a pass.

use std::collections::BTreeMap;
use std::fmt;

use super::data::Starts;
use crate::action::{Action, CLAIMS, Kind};
use crate::history::{History, Injection, Operation, Outcome};

const MIN_WRITES_PER_CLAIM: usize = 20;

#[derive(Default)]
struct Counts {
    succeeded: usize,
    failed: usize,
    unknown: usize,
    /// Operations, not commands.
    completed: usize,
}

pub struct Evidence {
    commands: BTreeMap<Kind, Counts>,
    overlapping: usize,
    cancelled_moves: usize,
    writes: usize,
    starts: Starts,
    audited: usize,
    faults: Vec<String>,
    pub missing: Vec<String>,
}

impl Evidence {
    pub fn collect(history: &History, starts: Starts) -> Self {
        let operations: Vec<&Operation> = history.rounds.iter().flat_map(|round| &round.operations).collect();
        let mut commands: BTreeMap<Kind, Counts> = BTreeMap::new();
        let mut overlapping = 0;
        for operation in &operations {
            let counts = commands.entry(operation.action.kind()).or_default();
            for exit in operation.earlier.iter().chain([&operation.exit]) {
                match exit.outcome {
                    Outcome::Succeeded => counts.succeeded += 1,
                    Outcome::Failed => counts.failed += 1,
                    Outcome::Unknown => counts.unknown += 1,
                }
            }
            counts.completed += usize::from(operation.reached_goal());
            let concurrent = operations.iter().filter(|o| o.started <= operation.ended && operation.started <= o.ended);
            overlapping += usize::from(concurrent.count() > 1);
        }
        let faults = history.rounds.iter().filter_map(|round| round.fault.as_ref()).map(describe).collect();
        let writes = history.writers.iter().map(|writer| writer.acknowledged.len()).sum();
        let cancelled_moves = operations.iter().filter(|operation| operation.cancelled_a_move()).count();
        let audited = history.rounds.iter().flat_map(|round| &round.audit).map(|audit| audit.stored.len()).sum();
        let mut evidence =
            Self { commands, audited, overlapping, cancelled_moves, writes, starts, faults, missing: Vec::new() };
        evidence.missing = evidence.find_missing(history);
        evidence
    }

    fn find_missing(&self, history: &History) -> Vec<String> {
        let mut missing = Vec::new();
        let mut planned: BTreeMap<Kind, usize> = BTreeMap::new();
        for kind in history.planned.iter().map(Action::kind) {
            *planned.entry(kind).or_default() += 1;
        }
        for (kind, planned) in planned {
            let completed = self.commands.get(&kind).map_or(0, |counts| counts.completed);
            if completed < planned {
                missing.push(format!("only {completed} of {planned} {kind} operations completed"));
            }
        }
        let end = history.rounds.last().map_or(0, |round| round.ended);
        for claim in CLAIMS {
            let writers = || history.writers.iter().filter(|writer| writer.claim == claim);
            let writes: usize = writers().map(|writer| writer.acknowledged.len()).sum();
            if writes < MIN_WRITES_PER_CLAIM {
                missing.push(format!("{claim} acknowledged {writes} writes; a pass needs {MIN_WRITES_PER_CLAIM}"));
            }
            if !writers().any(|writer| writer.started > end && !writer.acknowledged.is_empty()) {
                missing.push(format!("{claim} was not read back after the last round"));
            }
        }
        let rounds = history.rounds.iter().filter(|round| !round.is_retry).count();
        if self.faults.len() * 2 <= rounds {
            missing.push(format!("only {} of {rounds} rounds had a fault", self.faults.len()));
        }
        missing
    }
}

fn describe(Injection { kind, nodes, during, phase, .. }: &Injection) -> String {
    let nodes: String = nodes.iter().map(|node| format!(" {node}")).collect();
    format!("{kind:?}{nodes} at {phase:?} of {}", during.kind())
}

impl fmt::Display for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "OPERATION           SUCCEEDED   FAILED   UNKNOWN")?;
        for (kind, Counts { succeeded, failed, unknown, .. }) in &self.commands {
            writeln!(f, "{kind:20}{succeeded:<12}{failed:<9}{unknown}")?;
        }
        writeln!(f, "\nOverlapping operations: {}\nAcknowledged writes: {}", self.overlapping, self.writes)?;
        writeln!(f, "Moves cancelled before their commit: {}", self.cancelled_moves)?;
        let Starts { continued, replaced } = self.starts;
        writeln!(f, "Verified restarts: {continued} on the acknowledged data, {replaced} on replaced data")?;
        writeln!(f, "Reads of trash entries, clones and retained volumes: {}", self.audited)?;
        writeln!(f, "Faults: {}", self.faults.len())?;
        self.faults.iter().try_for_each(|fault| writeln!(f, "  {fault}"))
    }
}
