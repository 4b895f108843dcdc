//! Lists, and lists as sets.

use std::cmp::Ordering;

use super::operators::add;
use super::{Arguments, Row, int};
use crate::budget::Budget;
use crate::cel::compare::{compare_scalars, contains, order, position};
use crate::cel::cost::{Cost, UNIT};
use crate::cel::value::{List, Value};
use crate::cel::{Error, Result, Type};

pub(super) const ROWS: &[Row] = &[
    ("list<A>.isSorted() bool", Cost::Traverse, is_sorted),
    ("list<A>.sum() A", Cost::Traverse, sum),
    ("list<A>.min() A", Cost::Traverse, |c| extreme(c.list(0)?.iter(c.budget), Ordering::Less, c.budget)),
    ("list<A>.max() A", Cost::Traverse, |c| extreme(c.list(0)?.iter(c.budget), Ordering::Greater, c.budget)),
    ("list<A>.indexOf(A) int", Cost::Traverse, |c| {
        Ok(position(c.list(0)?.iter(c.budget), c.get(1)?, c.budget)?.map_or(Value::Int(-1), int))
    }),
    ("list<A>.lastIndexOf(A) int", Cost::Traverse, |c| {
        let list = c.list(0)?;
        let from_end = position(list.iter(c.budget).rev(), c.get(1)?, c.budget)?;
        Ok(from_end.map_or(Value::Int(-1), |from_end| int(list.len() - 1 - from_end)))
    }),
    ("list<A>.first() optional<A>", UNIT, |c| Ok(Value::optional(c.list(0)?.iter(c.budget).next()))),
    ("list<A>.last() optional<A>", UNIT, |c| Ok(Value::optional(c.list(0)?.iter(c.budget).next_back()))),
    ("list<A>.reverse() list<A>", Cost::Copy, |c| Value::list(c.list(0)?.iter(c.budget).rev().map(Ok), c.budget)),
    ("list<A>.slice(int, int) list<A>", Cost::Slice, slice),
    ("list<list<A>>.flatten() list<A>; list<dyn>.flatten(int) list<dyn>", Cost::Copy, flatten),
    ("list<A>.distinct() list<A>", Cost::Sort, distinct),
    ("list<A>.sort() list<A>", Cost::Sort, |c| {
        let list = c.list(0)?;
        c.budget.allocate(list.len() * 2 * size_of::<Value<'_>>())?;
        sort_by_keys(list.iter(c.budget).map(|item| (item.clone(), item)).collect(), c.budget)
    }),
    ("lists.range(int) list<int>", Cost::Range, |c| Value::list((0..c.int(0)?).map(|n| Ok(Value::Int(n))), c.budget)),
    ("sets.contains(list<A>, list<A>) bool", Cost::Pairs(1), |c| {
        Ok(Value::Bool(!has_item(c.list(1)?, c.list(0)?, Membership::Outside, c.budget)?))
    }),
    ("sets.equivalent(list<A>, list<A>) bool", Cost::Pairs(2), |c| {
        let has_extra = |a, b| has_item(c.list(a)?, c.list(b)?, Membership::Outside, c.budget);
        Ok(Value::Bool(!has_extra(0, 1)? && !has_extra(1, 0)?))
    }),
    ("sets.intersects(list<A>, list<A>) bool", Cost::Pairs(1), |c| {
        has_item(c.list(0)?, c.list(1)?, Membership::Inside, c.budget).map(Value::Bool)
    }),
];

#[derive(Clone, Copy, PartialEq)]
enum Membership {
    Inside,
    Outside,
}

/// Whether `list` has an item that is inside, or outside, `set`.
fn has_item<'a>(list: &List<'a>, set: &List<'a>, wanted: Membership, budget: &Budget) -> Result<bool> {
    for item in list.iter(budget) {
        if contains(set, &item, budget)? == (wanted == Membership::Inside) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_sorted<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let list = c.list(0)?;
    for (item, next) in list.iter(c.budget).zip(list.iter(c.budget).skip(1)) {
        if order(&item, &next, c.budget)?.is_gt() {
            return Ok(Value::Bool(false));
        }
    }
    Ok(Value::Bool(true))
}

fn sum<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let list = c.list(0)?;
    let mut items = list.iter(c.budget);
    let Some(first) = items.next() else {
        return Ok(match list.shape().and_then(|shape| shape.element.as_ref()).map(|item| &item.type_) {
            Some(Type::Double) => Value::Double(0.0),
            Some(Type::Duration) => Value::Duration(0),
            _ => Value::Int(0),
        });
    };
    items.try_fold(first, |total, item| add(&total, &item))
}

fn extreme<'a>(mut items: impl Iterator<Item = Value<'a>>, wanted: Ordering, budget: &Budget) -> Result<Value<'a>> {
    let first = items.next().ok_or_else(|| Error::failed("min or max called on empty list"))?;
    items.try_fold(first, |best, item| Ok(if order(&item, &best, budget)? == wanted { item } else { best }))
}

fn slice<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let (list, start, end) = (c.list(0)?, c.int(1)?, c.int(2)?);
    match (usize::try_from(start), usize::try_from(end)) {
        (Ok(start), Ok(end)) if start <= end && end <= list.len() => {
            Value::list((start..end).filter_map(|index| list.get(index, c.budget)).map(Ok), c.budget)
        }
        _ => Err(Error::failed(format!("cannot slice({start}, {end}) a list of length {}", list.len()))),
    }
}

fn flatten<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    fn append<'a>(list: &List<'a>, levels: u64, out: &mut Vec<Value<'a>>, budget: &Budget) -> Result<()> {
        for item in list.iter(budget) {
            budget.allocate(size_of::<Value<'_>>())?;
            match item {
                Value::List(inner) if levels > 0 => append(&inner, levels - 1, out, budget)?,
                item => out.push(item),
            }
        }
        Ok(())
    }
    let levels = u64::try_from(c.int(1).unwrap_or(1)).map_err(|_| Error::failed("level must be non-negative"))?;
    let mut items = Vec::new();
    append(c.list(0)?, levels, &mut items, c.budget)?;
    Value::list(items.into_iter().map(Ok), c.budget)
}

fn distinct<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let mut items = Vec::new();
    for item in c.list(0)?.iter(c.budget) {
        if position(items.iter().cloned(), &item, c.budget)?.is_none() {
            items.push(item);
        }
    }
    Value::list(items.into_iter().map(Ok), c.budget)
}

/// The list of the second values, sorted by the first.
pub(in crate::cel) fn sort_by_keys<'a>(mut pairs: Vec<(Value<'a>, Value<'a>)>, budget: &Budget) -> Result<Value<'a>> {
    let comparisons = pairs.len().max(1).ilog2() as usize + 1;
    for (key, _) in &pairs {
        // `sort_by` may panic unless the order is total.
        if key.type_name() != pairs[0].0.type_name() || compare_scalars(key, key).is_none() {
            return Err(Error::failed("the items must be comparable and of one type"));
        }
        budget.step(comparisons)?;
        budget.scan(key.size().saturating_mul(comparisons))?;
    }
    pairs.sort_by(|(a, _), (b, _)| compare_scalars(a, b).unwrap_or(Ordering::Equal));
    Value::list(pairs.into_iter().map(|(_, item)| Ok(item)), budget)
}
