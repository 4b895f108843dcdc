//! Small histories with known verdicts. Every writer acknowledges a write each 10 time units.

mod survival;

use super::{Violation, judge};
use crate::action::Claim::{Db0, Db1, Full};
use crate::action::{Action, Archive, CLAIMS, Claim, Damage, EXPANDED_BYTES, Node, Scope};
use crate::history::Outcome::{Failed, Succeeded, Unknown};
use crate::history::{
    Ending, Exit, Expiry, History, Injection, Observation, Operation, Outcome, Round, Segment, Time, Writer,
};
use crate::plan::{FaultKind, Phase};

const ARCHIVE: Archive = Archive(1);
const IMPORT: Action = Action::Import { claim: Db0, archive: ARCHIVE };
const MOVE: Action = Action::Move { claim: Db0, to: Node(2) };

impl History {
    /// Its ID is its start time.
    fn writer(mut self, claim: Claim, started: Time, stopped: Time, found: &[(u64, u32)]) -> Self {
        self.writers.push(Writer {
            id: started,
            claim,
            node: Node(1),
            started,
            found: found.iter().map(|&(writer, writes)| Segment { writer, writes }).collect(),
            acknowledged: (started + 10..=stopped).step_by(10).collect(),
            file_system_bytes: EXPANDED_BYTES / 3,
            damage: None,
        });
        self.writers.sort_by_key(|writer| writer.started);
        self
    }

    /// The round settles 50 units after the operation.
    fn round(mut self, action: Action, started: Time, ended: Time, outcome: Outcome) -> Self {
        let (before, ending) = (on_node(1), Ending::Settled(on_node(1)));
        self.rounds.push(Round {
            before,
            operations: Vec::new(),
            fault: None,
            is_retry: false,
            ending,
            ended: ended + 50,
            audit: None,
        });
        self.and(action, started, ended, outcome)
    }

    fn and(mut self, action: Action, started: Time, ended: Time, outcome: Outcome) -> Self {
        self.planned.push(action.clone());
        let exit = Exit { outcome, output: String::new() };
        let operation = Operation { action, started, ended, earlier: Vec::new(), exit, restarts: 0, after: None };
        self.edit(|round| round.operations.push(operation))
    }

    fn edit(mut self, edit: impl FnOnce(&mut Round)) -> Self {
        edit(self.rounds.last_mut().expect("a round"));
        self
    }

    fn fault(self, at: Time) -> Self {
        let fault =
            Injection { kind: FaultKind::PowerCutAll, nodes: Vec::new(), during: MOVE, phase: Phase::Staging, at };
        self.edit(|round| round.fault = Some(fault))
    }

    /// Compares the beginnings of the violations' messages.
    #[track_caller]
    fn expect(&self, expected: &[&str]) {
        let messages: Vec<_> = judge(self).violations.iter().map(Violation::to_string).collect();
        let kinds: Vec<_> = messages.iter().filter_map(|message| message.split(':').next()).collect();
        assert_eq!(kinds, expected, "{messages:#?}");
    }
}

fn on_node(node: u8) -> Observation {
    Observation { volumes: [(Db0, Node(node))].into(), ..Observation::default() }
}

/// Twenty writes. The archive has three to five of them.
fn exported() -> History {
    History::default().writer(Db0, 0, 200, &[]).round(
        Action::Export { claim: Db0, archive: ARCHIVE },
        35,
        45,
        Succeeded,
    )
}

fn backed_up(second_stops: Time) -> History {
    let replicas = History::default().writer(Db0, 0, 200, &[]).writer(Db1, 1, second_stops, &[]);
    replicas.round(Action::Backup(ARCHIVE), 35, 45, Succeeded)
}

fn restore(claims: &[Claim]) -> Action {
    Action::Restore { scope: Scope::Claims(claims.to_vec()), archive: ARCHIVE }
}

#[test]
fn a_restart_finds_every_acknowledged_write_and_at_most_one_more() {
    for found in [(0, 20), (0, 21)] {
        exported().writer(Db0, 210, 300, &[found]).expect(&[]);
    }
    for found in [&[(0, 19)][..], &[(0, 22)], &[(7, 20)], &[(0, 20), (7, 1)], &[(0, 4)], &[]] {
        exported().writer(Db0, 210, 300, found).expect(&["wrong data"]);
    }
}

#[test]
fn a_stale_copy_and_damage_are_found() {
    exported().writer(Db0, 210, 300, &[(0, 20)]).writer(Db0, 310, 400, &[(0, 20)]).expect(&["wrong data"]);
    let mut history = exported();
    history.writers[0].damage = Some("the ballast differs".to_owned());
    history.expect(&["damaged data"]);
}

