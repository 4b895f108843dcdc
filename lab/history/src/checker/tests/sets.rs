//! Deletes and session guarantees of sets, on short histories.

use crate::{
    guarantee::{Consistency, Model},
    history::{Completion, FinalRead, History, Kind, Operation, Phase, Read, difference::Difference},
    result::Anomaly::{self, *},
};

/// One operation after the other. `a+1` is a write of 1 by the client `a`, `a-1` its delete, and `a=12` a read of 1
/// and 2. `?` marks an unknown result, and `!` a failure. The last read is the final one.
fn parse(text: &str) -> History {
    let mut history = History::new(Model::Set);
    for (word, called) in text.split(' ').zip((2..).step_by(2)) {
        let (client, verb, value) = (word.starts_with('b').into(), &word[1..2], word[2..].trim_end_matches(['?', '!']));
        if verb == "=" {
            let values: Vec<String> = value.chars().map(String::from).collect();
            history.reads.push(Read {
                node: "n1".to_owned(),
                client,
                session: 0,
                phase: Phase::During,
                called,
                start: called as f64,
                end: called as f64,
                pods: Default::default(),
                unreachable: Default::default(),
                failure: None,
                difference: Difference::of(&history, &values, called),
                shown: None,
            });
            history.final_read = FinalRead::Done { values, covers: called };
            continue;
        }
        let result = match word.chars().last() {
            Some('?') => Completion::Unknown,
            Some('!') => Completion::Failed,
            _ => Completion::Ok,
        };
        let kind = if verb == "+" { Kind::Write } else { Kind::Delete };
        history.operations.push(Operation { client, ..Operation::synthetic(kind, value, result, called, called + 1) });
    }
    history
}

fn anomalies(history: &History) -> Vec<Anomaly> {
    history.judge("d").anomalies.into_iter().collect()
}

#[test]
fn an_acknowledged_delete_must_stay_and_a_failed_one_must_not_happen() {
    let cases: [(&str, &[Anomaly]); 7] = [
        ("a+1 a+2 a-1 a=2", &[]),
        ("a+1 a-1? a=1", &[]),
        ("a+1 a-1? a=", &[]),
        ("a+1 a-1 a=1 a=", &[]),
        ("a+1 a-1 a= a=1", &[Resurrected]),
        ("a+1 a-1! a=", &[Lost]),
        ("a+1 a+2 a-1 a=1", &[Lost, Resurrected]),
    ];
    for (text, expected) in cases {
        assert_eq!(anomalies(&parse(text)), expected, "{text}");
    }
    let result = parse("a+1 a+2 a-1 a=1").judge("d");
    assert!(result.lost == 1 && result.outcome.summary.contains("1 deleted, 1 resurrected"), "{result:?}");
}

#[test]
fn a_late_delete_is_a_stale_read_and_an_unknown_one_can_diverge() {
    let mut history = parse("a+1 a-1 a=1 a=");
    history.rules.max_staleness = Some(0.0);
    assert_eq!(anomalies(&history), [Stale]);
    let reads = parse("a+1 a-1? a=1 a=").reads;
    assert_ne!(reads[0].difference, reads[1].difference);
}

#[test]
fn a_value_that_a_read_has_lacked_is_known() {
    let history = parse("a+1 a+2 a=2 a+3 a=123");
    assert_eq!(["1", "2", "3"].map(|value| history.was_missed(value, 0)), [true, false, false]);
}

#[test]
fn an_invented_value_fails_without_a_final_read() {
    let history = History { final_read: FinalRead::Missing("interrupted".to_owned()), ..parse("a+1 a=17 a=1") };
    assert_eq!(anomalies(&history), [Invented]);
}

#[test]
fn a_session_sees_its_own_changes_and_keeps_what_it_has_read() {
    let cases: [(&str, &[Anomaly]); 8] = [
        ("a+1 b+2 a=1 a=1 a=12", &[]),
        ("a+1 a= a=1", &[ReadYourWrites]),
        ("a+1 a-1 a=1 a=", &[ReadYourWrites]),
        ("a+1? a= a=1", &[]),
        ("b+1 a=1 a= a=1", &[MonotonicReads]),
        ("b+1? a=1 a=", &[MonotonicReads]),
        ("b+1 b=1 a= a=1", &[]),
        ("b+1 b-1 a= a=1 a=", &[]),
    ];
    for (text, expected) in cases {
        let mut history = parse(text);
        history.rules.consistency = Some(Consistency::Session);
        assert_eq!(anomalies(&history), expected, "{text}");
    }
}
