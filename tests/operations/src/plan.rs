//! Turns a seed into rounds of concurrent operations, each with a fault that waits for a phase of one of them.

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use serde::{Deserialize, Serialize};

use crate::action::{Action, Archive, CLAIMS, Claim, Damage, Kind, NODES, REPLICAS, Scope};

const MAX_CONCURRENT: usize = 4;
const MAX_DELAY_MS: u64 = 1000;
/// The backup whose objects are restored. Between the two, the replicas keep their claims and get a new StatefulSet.
const OBJECTS: Archive = Archive(6);
const RECREATE_REPLICAS: Action = Action::RecreateSet(Claim::Db0);
/// What `Action::Expire` prints when it first sees its entry.
pub const ENTRY_LISTED: &str = "the entry is in the trash";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Round {
    pub steps: Vec<Step>,
    /// Aimed at the first step.
    pub fault: Fault,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub action: Action,
    pub delay_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    pub kind: FaultKind,
    pub phase: Phase,
    /// For a move or a clone: whether `Node` is the one that receives the copy, or its source.
    pub hits_receiver: bool,
    pub duration_ms: u64,
}

/// `Node` is the node that the operation works on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FaultKind {
    KillCommand,
    CrashAgent,
    CrashLeader,
    PowerCutNode,
    PowerCutLeader,
    PowerCutAll,
    PartitionNode,
    PartitionLeader,
    /// Until the operation ends.
    FillDisk,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The command has printed this text.
    Printed(String),
    /// A node has begun to stage a copy.
    Staging,
    /// The receiving node has put a copy in place, which the control plane has yet to commit.
    Installed,
    /// The command has begun to write its archive.
    Writing,
    /// The restore has reached this phase.
    Restore(RestorePhase),
    /// The command has just exited, so what it reported must be durable.
    Exited,
}

/// As in `cluster restore-status`, in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RestorePhase {
    #[default]
    None,
    Checking,
    Staging,
    Stopping,
    Swapping,
    Releasing,
    Completed,
    Cancelling,
    Cancelled,
}

/// Has the operations of the kinds in `only` and those that they need, or all if that is empty.
pub fn generate(seed: u64, only: &[Kind]) -> Vec<Round> {
    let rng = &mut StdRng::seed_from_u64(seed);
    let mut waiting = actions(rng);
    let is_chosen = |action: &Action| only.is_empty() || only.contains(&action.kind());
    let needed: Vec<_> = waiting.iter().filter(|action| is_chosen(action)).filter_map(Action::input).collect();
    let is_needed = |action: &Action| {
        let prepares = if *action == RECREATE_REPLICAS { Some(OBJECTS) } else { action.output() };
        prepares.is_some_and(|archive| needed.contains(&archive))
    };
    waiting.retain(|action| is_chosen(action) || is_needed(action));
    waiting.shuffle(rng);

    let mut rounds = Vec::new();
    // Consecutive moves, also those of consecutive seeds, break at consecutive steps.
    let mut move_step = (seed % 1000) as usize * 2;
    while !waiting.is_empty() {
        let mut actions: Vec<Action> = Vec::new();
        for action in &waiting {
            let fits = actions.iter().all(|other| !excludes(action, other) && !excludes(other, action));
            if actions.len() < MAX_CONCURRENT && fits && is_ready(action, &waiting) {
                actions.push(action.clone());
            }
        }
        waiting.retain(|action| !actions.contains(action));
        // The fault mostly goes to the operation with the most phases.
        actions.sort_by_cached_key(|action| rng.random_range(0..1000_usize) / (phases(action).len() + 1).pow(3));
        if !actions[0].is_restore() {
            actions.sort_by_key(|action| action.kind() != Kind::Move);
        }
        let mut phases = phases(&actions[0]);
        let phase = match actions[0].kind() {
            Kind::Move => {
                phases.push(Phase::Exited);
                move_step += 1;
                phases[move_step % phases.len()].clone()
            }
            Kind::MoveToFullDisk => Phase::Staging,
            _ if phases.is_empty() || rng.random_ratio(1, 6) => Phase::Exited,
            _ => pick(rng, &phases),
        };
        let fault = fault(rng, &actions[0], phase);
        let steps = actions.into_iter().map(|action| Step { action, delay_ms: rng.random_range(0..MAX_DELAY_MS) });
        rounds.push(Round { steps: steps.collect(), fault });
    }
    rounds
}

fn pick<T: Clone>(rng: &mut StdRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())].clone()
}

