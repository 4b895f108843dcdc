//! Infers the order of each key's appends from the reads, and finds the anomalies that need no cycle.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::{
    explain::list,
    graph::{Edge, Graph, Reason},
    name::Name,
};
use crate::{
    guarantee::Isolation,
    history::{
        Completion, History, Operation,
        transaction::{self, Step},
    },
    imported::Names,
    result::Anomaly,
};

/// Each read of a whole list precedes each append that no read has, so these edges can be quadratic in number.
pub(super) const MAX_EDGES_TO_UNOBSERVED: usize = 4_000_000;

#[derive(Clone, Copy)]
struct Append {
    transaction: usize,
    /// What the same transaction appended to the key before.
    previous: Option<u64>,
    is_final: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Observation<'a> {
    pub reader: usize,
    pub key: u64,
    pub values: &'a [u64],
}

/// The occurrences of an anomaly.
pub(super) struct Example {
    /// Describes the first.
    pub text: String,
    /// The transaction of each.
    pub readers: Vec<usize>,
}

#[derive(Default)]
pub(super) struct Versions<'a> {
    operations: &'a [Operation],
    names: Names<'a>,
    /// By key and value.
    appends: HashMap<(u64, u64), Append>,
    /// For each key, the valid read of which all others must be a prefix.
    longest: HashMap<u64, Observation<'a>>,
    /// The keys whose reads contradict each other. They have no order from which to infer dependencies.
    forked: HashSet<u64>,
    /// The valid reads, without the reader's own appends.
    external: Vec<Observation<'a>>,
    /// The first transaction that read this version of a key, and then appended to it.
    updaters: HashMap<(u64, &'a [u64]), usize>,
    /// For each transaction that a read has seen, a position by which it had committed.
    pub seen_by: HashMap<usize, u64>,
    /// For each key, the read that began last.
    pub latest: HashMap<u64, Observation<'a>>,
    /// For each key without a final read, the committed appends that its longest read lacks, in ascending order.
    unobserved: HashMap<u64, Vec<u64>>,
    /// Whether the graph lacks edges to those, because there would be too many.
    pub is_incomplete: bool,
    pub examples: BTreeMap<Name, Example>,
}

impl<'a> Versions<'a> {
    pub fn of(history: &'a History) -> Self {
        let mut versions = Self { operations: &history.operations, names: history.names(), ..Self::default() };
        history.writes().for_each(|(index, write)| versions.add_appends(index, &write.steps));
        let committed = || history.operations.iter().enumerate().filter(|(_, reader)| reader.result == Completion::Ok);
        for (reader, operation) in committed() {
            for (key, values) in transaction::reads(&operation.steps) {
                versions.latest.insert(key, Observation { reader, key, values });
            }
        }
        // A dirty read may show what is rolled back later, so only the final reads tell the order, if there are any.
        let may_be_dirty = history.rules.isolation == Isolation::ReadUncommitted && history.imported.is_none();
        for (reader, operation) in committed() {
            for (position, step) in operation.steps.iter().enumerate() {
                let Step::Read { key, values: Some(values) } = step else { continue };
                let is_final = || operation.called > history.faults_until && versions.latest[key].values == values;
                if !may_be_dirty || is_final() {
                    versions.add_read(Observation { reader, key: *key, values }, position);
                }
            }
        }
        versions.find_unobserved(history.faults_until);
        versions
    }

    /// What a final read lacks is reported as lost instead.
    fn find_unobserved(&mut self, healed: u64) {
        let is_open =
            |key: &u64| !self.forked.contains(key) && self.operations[self.latest[key].reader].called <= healed;
        let open: HashMap<u64, HashSet<u64>> = (self.longest.iter().filter(|(key, _)| is_open(key)))
            .map(|(key, read)| (*key, read.values.iter().copied().collect()))
            .collect();
        for (&(key, value), &Append { transaction, .. }) in &self.appends {
            let is_committed =
                self.operations[transaction].result == Completion::Ok || self.seen_by.contains_key(&transaction);
            if is_committed && open.get(&key).is_some_and(|observed| !observed.contains(&value)) {
                self.unobserved.entry(key).or_default().push(value);
            }
        }
        self.unobserved.values_mut().for_each(|values| values.sort_unstable());
        let whole = self.external.iter().filter(|read| read.values.len() == self.longest[&read.key].values.len());
        let edges: usize = whole.map(|read| self.unobserved_of(read.key).len()).sum();
        self.is_incomplete = edges > MAX_EDGES_TO_UNOBSERVED;
    }

    fn unobserved_of(&self, key: u64) -> &[u64] {
        self.unobserved.get(&key).map_or(&[], Vec::as_slice)
    }

    fn add_appends(&mut self, transaction: usize, steps: &[Step]) {
        for (position, step) in steps.iter().enumerate() {
            let Step::Append { key, value } = *step else { continue };
            let previous = appended_to(key, &steps[..position]).last();
            let is_final = appended_to(key, &steps[position + 1..]).next().is_none();
            self.appends.insert((key, value), Append { transaction, previous, is_final });
        }
    }

