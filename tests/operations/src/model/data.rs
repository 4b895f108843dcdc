//! Follows each claim's data from one writer to the next.
//!
//! A writer must find what its predecessor left, or what an operation put there between the two. An archive holds one
//! state that its volume had while the export or backup ran, and so does a clone. The trash holds the last state of a
//! deleted or abandoned volume.

use std::collections::BTreeMap;

use super::Violation;
use super::outcomes::definitely_failed;
use crate::action::{Action, Archive, CLAIMS, Claim};
use crate::history::{History, Operation, Outcome, Place, Round, Segment, Time, Writer};

/// How many restarts of a writer were verified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Starts {
    pub continued: usize,
    pub replaced: usize,
}

/// An operation that may replace the data of one claim.
struct Replacement<'a> {
    operation: &'a Operation,
    claim: Claim,
    /// An operation that did not succeed may take effect until the cluster has settled.
    deadline: Time,
    is_certain: bool,
}

impl<'a> Replacement<'a> {
    fn new(round: &Round, operation: &'a Operation, claim: Claim) -> Option<Self> {
        let is_certain = operation.exit.outcome == Outcome::Succeeded;
        let applies = match &operation.action {
            Action::Import { claim: target, .. } => *target == claim && !definitely_failed(round, operation),
            Action::DeleteClaim(target)
            | Action::Expire(target)
            | Action::TrashClaim { claim: target, .. }
            | Action::Undelete { claim: target, .. } => *target == claim,
            Action::Abandon { claim: target, .. } => target.pod() == claim.pod(),
            Action::LoseNode(node) => round.before.volumes.get(&claim) == Some(node),
            Action::Restore { scope, .. } => scope.contains(claim),
            Action::CancelRestore(_) => !is_certain,
            _ => false,
        };
        let deadline = if is_certain { operation.ended } else { round.ended };
        applies.then_some(Self { operation, claim, deadline, is_certain })
    }

    fn overlaps(&self, handover: &Handover<'_>) -> bool {
        self.claim == handover.next.claim
            && self.operation.started <= handover.next.started
            && handover.previous.last_seen() <= self.deadline
    }
}

/// Two consecutive writers of a claim.
struct Handover<'a> {
    previous: &'a Writer,
    next: &'a Writer,
    is_continued: bool,
    /// The replacements that explain what `next` found, by index.
    causes: Vec<usize>,
}

impl Handover<'_> {
    fn is_only_caused_by(&self, replacement: usize) -> bool {
        !self.is_continued && self.causes == [replacement]
    }
}

struct Model<'a> {
    history: &'a History,
    replacements: Vec<Replacement<'a>>,
}

pub fn check(history: &History) -> (Vec<Violation>, Starts) {
    let mut replacements = Vec::new();
    for round in &history.rounds {
        for operation in &round.operations {
            replacements.extend(CLAIMS.into_iter().filter_map(|claim| Replacement::new(round, operation, claim)));
        }
    }
    let model = Model { history, replacements };
    let handovers: Vec<_> = CLAIMS.into_iter().flat_map(|claim| model.handovers(claim)).collect();

    let mut violations = Vec::new();
    for Writer { claim, node, damage, .. } in &history.writers {
        violations.extend(damage.clone().map(|what| Violation::Damaged { claim: *claim, node: *node, what }));
    }
    let firsts = CLAIMS.into_iter().filter_map(|claim| model.writers(claim).next());
    violations.extend(firsts.filter(|first| !first.found.is_empty()).map(|first| wrong_data(None, first)));
    let starts = model.check_handovers(&handovers, &mut violations);
    for index in 0..model.replacements.len() {
        violations.extend(model.check_effect(index, &handovers));
        violations.extend(model.check_atomic(index, &handovers));
    }
    for round in &history.rounds {
        violations.extend(round.operations.iter().filter_map(|operation| model.check_clone(round, operation)));
    }
    (violations, starts)
}

