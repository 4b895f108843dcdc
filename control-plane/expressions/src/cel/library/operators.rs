//! Operators, `size` and optionals.

use std::cmp::Ordering;

use super::time::timestamp;
use super::{Arguments, Row, int, mismatch};
use crate::cel::compare::{contains, equal, order, same_identity};
use crate::cel::cost::{Cost, UNIT};
use crate::cel::value::{Key, Value};
use crate::cel::{Error, ListType, Result};

macro_rules! ordering {
    ($name:literal, $accepts:expr) => {
        ordering!($name, $accepts, for
            "int, int", "string, string", "double, double", "int, double", "double, int",
            "uint, uint", "int, uint", "uint, int", "uint, double", "double, uint",
            "bool, bool", "bytes, bytes", "duration, duration", "timestamp, timestamp"
        )
    };
    ($name:literal, $accepts:expr, for $($operands:literal),+) => {
        (concat!($($name, "(", $operands, ") bool; "),+), Cost::Compare, |c| compare(c, $accepts))
    };
}

pub(super) const ROWS: &[Row] = &[
    ("_==_(A, A) bool", Cost::Compare, |c| equal(c.get(0)?, c.get(1)?, c.budget).map(Value::Bool)),
    ("_!=_(A, A) bool", Cost::Compare, |c| Ok(Value::Bool(!equal(c.get(0)?, c.get(1)?, c.budget)?))),
    ordering!("_<_", Ordering::is_lt),
    ordering!("_<=_", Ordering::is_le),
    ordering!("_>_", Ordering::is_gt),
    ordering!("_>=_", Ordering::is_ge),
    ("@in(A, list<A>) bool", Cost::Membership, |c| contains(c.list(1)?, c.get(0)?, c.budget).map(Value::Bool)),
    ("@in(A, map<A,B>) bool", UNIT, has_key),
    ("!_(bool) bool", UNIT, |c| Ok(Value::Bool(matches!(c.get(0)?, Value::Bool(false))))),
    ("-_(int) int; -_(double) double; -_(duration) duration", UNIT, negate),
    (
        "_+_(int, int) int; _+_(uint, uint) uint; _+_(double, double) double; _+_(duration, duration) duration; \
         _+_(timestamp, duration) timestamp; _+_(duration, timestamp) timestamp",
        UNIT,
        |c| add(c.get(0)?, c.get(1)?),
    ),
    ("_+_(string, string) string", Cost::Concatenate, |c| c.new_string(&[c.str(0)?, c.str(1)?].concat())),
    ("_+_(bytes, bytes) bytes", Cost::Concatenate, |c| Value::bytes(&[c.bytes(0)?, c.bytes(1)?].concat(), c.budget)),
    ("_+_(list<A>, list<A>) list<A>", Cost::Append, append),
    (
        "_-_(int, int) int; _-_(uint, uint) uint; _-_(double, double) double; _-_(duration, duration) duration; \
         _-_(timestamp, duration) timestamp; _-_(timestamp, timestamp) duration",
        UNIT,
        |c| arithmetic(c.get(0)?, c.get(1)?, i128::checked_sub, |a, b| a - b),
    ),
    ("_*_(int, int) int; _*_(uint, uint) uint; _*_(double, double) double", UNIT, |c| {
        arithmetic(c.get(0)?, c.get(1)?, i128::checked_mul, |a, b| a * b)
    }),
    ("_/_(int, int) int; _/_(uint, uint) uint; _/_(double, double) double", UNIT, |c| {
        arithmetic(c.get(0)?, divisor(c)?, i128::checked_div, |a, b| a / b)
    }),
    ("_%_(int, int) int; _%_(uint, uint) uint", UNIT, |c| {
        arithmetic(c.get(0)?, divisor(c)?, i128::checked_rem, |a, b| a % b)
    }),
    ("size(string) int; string.size() int", UNIT, |c| Ok(int(c.str(0)?.chars().count()))),
    (
        "size(list<A>) int; list<A>.size() int; size(map<A,B>) int; map<A,B>.size() int; size(bytes) int; \
         bytes.size() int",
        UNIT,
        |c| Ok(int(c.get(0)?.size())),
    ),
    ("optional.none() optional<A>", UNIT, |_| Ok(Value::Optional(None))),
    ("optional.of(A) optional<A>", UNIT, |c| Value::some(c.get(0)?.clone(), c.budget)),
    ("optional.ofNonZeroValue(A) optional<A>", UNIT, |c| match c.get(0)? {
        value if is_zero(value) => Ok(Value::Optional(None)),
        value => Value::some(value.clone(), c.budget),
    }),
    ("optional<A>.hasValue() bool", UNIT, |c| Ok(Value::Bool(matches!(c.get(0)?, Value::Optional(Some(_)))))),
    ("optional<A>.value() A", UNIT, |c| match c.get(0)? {
        Value::Optional(Some(inner)) => Ok(Value::clone(inner)),
        _ => Err(Error::failed("optional.none() dereference")),
    }),
    // The evaluator calls these only for an empty receiver.
    ("optional<A>.or(optional<A>) optional<A>; optional<A>.orValue(A) A", UNIT, |c| c.get(1).cloned()),
    ("optional.unwrap(list<optional<A>>) list<A>; list<optional<A>>.unwrapOpt() list<A>", UNIT, present_values),
];

