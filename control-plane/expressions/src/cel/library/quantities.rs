//! Resource quantities and semantic versions.

use std::cmp::Ordering;

use semver::{BuildMetadata, Version};
use trellis_model::quantity::Quantity;

use super::{Arguments, Opaque, Row, mismatch};
use crate::cel::cost::{Cost, UNIT};
use crate::cel::value::Value;
use crate::cel::{Error, Result};

pub(super) const ROWS: &[Row] = &[
    ("quantity(string) Quantity", Cost::Scan(0), |c| match Quantity::parse(c.slow_str(0)?) {
        Ok(quantity) => c.new_opaque(Opaque::Quantity(quantity)),
        Err(error) => Err(Error::failed(error.to_string())),
    }),
    ("isQuantity(string) bool", Cost::Scan(0), |c| Ok(Value::Bool(Quantity::parse(c.slow_str(0)?).is_ok()))),
    ("sign(Quantity) int; Quantity.sign() int", UNIT, |c| Ok(Value::Int(quantity(c, 0)?.nano().signum() as i64))),
    ("Quantity.asApproximateFloat() double", UNIT, |c| Ok(Value::Double(quantity(c, 0)?.nano() as f64 / 1e9))),
    ("Quantity.isInteger() bool", UNIT, |c| Ok(Value::Bool(as_integer(quantity(c, 0)?).is_some()))),
    ("Quantity.asInteger() int", UNIT, |c| {
        as_integer(quantity(c, 0)?).map(Value::Int).ok_or_else(|| Error::failed("cannot convert value to integer"))
    }),
    ("Quantity.add(Quantity) Quantity; Quantity.add(int) Quantity", UNIT, |c| {
        c.new_opaque(Opaque::Quantity(quantity(c, 0)? + quantity(c, 1)?))
    }),
    // Unlike `minus`, `+` caps its result.
    ("Quantity.sub(Quantity) Quantity; Quantity.sub(int) Quantity", UNIT, |c| {
        c.new_opaque(Opaque::Quantity(quantity(c, 0)? + Quantity::default().minus(quantity(c, 1)?)))
    }),
    ("Quantity.compareTo(Quantity) int; Semver.compareTo(Semver) int", UNIT, |c| Ok(Value::Int(order(c)? as i64))),
    ("Quantity.isLessThan(Quantity) bool; Semver.isLessThan(Semver) bool", UNIT, |c| {
        Ok(Value::Bool(order(c)?.is_lt()))
    }),
    ("Quantity.isGreaterThan(Quantity) bool; Semver.isGreaterThan(Semver) bool", UNIT, |c| {
        Ok(Value::Bool(order(c)?.is_gt()))
    }),
    ("semver(string) Semver; semver(string, bool) Semver", Cost::Scan(0), |c| match parse_version(c)? {
        Ok(version) => c.new_opaque(Opaque::Semver(Version { build: BuildMetadata::EMPTY, ..version })),
        Err(error) => Err(Error::failed(format!("invalid semantic version: {error}"))),
    }),
    ("isSemver(string) bool; isSemver(string, bool) bool", Cost::Scan(0), |c| {
        Ok(Value::Bool(parse_version(c)?.is_ok()))
    }),
    ("Semver.major() int", UNIT, |c| version_part(c, |version| version.major)),
    ("Semver.minor() int", UNIT, |c| version_part(c, |version| version.minor)),
    ("Semver.patch() int", UNIT, |c| version_part(c, |version| version.patch)),
];

/// An argument that is a quantity or an int.
fn quantity(c: &Arguments<'_, '_>, index: usize) -> Result<Quantity> {
    match c.opaque(index) {
        Ok(Opaque::Quantity(quantity)) => Ok(*quantity),
        _ => c.int(index).map(Quantity::from_units),
    }
}

/// Larger quantities are capped at `i64::MAX`, so that value is not exact.
fn as_integer(quantity: Quantity) -> Option<i64> {
    Some(quantity.value()).filter(|value| quantity.is_whole() && value.unsigned_abs() < i64::MAX.unsigned_abs())
}

fn order(c: &Arguments<'_, '_>) -> Result<Ordering> {
    match (c.opaque(0)?, c.opaque(1)?) {
        (Opaque::Quantity(a), Opaque::Quantity(b)) => Ok(a.cmp(b)),
        (Opaque::Semver(a), Opaque::Semver(b)) => Ok(a.cmp(b)),
        _ => Err(mismatch()),
    }
}

fn version_part<'a>(c: &Arguments<'_, 'a>, part: fn(&Version) -> u64) -> Result<Value<'a>> {
    let Opaque::Semver(version) = c.opaque(0)? else { return Err(mismatch()) };
    part(version).try_into().map(Value::Int).map_err(|_| Error::failed("integer overflow"))
}

/// With a second argument that is true, it also takes a `v`, leading zeros and missing parts, as in `v01.2`.
fn parse_version(c: &Arguments<'_, '_>) -> Result<std::result::Result<Version, semver::Error>> {
    let text = c.slow_str(0)?;
    if !matches!(c.values.get(1), Some(Value::Bool(true))) {
        return Ok(Version::parse(text));
    }
    let mut parts = text.strip_prefix('v').unwrap_or(text).splitn(3, '.');
    let mut next_part = || {
        let mut part = parts.next().unwrap_or("0");
        while let Some(rest) = part.strip_prefix('0').filter(|rest| rest.starts_with(|c: char| c.is_ascii_digit())) {
            part = rest;
        }
        part
    };
    Ok(Version::parse(&[next_part(), next_part(), next_part()].join(".")))
}
