//! Checks that every acknowledged write is in a volume or in the trash, unless an operation destroyed it.
//!
//! Each round is judged against the audit before it. What was anywhere then, and what was acknowledged since, must be
//! somewhere in the next audit, unless the round destroyed every place that had it.

use std::collections::BTreeMap;

use super::Violation;
use crate::action::{Action, CLAIMS, Claim, Kind, Node};
use crate::history::{Audit, History, Place, Round, Segment, Stored, Time, Writer};

/// The number of writes of each writer.
#[derive(Default)]
struct Writes(BTreeMap<u64, u32>);

impl Writes {
    fn add(&mut self, state: &[Segment]) {
        for segment in state {
            let writes = self.0.entry(segment.writer).or_default();
            *writes = segment.writes.max(*writes);
        }
    }

    /// What the writer found, and all that it writes.
    fn add_volume_of(&mut self, writer: &Writer) {
        self.add(&writer.found);
        self.add(&[Segment { writer: writer.id, writes: u32::MAX }]);
    }

    fn of(&self, writer: &Writer) -> u32 {
        self.0.get(&writer.id).copied().unwrap_or(0)
    }
}

pub fn check(history: &History) -> Vec<Violation> {
    let (mut violations, mut was_rebuilt) = (Vec::new(), false);
    let mut before = &Audit::default();
    for round in &history.rounds {
        let Some(after) = &round.audit else { break };
        let required = required(history, round, before, after.at, was_rebuilt);
        was_rebuilt |= round.actions().any(|action| action.kind() == Kind::RestoreCluster);

        let mut kept = Writes::default();
        current_writers(history, after.at).for_each(|writer| kept.add_volume_of(writer));
        for stored in &after.stored {
            match &stored.state {
                Some(state) if counts(stored, was_rebuilt) => kept.add(state),
                Some(_) => {}
                None => violations.push(Violation::DamagedCopy { place: stored.place.clone(), node: stored.node }),
            }
        }
        for writer in &history.writers {
            let acknowledged = writer.acknowledged.partition_point(|at| *at <= after.at) as u32;
            let (required, kept) = (required.of(writer).min(acknowledged), kept.of(writer));
            if kept < required {
                let Writer { claim, node, .. } = *writer;
                violations.push(Violation::LostWrites { claim, node, at: after.at, required, kept });
            }
        }
        before = after;
    }
    violations
}

fn required(history: &History, round: &Round, before: &Audit, end: Time, was_rebuilt: bool) -> Writes {
    let mut required = Writes::default();
    for stored in before.stored.iter().filter(|stored| counts(stored, was_rebuilt)) {
        if !round.actions().any(|action| destroys(action, stored)) {
            required.add(stored.state.as_deref().unwrap_or_default());
        }
    }
    let started = history.writers.iter().filter(|writer| before.at < writer.started && writer.started <= end);
    for writer in current_writers(history, before.at).chain(started) {
        if !round.actions().any(|action| destroys_volume(action, writer.claim, writer.node)) {
            required.add_volume_of(writer);
        }
    }
    required
}

fn current_writers(history: &History, at: Time) -> impl Iterator<Item = &Writer> {
    let last = move |claim| history.writers.iter().rfind(|writer| writer.claim == claim && writer.started <= at);
    CLAIMS.into_iter().filter_map(last)
}

/// Only a restore of the cluster may leave data without a PersistentVolume. A clone is no substitute for its source.
fn counts(stored: &Stored, was_rebuilt: bool) -> bool {
    match stored.place {
        Place::Trash { .. } | Place::Retained => true,
        Place::Forgotten => was_rebuilt,
        Place::CloneOf(_) => false,
    }
}

fn destroys(action: &Action, stored: &Stored) -> bool {
    match (action, &stored.place) {
        (Action::LoseNode(node), _) | (Action::MoveToFullDisk { to: node, .. }, Place::Trash { .. }) => {
            *node == stored.node
        }
        (Action::Purge(purged), Place::Trash { claim }) => purged.to_string() == *claim,
        (Action::Expire(_), Place::Trash { .. }) => true,
        _ => false,
    }
}

fn destroys_volume(action: &Action, claim: Claim, node: Node) -> bool {
    *action == Action::LoseNode(node) || *action == Action::Expire(claim)
}
