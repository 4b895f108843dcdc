#![allow(clippy::unwrap_used)]

mod brute_force;

use super::*;
use crate::{
    guarantee::{Isolation::*, Model},
    history::{Operation, transaction::Step},
};

const LEVELS: [Isolation; 6] =
    [ReadUncommitted, ReadCommitted, SnapshotIsolation, RepeatableRead, Serializable, StrictSerializable];
const HEALED: u64 = 1_000_000;

/// `last` are the lists of the keys 0, 1 and so on in the end.
fn history(mut operations: Vec<Operation>, last: &[Vec<u64>]) -> History {
    for called in [HEALED + 1, HEALED + 3] {
        let steps = (0..).zip(last).map(|(key, values)| Step::Read { key, values: Some(values.clone()) });
        operations.push(Operation::synthetic_transaction(steps.collect(), Completion::Ok, called, called + 1));
    }
    let final_read = FinalRead::complete(Vec::new());
    History { operations, faults_until: HEALED, final_read, ..History::new(Model::ListAppend) }
}

/// Concurrent transactions, between commas. `0+1` appends 1 to key 0, and `0=12` reads `[1, 2]`. A transaction that
/// starts with `!` was aborted, one with `?` is unknown, and one with `>` began after the others had ended.
fn parse(transactions: &str, last: &[&str]) -> History {
    let digits = |text: &str| text.bytes().map(|digit| u64::from(digit - b'0')).collect::<Vec<_>>();
    let step = |text: &str| match (digits(&text[..1])[0], &text[1..2], digits(&text[2..])) {
        (key, "+", values) => Step::Append { key, value: values[0] },
        (key, _, values) => Step::Read { key, values: Some(values) },
    };
    let transaction = |text: &str| {
        let (result, called) = match &text[..1] {
            "!" => (Completion::Failed, 1),
            "?" => (Completion::Unknown, 1),
            ">" => (Completion::Ok, 3),
            _ => (Completion::Ok, 1),
        };
        let steps = text.trim_start_matches(['!', '?', '>']).split(' ').map(step).collect();
        Operation::synthetic_transaction(steps, result, called, called + 1)
    };
    let last: Vec<_> = last.iter().map(|text| digits(text)).collect();
    history(transactions.split(", ").map(transaction).collect(), &last)
}

fn judge(history: &mut History, level: Isolation) -> Findings {
    history.rules.isolation = level;
    check(history, &Ending::of(history))
}

#[test]
fn each_anomaly_is_forbidden_from_its_level_on() {
    use Anomaly::*;
    let cases: [(&[Anomaly], Isolation, &str, &[&str]); 16] = [
        (&[G0], ReadUncommitted, "0+1 1+2, 0+3 1+4", &["13", "42"]),
        (&[G1a], ReadCommitted, "!0+1, 0=1", &[""]),
        (&[G1a], ReadUncommitted, "!0+1", &["1"]),
        (&[G1b], ReadCommitted, "0+1 0+2, 0=1", &["12"]),
        (&[G1c], ReadCommitted, "0+1 1=2, 1+2 0=1", &["1", "2"]),
        (&[GSingle], SnapshotIsolation, "?0+1 1+2, 0= 1=2", &["1", "2"]),
        (&[GSingle, LostUpdate], SnapshotIsolation, "0= 0+1, 0= 0+2", &["12"]),
        (&[GNonadjacent], SnapshotIsolation, "0+1, 1+2, 0=1 1=, 0= 1=2", &["1", "2"]),
        (&[G2], RepeatableRead, "0= 1+1, 1= 0+2", &["2", "1"]),
        (&[GRealtime], StrictSerializable, "0+1, >0=", &["1"]),
        (&[Internal], ReadCommitted, "0+1 0=", &["1"]),
        (&[IncompatibleOrder], ReadCommitted, "0+1, 0+2, 0=2", &["12"]),
        (&[Lost], ReadUncommitted, "0+1, 0+2, ?0+3", &["2"]),
        (&[DirtyRead], ReadCommitted, "?0+1, 0=1", &[""]),
        (&[Duplicated], ReadUncommitted, "0+1", &["11"]),
        (&[Invented], ReadUncommitted, "0+1", &["1", "1"]),
    ];
    for (anomalies, weakest, transactions, last) in cases {
        let mut history = parse(transactions, last);
        assert_eq!(Vec::from_iter(judge(&mut history, weakest).anomalies), anomalies, "{transactions}");
        for level in LEVELS {
            let passes = judge(&mut history, level).violations.is_empty();
            assert_eq!(passes, (level as u8) < weakest as u8, "{transactions} at {level}");
        }
    }
}

