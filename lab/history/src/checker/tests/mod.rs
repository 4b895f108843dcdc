//! The checkers are trusted for the planted bugs that they find, and for the correct stores that they pass.
#![allow(clippy::unwrap_used)]

mod pages;
mod planted;
mod sets;
mod simulation;

use self::simulation::{CORRECT, FAULT_END, FAULT_START, HEALED, Store};
use crate::{
    guarantee::Model,
    history::{Completion, FaultSpan, FinalRead, History, Phase, Read, Rules, failure::Failure},
    outcome::Status,
    result::{Anomaly, DataResult, Fate},
};

const REGISTER: Store = Store { model: Model::Register, ..CORRECT };
const STRICT: Store =
    Store { rules: Rules { max_staleness: Some(2.0), forbid_dirty_reads: true, ..CORRECT.rules }, ..CORRECT };
const EMPTIED_REPLICA: Store =
    Store { hides: |read, write| read.replica == 2 && read.after_fault() && !write.after_fault(), ..CORRECT };
const VANISHING: Store = Store { hides: |read, write| (6.0..=16.0).contains(&read.at) && write.at < 4.0, ..CORRECT };

fn judge(store: Store) -> DataResult {
    store.run(1).judge("d")
}

#[test]
fn correct_stores_pass() {
    let stores = [
        ("strict set", STRICT),
        ("register", REGISTER),
        ("one replica lags", Store { hides: |read, write| read.replica == 2 && read.at < write.at + 8.0, ..CORRECT }),
        ("all replicas lag", Store { hides: |read, write| read.at < write.at + 25.0, ..CORRECT }),
        ("lag within the limit", Store { hides: |read, write| read.at < write.at + 1.5, ..STRICT }),
        (
            "a replica is refilled late",
            Store { hides: |read, write| read.at < 41.0 && (EMPTIED_REPLICA.hides)(read, write), ..CORRECT },
        ),
        ("unacknowledged writes arrive late", Store { shows_unacknowledged: |read, _| read.at > 14.0, ..STRICT }),
        ("only the primary takes writes", Store { acknowledges: |write| write.replica == 0, ..CORRECT }),
        (
            "one replica recovers slowly",
            Store { acknowledges: |write| write.replica > 0 || !(5.0..35.0).contains(&write.at), ..CORRECT },
        ),
        ("slow recovery", Store { acknowledges: |write| !(5.0..35.0).contains(&write.at), ..STRICT }),
        (
            "only a changing primary answers",
            Store { answers: |read| read.replica == usize::from(read.after_fault()), ..CORRECT },
        ),
    ];
    for (name, store) in stores {
        for seed in 0..10 {
            let outcome = Store { has_proxy: seed % 2 == 1, ..store }.run(seed).judge(name).outcome;
            assert_eq!(outcome.status, Status::Passed, "seed {seed}: {outcome:#?}");
        }
    }
}

#[test]
fn a_primary_that_is_deposed_after_healing_does_not_delay_the_verdict() {
    let rules = Rules { converge_within: 90.0, ..CORRECT.rules };
    let dropped = |_, write: simulation::Request| write.node == "n1" && (FAULT_START..HEALED + 1.0).contains(&write.at);
    let history = Store { rules, acknowledges: |_| true, hides: dropped, ..CORRECT }.run(1);
    assert!(history.reads.last().unwrap().end < HEALED + 25.0, "{:?}", history.reads.last());
    let result = history.judge("d");
    assert_eq!(result.anomalies, [Anomaly::Lost].into());
    assert!(result.outcome.violations.iter().all(|violation| violation.causes.is_empty()));
    assert_eq!(result.reads.last().unwrap().result, crate::result::ReadResult::Anomalous);

    // The same writes are only late if replication resumes long after healing.
    let late = |read: simulation::Request, write: simulation::Request| {
        write.node == "n1" && write.at >= FAULT_START && read.at < HEALED + 60.0
    };
    Store { rules, acknowledges: |_| true, hides: late, ..CORRECT }.run(1).judge("d").outcome.assert_passes();
}

#[test]
fn a_failed_write_must_not_appear() {
    let mut history = CORRECT.run(1);
    history.operations[60..].iter_mut().find(|write| write.result == Completion::Ok).unwrap().result =
        Completion::Failed;
    let result = history.judge("d");
    assert_eq!((result.failed, result.anomalies), (1, [Anomaly::FailedWrite].into()));
}

