//! Reads that may return only one page of a set.

use crate::{
    guarantee::Model,
    history::{Completion, FaultSpan, FinalRead, History, Kind, Operation, Phase, Read, difference::Difference},
    result::DataResult,
};

const KILL: u64 = 200;
const HEALED: u64 = 390;

/// A write and a read in each of 400 seconds. `kill` changes the stored numbers, and `page` selects those of a read.
fn judge(kill: fn(&mut Vec<u64>), page: fn(&[u64]) -> Vec<u64>) -> DataResult {
    let mut history = History::new(Model::Set);
    history.rules.may_be_paged = true;
    history.faults_until = 10 * HEALED;
    history.healed = HEALED as f64;
    history.faults = vec![FaultSpan { start: KILL as f64, end: KILL as f64 + 5.0, ..FaultSpan::default() }];
    let mut stored = Vec::new();
    for second in 1..450 {
        let at = second as f64;
        if second == KILL {
            kill(&mut stored);
        }
        if second <= 400 {
            let write = Operation::synthetic(Kind::Write, second, Completion::Ok, 10 * second, 10 * second + 1);
            history.operations.push(Operation { start: at, end: at, ..write });
            stored.push(second);
        }
        let values: Vec<String> = page(&stored).iter().map(u64::to_string).collect();
        let called = 10 * second + 2;
        history.reads.push(Read {
            node: "n1".to_owned(),
            client: 0,
            session: 0,
            phase: if second < HEALED { Phase::During } else { Phase::After },
            called,
            start: at,
            end: at,
            pods: Default::default(),
            unreachable: Default::default(),
            failure: None,
            difference: Difference::of(&history, &values, called),
            shown: Some(values.len()),
        });
        history.final_read = FinalRead::Done { values, covers: called };
    }
    history.judge("notes")
}

fn newest(stored: &[u64]) -> Vec<u64> {
    stored.iter().rev().take(50).copied().collect()
}

fn oldest(stored: &[u64]) -> Vec<u64> {
    stored.iter().take(50).copied().collect()
}

/// As a page that is sorted by a random ID.
fn scattered(stored: &[u64]) -> Vec<u64> {
    let mut all = stored.to_vec();
    all.sort_by_key(|value| value * 7919 % 1009);
    oldest(&all)
}

/// As a page on which other users' entries come and go.
fn shared(stored: &[u64]) -> Vec<u64> {
    stored.iter().rev().take(10 + stored.len() * 17 % 40).copied().collect()
}

#[test]
fn one_page_is_neither_a_loss_nor_a_pass() {
    judge(|_| (), <[u64]>::to_vec).outcome.assert_passes();
    for page in [newest, oldest, scattered, shared] {
        let result = judge(|_| (), page);
        assert!(result.outcome.summary.starts_with("cannot tell one page"), "{:?}", result.outcome);
        assert_eq!((result.lost, result.outcome.violations.len()), (0, 0));
    }
}

#[test]
fn a_wiped_store_is_no_page() {
    for page in [<[u64]>::to_vec, newest, oldest, scattered] {
        let result = judge(Vec::clear, page);
        result.outcome.assert_fails("199 acknowledged writes are lost");
        assert!(result.losses.iter().all(|at| (200.0..205.0).contains(at)), "{:?}", result.losses);
    }
}

#[test]
fn a_gap_among_the_newest_values_is_a_loss() {
    for page in [<[u64]>::to_vec, newest] {
        let result = judge(|stored| stored.truncate(190), page);
        result.outcome.assert_fails("acknowledged writes are lost");
        assert!((7..=9).contains(&result.lost), "{}", result.lost);
        assert!(result.losses.iter().all(|at| (200.0..205.0).contains(at)), "{:?}", result.losses);
    }
    // The first page never reaches them.
    assert!(judge(|stored| stored.truncate(190), oldest).outcome.summary.starts_with("cannot tell one page"));
}