#[test]
fn the_shortest_cycle_is_explained() {
    let mut history = parse("0= 1+1, 1= 2+2, 2= 0+3, 3= 4+4, 4= 3+5", &["3", "1", "2", "5", "4"]);
    assert_eq!(
        judge(&mut history, Serializable).violations[0].message,
        "Found G2-item (anti-dependency cycle) among 2 transactions, which serializable forbids. \
         T3 precedes T4, because T3 read key 3 without T4's 5. T4 precedes T3, because T4 read key 4 without T3's 4. \
         So T3 would have to precede itself."
    );
    assert!(judge(&mut history, SnapshotIsolation).notes[0].contains("allows: G2"));
}

#[test]
fn a_cycle_through_the_whole_history_is_found() {
    const LENGTH: u64 = 20_000;
    let transaction = |key| {
        let steps =
            vec![Step::Read { key: (key + 1) % LENGTH, values: Some(Vec::new()) }, Step::Append { key, value: 1 }];
        Operation::synthetic_transaction(steps, Completion::Ok, 1, 2)
    };
    let read =
        |key| Operation::synthetic_transaction(vec![Step::Read { key, values: Some(vec![1]) }], Completion::Ok, 3, 4);
    let operations = (0..LENGTH).map(transaction).chain((0..LENGTH).map(read)).collect();
    let findings = judge(&mut history(operations, &[]), Serializable);
    assert_eq!(findings.cycles[0].length as u64, LENGTH);
    assert!(findings.violations[0].message.len() < 4000);
}

#[test]
fn a_key_without_a_final_read_prevents_a_pass() {
    let findings = judge(&mut parse("0+1 1+2, 1=2", &["1"]), Serializable);
    assert_eq!(findings.gaps, ["key 1 was not read after healing"]);
}

/// Without final reads, as from Jepsen.
fn imported(transactions: &str) -> History {
    let mut history = parse(transactions, &[]);
    history.operations.truncate(history.operations.len() - 2);
    History { operations: history.operations, imported: Some(Default::default()), ..History::new(Model::ListAppend) }
}

#[test]
fn an_append_that_no_read_has_follows_every_read_of_its_key() {
    for (transactions, level, expected) in [
        ("0= 1+1, 1= 0+2", Serializable, "G2-item"),
        ("0= 1+1, 1= 0+2", SnapshotIsolation, ""),
        ("0= 1+1, ?1= 0+2", Serializable, ""),
        ("0+1 1+2, 0=1 1=", SnapshotIsolation, "G-single-item"),
        ("?0+1 1+2, 0=1 1=", SnapshotIsolation, "G-single-item"),
        ("0+1 1+2, 0+3 1+4, 0=1 1=4", ReadUncommitted, "G0"),
        ("!0+1, 0=1", ReadUncommitted, ""),
        ("0+1, >0=", Serializable, ""),
        ("0+1, >0=", StrictSerializable, "G-single-item-realtime"),
        ("0=1 0+1", ReadCommitted, "future-read"),
    ] {
        let found = Vec::from_iter(judge(&mut imported(transactions), level).anomaly_types);
        assert_eq!(found.concat(), expected, "{transactions} at {level}");
    }
}

#[test]
fn a_session_sees_its_own_transactions_until_it_reconnects() {
    for level in [StrongSessionSnapshotIsolation, StrongSessionSerializable] {
        let mut history = parse("0+1, >0=", &["1"]);
        let findings = judge(&mut history, level);
        assert_eq!(findings.anomalies, [Anomaly::GProcess].into());
        assert_eq!(findings.cycles[0].anomaly_type, "G-single-item-process");
        history.operations[1].session = 1;
        assert!(judge(&mut history, level).violations.is_empty());
    }
}