fn actions(rng: &mut StdRng) -> Vec<Action> {
    let (replica, full, backups) = (Archive(1), Archive(2), [Archive(3), Archive(4)]);
    let mut claims = CLAIMS.to_vec();
    claims.shuffle(rng);
    claims.truncate(rng.random_range(3..=CLAIMS.len()));
    let damage = pick(rng, &[Damage::Truncated, Damage::FlippedBit]);
    let (trashed, trash) = (pick(rng, &REPLICAS), Archive(5));
    let (abandoned, superseded) = (pick(rng, &[Claim::Db0, Claim::Db1, Claim::Full, Claim::Full]), Archive(7));
    let moving_to = rng.random_ratio(2, 3).then(|| pick(rng, &NODES));
    vec![
        Action::Move { claim: Claim::Wal, to: pick(rng, &NODES) },
        Action::MoveToFullDisk { claim: Claim::Full, to: pick(rng, &NODES) },
        Action::Clone { claim: pick(rng, &REPLICAS), to: pick(rng, &NODES) },
        Action::Clone { claim: Claim::Full, to: pick(rng, &NODES) },
        Action::Abandon { claim: abandoned, moving_to, archive: superseded },
        Action::Undelete { claim: abandoned, archive: superseded },
        Action::LoseNode(pick(rng, &NODES)),
        Action::Purge(trashed),
        Action::Move { claim: pick(rng, &REPLICAS), to: pick(rng, &NODES) },
        Action::Move { claim: Claim::Full, to: pick(rng, &NODES) },
        Action::CancelMove { claim: pick(rng, &CLAIMS), to: pick(rng, &NODES) },
        Action::Export { claim: pick(rng, &REPLICAS), archive: replica },
        Action::Export { claim: Claim::Full, archive: full },
        Action::Import { claim: pick(rng, &REPLICAS), archive: replica },
        Action::Import { claim: Claim::Full, archive: full },
        Action::DamagedImport { claim: pick(rng, &CLAIMS), archive: replica, damage: Damage::Zeros },
        Action::DamagedImport { claim: pick(rng, &CLAIMS), archive: replica, damage },
        Action::Backup(backups[0]),
        Action::Backup(backups[1]),
        Action::Restore { scope: Scope::Claims(claims), archive: pick(rng, &backups) },
        Action::Restore { scope: Scope::Namespace(pick(rng, &CLAIMS)), archive: backups[0] },
        Action::Restore { scope: Scope::Cluster(pick(rng, &NODES)), archive: backups[1] },
        Action::CancelRestore(pick(rng, &backups)),
        Action::Expand,
        Action::Drain(pick(rng, &NODES)),
        Action::Scale(rng.random_range(0..REPLICAS.len())),
        Action::DeleteClaim(pick(rng, &REPLICAS)),
        Action::Rotate(pick(rng, &["ca", "encryption-key", "token-key", "gossip-key"]).to_owned()),
        Action::AddMember,
        Action::RemoveMember,
        Action::TrashClaim { claim: trashed, archive: trash },
        Action::Undelete { claim: trashed, archive: trash },
        Action::RecreateSet(Claim::Full),
        Action::Backup(OBJECTS),
        RECREATE_REPLICAS,
        Action::RestoreObjects(OBJECTS),
        Action::Expire(pick(rng, &REPLICAS)),
    ]
}

fn is_ready(action: &Action, waiting: &[Action]) -> bool {
    if action.input().is_some() && waiting.iter().any(|other| other.output() == action.input()) {
        return false;
    }
    let is_after = |kinds: &[Kind]| waiting.iter().all(|other| !kinds.contains(&other.kind()));
    match action {
        Action::Export { claim: Claim::Full, .. } => !waiting.contains(&Action::Expand),
        Action::Backup(OBJECTS) => !waiting.iter().any(Action::removes_claims),
        Action::RecreateSet(Claim::Db0) => !waiting.contains(&Action::Backup(OBJECTS)),
        Action::RestoreObjects(_) => !waiting.contains(&RECREATE_REPLICAS),
        // These destroy entries, and an undelete leaves one to purge.
        Action::Purge(_) => is_after(&[Kind::Undelete]),
        Action::Expire(_) | Action::MoveToFullDisk { .. } => is_after(&[Kind::Undelete, Kind::Purge]),
        Action::LoseNode(_) => is_after(&[Kind::Undelete, Kind::Purge, Kind::RestoreCluster]),
        Action::RemoveMember => !waiting.contains(&Action::AddMember),
        // A machine that joined after the backup would have to be reset.
        Action::Restore { scope: Scope::Cluster(_), .. } => {
            waiting.contains(&Action::AddMember) == waiting.contains(&Action::RemoveMember)
        }
        _ => true,
    }
}

/// The pairs that never overlap. The model assumes that a backup has every claim and StatefulSet and no clone, and that
/// the trash gets what a writer left.
fn excludes(a: &Action, b: &Action) -> bool {
    let replaces_data =
        b.is_restore() || (matches!(b.kind(), Kind::Import | Kind::DeleteClaim) && b.claim() == a.claim());
    (a.is_restore() && b.is_restore())
        || (a.reconfigures() && b.reconfigures())
        || (a.kind() == Kind::Backup && (b.removes_claims() || b.kind() == Kind::RestoreObjects))
        || (a.kind() == Kind::RecreateSet && (b.is_restore() || matches!(b.kind(), Kind::Backup | Kind::RecreateSet)))
        || (a.kind() == Kind::TrashClaim && replaces_data)
        || (a.kind() == Kind::Purge && (b.is_restore() || b.claim() == a.claim() || b.kind() == Kind::Drain))
        || (a.kind() == Kind::Clone && b.starts_slowly())
        || (a.kind() == Kind::Move && b.kind() == Kind::Move && a.claim().map(Claim::pod) == b.claim().map(Claim::pod))
        || matches!(a.kind(), Kind::Expire | Kind::Abandon | Kind::LoseNode | Kind::MoveToFullDisk)
}

