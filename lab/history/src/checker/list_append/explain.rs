//! Puts a cycle into words. `T7` is the operation with index 7 in the saved history, or with that
//! `:index` in Jepsen's.

use super::graph::{Edge, Reason};
use crate::{
    history::{History, Operation, transaction::Step},
    imported::Names,
    result::CycleStep,
};

/// The end of a list is what matters to a dependency.
const SHOWN_ELEMENTS: usize = 3;
const SHOWN_STEPS: usize = 6;
/// Of a longer cycle, only the beginning is described.
const SHOWN_TRANSACTIONS: usize = 20;

pub(super) fn list(values: &[u64], names: Names<'_>) -> String {
    let omitted = values.len().saturating_sub(SHOWN_ELEMENTS);
    let shown: Vec<String> = values[omitted..].iter().map(|value| names.atom(*value)).collect();
    format!("[{}{}]", if omitted > 0 { "..., " } else { "" }, shown.join(", "))
}

pub(super) fn cycle(edges: &[Edge], history: &History) -> Vec<CycleStep> {
    let names = history.names();
    let incoming = edges.last().into_iter().chain(edges);
    let describe = |(edge, incoming): (&Edge, &Edge)| {
        let operation = &history.operations[edge.from];
        let (dependency, because) = reason(edge, names);
        let (from, to) = (names.transaction(edge.from), names.transaction(edge.to));
        CycleStep {
            transaction: names.number(edge.from),
            node: operation.node.clone(),
            at: operation.end,
            steps: steps(operation, [key_of(incoming), key_of(edge)], names),
            dependency,
            explanation: format!("{from} precedes {to}, because {because}."),
        }
    };
    edges.iter().zip(incoming).take(SHOWN_TRANSACTIONS).map(describe).collect()
}

fn reason(edge: &Edge, names: Names<'_>) -> (&'static str, String) {
    let (from, to) = (names.transaction(edge.from), names.transaction(edge.to));
    match edge.reason {
        Reason::WriteWrite { key, previous, value } => {
            let [key, previous, value] = [key, previous, value].map(|number| names.atom(number));
            ("write-write", format!("{to} appended {value} to key {key} after {from}'s {previous}"))
        }
        Reason::WriteRead { key, value } => {
            ("write-read", format!("{to} read {from}'s {} in key {}", names.atom(value), names.atom(key)))
        }
        Reason::ReadWrite { key, value } => {
            ("read-write", format!("{from} read key {} without {to}'s {}", names.atom(key), names.atom(value)))
        }
        Reason::Session => ("process", format!("the same session ran {from} and then {to}")),
        Reason::RealTime => ("real-time", format!("{from} was acknowledged before {to} began")),
    }
}

fn key_of(edge: &Edge) -> Option<u64> {
    match edge.reason {
        Reason::WriteWrite { key, .. } | Reason::WriteRead { key, .. } | Reason::ReadWrite { key, .. } => Some(key),
        Reason::Session | Reason::RealTime => None,
    }
}

/// Of a long transaction, only the steps on `keys`.
fn steps(operation: &Operation, keys: [Option<u64>; 2], names: Names<'_>) -> Vec<String> {
    let is_shown = |step: &&Step| {
        let (Step::Append { key, .. } | Step::Read { key, .. }) = step;
        operation.steps.len() <= SHOWN_STEPS || keys.contains(&Some(*key))
    };
    let describe = |step: &Step| match step {
        Step::Append { key, value } => format!("key {}: append {}", names.atom(*key), names.atom(*value)),
        Step::Read { key, values: Some(values) } => format!("key {}: read {}", names.atom(*key), list(values, names)),
        Step::Read { key, values: None } => format!("key {}: read, result unknown", names.atom(*key)),
    };
    operation.steps.iter().filter(is_shown).take(SHOWN_STEPS).map(describe).collect()
}
