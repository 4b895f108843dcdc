//! Refuses a history that may mean something other than what the importer would read.
//!
//! Jepsen leaves the meaning of fields and values to each test. A guess would give false passes and false failures.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    entries::Entry,
    payload::{Decoder, Function},
    value::{Value, shorten},
};
use crate::{
    file::{Located, Problem},
    history::Completion,
};

/// Fields that say who ran an operation or how, but not what it did.
const ANNOTATIONS: [&str; 20] = [
    "at",
    "client",
    "comment",
    "debug",
    "duration",
    "final",
    "final?",
    "host",
    "latency",
    "op-id",
    "op-index",
    "pair-index",
    "request-id",
    "server",
    "thread",
    "timestamp",
    "trace",
    "trace-id",
    "wall-time",
    "worker",
];
/// Threads read the clock before they take their turn to record, so `:time` can go back a little.
const CLOCK_SLACK_SHARE: u64 = 4;

/// What could be misread.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Ambiguity {
    #[error(
        "the field :{0} could change the verdict; rename it to :key if it names a register, or skip it with --ignore-field"
    )]
    Field(String),
    #[error("some operations have a :key and others do not")]
    MissingKey,
    #[error("only registers can have different values of :key; judge each key's operations separately")]
    SeveralKeys,
    #[error("the read names no key, so its pair could be [KEY VALUE] or one value; give every operation a :key field")]
    ReadWithoutKey,
    #[error("{0} contains nil, like a version that the store fills in; remove the versions from the values")]
    Placeholder(String),
    #[error(
        "{0} was read, but no written value has that form; remove versions and wrappers, and write nil for no value"
    )]
    Form(String),
    #[error(
        "the entries are not in the order of :time; sort them, or pass --ignore-field time if the clocks are wrong"
    )]
    Order,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Form {
    /// A number or a string.
    Scalar,
    Keyword,
    Symbol,
    List,
    Set,
    Map,
}

impl Form {
    fn of(value: &Value<'_>) -> Option<Self> {
        Some(match value {
            Value::Nil => return None,
            Value::Token(token) if token.parse::<f64>().is_err() => Self::Symbol,
            Value::Integer(_) | Value::Text(_) | Value::Token(_) => Self::Scalar,
            Value::Keyword(_) => Self::Keyword,
            Value::List(_) => Self::List,
            Value::Set(_) => Self::Set,
            Value::Map(_) => Self::Map,
        })
    }
}

#[derive(Default)]
pub(super) struct Audit<'a> {
    /// The other fields of the first operation. One that never changes cannot tell operations apart.
    constants: Option<BTreeMap<String, Value<'a>>>,
    first_key: Option<Value<'a>>,
    written: BTreeSet<Form>,
    /// The first value of each form, and its entry's offset.
    read: BTreeMap<Form, (String, usize)>,
    earliest: Option<u64>,
    latest: u64,
    /// How far `:time` went back at most, and where.
    step_back: (u64, usize),
}

impl<'a> Audit<'a> {
    pub(crate) fn allow_initial(&mut self, value: &Value<'_>) {
        self.written.extend(Form::of(value));
    }

    /// `begins` says whether the entry is the first of its operation.
    pub fn add(&mut self, entry: &Entry<'a>, begins: bool, decoder: &Decoder) -> Result<(), Problem> {
        let function = decoder.function(entry)?;
        if let Some(time) = entry.nanoseconds {
            self.earliest = Some(self.earliest.map_or(time, |earliest| earliest.min(time)));
            self.latest = self.latest.max(time);
            self.step_back = self.step_back.max((self.latest - time, entry.offset));
        }
        if begins || entry.result == Some(Completion::Ok) {
            self.fields(entry, begins)?;
            self.key(entry, begins, function)?;
            self.values(entry, begins, function, decoder)?;
        }
        Ok(())
    }