fn wrong_data(previous: Option<&Writer>, next: &Writer) -> Violation {
    let acknowledged = previous.map(|writer| Segment { writer: writer.id, writes: writer.acknowledged.len() as u32 });
    Violation::WrongData {
        claim: next.claim,
        node: next.node,
        at: next.started,
        found: next.found.clone(),
        acknowledged,
    }
}

/// Whether the writer's copy can have been `state` between two times. One write may be unacknowledged.
fn wrote(writer: &Writer, state: &[Segment], from: Time, to: Time) -> bool {
    let writes = match state.strip_prefix(writer.found.as_slice()) {
        Some([]) => 0,
        Some([own]) if own.writer == writer.id => own.writes as usize,
        _ => return false,
    };
    let acknowledged_by = |time| writer.acknowledged.partition_point(|at| *at <= time);
    (acknowledged_by(from)..=acknowledged_by(to) + 1).contains(&writes)
}

impl<'a> Model<'a> {
    fn writers(&self, claim: Claim) -> impl Iterator<Item = &'a Writer> + use<'a> {
        self.history.writers.iter().filter(move |writer| writer.claim == claim)
    }

    fn handovers(&self, claim: Claim) -> Vec<Handover<'a>> {
        let mut handovers = Vec::new();
        for (previous, next) in self.writers(claim).zip(self.writers(claim).skip(1)) {
            let is_continued = wrote(previous, &next.found, Time::MAX, Time::MAX);
            let mut handover = Handover { previous, next, is_continued, causes: Vec::new() };
            for (index, replacement) in self.replacements.iter().enumerate() {
                if replacement.overlaps(&handover) && self.installs(replacement, &next.found) {
                    handover.causes.push(index);
                }
            }
            handovers.push(handover);
        }
        handovers
    }

    /// The export or backup that wrote the archive, and the claim whose data goes to `target`.
    fn source(&self, archive: Archive, target: Claim) -> Option<(&'a Operation, Claim)> {
        let mut operations = self.history.rounds.iter().flat_map(|round| &round.operations);
        let source = operations.find(|source| source.action.output() == Some(archive) && source.reached_goal())?;
        Some((source, source.action.claim().unwrap_or(target)))
    }

    fn installs(&self, replacement: &Replacement<'_>, state: &[Segment]) -> bool {
        let Some(archive) = replacement.operation.action.input() else { return state.is_empty() };
        let Some((source, claim)) = self.source(archive, replacement.claim) else { return false };
        let is_in_archive = || match source.action {
            Action::TrashClaim { .. } | Action::Abandon { .. } => self.was_deleted(claim, state, source),
            _ => self.held(claim, state, source.started, source.ended),
        };
        source.ended < replacement.operation.started && is_in_archive()
    }

    /// Whether `state` has every write that was acknowledged on the volume that `deletion` deleted.
    fn was_deleted(&self, claim: Claim, state: &[Segment], deletion: &Operation) -> bool {
        let mut pairs = self.writers(claim).zip(self.writers(claim).skip(1));
        let last = pairs.find(|(_, next)| next.started >= deletion.started && next.found.is_empty());
        last.is_some_and(|(writer, _)| wrote(writer, state, Time::MAX, Time::MAX))
    }

    /// Whether the claim can have held `state` between two times.
    fn held(&self, claim: Claim, state: &[Segment], from: Time, to: Time) -> bool {
        let current = self.writers(claim).take_while(|writer| writer.started <= from).last();
        let since = current.map_or(0, |writer| writer.started);
        let mut writers = self.writers(claim).filter(|writer| (since..=to).contains(&writer.started));
        let last_write = current.and_then(|writer| writer.acknowledged.iter().copied().rfind(|at| *at <= from));
        let mut replacements = self.replacements.iter().filter(|other| {
            other.claim == claim && other.operation.started <= to && last_write.unwrap_or(since) <= other.deadline
        });
        writers.any(|writer| wrote(writer, state, from, to)) || replacements.any(|other| self.installs(other, state))
    }

    fn check_clone(&self, round: &Round, operation: &Operation) -> Option<Violation> {
        let Action::Clone { claim, .. } = operation.action else { return None };
        let audit = round.audit.as_ref().filter(|_| operation.reached_goal())?;
        let clone = audit.stored.iter().find(|stored| stored.place == Place::CloneOf(claim));
        let found = clone.and_then(|clone| clone.state.clone());
        let is_copy = found.as_ref().is_some_and(|state| self.held(claim, state, operation.started, operation.ended));
        (!is_copy).then_some(Violation::WrongClone { claim, found })
    }

    /// Each command replaces a claim's data at most once, and an archive always yields the same state.
    fn check_handovers(&self, handovers: &[Handover<'a>], violations: &mut Vec<Violation>) -> Starts {
        let mut starts = Starts::default();
        let mut unused: Vec<_> = self.replacements.iter().map(|each| each.operation.restarts + 1).collect();
        let mut contents = BTreeMap::new();
        for handover @ Handover { previous, next, .. } in handovers {
            if previous.last_seen() > next.started {
                let (old, new) = (previous.node, next.node);
                violations.push(Violation::TwoWriters { claim: next.claim, old, new, at: next.started });
                continue;
            }
            if handover.is_continued {
                starts.continued += 1;
                continue;
            }
            let available = handover.causes.iter().copied().filter(|cause| unused[*cause] > 0);
            let Some(cause) = available.min_by_key(|cause| self.replacements[*cause].deadline) else {
                violations.push(wrong_data(Some(previous), next));
                continue;
            };
            starts.replaced += 1;
            if handover.is_only_caused_by(cause) {
                unused[cause] -= 1;
                let archive = self.replacements[cause].operation.action.input();
                if *contents.entry((archive, next.claim)).or_insert(&next.found) != &next.found {
                    violations.push(wrong_data(Some(previous), next));
                }
            }
        }
        starts
    }

    /// The first handover that shows the replacement, or another one that may have overwritten it.
    fn effect<'h>(&self, replacement: &Replacement<'_>, handovers: &'h [Handover<'a>]) -> Option<&'h Handover<'a>> {
        let is_not_earlier = |cause: &usize| self.replacements[*cause].deadline >= replacement.operation.started;
        handovers.iter().find(|handover| replacement.overlaps(handover) && handover.causes.iter().any(is_not_earlier))
    }

    /// Whether the claim was used afterwards without any sign of the replacement.
    fn was_skipped(&self, replacement: &Replacement<'_>, handovers: &[Handover<'a>]) -> bool {
        self.effect(replacement, handovers).is_none()
            && self.writers(replacement.claim).any(|writer| writer.last_seen() > replacement.deadline)
    }

    fn check_effect(&self, index: usize, handovers: &[Handover<'a>]) -> Option<Violation> {
        let replacement = &self.replacements[index];
        (replacement.is_certain && self.was_skipped(replacement, handovers)).then(|| Violation::FalseSuccess {
            action: replacement.operation.action.clone(),
            but: format!("{} did not have the new data", replacement.claim),
        })
    }

    /// Once one claim of a restore is in use with restored data, no other may be in use with newer data.
    fn check_atomic(&self, index: usize, handovers: &[Handover<'a>]) -> Option<Violation> {
        let Replacement { operation, claim: restored, .. } = self.replacements[index];
        let started = handovers.iter().find(|handover| handover.is_only_caused_by(index))?.next.started;
        let mut siblings = self.replacements.iter().filter(|other| std::ptr::eq(other.operation, operation));
        siblings.find_map(|other| {
            let action = operation.action.clone();
            if self.was_skipped(other, handovers) {
                return Some(Violation::PartialRestore { action, restored, skipped: other.claim });
            }
            let overlap = self.effect(other, handovers)?.previous.last_seen().checked_sub(started)?;
            Some(Violation::ReplicasMet { action, restored, newer: other.claim, overlap_ms: overlap / 1000 })
        })
    }
}
