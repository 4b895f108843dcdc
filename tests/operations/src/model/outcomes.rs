//! Checks that the operations of a round ended, and that the API agrees with their exit codes.

use super::Violation;
use crate::action::{Action, Claim, EXPANDED_BYTES, EXTRA_NODE, Kind};
use crate::history::{Ending, Observation, Operation, Outcome, Place, Round, Writer};
use crate::plan::FaultKind;

/// Whether every command of the operation reported an error that no broken connection can explain.
pub fn definitely_failed(round: &Round, operation: &Operation) -> bool {
    let is_disturbed =
        round.fault.as_ref().is_some_and(|fault| fault.kind != FaultKind::FillDisk && fault.at <= operation.ended)
            || round.operations.iter().any(|other| other.action.reconfigures());
    !is_disturbed && operation.earlier.iter().chain([&operation.exit]).all(|exit| exit.outcome == Outcome::Failed)
}

pub fn check(round: &Round, writers: &[Writer]) -> Vec<Violation> {
    let mut violations: Vec<_> = round.operations.iter().filter_map(|each| check_operation(round, each)).collect();
    match &round.ending {
        Ending::Stuck(missing) => violations.push(Violation::Stuck(missing.clone())),
        Ending::Settled(settled) if settled.capacity_bytes == EXPANDED_BYTES => {
            let writer = writers.iter().rfind(|writer| {
                writer.claim == Claim::Full && writer.started < round.ended && !writer.acknowledged.is_empty()
            });
            if let Some(small) = writer.filter(|writer| writer.file_system_bytes <= EXPANDED_BYTES / 2) {
                let but = format!("the file system has only {} bytes at {}", small.file_system_bytes, round.ended);
                violations.push(Violation::FalseSuccess { action: Action::Expand, but });
            }
        }
        Ending::Settled(_) => {}
    }
    if let Ending::Settled(Observation { volumes, .. }) = &round.ending
        && let (Some(one), Some(other)) = (volumes.get(&Claim::Full), volumes.get(&Claim::Wal))
        && one != other
    {
        violations.push(Violation::SplitPod(*one, *other));
    }
    violations
}

fn check_operation(round: &Round, operation: &Operation) -> Option<Violation> {
    let (action, output) = (operation.action.clone(), operation.exit.output.clone());
    let succeeded = operation.exit.outcome == Outcome::Succeeded;
    if succeeded && action.kind() == Kind::DamagedImport {
        return Some(Violation::FalseSuccess { action, but: "the archive was damaged".to_owned() });
    }
    if let (true, Action::Purge(claim), Some(audit)) = (succeeded, &action, &round.audit)
        && audit.stored.iter().any(|stored| stored.place == Place::Trash { claim: claim.to_string() })
    {
        return Some(Violation::FalseSuccess { action, but: "an entry is still in the trash".to_owned() });
    }
    if (round.is_retry || action.needs_resuming()) && !operation.reached_goal() {
        return Some(Violation::Unfinished { action, output });
    }
    let mut others = round.operations.iter().filter(|other| !std::ptr::eq(*other, operation));
    if others.any(|other| can_undo(&other.action, &action)) {
        return None;
    }
    let settled = match &round.ending {
        // Settling scales the application up again.
        Ending::Settled(settled) if action.kind() != Kind::Scale => Some(settled),
        _ => None,
    };
    let shows_effect = |seen: &Observation| has_effect(operation, &round.before, seen);
    if succeeded {
        let seen = operation.after.iter().chain(settled).find(|seen| !shows_effect(seen))?;
        return Some(Violation::FalseSuccess { action, but: format!("the cluster then reported {seen:?}") });
    }
    let is_move = matches!(action.kind(), Kind::Move | Kind::MoveToFullDisk);
    let has_moved = is_move && !shows_effect(&round.before) && settled.is_some_and(shows_effect);
    (has_moved && definitely_failed(round, operation)).then_some(Violation::FalseFailure { action, output })
}

/// True for the operations whose effect shows only in the data.
fn has_effect(operation: &Operation, before: &Observation, seen: &Observation) -> bool {
    match &operation.action {
        Action::Move { claim, to } | Action::MoveToFullDisk { claim, to } => seen.volumes.get(claim) == Some(to),
        Action::Abandon { claim, .. } => seen.volumes.get(claim) != before.volumes.get(claim),
        Action::CancelMove { claim, .. } if operation.cancelled_a_move() => {
            seen.volumes.get(claim) == before.volumes.get(claim)
        }
        Action::Drain(node) | Action::LoseNode(node) => seen.volumes.values().all(|other| other != node),
        Action::Expand => seen.capacity_bytes == EXPANDED_BYTES,
        Action::Scale(replicas) => seen.replicas == *replicas,
        Action::Rotate(key) => !seen.is_rotating && seen.rotated.get(key) != before.rotated.get(key),
        Action::AddMember => seen.voters.contains(&EXTRA_NODE),
        Action::RemoveMember => !seen.voters.contains(&EXTRA_NODE),
        _ => true,
    }
}

fn can_undo(other: &Action, action: &Action) -> bool {
    let restores_objects = matches!(other.kind(), Kind::RestoreNamespace | Kind::RestoreCluster | Kind::RestoreObjects);
    match action.kind() {
        Kind::Move | Kind::CancelMove | Kind::Drain => {
            let relocates =
                matches!(other.kind(), Kind::Move | Kind::CancelMove | Kind::Drain) || other.removes_claims();
            let shares_pod = other.claim().zip(action.claim()).is_none_or(|(a, b)| a.pod() == b.pod());
            restores_objects || (relocates && shares_pod)
        }
        Kind::Expand => restores_objects,
        Kind::Scale => restores_objects || other.kind() == Kind::RecreateSet,
        _ => false,
    }
}
