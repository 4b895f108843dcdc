//! Timestamps and durations.

use std::ops::RangeInclusive;

use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::civil::DateTime;
use k8s_openapi::jiff::tz::TimeZone;

use super::convert::cannot_convert;
use super::{Arguments, Row, mismatch};
use crate::cel::cost::UNIT;
use crate::cel::value::Value;
use crate::cel::{Error, Result};
use crate::formats::time::{self, HOUR, MINUTE, SECOND};

/// The years 1 to 9999, in seconds since 1970.
const SECONDS: RangeInclusive<i128> = -62_135_596_800..=253_402_300_799;
/// The steps that looking up a time zone counts as. It may read a file.
const ZONE_STEPS: usize = 1_000;

macro_rules! part {
    ($name:literal, $of:expr) => {
        (concat!("timestamp.", $name, "() int; timestamp.", $name, "(string) int"), UNIT, |c| part(c, $of))
    };
}

pub(super) const ROWS: &[Row] = &[
    ("duration(string) duration", UNIT, |c| match time::parse_duration(c.slow_str(0)?) {
        Some(nanos) => Ok(Value::Duration(nanos)),
        None => Err(cannot_convert(c.get(0)?, "duration")),
    }),
    ("timestamp(string) timestamp", UNIT, |c| match time::parse_date_time(c.slow_str(0)?) {
        Some(nanos) => timestamp(nanos),
        None => Err(cannot_convert(c.get(0)?, "timestamp")),
    }),
    ("duration(int) duration", UNIT, |c| c.int(0).map(Value::Duration)),
    ("timestamp(int) timestamp", UNIT, |c| timestamp(i128::from(c.int(0)?) * i128::from(SECOND))),
    part!("getFullYear", |t| t.year()),
    part!("getMonth", |t| i16::from(t.month()) - 1),
    part!("getDayOfYear", |t| t.day_of_year() - 1),
    part!("getDayOfMonth", |t| i16::from(t.day()) - 1),
    part!("getDate", |t| t.day().into()),
    part!("getDayOfWeek", |t| t.weekday().to_sunday_zero_offset().into()),
    part!("getHours", |t| t.hour().into()),
    part!("getMinutes", |t| t.minute().into()),
    part!("getSeconds", |t| t.second().into()),
    part!("getMilliseconds", |t| t.millisecond()),
    ("duration.getHours() int", UNIT, |c| whole(c, HOUR)),
    ("duration.getMinutes() int", UNIT, |c| whole(c, MINUTE)),
    ("duration.getSeconds() int", UNIT, |c| whole(c, SECOND)),
    ("duration.getMilliseconds() int", UNIT, |c| whole(c, SECOND / 1000)),
];

fn out_of_range() -> Error {
    Error::failed("timestamp overflow")
}

pub(super) fn timestamp<'a>(nanos: i128) -> Result<Value<'a>> {
    if SECONDS.contains(&nanos.div_euclid(SECOND.into())) { Ok(Value::Timestamp(nanos)) } else { Err(out_of_range()) }
}

fn whole<'a>(c: &Arguments<'_, 'a>, unit: i64) -> Result<Value<'a>> {
    if let Value::Duration(nanos) = c.get(0)? { Ok(Value::Int(nanos / unit)) } else { Err(mismatch()) }
}

/// A part of a timestamp, in UTC or in the zone of the second argument.
fn part<'a>(c: &Arguments<'_, 'a>, of: fn(DateTime) -> i16) -> Result<Value<'a>> {
    let &Value::Timestamp(nanos) = c.get(0)? else { return Err(mismatch()) };
    let offset = if c.values.len() > 1 { offset(c, nanos)? } else { 0 };
    Ok(Value::Int(of(time::to_civil(nanos + i128::from(offset)).ok_or_else(out_of_range)?).into()))
}

fn offset(c: &Arguments<'_, '_>, nanos: i128) -> Result<i64> {
    let name = c.str(1)?;
    let unknown = || Error::failed(format!("unknown time zone {name:.100}"));
    if name.contains(':') {
        return time::parse_offset(name).or_else(|| time::parse_offset(&format!("+{name}"))).ok_or_else(unknown);
    }
    c.budget.step(ZONE_STEPS)?;
    let zone =
        if name.is_empty() || name == "UTC" { TimeZone::UTC } else { TimeZone::get(name).map_err(|_| unknown())? };
    let instant = Timestamp::from_second((nanos / i128::from(SECOND)) as i64).unwrap_or(Timestamp::MAX);
    Ok(i64::from(zone.to_offset(instant).seconds()) * SECOND)
}
