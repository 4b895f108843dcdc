//! The reads of a history, as the timeline draws them.

use super::Findings;
use crate::{
    guarantee::Model,
    history::{Completion, History, Kind, Operation, Phase, Read, transaction::Step},
    result::{Anomaly, DataRead, ReadResult},
};

/// In the order of completion.
pub(super) fn classify(history: &History, findings: &Findings) -> Vec<DataRead> {
    let mut reads = Vec::new();
    for (index, operation) in history.operations.iter().enumerate() {
        let result = match operation.result {
            _ if findings.anomalous_operations.contains(&index) => ReadResult::Anomalous,
            _ if !is_read(operation) => continue,
            Completion::NotStarted => continue,
            Completion::Ok => ReadResult::Answered,
            Completion::Failed | Completion::Unknown => ReadResult::Unanswered,
        };
        reads.push(DataRead { node: operation.node.clone(), at: operation.end, result });
    }
    for (index, read) in history.reads.iter().enumerate().filter(|(_, read)| read.has_started()) {
        let result =
            if findings.anomalous_reads.contains(&index) { ReadResult::Anomalous } else { of_set(read, findings) };
        // In the other models, a read that shows nothing wrong is among the operations already.
        if history.model == Model::Set || result == ReadResult::Anomalous {
            reads.push(DataRead { node: read.node.clone(), at: read.end, result });
        }
    }
    reads.sort_by(|a, b| a.at.total_cmp(&b.at));
    reads
}

fn is_read(operation: &Operation) -> bool {
    operation.kind == Kind::Read || operation.steps.iter().any(|step| matches!(step, Step::Read { .. }))
}

fn of_set(read: &Read, findings: &Findings) -> ReadResult {
    use Anomaly::{DirtyRead, Diverged, Duplicated, Invented, Lost, LostInitial, Stale};
    if read.failure.is_some() {
        return ReadResult::Unanswered;
    }
    let difference = &read.difference;
    let any_of = |anomalies: &[Anomaly]| anomalies.iter().any(|anomaly| findings.anomalies.contains(anomaly));
    let lacks_lost_write = || difference.missing.iter().any(|index| findings.lost.binary_search(&index).is_ok());
    let is_lacking = difference.lacking() > 0;
    let has_excess = difference.invented > 0 || difference.duplicates() > 0;
    let is_forbidden = (is_lacking && any_of(&[Stale]))
        || (is_lacking && read.phase == Phase::After && any_of(&[Diverged]))
        || (!difference.missing_initial.is_empty() && any_of(&[LostInitial]))
        || (any_of(&[Lost]) && lacks_lost_write())
        || (has_excess && any_of(&[Invented, Duplicated, DirtyRead]));
    if is_forbidden {
        ReadResult::Anomalous
    } else if is_lacking || has_excess {
        ReadResult::Tolerated
    } else {
        ReadResult::Answered
    }
}