    pub fn finish(self) -> Result<(), Located> {
        let (step, offset) = self.step_back;
        if step > (self.latest - self.earliest.unwrap_or(0)) / CLOCK_SLACK_SHARE {
            return Err(Problem::from(Ambiguity::Order).at(offset));
        }
        match self.read.into_iter().find(|(form, _)| !self.written.is_empty() && !self.written.contains(form)) {
            Some((_, (value, offset))) => Err(Problem::from(Ambiguity::Form(value)).at(offset)),
            None => Ok(()),
        }
    }

    fn fields(&mut self, entry: &Entry<'a>, begins: bool) -> Result<(), Ambiguity> {
        let mut unknown =
            entry.other.iter().filter(|(name, _)| !ANNOTATIONS.contains(&name.replace('_', "-").as_str()));
        let constants = self
            .constants
            .get_or_insert_with(|| unknown.clone().map(|(name, value)| (name.clone(), value.clone())).collect());
        let changed = unknown.find(|(name, value)| constants.get(*name) != Some(value)).map(|(name, _)| name);
        let missing = constants.keys().find(|name| begins && !entry.other.contains_key(*name));
        changed.or(missing).map_or(Ok(()), |name| Err(Ambiguity::Field(shorten(&name.escape_debug().to_string()))))
    }

    fn key(&mut self, entry: &Entry<'a>, begins: bool, function: Function) -> Result<(), Ambiguity> {
        let first = self.first_key.get_or_insert_with(|| entry.key.clone());
        let is_register = matches!(function, Function::ReadRegister | Function::Write | Function::CompareAndSet);
        match (&*first, &entry.key) {
            (first, key) if first == key => Ok(()),
            (_, Value::Nil) if !begins => Ok(()),
            (Value::Nil, _) | (_, Value::Nil) => Err(Ambiguity::MissingKey),
            _ if is_register => Ok(()),
            _ => Err(Ambiguity::SeveralKeys),
        }
    }

    fn values(
        &mut self,
        entry: &Entry<'_>,
        begins: bool,
        function: Function,
        decoder: &Decoder,
    ) -> Result<(), Ambiguity> {
        let placeholder = || Ambiguity::Placeholder(shorten(&entry.value.to_string()));
        let is_ok = entry.result == Some(Completion::Ok);
        let is_unnamed_read = function == Function::ReadRegister && entry.result.is_none() && entry.key == Value::Nil;
        let value = match entry.value.pair() {
            Some((Value::Nil, _)) if decoder.has_keys => return Err(placeholder()),
            Some((_, value)) if decoder.has_keys => value,
            None if decoder.has_keys && is_unnamed_read => return Err(Ambiguity::ReadWithoutKey),
            Some((_, Value::Nil)) if matches!(function, Function::Dequeue | Function::Drain) && !is_ok => {
                return Err(Ambiguity::SeveralKeys);
            }
            _ => &entry.value,
        };
        let (one, elements) = (std::slice::from_ref(value), value.elements().unwrap_or_default());
        let (written, read): (&[Value<'_>], &[Value<'_>]) = match function {
            Function::Write | Function::Add | Function::Enqueue if begins => (one, &[]),
            Function::CompareAndSet if begins => (elements, &[]),
            Function::ReadRegister | Function::Dequeue if is_ok => (&[], one),
            Function::ReadSet | Function::Drain if is_ok => (&[], elements),
            _ => return Ok(()),
        };
        if written.iter().any(contains_nil) {
            return Err(placeholder());
        }
        self.written.extend(written.iter().filter_map(Form::of));
        for value in read {
            if let Some(form) = Form::of(value) {
                self.read.entry(form).or_insert_with(|| (shorten(&value.to_string()), entry.offset));
            }
        }
        Ok(())
    }
}

fn contains_nil(value: &Value<'_>) -> bool {
    match value {
        Value::List(elements) => elements.contains(&Value::Nil),
        Value::Map(pairs) => pairs.iter().any(|(_, value)| *value == Value::Nil),
        _ => false,
    }
}
