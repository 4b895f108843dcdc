//! Registers that promise only session guarantees.
//!
//! A value is older than another if its write was acknowledged before the other's began, or if the session has seen
//! the other replace it. The order of concurrent writes is otherwise up to the store.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::Guarantees;
use crate::{
    checker::{Findings, count, set},
    history::{
        Completion, History, Kind, Operation,
        difference::{Difference, EXAMPLES},
        quoted,
    },
};

/// Where the value of a read came from.
#[derive(Clone, Copy)]
enum Source<'a> {
    /// From before the test, or no value.
    Initial,
    Write(&'a Operation),
    /// Several writes have this value, so its age is unknown.
    Ambiguous,
}

impl Source<'_> {
    fn is_older_than(self, other: &Operation) -> bool {
        match self {
            Self::Initial => true,
            Self::Write(write) => write.result == Completion::Ok && write.returned < other.called,
            Self::Ambiguous => false,
        }
    }
}

/// What one session knows about one key.
#[derive(Default)]
struct Knowledge<'a> {
    own_write: Option<&'a Operation>,
    /// Among the writes that it has read, the one that began last.
    newest: Option<&'a Operation>,
    current: Option<&'a Operation>,
    replaced: HashSet<&'a str>,
}

impl<'a> Knowledge<'a> {
    /// The write that the session has read already, and that is newer than what `read` returned.
    fn newer_than(&self, read: &Operation, source: Source<'_>) -> Option<&'a Operation> {
        let replacement = self.current.filter(|_| self.replaced.contains(read.value.as_str()));
        self.newest.filter(|newest| source.is_older_than(newest)).or(replacement)
    }

    fn learn(&mut self, write: &'a Operation) {
        if let Some(previous) = self.current.replace(write).filter(|previous| previous.value != write.value) {
            self.replaced.insert(&previous.value);
        }
        if self.newest.is_none_or(|newest| newest.called < write.called) {
            self.newest = Some(write);
        }
    }
}

pub(in crate::checker) fn check(history: &History) -> Findings {
    let mut findings = Findings::default();
    let Some(claim) = history.rules.consistency else { return findings };
    let sources = sources(history);
    let mut sessions: HashMap<(u32, u32, &str), Knowledge<'_>> = HashMap::new();
    let mut guarantees = Guarantees::default();
    let (mut reads, mut seen, mut invented) = (0, Vec::new(), BTreeSet::new());
    for (index, operation) in history.operations.iter().enumerate().filter(|(_, o)| o.result == Completion::Ok) {
        let known = sessions.entry((operation.client, operation.session, operation.key.as_str())).or_default();
        if operation.kind != Kind::Read {
            known.own_write = Some(operation);
            continue;
        }
        let read = operation;
        reads += 1;
        let has_begun = |source: &&Source<'_>| !matches!(source, Source::Write(write) if write.called > read.returned);
        let source = match sources.get(&(read.key.as_str(), read.value.as_str())).filter(has_begun) {
            Some(source) => *source,
            None if read.value.is_empty() || history.initial.contains(&read.value) => Source::Initial,
            None => {
                invented.insert(read.value.as_str());
                findings.anomalous_operations.insert(index);
                continue;
            }
        };
        if let Some(own) = known.own_write.filter(|_| claim.has_read_your_writes()) {
            guarantees.read_your_writes.checked += 1;
            if source.is_older_than(own) {
                guarantees.read_your_writes.violate(read.end, || explain(read, "written", own));
                findings.anomalous_operations.insert(index);
            }
        }
        guarantees.monotonic_reads.checked += usize::from(known.current.is_some());
        if let Some(newer) = known.newer_than(read, source).filter(|_| claim.has_monotonic_reads()) {
            guarantees.monotonic_reads.violate(read.end, || explain(read, "read", newer));
            findings.anomalous_operations.insert(index);
        } else if let Source::Write(write) = source {
            known.learn(write);
        }
        if let Source::Write(write) = source {
            seen.push(write);
        }
    }
    findings.summary = format!("; {}", count(reads, "read", "reads"));
    guarantees.report(claim, &mut findings);
    set::report_failed(seen.into_iter(), &mut findings);
    let invented_examples = invented.iter().take(EXAMPLES).map(|value| quoted(value)).collect();
    let additions = Difference { invented: invented.len(), invented_examples, ..Difference::default() };
    set::report_additions(history, &additions, &mut findings);
    findings
}

/// By key and value.
fn sources(history: &History) -> HashMap<(&str, &str), Source<'_>> {
    let mut sources = HashMap::new();
    for (_, write) in history.writes() {
        let entry = sources.entry((write.key.as_str(), write.value.as_str()));
        entry.and_modify(|source| *source = Source::Ambiguous).or_insert(Source::Write(write));
    }
    sources
}

