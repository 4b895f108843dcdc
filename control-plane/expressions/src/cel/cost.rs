//! The cost of functions in Kubernetes' units, from the sizes of their arguments.

use super::eval::LIST_COST;
use super::value::Value;

/// How the cost of a call and the size of its result depend on the arguments. A method's receiver is the first.
#[derive(Debug, Clone, Copy)]
pub(super) enum Cost {
    Fixed(u64),
    /// Returns its argument.
    Identity,
    /// Reads the text with this index.
    Scan(usize),
    /// Reads a text and returns one that is at most this many times as long.
    Rewrite(u64),
    /// Writes a scalar as text. Kubernetes knows no limit for that, and so refuses to append it to a message.
    Print,
    Compare,
    Concatenate,
    Append,
    Membership,
    Substring,
    Match,
    Replace,
    Split,
    Join,
    /// Checks the second argument against a named format.
    Validate,
    /// Reads each item of a list.
    Traverse,
    /// Compares each item of one list with each of another, this many times.
    Pairs(u64),
    Copy,
    Slice,
    Range,
    Sort,
}

pub(super) const UNIT: Cost = Cost::Fixed(1);

/// What is known about an argument.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Operand {
    pub size: u64,
    pub min_size: u64,
    /// The size of each item in a list of strings or bytes.
    pub item_size: u64,
    /// Its value, if that is a known count.
    pub number: Option<u64>,
}

pub(super) fn count(value: &Value<'_>) -> Option<u64> {
    if let Value::Int(n) = value { u64::try_from(*n).ok() } else { None }
}

fn scan(bytes: u64) -> u64 {
    bytes.div_ceil(10)
}

/// The largest cost of a call, and the largest size of its result.
pub(super) fn estimate(cost: Cost, operands: &[Operand]) -> (u64, Option<u64>) {
    let operand = |index: usize| operands.get(index).copied().unwrap_or_default();
    let (first, second, third) = (operand(0), operand(1), operand(2));
    let both = first.size.saturating_add(second.size);
    let new_list = |items: u64| (items.saturating_add(LIST_COST + 1), Some(items));
    match cost {
        Cost::Fixed(units) => (units, None),
        Cost::Identity => (1, Some(first.size)),
        Cost::Scan(index) => (scan(operand(index).size), None),
        Cost::Rewrite(growth) => (scan(first.size), Some(first.size.saturating_mul(growth))),
        Cost::Print => (1, Some(64)),
        Cost::Compare => (scan(first.size.min(second.size)), None),
        Cost::Concatenate => (scan(both), Some(both)),
        Cost::Append => (1, Some(both)),
        Cost::Membership => (second.size, None),
        Cost::Substring => (scan(first.size).saturating_mul(scan(second.size)), None),
        Cost::Match => (scan(first.size.saturating_add(1)).saturating_mul(second.size.div_ceil(4)), Some(first.size)),
        Cost::Replace => {
            let size = match second.min_size {
                0 => first.size.saturating_add(1).saturating_mul(third.size).saturating_add(first.size),
                shortest if third.size <= shortest => first.size,
                shortest => first.size.div_ceil(shortest).saturating_mul(third.size),
            };
            (first.size.div_ceil(5), Some(size))
        }
        Cost::Split => (first.size.div_ceil(5), Some(third.number.unwrap_or(first.size))),
        Cost::Join => {
            let separators = first.size.saturating_sub(1).saturating_mul(second.size);
            let size = first.size.saturating_mul(first.item_size).saturating_add(separators);
            (scan(size), Some(size))
        }
        Cost::Validate => (scan(second.size).saturating_mul(32), None),
        Cost::Traverse => (first.size.saturating_mul(1 + scan(first.item_size)), None),
        Cost::Pairs(passes) => (first.size.saturating_mul(second.size).saturating_mul(passes).saturating_add(1), None),
        Cost::Copy => new_list(first.size),
        Cost::Slice => new_list(third.number.unwrap_or(first.size).saturating_sub(second.number.unwrap_or(0))),
        Cost::Range => new_list(first.number.unwrap_or(u64::MAX)),
        Cost::Sort => (new_list(first.size.saturating_mul(first.size).saturating_mul(2)).0, Some(first.size)),
    }
}

/// The cost of a call with these arguments. Where the estimate is far above the work, steps are the only limit.
pub(super) fn actual(cost: Cost, arguments: &[Value<'_>]) -> u64 {
    let operand = |index: usize| {
        let value = arguments.get(index);
        let size = value.map_or(0, |value| value.size() as u64);
        Operand { size, min_size: size, item_size: 0, number: value.map(|value| count(value).unwrap_or(0)) }
    };
    match cost {
        Cost::Fixed(units) => units,
        Cost::Membership | Cost::Validate => scan(operand(1).size),
        Cost::Sort | Cost::Slice => operand(0).size.min(operand(2).number.unwrap_or(u64::MAX)).div_ceil(10),
        _ => estimate(cost, &[operand(0), operand(1), operand(2)]).0,
    }
}