/// Those before the command exits.
fn phases(action: &Action) -> Vec<Phase> {
    let printed = |text: &str| Phase::Printed(text.to_owned());
    match action {
        Action::Move { .. } => vec![printed("moving"), Phase::Staging, printed("to terminate"), Phase::Installed],
        Action::Clone { .. } => vec![printed("created"), Phase::Staging, Phase::Installed],
        Action::Drain(_) => vec![printed("moving"), Phase::Staging],
        Action::Import { .. } => vec![Phase::Staging],
        Action::Export { .. } | Action::Backup(_) => vec![Phase::Writing],
        Action::Restore { .. } => {
            vec![Phase::Staging, Phase::Restore(RestorePhase::Stopping), Phase::Restore(RestorePhase::Swapping)]
        }
        Action::Undelete { .. } => vec![Phase::Restore(RestorePhase::Stopping), Phase::Restore(RestorePhase::Swapping)],
        Action::Expire(_) => vec![printed(ENTRY_LISTED)],
        Action::Rotate(_) => vec![printed("step 1"), printed("step 2")],
        Action::AddMember => vec![printed("joined")],
        Action::RemoveMember => vec![printed("is drained")],
        _ => Vec::new(),
    }
}

fn fault(rng: &mut StdRng, action: &Action, phase: Phase) -> Fault {
    use FaultKind::*;
    let mut kinds = vec![PowerCutNode, PowerCutLeader, PowerCutAll];
    if phase != Phase::Exited {
        kinds.extend([CrashAgent, CrashLeader, PartitionNode, PartitionLeader]);
        // The first two run on a node, where a power cut kills them. No command runs while an entry ages, or for a clone.
        if !matches!(action.kind(), Kind::RestoreCluster | Kind::Membership | Kind::Expire | Kind::Clone) {
            kinds.extend([KillCommand; 2]);
        }
    }
    let kind = if action.kind() == Kind::MoveToFullDisk { FillDisk } else { pick(rng, &kinds) };
    Fault { kind, phase, hits_receiver: kind == FillDisk || rng.random(), duration_ms: rng.random_range(500..4000) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::ValueEnum as _;

    use super::*;

    fn kinds(rounds: &[Round]) -> Vec<Kind> {
        let steps = rounds.iter().flat_map(|round| &round.steps);
        steps.map(|step| step.action.kind()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    #[test]
    fn every_seed_has_every_kind_and_writes_an_archive_before_it_is_read() {
        for seed in 0..200 {
            let rounds = generate(seed, &[]);
            assert_eq!(rounds, generate(seed, &[]));
            assert_ne!(rounds, generate(seed + 1, &[]));
            assert_eq!(kinds(&rounds), Kind::value_variants());
            let mut written = Vec::new();
            for Round { steps, .. } in &rounds {
                assert!(steps.iter().filter_map(|step| step.action.input()).all(|input| written.contains(&input)));
                written.extend(steps.iter().filter_map(|step| step.action.output()));
            }
        }
    }

    #[test]
    fn a_selection_keeps_what_it_needs() {
        assert_eq!(kinds(&generate(1, &[Kind::RestoreClaims])), [Kind::Backup, Kind::RestoreClaims]);
        assert_eq!(kinds(&generate(1, &[Kind::Undelete])), [Kind::Abandon, Kind::TrashClaim, Kind::Undelete]);
    }

    #[test]
    fn ten_seeds_break_moves_at_every_step() {
        let rounds = (1..=10).flat_map(|seed| generate(seed, &[]));
        let moves: Vec<_> = rounds.filter(|round| round.steps[0].action.kind() == Kind::Move).collect();
        for phase in phases(&moves[0].steps[0].action).into_iter().chain([Phase::Exited]) {
            assert!(moves.iter().any(|round| round.fault.phase == phase), "{phase:?}");
        }
    }

    #[test]
    fn objects_are_restored_over_a_recreated_stateful_set_with_the_same_claims() {
        for (seed, only) in (0..200).flat_map(|seed| [(seed, &[][..]), (seed, &[Kind::RestoreObjects])]) {
            let rounds = generate(seed, only);
            let round_of =
                |action: &Action| rounds.iter().position(|round| round.steps.iter().any(|step| step.action == *action));
            let order =
                [Action::Backup(OBJECTS), RECREATE_REPLICAS, Action::RestoreObjects(OBJECTS)].each_ref().map(round_of);
            assert!(None < order[0] && order[0] < order[1] && order[1] < order[2], "seed {seed}: {order:?}");
            let actions = rounds.iter().flat_map(|round| &round.steps).map(|step| &step.action);
            assert!(actions.filter(|action| action.removes_claims()).all(|action| round_of(action) < order[0]));
        }
    }
}
