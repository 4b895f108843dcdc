//! CronJob schedules, in the dialect of Kubernetes: five fields, `@daily` and its relatives, and `@every DURATION`.
//!
//! A schedule matches the wall clock of its time zone. A time that daylight saving skips does not run, and one that it
//! repeats runs twice.

use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

const MAX_BYTES: usize = 1024;
/// The longest gap of any schedule that runs at all is that between two leap days, eight years.
const HORIZON_DAYS: i64 = 366 * 8;
const MONTHS: &[&str] = &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: &[&str] = &["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// Finds `spec.timeZone` in the system's time zone database, which is read on first use. The default is UTC.
pub fn time_zone(name: Option<&str>) -> Result<TimeZone, String> {
    let name = match name {
        None | Some("UTC" | "Etc/UTC") => return Ok(TimeZone::UTC),
        Some(name) => name,
    };
    TimeZone::get(name).ok().filter(|zone| !zone.is_unknown()).ok_or_else(|| {
        if jiff::tz::db().is_definitively_empty() {
            "no time zone database found; install tzdata on the control-plane nodes".to_owned()
        } else {
            "unknown time zone; use a name from the IANA database, such as Europe/Berlin".to_owned()
        }
    })
}

/// A parsed `spec.schedule`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule(Rule);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Rule {
    Calendar(Calendar),
    /// Seconds after the previous run.
    Every(i64),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Calendar {
    minutes: Field,
    hours: Field,
    days: Field,
    months: Field,
    weekdays: Field,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Field {
    bits: u64,
    /// Written as `*` or `?` without a step.
    wildcard: bool,
}

impl Field {
    fn parse(text: &str, what: &str, (min, max): (usize, usize), names: &[&str]) -> Result<Self, String> {
        let value = |word: &str| {
            let named = names.iter().position(|name| name.eq_ignore_ascii_case(word)).map(|i| i + min);
            let number = named.or_else(|| word.parse().ok()).filter(|n| (min..=max).contains(n));
            number.ok_or_else(|| format!("the {what} must be between {min} and {max}, not {word:?}"))
        };
        let mut field = Field { bits: 0, wildcard: false };
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (range, step) = part.split_once('/').map_or((part, None), |(range, step)| (range, Some(step)));
            let by = step.map_or(Some(1), |step| step.parse::<usize>().ok().filter(|by| *by > 0));
            let by = by.ok_or_else(|| format!("the step in {part:?} must be a positive number"))?;
            let all = matches!(range, "*" | "?");
            let (first, last) = match range.split_once('-') {
                _ if all => (min, max),
                Some((first, last)) => (value(first)?, value(last)?),
                None if step.is_some() => (value(range)?, max),
                None => (value(range)?, value(range)?),
            };
            if first > last {
                return Err(format!("the range {range:?} ends before it begins"));
            }
            field.bits |= (first..=last).step_by(by).fold(0_u64, |bits, n| bits | (1 << n));
            field.wildcard |= all && by == 1;
        }
        if field.bits == 0 { Err(format!("the {what} is empty")) } else { Ok(field) }
    }

    fn has(self, value: i8) -> bool {
        (self.bits >> value) & 1 == 1
    }
}

impl Calendar {
    fn runs_on(&self, date: Date) -> bool {
        let (day, weekday) = (self.days.has(date.day()), self.weekdays.has(date.weekday().to_sunday_zero_offset()));
        // If both are restricted, either suffices.
        let matches = if self.days.wildcard || self.weekdays.wildcard { day && weekday } else { day || weekday };
        matches && self.months.has(date.month())
    }

    /// The first matching wall-clock time that is not before `from`.
    fn first_from(&self, from: DateTime) -> Option<DateTime> {
        let dates = std::iter::successors(Some(from.date()), |date| date.tomorrow().ok());
        dates.zip(0..=HORIZON_DAYS).filter(|(date, _)| self.runs_on(*date)).find_map(|(date, _)| {
            (0..24_i8).filter(|hour| self.hours.has(*hour)).find_map(|hour| {
                let minutes = (0..60_i8).filter(|minute| self.minutes.has(*minute));
                minutes.map(|minute| date.at(hour, minute, 0, 0)).find(|time| *time >= from)
            })
        })
    }

    fn next_after(&self, after: i64, zone: &TimeZone) -> Option<i64> {
        let mut from = Timestamp::from_second(after + 1).ok()?;
        // Between two transitions the offset is constant.
        while from.as_second() - after <= HORIZON_DAYS * 86_400 {
            let offset = zone.to_offset(from);
            let candidate = offset.to_timestamp(self.first_from(offset.to_datetime(from))?).ok()?;
            match zone.following(from).next().map(|transition| transition.timestamp()) {
                Some(transition) if transition <= candidate => from = transition,
                _ => return Some(candidate.as_second()),
            }
        }
        None
    }
}

impl Schedule {
    /// The error says what is wrong with the text.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.len() > MAX_BYTES {
            return Err(format!("must be no more than {MAX_BYTES} bytes"));
        }
        if text.contains("TZ") {
            return Err("cannot use TZ or CRON_TZ in schedule, use timeZone field instead".to_owned());
        }
        if let Some(duration) = text.strip_prefix("@every ") {
            let parsed = duration.parse::<SignedDuration>().ok().filter(|d| d.is_positive());
            let parsed = parsed.ok_or_else(|| format!("{duration:?} is not a positive duration such as 1h30m"))?;
            return Ok(Self(Rule::Every(parsed.as_secs().clamp(1, i64::from(i32::MAX)))));
        }
        let fields = match text {
            "@yearly" | "@annually" => "0 0 1 1 *",
            "@monthly" => "0 0 1 * *",
            "@weekly" => "0 0 * * 0",
            "@daily" | "@midnight" => "0 0 * * *",
            "@hourly" => "0 * * * *",
            _ if text.starts_with('@') => {
                return Err("expected @yearly, @monthly, @weekly, @daily, @hourly or @every DURATION".to_owned());
            }
            _ => text,
        };
        let fields: Vec<&str> = fields.split_whitespace().collect();
        let [minutes, hours, days, months, weekdays] = fields[..] else {
            let found = fields.len();
            return Err(format!("expected exactly 5 fields (minute hour day month weekday), found {found}"));
        };
        Ok(Self(Rule::Calendar(Calendar {
            minutes: Field::parse(minutes, "minute", (0, 59), &[])?,
            hours: Field::parse(hours, "hour", (0, 23), &[])?,
            days: Field::parse(days, "day of the month", (1, 31), &[])?,
            months: Field::parse(months, "month", (1, 12), MONTHS)?,
            weekdays: Field::parse(weekdays, "day of the week", (0, 6), WEEKDAYS)?,
        })))
    }

    /// Whether two runs can fall into the same minute.
    pub fn is_sub_minute(&self) -> bool {
        matches!(self.0, Rule::Every(seconds) if seconds < 60)
    }

    /// The first run after `previous`, which is a run or the CronJob's creation. `None` for a date such as 30 February.
    pub fn next_after(&self, previous: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        let next = match &self.0 {
            Rule::Calendar(calendar) => calendar.next_after(previous.as_second(), zone)?,
            Rule::Every(seconds) => previous.as_second() + seconds,
        };
        Timestamp::from_second(next).ok()
    }

    /// The last run after `previous` that is due at `now`, however many were missed before it.
    pub fn latest(&self, previous: Timestamp, now: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        let (mut low, mut high) = (previous.as_second(), now.as_second());
        let latest = match &self.0 {
            Rule::Every(seconds) => Some(high - (high - low) % seconds).filter(|_| high - low >= *seconds)?,
            Rule::Calendar(calendar) => {
                let due_after = |time| calendar.next_after(time, zone).filter(|next| *next <= now.as_second());
                let mut latest = due_after(low)?;
                // A run is due after `low`, and none after `high`.
                while high - low > 1 {
                    let middle = low + (high - low) / 2;
                    match due_after(middle) {
                        Some(run) => (low, latest) = (middle, run),
                        None => high = middle,
                    }
                }
                latest
            }
        };
        Timestamp::from_second(latest).ok()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    fn at(text: &str) -> Timestamp {
        format!("{text}:00Z").parse().unwrap()
    }

    fn runs(schedule: &str, zone: &TimeZone, after: &str) -> [Timestamp; 3] {
        let (schedule, mut time) = (Schedule::parse(schedule).unwrap(), at(after));
        [(); 3].map(|()| {
            time = schedule.next_after(time, zone).unwrap();
            time
        })
    }

    #[test]
    fn fields_select_the_times_that_kubernetes_selects() {
        // 1 January 2026 is a Thursday.
        for (schedule, want) in [
            ("*/20 * * * *", ["2026-01-01T00:20", "2026-01-01T00:40", "2026-01-01T01:00"]),
            ("50/5 3,4 ? * *", ["2026-01-01T03:50", "2026-01-01T03:55", "2026-01-01T04:50"]),
            ("0 9 * Jan MON-fri", ["2026-01-01T09:00", "2026-01-02T09:00", "2026-01-05T09:00"]),
            ("0 0 3 * 1", ["2026-01-03T00:00", "2026-01-05T00:00", "2026-01-12T00:00"]),
            ("0 0 */10 * 1", ["2026-01-05T00:00", "2026-01-11T00:00", "2026-01-12T00:00"]),
            ("0 0 29 2 *", ["2028-02-29T00:00", "2032-02-29T00:00", "2036-02-29T00:00"]),
            ("@weekly", ["2026-01-04T00:00", "2026-01-11T00:00", "2026-01-18T00:00"]),
            ("@every 1h30m", ["2026-01-01T01:30", "2026-01-01T03:00", "2026-01-01T04:30"]),
        ] {
            assert_eq!(runs(schedule, &TimeZone::UTC, "2026-01-01T00:00"), want.map(at), "{schedule}");
        }
        assert_eq!(Schedule::parse("0 0 30 2 *").unwrap().next_after(at("2026-01-01T00:00"), &TimeZone::UTC), None);
    }

    #[test]
    fn daylight_saving_skips_and_repeats_wall_clock_times() {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        for (schedule, after, want) in [
            ("0 9 * * *", "2026-03-28T00:00", ["2026-03-28T08:00", "2026-03-29T07:00", "2026-03-30T07:00"]),
            ("30 2 * * *", "2026-03-28T00:00", ["2026-03-28T01:30", "2026-03-30T00:30", "2026-03-31T00:30"]),
            ("30 2 * * *", "2026-10-25T00:00", ["2026-10-25T00:30", "2026-10-25T01:30", "2026-10-26T01:30"]),
            ("@hourly", "2026-10-24T23:30", ["2026-10-25T00:00", "2026-10-25T01:00", "2026-10-25T02:00"]),
        ] {
            assert_eq!(runs(schedule, &berlin, after), want.map(at), "{schedule} after {after}");
        }
    }

    #[test]
    fn the_latest_run_is_the_last_of_all_that_are_due() {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let start = at("2026-10-23T00:07");
        for text in ["*/7 * * * *", "30 2 * * *", "0 9-17 * * 1-5", "@every 50m", "@yearly"] {
            let schedule = Schedule::parse(text).unwrap();
            for minutes in (0..6000).step_by(97) {
                let now = start + SignedDuration::from_mins(minutes);
                let all = std::iter::successors(Some(start), |time| schedule.next_after(*time, &zone));
                let want = all.skip(1).take_while(|time| *time <= now).last();
                assert_eq!(schedule.latest(start, now, &zone), want, "{text} at {now}");
            }
        }
    }

    #[test]
    fn errors_name_the_cause() {
        for (text, cause) in [
            ("* * * *", "found 4"),
            ("60 * * * *", "the minute must be between 0 and 59"),
            ("* * * * 7", "the day of the week must be between 0 and 6"),
            ("*/0 * * * *", "positive"),
            ("5-1 * * * *", "ends before"),
            (", * * * *", "empty"),
            ("CRON_TZ=UTC * * * * *", "timeZone"),
            ("@reboot", "@daily"),
            ("@every often", "duration"),
        ] {
            let error = Schedule::parse(text).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
        assert!(time_zone(Some("Mars/Olympus")).is_err() && time_zone(Some("../etc/passwd")).is_err());
    }
}
