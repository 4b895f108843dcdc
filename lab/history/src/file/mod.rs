//! Reads a history from the content of a file: one that a chaos test saved, or one of Jepsen's.

pub mod jepsen;

use std::collections::HashSet;

use serde::{Deserialize, de::IgnoredAny};

use self::jepsen::{Entries, Syntax};
use crate::{
    Seconds,
    guarantee::{Consistency, Delivery, Isolation, MessageOrder, Model},
    history::{History, difference::Difference, transaction::MAX_STEPS},
};

pub const MAX_FILE_BYTES: usize = 1 << 30;

/// What a history is held to. `None` keeps the rule of a saved history, or else the default.
#[derive(Clone, Debug, Default)]
pub struct Claims {
    pub model: Option<Model>,
    pub isolation: Option<Isolation>,
    pub delivery: Option<Delivery>,
    pub order: Option<MessageOrder>,
    pub consistency: Option<Consistency>,
    pub max_staleness: Option<Seconds>,
    pub allow_dirty_reads: Option<bool>,
    /// The value with which every register of a Jepsen history began, in EDN.
    pub initial: Option<String>,
    /// Fields of a Jepsen history that do not affect the verdict.
    pub ignored_fields: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("{}{problem}", .line.map(|line| format!("line {line}: ")).unwrap_or_default())]
