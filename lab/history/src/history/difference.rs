//! How one read of a set differs from what was written. The history keeps this instead of the values.

use std::collections::{BTreeSet, HashMap, HashSet};

use serde::{Deserialize, Serialize};

use super::{Completion, History, Kind, quoted, transaction};
use crate::guarantee::{Delivery, Model};

pub const EXAMPLES: usize = 3;

/// Ascending indexes, as inclusive ranges: losses mostly come in runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Indexes(Vec<(usize, usize)>);

impl Indexes {
    pub fn push(&mut self, index: usize) {
        match self.0.last_mut() {
            Some((_, last)) if *last + 1 == index => *last = index,
            _ => self.0.push((index, index)),
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = usize> {
        self.0.iter().flat_map(|&(first, last)| first..=last)
    }

    pub fn contains(&self, index: usize) -> bool {
        let candidate = self.0.partition_point(|(_, last)| *last < index);
        self.0.get(candidate).is_some_and(|(first, _)| *first <= index)
    }

    pub fn len(&self) -> usize {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether they ascend and are below `limit`, which those from a file need not.
    pub(crate) fn are_valid(&self, limit: usize) -> bool {
        let ascend = self.0.windows(2).all(|pair| pair[0].1 < pair[1].0);
        ascend && self.0.iter().all(|(first, last)| first <= last && *last < limit)
    }

    pub fn extend(&mut self, other: &Self) {
        let all: BTreeSet<usize> = std::mem::take(self).iter().chain(other.iter()).collect();
        all.into_iter().for_each(|index| self.push(index));
    }

    pub(crate) fn intersect(&mut self, other: &Self) {
        if self != other {
            let all = std::mem::take(self);
            all.iter().filter(|index| other.contains(*index)).for_each(|index| self.push(index));
        }
    }
}

/// The indexes are those of the history's operations or initial values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Difference {
    /// Acknowledged before the read began, and not in effect: an absent write, or a delete whose value is present.
    pub missing: Indexes,
    pub missing_initial: Indexes,
    /// Present although it failed, or was written before healing and not acknowledged.
    pub unacknowledged: Indexes,
    /// Deletes with an unknown result whose values are absent. The final reads must agree on them.
    #[serde(default, skip_serializing_if = "Indexes::is_empty")]
    pub unacknowledged_deletes: Indexes,
    pub duplicated: Indexes,
    pub duplicated_initial: Indexes,
    pub invented: usize,
    /// Quoted for a message.
    pub invented_examples: Vec<String>,
}

impl Difference {
    /// `called` is the position at which the read began.
    pub fn of(history: &History, values: &[String], called: u64) -> Self {
        let mut counts = count(values);
        let mut difference = Self::default();
        // Whether each value that may have been deleted is present.
        let deleted: HashMap<&str, bool> = history
            .deletes()
            .map(|delete| (delete.value.as_str(), counts.contains_key(delete.value.as_str())))
            .collect();
        for (index, operation) in history.operations.iter().enumerate() {
            let value = operation.value.as_str();
            let is_acknowledged = operation.result == Completion::Ok;
            let is_due = is_acknowledged && operation.returned < called;
            if operation.kind == Kind::Delete {
                match deleted.get(value) {
                    Some(true) if is_due => difference.missing.push(index),
                    Some(false) if !is_acknowledged => difference.unacknowledged_deletes.push(index),
                    _ => {}
                }
            }
            if !operation.is_started_write() {
                continue;
            }
            let copies = counts.remove(value).unwrap_or(0);
            if copies == 0 && is_due && !deleted.contains_key(value) {
                difference.missing.push(index);
            }
            let is_tracked = operation.called < history.faults_until || operation.result == Completion::Failed;
            if copies > 0 && !is_acknowledged && is_tracked {
                difference.unacknowledged.push(index);
            }
            if copies > 1 {
                difference.duplicated.push(index);
            }
        }
        for (index, value) in history.initial.iter().enumerate() {
            let copies = counts.remove(value.as_str()).unwrap_or(0);
            let expected = history.initial_repeated.get(value).copied().unwrap_or(1);
            if copies < expected {
                difference.missing_initial.push(index);
            } else if copies > expected {
                difference.duplicated_initial.push(index);
            }
        }
        let mut invented: Vec<&str> = counts.into_keys().collect();
        invented.sort_unstable();
        difference.invented = invented.len();
        difference.invented_examples = invented.into_iter().take(EXAMPLES).map(quoted).collect();
        difference
    }

    /// What is still absent after `node` has drained a queue or read all lists, starting at the position `called`.
    pub fn outstanding(history: &History, node: &str, called: u64) -> Self {
        match history.model {
            Model::ListAppend => Self::of_lists(history, node, called),
            Model::Queue if history.rules.delivery != Delivery::AtMostOnce => Self::of_queue(history, called),
            Model::Queue | Model::Set | Model::Register => Self::default(),
        }
    }

    fn of_queue(history: &History, called: u64) -> Self {
        let receives = history.operations.iter().filter(|operation| operation.kind == Kind::Read);
        let consuming = receives.filter(|receive| receive.result != Completion::Failed);
        let consumed: HashSet<&str> = consuming.map(|receive| receive.value.as_str()).collect();
        let mut difference = Self::default();
        for (index, write) in history.acknowledged() {
            if write.returned < called && !consumed.contains(write.value.as_str()) {
                difference.missing.push(index);
            }
        }
        difference
    }

    fn of_lists(history: &History, node: &str, called: u64) -> Self {
        let first = history.operations.partition_point(|operation| operation.called < called);
        let own = history.operations[first..].iter().filter(|operation| operation.node == node);
        let lists: HashMap<u64, &[u64]> = own.flat_map(|operation| transaction::reads(&operation.steps)).collect();
        let mut difference = Self::default();
        for (index, write) in history.writes() {
            let mut found =
                transaction::appends(&write.steps).filter_map(|(key, value)| Some(lists.get(&key)?.contains(&value)));
            if write.result == Completion::Ok {
                if write.returned < called && found.any(|is_present| !is_present) {
                    difference.missing.push(index);
                }
            } else if write.called < history.faults_until && found.any(|is_present| is_present) {
                difference.unacknowledged.push(index);
            }
        }
        difference
    }

    /// Keeps only the faults that `other` has too.
    pub(crate) fn intersect(&mut self, other: &Self) {
        self.missing.intersect(&other.missing);
        self.missing_initial.intersect(&other.missing_initial);
        self.duplicated.intersect(&other.duplicated);
        self.duplicated_initial.intersect(&other.duplicated_initial);
        self.invented = self.invented.min(other.invented);
    }

    /// How many values the read should have had, and did not.
    pub fn lacking(&self) -> usize {
        self.missing.len() + self.missing_initial.len()
    }

    pub(crate) fn duplicates(&self) -> usize {
        self.duplicated.len() + self.duplicated_initial.len()
    }
}

/// How often each value occurs.
pub fn count(values: &[String]) -> HashMap<&str, usize> {
    let mut counts = HashMap::with_capacity(values.len());
    for value in values {
        *counts.entry(value.as_str()).or_default() += 1;
    }
    counts
}