#[test]
fn a_pass_states_its_evidence() {
    let DataResult { evidence, outcome, .. } = judge(CORRECT);
    assert_eq!(evidence.final_reads.keys().collect::<Vec<_>>(), ["db-0", "db-1", "db-2"]);
    let counts = "cut n1: 50 acknowledged writes before, 21 during, 42 after; 29 reads before, 21 during, 42 after";
    assert_eq!(outcome.evidence.last().unwrap(), counts);
    assert!(outcome.notes.is_empty(), "{outcome:?}");
    let partly = judge(Store { answers: |read| read.replica == 0, ..CORRECT });
    assert!(partly.outcome.notes.concat().contains("from db-1, db-2"), "{partly:?}");
}

#[test]
fn the_evidence_of_a_partition_has_each_side() {
    let mut history = CORRECT.run(1);
    history.faults[0].sides = vec![vec!["n1".to_owned()], vec!["n2".to_owned(), "n3".to_owned()]];
    let outcome = history.judge("d").outcome;
    let sides = [
        "cut n1, on n1: 1 of 10 writes and 1 of 10 reads succeeded",
        "cut n1, on n2, n3: 20 of 20 writes and 20 of 20 reads succeeded",
    ];
    assert_eq!(outcome.evidence[outcome.evidence.len() - 2..], sides);
    assert!(outcome.notes.is_empty(), "{outcome:?}");
    history.reads.retain(|read| read.phase != Phase::During || read.node != "n1");
    assert!(history.judge("d").outcome.notes.concat().contains("No client on n1 read during cut n1"));
}

#[test]
fn a_disagreement_names_the_replica_and_is_no_loss() {
    let result = judge(EMPTIED_REPLICA);
    result.outcome.assert_fails("Reads of db-2 (");
    result.outcome.assert_fails("lack 68 values acknowledged from 0.0 s to 9.5 s");
    assert_eq!((result.lost, result.lost_initial), (0, 0));
}

#[test]
fn no_run_of_lucky_reads_hides_a_bad_replica_behind_a_proxy() {
    for seed in 0..20 {
        let result = Store { has_proxy: true, ..EMPTIED_REPLICA }.run(seed).judge("d");
        assert_eq!(result.anomalies, [Anomaly::Diverged].into(), "seed {seed}");
    }
}

#[test]
fn values_that_vanish_and_return_are_stale_for_that_time() {
    let result = judge(VANISHING);
    result.outcome.assert_passes();
    assert!(result.outcome.notes[0].contains("missing for 10.0 s"), "{result:?}");
    let limited = |limit| judge(Store { rules: Rules { max_staleness: Some(limit), ..CORRECT.rules }, ..VANISHING });
    limited(11.0).outcome.assert_passes();
    limited(9.0).outcome.assert_fails("The limit is 9 s");
}

#[test]
fn dirty_reads_are_a_note_by_default() {
    let outcome = judge(Store { shows_unacknowledged: |read, _| read.in_fault(), ..CORRECT }).outcome;
    outcome.assert_passes();
    assert!(outcome.notes[0].contains("never acknowledged"), "{outcome:?}");
}

#[test]
fn lost_writes_are_grouped_by_time_and_counted_by_node() {
    let result =
        judge(Store { hides: |_, write| write.at == 1.0 || (write.at == 8.0 && write.node == "n2"), ..CORRECT });
    assert_eq!((result.lost, result.outcome.violations.len()), (4, 2));
    result.outcome.assert_fails("3 acknowledged writes are lost: acknowledged from 1.0 s to 1.0 s on n1 (1), n2 (1)");
    result.outcome.assert_fails("1 acknowledged write is lost: acknowledged from 8.0 s");
    assert_eq!(result.writes.iter().filter(|write| write.fate == Fate::Lost).count(), 4);
}

#[test]
fn a_store_that_only_the_next_fault_repairs_did_not_recover() {
    let mut history = Store { acknowledges: |write| !(1.0..=FAULT_END).contains(&write.at), ..CORRECT }.run(1);
    history.faults.insert(0, FaultSpan { label: "first".to_owned(), start: 0.9, end: 1.0, ..FaultSpan::default() });
    assert!(history.judge("d").outcome.notes[0].contains("tested only older data"));
    history.rules.converge_within = FAULT_START - 1.0;
    history.judge("d").outcome.assert_fails("did not recover from first");
}

