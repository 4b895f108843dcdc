//! Equality and order of values.

use std::cmp::Ordering;

use super::value::{Key, List, Map, Text, Value};
use super::{Error, ListType, Result};
use crate::budget::Budget;

pub(super) fn equal<'a>(left: &Value<'a>, right: &Value<'a>, budget: &Budget) -> Result<bool> {
    budget.step(1)?;
    Ok(match (left, right) {
        (Value::Null, Value::Null) | (Value::Optional(None), Value::Optional(None)) => true,
        (Value::Optional(Some(a)), Value::Optional(Some(b))) => equal(a, b, budget)?,
        (Value::Type(a), Value::Type(b)) => a == b,
        (Value::Opaque(a), Value::Opaque(b)) => {
            budget.scan(a.text_bytes())?;
            a == b
        }
        (Value::List(a), Value::List(b)) => a.len() == b.len() && equal_items(a, b, budget)?,
        (Value::Map(a), Value::Map(b)) => a.len() == b.len() && equal_entries(a, b, budget)?,
        _ => partial_order(left, right, budget)? == Some(Ordering::Equal),
    })
}

/// The order of a set or map list does not matter.
fn equal_items<'a>(left: &List<'a>, right: &List<'a>, budget: &Budget) -> Result<bool> {
    let is_ordered = matches!(left.list_type(), ListType::Atomic);
    for (a, b) in left.iter(budget).zip(right.iter(budget)) {
        if !equal(&a, &b, budget)? && (is_ordered || !contains(right, &a, budget)?) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn equal_entries<'a>(left: &Map<'a>, right: &Map<'a>, budget: &Budget) -> Result<bool> {
    for (key, a) in left.iter(budget) {
        budget.scan(if let Key::String(name) = &key { name.len() } else { 0 })?;
        match right.get(&key, budget) {
            Some(b) if equal(&a, &b, budget)? => {}
            _ => return Ok(false),
        }
    }
    Ok(true)
}

/// The index of the first item that equals `wanted`.
pub(super) fn position<'a>(
    items: impl Iterator<Item = Value<'a>>,
    wanted: &Value<'a>,
    budget: &Budget,
) -> Result<Option<usize>> {
    for (index, item) in items.enumerate() {
        if equal(&item, wanted, budget)? {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

pub(super) fn contains<'a>(list: &List<'a>, wanted: &Value<'a>, budget: &Budget) -> Result<bool> {
    Ok(position(list.iter(budget), wanted, budget)?.is_some())
}

/// Whether two items of a set or map list take the same place in it.
pub(super) fn same_identity<'a>(
    list_type: &'a ListType,
    a: &Value<'a>,
    b: &Value<'a>,
    budget: &Budget,
) -> Result<bool> {
    let (ListType::Map(keys), Value::Map(a), Value::Map(b)) = (list_type, a, b) else { return equal(a, b, budget) };
    for key in keys {
        let field = |item: &Map<'a>| item.get(&Key::String(Text::Borrowed(key)), budget).unwrap_or(Value::Null);
        if !equal(&field(a), &field(b), budget)? {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(super) fn order(left: &Value<'_>, right: &Value<'_>, budget: &Budget) -> Result<Ordering> {
    partial_order(left, right, budget)?
        .ok_or_else(|| Error::failed(format!("cannot order {} and {}", left.type_name(), right.type_name())))
}

fn partial_order(left: &Value<'_>, right: &Value<'_>, budget: &Budget) -> Result<Option<Ordering>> {
    budget.scan(left.size().min(right.size()))?;
    Ok(compare_scalars(left, right))
}

pub(super) fn compare_scalars(left: &Value<'_>, right: &Value<'_>) -> Option<Ordering> {
    match (left, right) {
        (Value::String(a), Value::String(b)) => Some(str::cmp(a, b)),
        (Value::Bytes(a), Value::Bytes(b)) => Some(a.cmp(b)),
        (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(b)),
        (Value::Int(a), Value::Int(b)) | (Value::Duration(a), Value::Duration(b)) => Some(a.cmp(b)),
        (Value::Timestamp(a), Value::Timestamp(b)) => Some(a.cmp(b)),
        (Value::Uint(a), Value::Uint(b)) => Some(a.cmp(b)),
        (Value::Int(a), Value::Uint(b)) => Some(i128::from(*a).cmp(&i128::from(*b))),
        (Value::Uint(a), Value::Int(b)) => Some(i128::from(*a).cmp(&i128::from(*b))),
        _ => as_double(left)?.partial_cmp(&as_double(right)?),
    }
}

pub(super) fn as_double(value: &Value<'_>) -> Option<f64> {
    match value {
        Value::Int(n) => Some(*n as f64),
        Value::Uint(n) => Some(*n as f64),
        Value::Double(n) => Some(*n),
        _ => None,
    }
}