    /// `position` is that of the read among its transaction's steps.
    fn add_read(&mut self, read: Observation<'a>, position: usize) {
        let (Observation { reader, key, values }, names) = (read, self.names);
        let longest = self.longest.get(&key).copied().unwrap_or(Observation { values: &[], ..read });
        let is_known = longest.values.starts_with(values);
        if !is_known && !self.validate_elements(read) {
            return;
        }
        let (before, after) = self.operations[reader].steps.split_at(position);
        let own: Vec<u64> = appended_to(key, before).collect();
        let Some(external) = values.strip_suffix(&own[..]) else {
            let problem = || format!("after it had appended {} itself", list(&own, names));
            return self.report(Name::of(Anomaly::Internal), read, problem);
        };
        if let Some(future) = appended_to(key, after).find(|value| values.contains(value)) {
            return self
                .report(Name::FUTURE_READ, read, || format!("before it appended {} itself", names.atom(future)));
        }
        if values.starts_with(longest.values) {
            self.longest.insert(key, read);
        } else if !is_known {
            self.report_fork(read, longest);
        }
        if let Some(&last) = external.last()
            && let Append { transaction, is_final: false, .. } = self.appends[&(key, last)]
        {
            let problem = || {
                format!(
                    "but {} appended {} and then more to that key",
                    names.transaction(transaction),
                    names.atom(last)
                )
            };
            return self.report(Name::of(Anomaly::G1b), read, problem);
        }
        self.external.push(Observation { values: external, ..read });
        if own.is_empty() && appended_to(key, after).next().is_some() {
            let first = *self.updaters.entry((key, values)).or_insert(reader);
            if first != reader {
                let problem =
                    || format!("as did {}; both then appended to it, and both committed", names.transaction(first));
                self.report(Name::of(Anomaly::LostUpdate), read, problem);
            }
        }
    }

    /// Whether every element comes, once and in order, from a transaction that may have committed.
    fn validate_elements(&mut self, read: Observation<'a>) -> bool {
        let mut seen = HashSet::with_capacity(read.values.len());
        let names = self.names;
        for &value in read.values {
            let shown = || names.atom(value);
            let (anomaly, problem) = match self.appends.get(&(read.key, value)) {
                None => (Anomaly::Invented, format!("but no client appended {} to it", shown())),
                Some(_) if !seen.insert(value) => {
                    (Anomaly::Duplicated, format!("but {} was appended only once", shown()))
                }
                Some(&Append { transaction, .. }) if self.operations[transaction].result == Completion::Failed => (
                    Anomaly::G1a,
                    format!("but {}, which appended {}, was aborted", names.transaction(transaction), shown()),
                ),
                Some(&Append { transaction, previous: Some(previous), .. }) if !seen.contains(&previous) => {
                    let (writer, previous) = (names.transaction(transaction), names.atom(previous));
                    (Anomaly::Internal, format!("but {writer} appended {previous} before {}", shown()))
                }
                Some(append) => {
                    self.seen_by.entry(append.transaction).or_insert(self.operations[read.reader].returned);
                    continue;
                }
            };
            self.report(Name::of(anomaly), read, || problem);
            return false;
        }
        true
    }

    fn report_fork(&mut self, read: Observation<'a>, other: Observation<'a>) {
        let mut pairs = (1..).zip(read.values.iter().zip(other.values));
        if self.forked.insert(read.key)
            && let Some((number, (ours, theirs))) = pairs.find(|(_, (ours, theirs))| ours != theirs)
        {
            let (ours, theirs, rival) =
                (self.names.atom(*ours), self.names.atom(*theirs), self.names.transaction(other.reader));
            let problem = || format!("with {ours} as element {number}, where {rival} read {theirs}");
            self.report(Name::of(Anomaly::IncompatibleOrder), read, problem);
        }
    }

    fn report(&mut self, name: Name, read: Observation<'a>, problem: impl FnOnce() -> String) {
        let (node, names) = (&self.operations[read.reader].node, self.names);
        let example = self.examples.entry(name).or_insert_with(|| {
            let (reader, key, values) =
                (names.transaction(read.reader), names.atom(read.key), list(read.values, names));
            Example {
                text: format!("{reader} on {node} read key {key} as {values}, {}.", problem()),
                readers: Vec::new(),
            }
        });
        example.readers.push(read.reader);
    }

    pub fn graph(&self) -> Graph {
        let writer = |key, value| self.appends[&(key, value)].transaction;
        let is_ordered = |read: &&Observation<'_>| !self.forked.contains(&read.key);
        let mut edges = Vec::new();
        for &Observation { key, values, .. } in self.longest.values().filter(is_ordered) {
            let after_last =
                values.last().into_iter().flat_map(|last| std::iter::repeat(last).zip(self.unobserved_of(key)));
            for (&previous, &value) in values.iter().zip(values.iter().skip(1)).chain(after_last) {
                let reason = Reason::WriteWrite { key, previous, value };
                edges.push(Edge { from: writer(key, previous), to: writer(key, value), reason });
            }
        }
        for &Observation { reader, key, values } in self.external.iter().filter(is_ordered) {
            if let Some(&value) = values.last() {
                edges.push(Edge { from: writer(key, value), to: reader, reason: Reason::WriteRead { key, value } });
            }
            let later = match self.longest[&key].values.get(values.len()) {
                Some(next) => std::slice::from_ref(next),
                None if self.is_incomplete => &[],
                None => self.unobserved_of(key),
            };
            for &value in later {
                edges.push(Edge { from: reader, to: writer(key, value), reason: Reason::ReadWrite { key, value } });
            }
        }
        Graph::new(self.operations.len(), edges)
    }
}

fn appended_to(key: u64, steps: &[Step]) -> impl Iterator<Item = u64> {
    transaction::appends(steps).filter(move |(other, _)| *other == key).map(|(_, value)| value)
}