pub struct ReadError {
    pub line: Option<usize>,
    pub problem: Problem,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    #[error("the file is not UTF-8 text; of a Jepsen test, use history.edn")]
    NotText,
    #[error("more than {limit} {what}")]
    Limit { what: &'static str, limit: usize },
    #[error("expected {expected}, found {found}")]
    Unexpected { expected: &'static str, found: String },
    #[error("{0} is not closed")]
    Unclosed(&'static str),
    #[error("the file ends before its first {0} is closed")]
    Truncated(&'static str),
    #[error("unexpected {0}")]
    Unopened(char),
    #[error("the map has a key without a value")]
    OddMap,
    #[error("expected a comma between two operations")]
    MissingComma,
    #[error("unexpected text after the end of the history")]
    Trailing,
    #[error("{0}")]
    Json(String),
    #[error("the operation has :{0} twice")]
    RepeatedField(&'static str),
    #[error("the history has no operation that shows its model, such as :write, :add, :enqueue or :txn")]
    NoModel,
    #[error("process {0} invokes an operation before its previous one has completed")]
    Overlap(String),
    #[error("process {0} completes an operation that it did not invoke")]
    NotInvoked(String),
    #[error("the completion does not match its invocation")]
    Mismatch,
    #[error("{0} is written a second time; the values of a set or a queue must be unique")]
    RepeatedValue(String),
    #[error("a value is appended to the same key a second time; appends must be unique")]
    RepeatedAppend,
    #[error("cannot judge this removal of {0}: a value may be removed once, after its :add has succeeded")]
    Removal(String),
    #[error("a history may have only one set; judge each independent/KEY/history.edn instead")]
    SeveralSets,
    #[error(transparent)]
    Ambiguous(#[from] jepsen::Ambiguity),
    #[error("the saved history is inconsistent: {0}")]
    Inconsistent(&'static str),
    #[error("the history has no sessions: its clients were commands, or a release before 0.5.0 saved it")]
    NoSessions,
    #[error("{flag} does not apply to {history}")]
    Inapplicable { flag: &'static str, history: String },
}

/// A problem with its offset in the file. Lines are counted only for the error.
#[derive(Debug)]
pub(crate) struct Located {
    offset: Option<usize>,
    problem: Problem,
}

impl Problem {
    pub(crate) fn at(self, offset: usize) -> Located {
        Located { offset: Some(offset), problem: self }
    }

    pub(crate) fn nowhere(self) -> Located {
        Located { offset: None, problem: self }
    }
}

impl Located {
    /// `error` is about the text from `start` on.
    pub(crate) fn of_json(error: &serde_json::Error, text: &str, start: usize) -> Self {
        let earlier_lines = text[start..].split_inclusive('\n').take(error.line().saturating_sub(1));
        let message = error.to_string();
        let message = message.rsplit_once(" at line ").map_or(message.as_str(), |(message, _)| message);
        let offset = start + earlier_lines.map(str::len).sum::<usize>();
        Problem::Json(message.chars().take(200).collect()).at(offset.min(text.trim_end().len()))
    }
}

pub fn read(content: &[u8], claims: &Claims) -> Result<History, ReadError> {
    let content = content.strip_prefix("\u{feff}".as_bytes()).unwrap_or(content);
    parse(content, claims).map_err(|Located { offset, problem }| {
        let line = offset.map(|offset| content[..offset].split(|byte| *byte == b'\n').count());
        ReadError { line, problem }
    })
}

fn parse(content: &[u8], claims: &Claims) -> Result<History, Located> {
    if content.len() > MAX_FILE_BYTES {
        return Err(Problem::Limit { what: "bytes", limit: MAX_FILE_BYTES }.nowhere());
    }
    let text = str::from_utf8(content).map_err(|error| Problem::NotText.at(error.valid_up_to()))?;
    let mut history = if is_saved(text) {
        let history: History = serde_json::from_str(text).map_err(|error| Located::of_json(&error, text, 0))?;
        validate(&history).map_err(|why| Problem::Inconsistent(why).nowhere())?;
        history
    } else {
        jepsen::read(Entries::new(text, &claims.ignored_fields)?, claims)?
    };
    claims.apply(&mut history).map_err(Problem::nowhere)?;
    Ok(history)
}

fn is_saved(text: &str) -> bool {
    #[derive(Deserialize)]
    struct Probe {
        operations: Option<IgnoredAny>,
    }
    let is_object = Syntax::of(text) == Syntax::Json && text.trim_start().starts_with('{');
    let first = || serde_json::Deserializer::from_str(text).into_iter::<Probe>().next();
    is_object && matches!(first(), Some(Ok(Probe { operations: Some(_) })))
}

/// What the checkers rely on, and a file that was edited may lack.
fn validate(history: &History) -> Result<(), &'static str> {
    let operations = &history.operations;
    if !operations.is_sorted_by_key(|operation| operation.called) {
        return Err("the operations are not in the order of their calls");
    }
    if operations.iter().any(|operation| operation.returned < operation.called) {
        return Err("an operation returned before it was called");
    }
    if operations.iter().any(|operation| operation.steps.len() > MAX_STEPS) {
        return Err("a transaction has too many steps");
    }
    let is_in_range = |difference: &Difference| {
        let Difference {
            missing,
            missing_initial,
            unacknowledged,
            unacknowledged_deletes,
            duplicated,
            duplicated_initial,
            invented: _,
            invented_examples: _,
        } = difference;
        [missing, unacknowledged, unacknowledged_deletes, duplicated]
            .iter()
            .all(|indexes| indexes.are_valid(operations.len()))
            && [missing_initial, duplicated_initial].iter().all(|indexes| indexes.are_valid(history.initial.len()))
    };
    if !history.reads.iter().all(|read| is_in_range(&read.difference)) {
        return Err("a read refers to an operation that does not exist");
    }
    Ok(())
}

/// The age of a value that was written twice is unknown, so a session guarantee would pass unchecked.
fn repeats_values(history: &History) -> bool {
    let mut written = HashSet::new();
    !history.writes().all(|(_, write)| written.insert((&write.key, &write.value)))
}

impl Claims {
    fn apply(&self, history: &mut History) -> Result<(), Problem> {
        let model = history.model;
        for (flag, is_given, applies) in [
            ("--model", self.model.is_some(), self.model == Some(model)),
            ("--isolation", self.isolation.is_some(), model == Model::ListAppend),
            ("--delivery", self.delivery.is_some(), model == Model::Queue),
            ("--order", self.order.is_some(), model == Model::Queue),
            ("--consistency", self.consistency.is_some(), matches!(model, Model::Set | Model::Register)),
            ("--max-staleness", self.max_staleness.is_some(), model == Model::Set),
            ("--allow-dirty-reads", self.allow_dirty_reads.is_some(), model == Model::Set),
            ("--ignore-field", !self.ignored_fields.is_empty(), history.imported.is_some()),
            ("--initial", self.initial.is_some(), model == Model::Register && history.imported.is_some()),
        ] {
            if is_given && !applies {
                let origin = if history.imported.is_some() { "Jepsen" } else { "saved" };
                return Err(Problem::Inapplicable {
                    flag,
                    history: format!("a {origin} history of the {model} model"),
                });
            }
        }
        let of_sessions = matches!(
            self.isolation,
            Some(Isolation::StrongSessionSnapshotIsolation | Isolation::StrongSessionSerializable)
        );
        // A client's first connection is its session 1.
        let has_sessions =
            history.imported.is_some() || history.operations.iter().any(|operation| operation.session > 0);
        if (of_sessions || self.consistency.is_some()) && !has_sessions {
            return Err(Problem::NoSessions);
        }
        let has_swaps = || history.operations.iter().any(|operation| operation.expected.is_some());
        let lacks_times = history.imported.as_ref().is_some_and(|imported| !imported.has_times);
        let needs_times = self.max_staleness.is_some_and(|limit| limit > 0.0);
        for (is_refused, flag, subject) in [
            (self.consistency.is_some() && repeats_values(history), "--consistency", "a register whose values repeat"),
            (self.consistency.is_some() && has_swaps(), "--consistency", "a register with compare-and-set"),
            (needs_times && lacks_times, "--max-staleness", "a history without :time"),
        ] {
            if is_refused {
                return Err(Problem::Inapplicable { flag, history: subject.to_owned() });
            }
        }
        let rules = &mut history.rules;
        rules.isolation = self.isolation.unwrap_or(rules.isolation);
        rules.delivery = self.delivery.unwrap_or(rules.delivery);
        rules.order = self.order.unwrap_or(rules.order);
        rules.consistency = self.consistency.or(rules.consistency);
        rules.max_staleness = self.max_staleness.or(rules.max_staleness);
        rules.forbid_dirty_reads = self.allow_dirty_reads.map_or(rules.forbid_dirty_reads, |allow| !allow);
        if let Some(initial) = &self.initial {
            history.initial.insert(jepsen::canonical(initial)?);
        }
        Ok(())
    }
}
