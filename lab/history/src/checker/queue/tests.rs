use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::*;
use crate::guarantee::{Delivery::*, Model};

fn judge(operations: Vec<Operation>, delivery: Delivery, order: MessageOrder) -> Findings {
    let final_read = FinalRead::complete(Vec::new());
    let mut history = History { operations, final_read, faults_until: 0, ..History::new(Model::Queue) };
    history.rules.delivery = delivery;
    history.rules.order = order;
    check(&history, &Ending::of(&history))
}

/// One operation after the other. `a1` and `b1` publish 1 as two clients, and `-1` receives it. `?` marks an unknown
/// result, and `!` a failure.
fn parse(text: &str) -> Vec<Operation> {
    let operation = |(word, number): (&str, u64)| {
        let kind = if word.starts_with('-') { Kind::Read } else { Kind::Write };
        let result = match word.chars().last() {
            Some('?') => Completion::Unknown,
            Some('!') => Completion::Failed,
            _ => Completion::Ok,
        };
        let value = word[1..].trim_end_matches(['?', '!']);
        Operation {
            client: word.starts_with('b').into(),
            ..Operation::synthetic(kind, value, result, 2 * number, 2 * number + 1)
        }
    };
    text.split(' ').zip(1..).map(operation).collect()
}

#[test]
fn a_history_is_judged_by_the_stated_guarantee() {
    use {
        Anomaly::*,
        MessageOrder::{PerProducer, Total},
    };
    for (text, delivery, order, expected) in [
        ("a1 a2? a3! -1 -", ExactlyOnce, Total, None),
        ("a1 a2 -2", AtLeastOnce, Total, Some(Lost)),
        ("a1 a2 -! -2", ExactlyOnce, Total, Some(Lost)),
        ("a1 a2 a3 -? -3", AtLeastOnce, Total, Some(Lost)),
        ("a1 a2 -2", AtMostOnce, Total, None),
        ("a1 a2 -1 -2 -1", AtLeastOnce, Total, None),
        ("a1 -1 -1", ExactlyOnce, Total, Some(Duplicated)),
        ("a1 -1? -1", ExactlyOnce, Total, None),
        ("a1 -1? -1", AtMostOnce, Total, Some(Duplicated)),
        ("a1 a2 -2 -1", ExactlyOnce, MessageOrder::None, None),
        ("a1 a2 -2 -1", ExactlyOnce, PerProducer, Some(Reordered)),
        ("a1 b2 -2 -1", ExactlyOnce, PerProducer, None),
        ("a1 b2 -2 -1", ExactlyOnce, Total, Some(Reordered)),
        ("a1 a2 -2 -? -1", AtLeastOnce, Total, Some(Reordered)),
        ("a1 a2 a3 -? -3 -1 -2", AtLeastOnce, Total, Some(Reordered)),
        ("a1 a2 -? -2 -1", AtMostOnce, Total, Some(Reordered)),
        ("a1? a2 -2 -1", ExactlyOnce, Total, None),
        ("a1 -1! -", AtLeastOnce, Total, Some(Lost)),
        ("a1 -1! -1!", ExactlyOnce, Total, Some(Lost)),
        ("a1 a2 -1! -2 -1", ExactlyOnce, Total, None),
        ("a1 -1? -1!", AtLeastOnce, Total, None),
        ("a1 -1!", AtMostOnce, Total, None),
        ("a1 -1! -1", AtMostOnce, Total, Some(Duplicated)),
        ("a1! -1", AtLeastOnce, Total, Some(FailedWrite)),
        ("a1 -1 -2", AtMostOnce, Total, Some(Invented)),
    ] {
        let findings = judge(parse(text), delivery, order);
        assert_eq!(findings.anomalies, BTreeSet::from_iter(expected), "{text}, {delivery}, {order:?}");
        assert!(findings.gaps.is_empty(), "{text}: {:?}", findings.gaps);
    }
}

#[test]
fn messages_of_different_queues_are_not_counted_as_reordered() {
    for (first_key, expected) in [("", ", 1 reordered"), ("1", ", 0 reordered")] {
        let mut operations = parse("a1 a2 -2 -1");
        operations[0].key = first_key.to_owned();
        operations[3].key = first_key.to_owned();
        let summary = judge(operations, AtLeastOnce, MessageOrder::None).summary;
        assert!(summary.contains(expected), "{summary}");
    }
}

#[test]
fn too_little_evidence_is_neither_a_pass_nor_a_failure() {
    for (text, delivery) in [("a1 a2 -? -2", AtLeastOnce), ("a1 a2 -", AtMostOnce), ("a1 a2 -? -2 -1", AtLeastOnce)] {
        let findings = judge(parse(text), delivery, MessageOrder::Total);
        assert_eq!((findings.violations.len(), findings.gaps.len()), (0, 1), "{text}");
    }
}

/// Whether a FIFO queue can execute the operations in an order that respects real time.
fn is_linearizable(pending: &[&Operation], queue: &[&str]) -> bool {
    pending.is_empty()
        || pending.iter().enumerate().any(|(index, next)| {
            let rest = [&pending[..index], &pending[index + 1..]].concat();
            match next.kind {
                _ if rest.iter().any(|other| other.returned < next.called) => false,
                Kind::Write => is_linearizable(&rest, &[queue, &[next.value.as_str()]].concat()),
                _ => queue.first() == Some(&next.value.as_str()) && is_linearizable(&rest, &queue[1..]),
            }
        })
}

#[test]
fn the_total_order_is_that_of_a_search_of_all_executions() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut valid = 0;
    for _ in 0..3000 {
        let mut positions: Vec<u64> = (0..4 * rng.random_range(2..=5)).collect();
        positions.shuffle(&mut rng);
        let mut operations = Vec::new();
        for (value, own) in positions.chunks_mut(4).enumerate() {
            own.sort_unstable();
            own.swap(1, if rng.random_bool(0.2) { 2 } else { 1 });
            operations.push(Operation::synthetic(Kind::Write, value, Completion::Ok, own[0], own[1]));
            operations.push(Operation::synthetic(Kind::Read, value, Completion::Ok, own[2], own[3]));
        }
        operations.sort_by_key(|operation| operation.called);
        let expected = is_linearizable(&operations.iter().collect::<Vec<_>>(), &[]);
        let findings = judge(operations.clone(), ExactlyOnce, MessageOrder::Total);
        assert_eq!(findings.violations.is_empty(), expected, "{operations:?}");
        valid += usize::from(expected);
    }
    assert!((100..2900).contains(&valid), "{valid}");
}