#[test]
fn only_one_copy_is_writable() {
    exported().writer(Db0, 195, 300, &[(0, 19)]).expect(&["two writers"]);
}

#[test]
fn an_import_installs_a_state_from_the_time_of_its_export() {
    let imported = |writes| exported().round(IMPORT, 190, 220, Succeeded).writer(Db0, 230, 300, &[(0, writes)]);
    (3..=5).for_each(|writes| imported(writes).expect(&[]));
    imported(2).expect(&["wrong data", "false success"]);
    imported(6).expect(&["wrong data", "false success"]);
    imported(20).expect(&["false success"]);

    let again = |writes| imported(4).round(IMPORT, 290, 320, Succeeded).writer(Db0, 330, 400, &[(0, writes)]);
    again(4).expect(&[]);
    again(5).expect(&["wrong data"]);
}

#[test]
fn an_unknown_outcome_allows_both_states_until_the_cluster_settles() {
    let imported =
        |ended, outcome, writes| exported().round(IMPORT, 100, ended, outcome).writer(Db0, 230, 300, &[(0, writes)]);
    imported(190, Unknown, 4).expect(&[]);
    imported(190, Unknown, 20).expect(&[]);
    imported(140, Unknown, 4).expect(&["wrong data"]);
    imported(210, Failed, 4).expect(&["wrong data"]);
    imported(210, Failed, 4).fault(205).expect(&[]);
    imported(210, Failed, 4).fault(215).expect(&["wrong data"]);
}

#[test]
fn concurrent_replacements_may_hide_each_other_but_later_ones_win() {
    let both = |started, ended| {
        let history =
            exported().round(IMPORT, 210, 220, Succeeded).and(Action::DeleteClaim(Db0), started, ended, Succeeded);
        history.writer(Db0, 250, 300, &[])
    };
    both(205, 215).expect(&[]);
    both(225, 230).expect(&[]);
    both(200, 205).expect(&["false success"]);
}

#[test]
fn an_export_can_hold_imported_data_that_no_writer_saw() {
    let (claim, archive) = (Db0, Archive(2));
    let history =
        exported().round(IMPORT, 190, 220, Succeeded).and(Action::Export { claim, archive }, 221, 222, Succeeded);
    history.round(Action::Import { claim, archive }, 280, 290, Succeeded).writer(Db0, 300, 400, &[(0, 4)]).expect(&[]);
}

#[test]
fn a_damaged_archive_is_refused() {
    let zeros = || Action::DamagedImport { claim: Db0, archive: ARCHIVE, damage: Damage::Zeros };
    exported().round(zeros(), 100, 110, Failed).expect(&[]);
    exported().round(zeros(), 190, 220, Succeeded).writer(Db0, 230, 300, &[]).expect(&["wrong data", "false success"]);
}

#[test]
fn restored_replicas_never_meet_newer_ones() {
    let first =
        |stops| backed_up(stops).round(restore(&[Db0, Db1]), 190, 260, Succeeded).writer(Db0, 230, 400, &[(0, 4)]);
    first(221).writer(Db1, 270, 400, &[(1, 4)]).expect(&[]);
    first(231).writer(Db1, 270, 400, &[(1, 4)]).expect(&["replicas met"]);
    first(400).expect(&["partial restore", "false success"]);
}

#[test]
fn a_restore_replaces_only_its_claims_and_only_once() {
    let restored = || backed_up(200).round(restore(&[Db0]), 190, 300, Succeeded).writer(Db0, 210, 250, &[(0, 4)]);
    restored().writer(Db1, 211, 400, &[(1, 4)]).expect(&["wrong data"]);
    restored().writer(Db0, 260, 400, &[(0, 4)]).expect(&["wrong data"]);
    restored().writer(Db0, 260, 400, &[(0, 4)]).edit(|round| round.operations[0].restarts = 1).expect(&[]);
}

#[test]
fn a_cancelled_restore_changes_everything_or_nothing() {
    let cancelled = |outcome| backed_up(400).round(Action::CancelRestore(ARCHIVE), 190, 220, outcome);
    cancelled(Succeeded).writer(Db0, 230, 400, &[(0, 20)]).expect(&[]);
    cancelled(Succeeded).writer(Db0, 230, 400, &[(0, 4)]).expect(&["wrong data"]);
    cancelled(Failed).writer(Db0, 230, 400, &[(0, 4)]).expect(&["partial restore"]);
}

