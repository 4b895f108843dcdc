//! What an imported history can prove. It has no healing, so its last read or drain stands in for the final reads.

use std::collections::HashSet;

use crate::{
    checker::count,
    guarantee::{Delivery, Model},
    history::{Completion, FinalRead, History, Kind, Operation, transaction},
    imported::Imported,
};

const NO_WRITE: &str = "no write was acknowledged or read";

/// The attempts to empty a queue. A position of 0 means that there was none.
#[derive(Default)]
pub(super) struct Drains {
    /// The call of the last drain that succeeded.
    pub last: u64,
    /// The call of the last receive that found no message.
    pub last_empty_receive: u64,
    /// Each of these may have consumed any number of messages.
    pub unfinished: usize,
    /// What the drains received, with their `:index`.
    pub receives: Vec<(Operation, u64)>,
}

pub(super) fn weigh_evidence(history: &mut History, drains: Drains, imported: &mut Imported) {
    let succeeded = || history.operations.iter().filter(|operation| operation.result == Completion::Ok);
    let gap = match history.model {
        Model::Register => {
            let has_observed =
                succeeded().any(|operation| operation.kind == Kind::Read || operation.expected.is_some());
            let has_value = succeeded().any(|operation| operation.kind == Kind::Write || !operation.value.is_empty());
            first_gap([(has_observed, "no read or compare-and-set succeeded"), (has_value, NO_WRITE)])
        }
        Model::ListAppend => {
            let has_observed = succeeded().any(|operation| transaction::reads(&operation.steps).next().is_some());
            let has_value = succeeded().any(|operation| {
                operation.kind == Kind::Write || transaction::reads(&operation.steps).any(|(_, list)| !list.is_empty())
            });
            first_gap([(has_observed, "no transaction with a read committed"), (has_value, NO_WRITE)])
        }
        Model::Set => of_set(history, &mut imported.notes),
        Model::Queue => of_queue(history, drains, imported),
    };
    imported.gaps.extend(gap);
}

fn first_gap<const N: usize>(requirements: [(bool, &str); N]) -> Option<String> {
    requirements.into_iter().find(|(is_met, _)| !is_met).map(|(_, gap)| gap.to_owned())
}

/// Whether a set was read after its last write, but never with success.
pub(super) fn final_read_failed(history: &History) -> bool {
    let last_write = history.acknowledged().map(|(_, write)| write.returned).max().unwrap_or(0);
    let mut reads = history.reads.iter().filter(|read| read.called > last_write).peekable();
    reads.peek().is_some() && reads.all(|read| read.failure.is_some())
}

fn of_set(history: &History, notes: &mut Vec<String>) -> Option<String> {
    let FinalRead::Done { covers, .. } = history.final_read else { return Some("no read succeeded".to_owned()) };
    let late = history.acknowledged().filter(|(_, write)| write.returned > covers).count();
    if late > 0 {
        let subject = count(late, "write was", "writes were");
        notes.push(format!("{subject} acknowledged after the last read began, and may be lost unnoticed."));
    }
    let checked = history.acknowledged().count() - late;
    first_gap([
        (checked > 0, "no write was acknowledged before the last read"),
        (checked >= late, "most writes were acknowledged after the last successful read"),
        (!final_read_failed(history), "the final read failed"),
    ])
}

fn of_queue(history: &mut History, drains: Drains, imported: &mut Imported) -> Option<String> {
    let numbered = std::mem::take(&mut history.operations).into_iter().zip(std::mem::take(&mut imported.indexes));
    let mut all: Vec<(Operation, u64)> = numbered.chain(drains.receives).collect();
    all.sort_by_key(|(operation, _)| operation.called);
    (history.operations, imported.indexes) = all.into_iter().unzip();

    // An empty queue in the middle of a test says little, because a message may be on its way.
    let last_publish = history.writes().map(|(_, write)| write.returned).max().unwrap_or(0);
    let emptied = if drains.last_empty_receive > last_publish { drains.last_empty_receive } else { 0 };
    let covers = if drains.unfinished > 0 { 0 } else { drains.last.max(emptied) };
    history.final_read = FinalRead::Done { values: Vec::new(), covers };
    imported.has_unfinished_drain = drains.unfinished > 0;

    let may_lose = history.rules.delivery == Delivery::AtMostOnce;
    let is_consuming =
        |receive: &&Operation| receive.kind == Kind::Read && (may_lose || receive.result != Completion::Failed);
    let receives = history.operations.iter().filter(is_consuming);
    let delivered: HashSet<&str> =
        receives.map(|receive| receive.value.as_str()).filter(|value| !value.is_empty()).collect();
    let is_open = |write: &Operation| write.returned > covers && !delivered.contains(write.value.as_str());
    let open = history.acknowledged().filter(|(_, write)| is_open(write)).count();
    if open > 0 && !may_lose {
        let reason =
            if drains.unfinished > 0 { "a drain did not complete" } else { "the queue was not drained afterwards" };
        return Some(format!("{} not delivered, but {reason}", count(open, "message was", "messages were")));
    }
    delivered.is_empty().then(|| "no message was delivered".to_owned())
}
