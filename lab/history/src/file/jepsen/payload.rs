//! What the `:f` and `:value` of an entry mean in each model.

use std::collections::HashMap;

use super::{entries::Entry, value::Value};
use crate::{
    file::Problem,
    guarantee::Model,
    history::{
        Kind,
        transaction::{self, MAX_STEPS, Step},
    },
    imported::FIRST_SYMBOL,
};

const STEP: &str = "[:append KEY VALUE] or [:r KEY LIST]";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Function {
    ReadRegister,
    Write,
    CompareAndSet,
    Add,
    Remove,
    ReadSet,
    Enqueue,
    Dequeue,
    Drain,
    Transaction,
}

/// An entry in the terms of an operation.
#[derive(Default)]
pub(super) struct Payload {
    pub key: String,
    pub expected: Option<String>,
    pub value: String,
    pub steps: Vec<Step>,
    /// The result of a set's read, or of a drain.
    pub elements: Vec<String>,
}

impl Function {
    pub fn kind(self, payload: &Payload) -> Kind {
        match self {
            Self::Write | Self::CompareAndSet | Self::Add | Self::Enqueue => Kind::Write,
            Self::Remove => Kind::Delete,
            Self::ReadRegister | Self::ReadSet | Self::Dequeue | Self::Drain => Kind::Read,
            Self::Transaction => transaction::kind(&payload.steps),
        }
    }
}

#[derive(Default)]
pub(super) struct Decoder {
    pub model: Model,
    /// Each value is `[KEY VALUE]`, as `jepsen.independent` writes it.
    pub has_keys: bool,
    symbols: HashMap<String, u64>,
}

impl Decoder {
    pub fn new(model: Model) -> Self {
        Self { model, has_keys: false, symbols: HashMap::new() }
    }

    /// `None` if the entry could be of several models.
    pub fn detect(entry: &Entry<'_>) -> Option<Self> {
        let first_step = entry.value.elements().and_then(|steps| steps.first()?.elements()?.first()?.name());
        // Beside a :key field, a pair is one value unless it repeats that key.
        let second = entry
            .value
            .pair()
            .filter(|(first, _)| entry.key == Value::Nil || **first == entry.key)
            .map(|(_, second)| second);
        let (model, has_keys) = match (entry.function.name(), first_step) {
            (Some("txn"), _) | (_, Some("append" | "r" | "w")) => (Model::ListAppend, false),
            (Some("write"), _) => (Model::Register, second.is_some()),
            (Some("cas"), _) => (Model::Register, second.and_then(Value::pair).is_some()),
            (Some("add" | "remove"), _) => (Model::Set, false),
            (Some("enqueue" | "dequeue" | "drain"), _) => (Model::Queue, false),
            _ => return None,
        };
        Some(Self { has_keys, ..Self::new(model) })
    }

    pub fn function(&self, entry: &Entry<'_>) -> Result<Function, Problem> {
        let expected = match (self.model, entry.function.name()) {
            (Model::ListAppend, _) => return Ok(Function::Transaction),
            (Model::Register, Some("read")) => return Ok(Function::ReadRegister),
            (Model::Register, Some("write")) => return Ok(Function::Write),
            (Model::Register, Some("cas")) => return Ok(Function::CompareAndSet),
            (Model::Set, Some("add")) => return Ok(Function::Add),
            (Model::Set, Some("remove")) => return Ok(Function::Remove),
            (Model::Set, Some("read" | "final-read")) => return Ok(Function::ReadSet),
            (Model::Queue, Some("enqueue")) => return Ok(Function::Enqueue),
            (Model::Queue, Some("dequeue")) => return Ok(Function::Dequeue),
            (Model::Queue, Some("drain")) => return Ok(Function::Drain),
            (Model::Register, _) => "a register's :f, which is :read, :write or :cas",
            (Model::Set, _) => "a set's :f, which is :add, :remove or :read",
            (Model::Queue, _) => "a queue's :f, which is :enqueue, :dequeue or :drain",
        };
        Err(entry.function.unexpected(expected))
    }

    pub fn payload(&mut self, function: Function, entry: &Entry<'_>) -> Result<Payload, Problem> {
        let (mut payload, mut value) = (Payload::default(), &entry.value);
        if self.model == Model::Register {
            payload.key = entry.key.canonical();
        }
        if self.has_keys {
            let (key, rest) = value.pair().ok_or_else(|| value.unexpected("[KEY VALUE], as in the first write"))?;
            if entry.key != Value::Nil && entry.key != *key {
                return Err(value.unexpected("a pair that repeats the :key, as in the first write"));
            }
            (payload.key, value) = (key.canonical(), rest);
        }
        match function {
            Function::Add | Function::Remove | Function::Enqueue if *value == Value::Nil => {
                return Err(value.unexpected("a :value"));
            }
            Function::CompareAndSet => {
                let (old, new) = value.pair().ok_or_else(|| value.unexpected("[OLD NEW]"))?;
                (payload.expected, payload.value) = (Some(old.canonical()), new.canonical());
            }
            Function::ReadSet
                if value.pair().is_some_and(|(key, set)| key.elements().is_none() && set.elements().is_some()) =>
            {
                return Err(Problem::SeveralSets);
            }
            Function::ReadSet | Function::Drain => {
                payload.elements = collection(value, "a collection")?.iter().map(Value::canonical).collect();
            }
            Function::Transaction => {
                let steps = value.elements().ok_or_else(|| value.unexpected("a list of steps"))?;
                if steps.len() > MAX_STEPS {
                    return Err(Problem::Limit { what: "steps in a transaction", limit: MAX_STEPS });
                }
                payload.steps = steps.iter().map(|step| self.step(step)).collect::<Result<_, _>>()?;
            }
            _ => payload.value = value.canonical(),
        }
        Ok(payload)
    }

    fn step(&mut self, step: &Value<'_>) -> Result<Step, Problem> {
        let (verb, key, argument) = match step.elements() {
            Some([verb, key, argument]) => (verb, key, argument),
            Some([verb, key]) if verb.name() == Some("r") => (verb, key, &Value::Nil),
            _ => return Err(step.unexpected(STEP)),
        };
        let key = self.atom(key);
        match verb.name() {
            Some("append") => Ok(Step::Append { key, value: self.atom(argument) }),
            Some("r") => {
                let values = collection(argument, "the list that was read")?.iter().map(|value| self.atom(value));
                Ok(Step::Read { key, values: Some(values.collect()) })
            }
            _ => Err(step.unexpected(STEP)),
        }
    }

    fn atom(&mut self, value: &Value<'_>) -> u64 {
        if let Value::Integer(number @ 0..) = value {
            return number.unsigned_abs();
        }
        let next = FIRST_SYMBOL + self.symbols.len() as u64;
        *self.symbols.entry(value.to_string()).or_insert(next)
    }

    /// In the order of their numbers.
    pub(crate) fn into_symbols(self) -> Vec<String> {
        let mut symbols: Vec<(String, u64)> = self.symbols.into_iter().collect();
        symbols.sort_by_key(|(_, number)| *number);
        symbols.into_iter().map(|(symbol, _)| symbol).collect()
    }
}

/// `nil` is an empty one.
fn collection<'v, 'a>(value: &'v Value<'a>, expected: &'static str) -> Result<&'v [Value<'a>], Problem> {
    if *value == Value::Nil { Ok(&[]) } else { value.elements().ok_or_else(|| value.unexpected(expected)) }
}
