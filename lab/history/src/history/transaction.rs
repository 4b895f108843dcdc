//! The transactions of the list-append model: their steps, and a generator of conflicting ones.

use std::ops::Range;

use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde::{Deserialize, Serialize, Serializer};

use super::Kind;

/// Few, so that concurrent transactions conflict.
const ACTIVE_KEYS: usize = 4;
/// A key is then replaced, which keeps the reads short.
const APPENDS_PER_KEY: usize = 32;
const MAX_GENERATED_STEPS: usize = 4;
/// In a file. The checker compares each step of a transaction with the others.
pub(crate) const MAX_STEPS: usize = 1000;
const KEYS_PER_FINAL_READ: usize = 64;

/// In JSON, `["append", KEY, VALUE]` or `["r", KEY, VALUES]`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "(Verb, u64, Argument)")]
pub enum Step {
    Append {
        key: u64,
        value: u64,
    },
    /// `values` is `None` unless the transaction was acknowledged.
    Read {
        key: u64,
        values: Option<Vec<u64>>,
    },
}

#[derive(Serialize, Deserialize)]
enum Verb {
    #[serde(rename = "append")]
    Append,
    #[serde(rename = "r")]
    Read,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "a step must end with an integer, a list of integers or null")]
enum Argument {
    Value(u64),
    List(Option<Vec<u64>>),
}

impl TryFrom<(Verb, u64, Argument)> for Step {
    type Error = &'static str;

    fn try_from((verb, key, argument): (Verb, u64, Argument)) -> Result<Self, Self::Error> {
        match (verb, argument) {
            (Verb::Append, Argument::Value(value)) => Ok(Self::Append { key, value }),
            (Verb::Read, Argument::List(values)) => Ok(Self::Read { key, values }),
            _ => Err("an append has one value, and a read has a list"),
        }
    }
}

impl Serialize for Step {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Append { key, value } => (Verb::Append, key, value).serialize(serializer),
            Self::Read { key, values } => (Verb::Read, key, values).serialize(serializer),
        }
    }
}

/// The keys and values that the steps append.
pub fn appends(steps: &[Step]) -> impl Iterator<Item = (u64, u64)> {
    steps.iter().filter_map(|step| match step {
        Step::Append { key, value } => Some((*key, *value)),
        Step::Read { .. } => None,
    })
}

/// The keys and lists of the reads that have a result.
pub fn reads(steps: &[Step]) -> impl Iterator<Item = (u64, &[u64])> {
    steps.iter().filter_map(|step| match step {
        Step::Read { key, values } => Some((*key, values.as_deref()?)),
        Step::Append { .. } => None,
    })
}

pub fn kind(steps: &[Step]) -> Kind {
    if appends(steps).next().is_some() { Kind::Write } else { Kind::Read }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the reply must repeat the steps of the transaction in their order, with the result of each read")]
pub struct Mismatch;

/// Fills in the results of the reads. A key that does not exist is an empty list.
pub fn complete(sent: &mut [Step], returned: Vec<Step>) -> Result<(), Mismatch> {
    let corresponds = |pair: (&Step, &Step)| match pair {
        (Step::Read { key, .. }, Step::Read { key: other, .. }) => key == other,
        (step, other) => step == other,
    };
    if sent.len() != returned.len() || !sent.iter().zip(&returned).all(corresponds) {
        return Err(Mismatch);
    }
    for (step, result) in sent.iter_mut().zip(returned) {
        if let Step::Read { key, values } = result {
            *step = Step::Read { key, values: Some(values.unwrap_or_default()) };
        }
    }
    Ok(())
}

struct ActiveKey {
    key: u64,
    appends: usize,
}

/// Every value is appended once, so a read names the transactions that it depends on.
pub struct Generator {
    rng: StdRng,
    active: Vec<ActiveKey>,
    keys: Range<u64>,
    next_value: u64,
}

impl Generator {
    /// Keys and values count up from `first`, which is also the seed.
    pub fn new(first: u64) -> Self {
        let keys = first..first + ACTIVE_KEYS as u64;
        let active = keys.clone().map(|key| ActiveKey { key, appends: 0 }).collect();
        Self { rng: StdRng::seed_from_u64(first), active, keys, next_value: first }
    }

    #[expect(clippy::should_implement_trait, reason = "it never ends")]
    pub fn next(&mut self) -> Vec<Step> {
        let length = self.rng.random_range(1..=MAX_GENERATED_STEPS);
        (0..length).map(|_| self.step()).collect()
    }

    /// A transaction that conflicts with no other write.
    pub fn append(&mut self) -> Vec<Step> {
        let key = self.new_key();
        vec![self.append_to(key)]
    }

    /// A read-only transaction on the keys that the others append to.
    pub fn read_active(&self) -> Vec<Step> {
        self.active.iter().map(|active| Step::Read { key: active.key, values: None }).collect()
    }

    /// Read-only transactions that together read every key.
    pub fn read_all(&self) -> Vec<Vec<Step>> {
        let steps: Vec<Step> = self.keys.clone().map(|key| Step::Read { key, values: None }).collect();
        steps.chunks(KEYS_PER_FINAL_READ).map(<[Step]>::to_vec).collect()
    }

    fn step(&mut self) -> Step {
        let slot = self.rng.random_range(0..ACTIVE_KEYS);
        if self.rng.random_bool(0.5) {
            return Step::Read { key: self.active[slot].key, values: None };
        }
        if self.active[slot].appends == APPENDS_PER_KEY {
            self.active[slot] = ActiveKey { key: self.new_key(), appends: 0 };
        }
        self.active[slot].appends += 1;
        self.append_to(self.active[slot].key)
    }

    fn new_key(&mut self) -> u64 {
        self.keys.end += 1;
        self.keys.end - 1
    }

    fn append_to(&mut self, key: u64) -> Step {
        self.next_value += 1;
        Step::Append { key, value: self.next_value - 1 }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_reply_must_repeat_the_transaction() {
        let parse = serde_json::from_str::<Vec<Step>>;
        let mut sent = parse(r#"[["append",1,7],["r",1,null],["r",2,null]]"#).unwrap();
        for wrong in [
            r#"[["append",1,7],["r",1,[7]]]"#,
            r#"[["append",1,8],["r",1,[7]],["r",2,[]]]"#,
            r#"[["append",1,7],["r",2,[]],["r",1,[7]]]"#,
        ] {
            assert_eq!(complete(&mut sent, parse(wrong).unwrap()), Err(Mismatch));
        }
        complete(&mut sent, parse(r#"[["append",1,7],["r",1,[7]],["r",2,null]]"#).unwrap()).unwrap();
        assert_eq!(serde_json::to_string(&sent).unwrap(), r#"[["append",1,7],["r",1,[7]],["r",2,[]]]"#);
        assert!(parse(r#"[["r",1,7]]"#).is_err() && parse(r#"[["r",1,["7"]]]"#).is_err());
    }
}