#[test]
fn deleted_data_comes_back_with_every_acknowledged_write() {
    let (claim, archive) = (Db0, ARCHIVE);
    let undeleted = |outcome| {
        let history = History::default().writer(Db0, 0, 200, &[]).writer(Db0, 230, 400, &[]);
        let deleted = history.round(Action::TrashClaim { claim, archive }, 150, 220, Succeeded);
        deleted.round(Action::Undelete { claim, archive }, 390, 420, outcome)
    };
    undeleted(Succeeded).writer(Db0, 430, 500, &[(0, 20)]).expect(&[]);
    for lost in [&[(0, 19)][..], &[]] {
        undeleted(Succeeded).writer(Db0, 430, 500, lost).expect(&["wrong data", "false success"]);
    }
    undeleted(Succeeded).writer(Db0, 430, 500, &[(230, 17)]).expect(&["false success"]);
    // The entry is not in the trash.
    undeleted(Failed).expect(&["unfinished"]);
}

#[test]
fn a_new_stateful_set_and_restored_objects_leave_the_data_alone() {
    for action in [Action::RecreateSet(Db0), Action::RestoreObjects(ARCHIVE)] {
        let found = |state| backed_up(400).round(action.clone(), 190, 220, Succeeded).writer(Db0, 230, 400, state);
        found(&[(0, 20)]).expect(&[]);
        found(&[(0, 4)]).expect(&["wrong data"]);
        found(&[]).expect(&["wrong data"]);
    }
}

#[test]
fn exit_codes_agree_with_the_cluster() {
    let alone = |action, outcome| History::default().round(action, 0, 10, outcome);
    let moved = |outcome| alone(MOVE, outcome).edit(|round| round.ending = Ending::Settled(on_node(2)));
    moved(Succeeded).expect(&[]);
    moved(Unknown).expect(&[]);
    moved(Failed).expect(&["false failure"]);
    moved(Succeeded).edit(|round| round.operations[0].after = Some(on_node(1))).expect(&["false success"]);
    alone(MOVE, Succeeded).and(Action::Drain(Node(2)), 5, 20, Succeeded).expect(&[]);
    for action in [MOVE, Action::Drain(Node(1)), Action::Expand, Action::Rotate("ca".to_owned()), Action::AddMember] {
        alone(action, Succeeded).expect(&["false success"]);
    }
    let grown = Ending::Settled(Observation { capacity_bytes: EXPANDED_BYTES, ..on_node(1) });
    alone(Action::Expand, Succeeded)
        .edit(|round| round.ending = grown)
        .writer(Full, 0, 90, &[])
        .expect(&["false success"]);
}

#[test]
fn every_operation_ends_or_resumes() {
    let failed = |action| exported().round(action, 100, 110, Failed);
    failed(IMPORT).expect(&[]);
    failed(IMPORT).edit(|round| round.is_retry = true).expect(&["unfinished"]);
    failed(restore(&[Db0])).expect(&["unfinished"]);
    failed(MOVE).edit(|round| round.ending = Ending::Stuck(String::new())).expect(&["stuck"]);
}

#[test]
fn deleted_data_stays_in_the_trash_until_it_expires() {
    let missing_at = |missing_at| {
        let mut history = exported().round(Action::Expire(Db0), 200, 400, Succeeded).writer(Db0, 210, 500, &[]);
        history.expiries.push(Expiry { claim: Db0, ttl: 100, started: 200, missing_at });
        history
    };
    missing_at(300).expect(&[]);
    missing_at(299).expect(&["early expiry"]);
}

#[test]
fn a_pass_needs_evidence() {
    let run = |outcome, writes: u32, read_back| {
        let mut history = History::default().round(Action::Backup(ARCHIVE), 0, 10, outcome);
        for claim in CLAIMS {
            history = history.writer(claim, 0, u64::from(writes) * 10, &[]);
            if read_back {
                history = history.writer(claim, 500, 510, &[(0, writes)]);
            }
        }
        history
    };
    assert_eq!(judge(&run(Succeeded, 30, true).fault(5)).exit_code(), 0);
    for (history, missing) in [
        (run(Succeeded, 30, true), "only 0 of 1 rounds had a fault"),
        (run(Unknown, 30, true).fault(5), "only 0 of 1 backup operations"),
        (run(Succeeded, 3, true).fault(5), "acknowledged 4 writes"),
        (run(Succeeded, 30, false).fault(5), "was not read back"),
        (History::default(), "acknowledged 0 writes"),
    ] {
        let verdict = judge(&history);
        assert!(verdict.exit_code() == 2 && verdict.to_string().contains(missing), "{verdict}");
    }
}