fn explain(read: &Operation, verb: &str, newer: &Operation) -> String {
    let value = if read.value.is_empty() { "no value".to_owned() } else { quoted(&read.value) };
    let key = if read.key.is_empty() { String::new() } else { format!(" from key {}", read.key) };
    format!(
        "At {:.1} s, a session on {} read {value}{key}, after it had {verb} the newer {}.",
        read.end,
        read.node,
        quoted(&newer.value)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        guarantee::{Consistency, Model},
        result::Anomaly::{self, *},
    };

    /// One operation after the other. `aw1` is a write of 1 by the client `a`, and `ar1` a read. `A` is another session
    /// of that client, `?` marks an unknown result, and `@` another key.
    fn judge(text: &str, claim: Consistency) -> Findings {
        let operation = |(word, number): (&str, u64)| {
            let kind = if &word[1..2] == "w" { Kind::Write } else { Kind::Read };
            let result = if word.ends_with('?') { Completion::Unknown } else { Completion::Ok };
            let value = word[2..].trim_end_matches(['?', '@']);
            Operation {
                client: word.starts_with('b').into(),
                session: word.starts_with('A').into(),
                key: word.ends_with('@').to_string(),
                ..Operation::synthetic(kind, value, result, 2 * number, 2 * number + 1)
            }
        };
        let mut history = History::new(Model::Register);
        history.operations = text.split(' ').zip(1..).map(operation).collect();
        history.initial.insert("old".to_owned());
        history.rules.consistency = Some(claim);
        check(&history)
    }

    #[test]
    fn a_session_is_held_only_to_what_it_has_written_and_read() {
        let cases: [(&str, &[Anomaly]); 14] = [
            ("ar1 aw1 ar1", &[Invented]),
            ("aw1 bw2 ar1 ar1 ar2", &[]),
            ("bw1 aw2 ar1", &[ReadYourWrites]),
            ("aw1 ar", &[ReadYourWrites]),
            ("aw1 arold", &[ReadYourWrites]),
            ("bw1 aw2 Ar1", &[]),
            ("bw1 aw2@ ar1", &[]),
            ("bw1 aw2? ar1", &[]),
            ("bw1? aw2 ar2 ar1", &[]),
            ("bw1 bw2 ar2 ar1", &[MonotonicReads]),
            ("bw1? bw2? ar1 ar2 ar1", &[MonotonicReads]),
            ("bw1 bw2 bw1 ar2 ar1", &[]),
            ("bw1 aw2 ar2 ar1", &[ReadYourWrites, MonotonicReads]),
            ("aw1 ar1 ar7", &[Invented]),
        ];
        for (text, expected) in cases {
            assert_eq!(Vec::from_iter(judge(text, Consistency::Session).anomalies), expected, "{text}");
        }
    }

    #[test]
    fn only_the_claimed_guarantee_is_checked_and_it_must_have_applied() {
        let both = "bw1 aw2 ar2 ar1";
        assert_eq!(judge(both, Consistency::ReadYourWrites).anomalies, [ReadYourWrites].into());
        assert_eq!(judge(both, Consistency::MonotonicReads).anomalies, [MonotonicReads].into());
        assert_eq!(judge("aw1 br1 br1", Consistency::Session).gaps.len(), 1);
    }
}
