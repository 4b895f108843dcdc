//! Times and durations as Go reads them. Times are nanoseconds since 1970: `jiff`'s timestamps end before the year 9999
//! does, and its parser takes more than RFC 3339.

use k8s_openapi::jiff::SignedDuration;
use k8s_openapi::jiff::civil::{self, Date, DateTime, Time};
use trellis_model::duration::{self, Syntax};

use super::decimal;

pub const SECOND: i64 = 1_000_000_000;
pub(crate) const MINUTE: i64 = 60 * SECOND;
pub const HOUR: i64 = 60 * MINUTE;
const EPOCH: DateTime = civil::datetime(1970, 1, 1, 0, 0, 0, 0);

fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()))
}

/// Numbers of exactly these widths, such as `2026-01-31`.
fn numbers<const N: usize>(text: &str, separator: char, widths: [usize; N]) -> Option<[i16; N]> {
    let (mut parts, mut numbers) = (text.split(separator), [0; N]);
    for (number, width) in numbers.iter_mut().zip(widths) {
        *number = decimal(parts.next().filter(|part| part.len() == width)?)?;
    }
    parts.next().is_none().then_some(numbers)
}

/// Midnight UTC of `YYYY-MM-DD`.
pub(crate) fn parse_date(text: &str) -> Option<i128> {
    let [year, month, day] = numbers(text, '-', [4, 2, 2])?;
    let date = Date::new(year, month as i8, day as i8).ok()?;
    Some(date.to_datetime(Time::midnight()).duration_since(EPOCH).as_nanos())
}

/// A time of RFC 3339.
pub(crate) fn parse_date_time(text: &str) -> Option<i128> {
    let (date, time) = text.split_once(['T', 't'])?;
    let (clock, mut zone) = time.split_at_checked(8)?;
    let [hour @ 0..24, minute @ 0..60, second @ 0..60] = numbers(clock, ':', [2, 2, 2])?.map(i64::from) else {
        return None;
    };
    let mut nanos = hour * HOUR + minute * MINUTE + second * SECOND;
    if let Some(after_point) = zone.strip_prefix(['.', ',']) {
        let fraction;
        (fraction, zone) = split_digits(after_point);
        nanos += fraction_of(SECOND, Some(fraction).filter(|digits| !digits.is_empty())?);
    }
    if !zone.eq_ignore_ascii_case("z") {
        nanos -= parse_offset(zone)?;
    }
    Some(parse_date(date)? + i128::from(nanos))
}

/// `+HH:MM` or `-HH:MM` in nanoseconds.
pub(crate) fn parse_offset(text: &str) -> Option<i64> {
    let [hours @ 0..=24, minutes @ 0..60] = numbers(text.strip_prefix(['+', '-'])?, ':', [2, 2])?.map(i64::from) else {
        return None;
    };
    let nanos = hours * HOUR + minutes * MINUTE;
    Some(if text.starts_with('-') { -nanos } else { nanos })
}

/// The date and time in UTC.
pub(crate) fn to_civil(nanos: i128) -> Option<DateTime> {
    let second = i128::from(SECOND);
    let seconds = i64::try_from(nanos.div_euclid(second)).ok()?;
    EPOCH.checked_add(SignedDuration::new(seconds, nanos.rem_euclid(second) as i32)).ok()
}

/// `0.DIGITS` of a unit, rounded down.
fn fraction_of(unit: i64, digits: &str) -> i64 {
    digits.bytes().rev().fold(0, |below, digit| (below + i64::from(digit - b'0') * unit) / 10)
}

/// A duration such as `-1h30.5m`, in nanoseconds.
pub(crate) fn parse_duration(text: &str) -> Option<i64> {
    duration::parse(text, Syntax::Go).ok()?.as_nanos().try_into().ok()
}

/// The format `duration`, which also takes days, weeks and words, as in `1 week 2d`. Other text is skipped.
pub(crate) fn parse_schema_duration(text: &str) -> Option<i64> {
    const UNITS: [(&[&str], &str, i64); 8] = [
        (&["ns"], "nano", 1),
        (&["us", "µs"], "micro", 1_000),
        (&["ms"], "milli", 1_000_000),
        (&["s"], "sec", SECOND),
        (&["m"], "min", MINUTE),
        (&["h", "hr"], "hour", HOUR),
        (&["d"], "day", 24 * HOUR),
        (&["w", "wk"], "week", 7 * 24 * HOUR),
    ];
    if let Some(nanos) = parse_duration(text) {
        return Some(nanos);
    }
    let (mut total, mut rest) = (None, text);
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let (count, after) = split_digits(&rest[start..]);
        let after = after.trim_ascii_start();
        rest = after.trim_start_matches(|c: char| c.is_ascii_alphabetic() || c == 'µ');
        let name = after[..after.len() - rest.len()].to_ascii_lowercase();
        let unit = UNITS.iter().find(|(short, word, _)| short.contains(&name.as_str()) || name.starts_with(word));
        if let Some((.., nanos)) = unit {
            total = Some(count.parse::<i64>().ok()?.saturating_mul(*nanos).saturating_add(total.unwrap_or(0)));
        }
    }
    total
}