#[test]
fn a_client_that_reconnects_after_each_failed_write_is_not_excused_as_absent() {
    let without_reads_on_n1 = |store: Store| {
        let mut history = Store { rules: Rules { settle: 10.0, ..store.rules }, ..store }.run(1);
        for read in history.reads.iter_mut().filter(|read| read.phase == Phase::After && read.node == "n1") {
            read.failure = Some(Failure::NotStarted(String::new()));
        }
        history.judge("d").outcome
    };
    assert!(without_reads_on_n1(CORRECT).notes[0].contains("client Pod on n1 did not run"));
    let hanging = Store { acknowledges: |write| write.node != "n1" || write.at < FAULT_START, ..CORRECT };
    without_reads_on_n1(hanging).assert_fails("no write on n1");
}

#[test]
fn a_store_that_stops_writing_during_the_final_reads_did_not_recover() {
    let history = History { relapse: Some(Failure::TimedOut), ..CORRECT.run(1) };
    history.judge("d").outcome.assert_fails("did not stay recovered");
}

#[test]
fn too_little_evidence_is_never_a_pass() {
    let changed = |change: fn(&mut History)| {
        let mut history = STRICT.run(1);
        change(&mut history);
        history
    };
    let refilling = Store { hides: |read, write| read.replica == 2 && write.at > (read.at - HEALED) / 4.0, ..CORRECT };
    let mut idle = Store { acknowledges: |write| !(2.0..=HEALED).contains(&write.at), ..CORRECT }.run(1);
    for write in idle.operations.iter_mut().filter(|write| write.result == Completion::Unknown) {
        write.result = Completion::NotStarted;
    }
    let mut too_large = Store { answers: |read| read.at < HEALED, ..CORRECT }.run(1);
    too_large.reads.iter_mut().filter_map(|read| read.failure.as_mut()).for_each(|failure| *failure = Failure::TooLong);
    let avoided = changed(|history| {
        history.replicas.insert("default/avoided".to_owned());
        history.behind_affinity = history.replicas.clone();
        let agreeing = history.reads.last().unwrap().clone();
        history.reads.extend(std::iter::repeat_n(agreeing, 240));
    });
    for (history, reason) in [
        (avoided, "session affinity kept the reads from default/avoided"),
        (changed(|history| history.final_read = FinalRead::Missing("interrupted".to_owned())), "interrupted"),
        (changed(|history| history.reads.retain(|read| read.start < HEALED + 2.0)), "only 9 final reads"),
        (
            changed(|history| history.reads.retain(|read| read.phase != Phase::During || read.start < 2.0)),
            "not read during",
        ),
        (Store { acknowledges: |write| write.at <= 0.0 || write.at > HEALED, ..REGISTER }.run(1), "no write was"),
        (refilling.run(1), "still catching up"),
        (idle, "no client was active during cut n1"),
        (too_large, "exceeds the limit"),
    ] {
        let outcome = history.judge("d").outcome;
        assert!(outcome.status == Status::NotRun && outcome.summary.contains(reason), "{reason}: {outcome:#?}");
    }
}

#[test]
fn a_saved_history_gets_the_same_verdict() {
    for store in [CORRECT, EMPTIED_REPLICA, VANISHING] {
        let history = store.run(1);
        let saved: History = serde_json::from_str(&serde_json::to_string(&history).unwrap()).unwrap();
        assert_eq!(format!("{:?}", saved.judge("d")), format!("{:?}", history.judge("d")));
    }
}

#[test]
fn a_set_is_unread_until_a_read_shows_it_after_the_writes_resumed() {
    let unread_after = |change: fn(&mut Read)| {
        let mut history = CORRECT.run(1);
        history.reads.iter_mut().filter(|read| read.start >= FAULT_END).for_each(change);
        history.is_unread_since(FAULT_END)
    };
    assert!(!unread_after(|_| {}));
    assert!(unread_after(|read| read.start = FAULT_START));
    assert!(unread_after(|read| read.failure = Some(Failure::Refused("down".to_owned()))));
    assert!(unread_after(|read| read.shown = Some(0)));

    // No read would end these waits.
    assert!(!REGISTER.run(1).is_unread_since(FAULT_END));
    assert!(!CORRECT.run(1).is_unread_since(f64::INFINITY));
}
