//! Histories with audits: the trash, lost nodes, Pods with two claims, and clones.

use super::*;
use crate::action::Claim::Wal;
use crate::history::{Audit, Place, Stored};

const LOST: &[&str] = &["lost writes"];

impl History {
    fn audit(self, stored: &[Stored]) -> Self {
        self.edit(|round| round.audit = Some(Audit { at: round.ended, stored: stored.to_vec() }))
    }

    fn ends_on(self, volumes: &[(Claim, u8)]) -> Self {
        let volumes = volumes.iter().map(|&(claim, node)| (claim, Node(node))).collect();
        self.edit(|round| round.ending = Ending::Settled(Observation { volumes, ..Observation::default() }))
    }
}

/// On n2, with this many writes of the first writer.
fn stored(place: Place, writes: u32) -> Stored {
    Stored { place, node: Node(2), state: Some(vec![Segment { writer: 0, writes }]) }
}

fn entry(writes: u32) -> Stored {
    stored(Place::Trash { claim: Db0.to_string() }, writes)
}

/// The operation leaves an empty volume after twenty writes.
fn emptied(action: Action) -> History {
    History::default().writer(Db0, 0, 200, &[]).writer(Db0, 230, 900, &[]).round(action, 150, 220, Succeeded)
}

fn abandon(claim: Claim) -> Action {
    Action::Abandon { claim, moving_to: None, archive: ARCHIVE }
}

#[test]
fn deleted_and_abandoned_data_is_kept_whole() {
    for action in [Action::DeleteClaim(Db0), abandon(Db0)] {
        let audited = |stored: &[Stored]| emptied(action.clone()).ends_on(&[(Db0, 2)]).audit(stored);
        audited(&[entry(20)]).expect(&[]);
        audited(&[stored(Place::Retained, 21)]).expect(&[]);
        audited(&[]).expect(LOST);
        audited(&[entry(19)]).expect(LOST);
        audited(&[stored(Place::Forgotten, 20)]).expect(LOST);
        audited(&[stored(Place::CloneOf(Db0), 20)]).expect(LOST);
        audited(&[Stored { state: None, ..entry(20) }]).expect(&["damaged copy", "lost writes"]);
    }
}

#[test]
fn replaced_data_is_kept_although_the_volume_has_a_part_of_it() {
    let replaced = |action| {
        let saved = History::default().writer(Db0, 0, 200, &[]).round(Action::Backup(ARCHIVE), 35, 45, Succeeded);
        saved.audit(&[]).round(action, 190, 220, Succeeded).writer(Db0, 230, 300, &[(0, 4)])
    };
    let forgotten = [stored(Place::Forgotten, 20)];
    replaced(restore(&[Db0])).audit(&[entry(20)]).expect(&[]);
    replaced(restore(&[Db0])).audit(&forgotten).expect(LOST);
    replaced(Action::Restore { scope: Scope::Cluster(Node(1)), archive: ARCHIVE }).audit(&forgotten).expect(&[]);
}

#[test]
fn an_entry_goes_only_with_an_operation_that_destroys_it() {
    let trashed = || emptied(Action::DeleteClaim(Db0)).audit(&[entry(20)]);
    for (action, expected) in [
        (Action::Purge(Db0), &[][..]),
        (Action::Expire(Db1), &[]),
        (Action::LoseNode(Node(2)), &[]),
        (Action::MoveToFullDisk { claim: Db0, to: Node(2) }, &[]),
        (Action::Purge(Db1), LOST),
        (Action::LoseNode(Node(3)), LOST),
        (Action::MoveToFullDisk { claim: Db0, to: Node(3) }, LOST),
        (Action::Backup(ARCHIVE), LOST),
    ] {
        let history = trashed().round(action, 300, 310, Unknown).audit(&[]);
        // A loss is reported or excused once.
        history.round(MOVE, 400, 410, Unknown).audit(&[]).expect(expected);
    }
    trashed().round(Action::Purge(Db0), 300, 310, Succeeded).audit(&[entry(20)]).expect(&["false success"]);
}

#[test]
fn a_lost_node_takes_only_its_own_volumes() {
    let lost = |node| emptied(Action::LoseNode(Node(node))).ends_on(&[(Db0, 2)]).audit(&[]);
    lost(1).expect(&[]);
    lost(3).expect(&["wrong data", "lost writes"]);
}

#[test]
fn a_move_to_a_full_disk_keeps_the_data_and_reports_where_it_is() {
    let action = Action::MoveToFullDisk { claim: Db0, to: Node(2) };
    let ended = |outcome, node, writes| {
        let history = History::default().writer(Db0, 0, 200, &[]).writer(Db0, 230, 300, &[(0, writes)]);
        history.round(action.clone(), 150, 220, outcome).ends_on(&[(Db0, node)]).audit(&[])
    };
    ended(Failed, 1, 20).expect(&[]);
    ended(Succeeded, 2, 20).expect(&[]);
    ended(Succeeded, 2, 15).expect(&["wrong data", "lost writes"]);
    ended(Succeeded, 1, 20).expect(&["false success"]);
    ended(Failed, 2, 20).expect(&["false failure"]);
}

#[test]
fn the_claims_of_a_pod_stay_together() {
    let abandoned = |found, node| {
        let history = History::default().writer(Full, 0, 200, &[]).writer(Wal, 1, 201, &[]);
        let history = history.writer(Full, 230, 300, &[]).writer(Wal, 231, 300, found);
        history.round(abandon(Full), 150, 220, Succeeded).ends_on(&[(Full, 2), (Wal, node)])
    };
    abandoned(&[], 2).expect(&[]);
    abandoned(&[], 1).expect(&["split Pod"]);
    abandoned(&[(1, 20)], 2).expect(&["partial restore", "false success"]);
}

#[test]
fn a_clone_holds_a_state_from_the_time_of_its_copy() {
    let cloned = |stored: &[Stored]| {
        let history = History::default().writer(Db0, 0, 200, &[]);
        history.round(Action::Clone { claim: Db0, to: Node(2) }, 35, 45, Succeeded).audit(stored)
    };
    let clone = |writes| stored(Place::CloneOf(Db0), writes);
    (3..=5).for_each(|writes| cloned(&[clone(writes)]).expect(&[]));
    for wrong in [clone(2), clone(6), Stored { state: Some(Vec::new()), ..clone(4) }, entry(4)] {
        cloned(&[wrong]).expect(&["wrong clone"]);
    }
    cloned(&[Stored { state: None, ..clone(4) }]).expect(&["wrong clone", "damaged copy"]);
}
