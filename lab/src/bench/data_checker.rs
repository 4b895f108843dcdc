//! The chaos tests' data checkers, on generated histories.

use std::time::Instant;

use super::{
    Bench,
    report::{Aim, Figure},
};
use crate::{
    Error, Result,
    chaos::{
        data::history::{Completion, FinalRead, History, Kind, Operation},
        scenario::Model,
    },
};

const OPERATIONS: u64 = 100_000;
const ROUNDS: usize = 5;
const FIRST_VALUE: u64 = 100_000_000;

pub(super) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let set = seconds(&set_history(OPERATIONS), OPERATIONS / 100)?;
    let larger_set = seconds(&set_history(5 * OPERATIONS), 5 * OPERATIONS / 100)?;
    let register = seconds(&register_history(OPERATIONS), 0)?;
    bench.report.add(Figure::limit("data checker, 100,000 set operations", "s", set, Aim::AtMost(1.0)));
    bench.report.add(Figure::limit("data checker, 500,000 set operations", "s", larger_set, Aim::AtMost(5.0)));
    bench.report.add(Figure::limit("data checker, 100,000 register operations", "s", register, Aim::AtMost(1.0)));
    Ok(())
}

fn seconds(history: &History, lost: u64) -> Result<Vec<f64>> {
    let mut samples = Vec::new();
    for _ in 0..ROUNDS {
        let start = Instant::now();
        let result = history.judge("bench");
        samples.push(start.elapsed().as_secs_f64());
        if result.lost as u64 != lost || result.outcome.violations.is_empty() != (lost == 0) {
            return Err(Error::Format { what: "the checker's verdict".to_owned(), why: result.outcome.summary });
        }
    }
    Ok(samples)
}

/// One write in ten is unknown, and one in a hundred is lost.
fn set_history(operations: u64) -> History {
    let write = |number: u64| {
        let result = if number % 10 == 1 { Completion::Unknown } else { Completion::Ok };
        Operation::synthetic(Kind::Write, FIRST_VALUE + number, result, 2 * number, 2 * number + 9)
    };
    let stored = (0..operations).filter(|number| number % 100 != 0).map(|number| (FIRST_VALUE + number).to_string());
    let final_read = FinalRead::complete(stored.collect());
    History { operations: (0..operations).map(write).collect(), final_read, ..History::new(Model::Set) }
}

/// Five operations overlap. Each read returns the write before it, and one write in five is unknown.
fn register_history(operations: u64) -> History {
    let operation = |number: u64| {
        let kind = if number.is_multiple_of(2) { Kind::Write } else { Kind::Read };
        let result = if number % 10 == 2 { Completion::Unknown } else { Completion::Ok };
        Operation::synthetic(kind, FIRST_VALUE + number / 2, result, 2 * number, 2 * number + 9)
    };
    let operations = (0..operations).map(operation).collect();
    History { operations, final_read: FinalRead::complete(Vec::new()), ..History::new(Model::Register) }
}