fn compare<'a>(c: &Arguments<'_, 'a>, accepts: fn(Ordering) -> bool) -> Result<Value<'a>> {
    Ok(Value::Bool(accepts(order(c.get(0)?, c.get(1)?, c.budget)?)))
}

fn has_key<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let Value::Map(map) = c.get(1)? else { return Err(mismatch()) };
    Ok(Value::Bool(map.get(&Key::of(c.get(0)?, c.budget)?, c.budget).is_some()))
}

fn overflow() -> Error {
    Error::failed("integer overflow")
}

fn negate<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    match c.get(0)? {
        Value::Int(n) => n.checked_neg().map(Value::Int).ok_or_else(overflow),
        Value::Duration(nanos) => nanos.checked_neg().map(Value::Duration).ok_or_else(overflow),
        Value::Double(n) => Ok(Value::Double(-n)),
        _ => Err(mismatch()),
    }
}

fn divisor<'c, 'a>(c: &Arguments<'c, 'a>) -> Result<&'c Value<'a>> {
    match c.get(1)? {
        Value::Int(0) | Value::Uint(0) => Err(Error::failed("division by zero")),
        divisor => Ok(divisor),
    }
}

pub(super) fn add<'a>(left: &Value<'a>, right: &Value<'a>) -> Result<Value<'a>> {
    arithmetic(left, right, i128::checked_add, |a, b| a + b)
}

fn arithmetic<'a>(
    left: &Value<'a>,
    right: &Value<'a>,
    integer: fn(i128, i128) -> Option<i128>,
    double: fn(f64, f64) -> f64,
) -> Result<Value<'a>> {
    fn narrow<T: TryFrom<i128>>(n: Option<i128>) -> Result<T> {
        n.and_then(|n| n.try_into().ok()).ok_or_else(overflow)
    }
    match (left, right) {
        (&Value::Int(a), &Value::Int(b)) => narrow(integer(a.into(), b.into())).map(Value::Int),
        (&Value::Uint(a), &Value::Uint(b)) => narrow(integer(a.into(), b.into())).map(Value::Uint),
        (&Value::Double(a), &Value::Double(b)) => Ok(Value::Double(double(a, b))),
        (&Value::Duration(a), &Value::Duration(b)) => narrow(integer(a.into(), b.into())).map(Value::Duration),
        (&Value::Timestamp(a), &Value::Timestamp(b)) => narrow(integer(a, b)).map(Value::Duration),
        (&Value::Timestamp(time), &Value::Duration(nanos)) | (&Value::Duration(nanos), &Value::Timestamp(time)) => {
            timestamp(narrow(integer(time, nanos.into()))?)
        }
        _ => Err(mismatch()),
    }
}

/// In a set or map list, an item of the right list replaces the one with the same identity.
fn append<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let (left, right, budget) = (c.list(0)?, c.list(1)?, c.budget);
    if matches!(left.list_type(), ListType::Atomic) {
        return Value::list(left.iter(budget).chain(right.iter(budget)).map(Ok), budget);
    }
    let mut items: Vec<Value<'a>> = left.iter(budget).collect();
    'added: for added in right.iter(budget) {
        for item in &mut items {
            if same_identity(left.list_type(), item, &added, budget)? {
                *item = added;
                continue 'added;
            }
        }
        items.push(added);
    }
    Value::list_like(left.shape(), items.into_iter().map(Ok), budget)
}

fn is_zero(value: &Value<'_>) -> bool {
    match value {
        Value::Null | Value::Bool(false) | Value::Int(0) | Value::Uint(0) | Value::Duration(0) => true,
        Value::Double(n) => *n == 0.0,
        Value::Timestamp(nanos) => crate::formats::time::parse_date("0001-01-01") == Some(*nanos),
        other => other.size() == 0,
    }
}

fn present_values<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let present = c.list(0)?.iter(c.budget).filter_map(|item| match item {
        Value::Optional(inner) => inner.as_deref().cloned().map(Ok),
        _ => Some(Err(mismatch())),
    });
    Value::list(present, c.budget)
}
