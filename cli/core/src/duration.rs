//! Durations as a person or a script writes them: Go's (`1h30m`, `500ms`, `1.5s`, `-1s`), days, and bare seconds.

use std::time::Duration;

use trellis_model::duration::{self, DurationError, Syntax};

const WEEK: Duration = Duration::from_secs(7 * 86_400);
/// Go's limit of 292 years, which can be added to any current time.
const MAX: Duration = Duration::from_nanos(i64::MAX.unsigned_abs());

/// How long to wait: a negative duration is a week, as kubectl has it.
pub fn limit(text: &str) -> Result<Duration, String> {
    let (negative, duration) = signed(text)?;
    Ok(if negative && !duration.is_zero() { WEEK } else { duration })
}

/// Whole seconds, a fraction of one counted as one.
pub fn seconds(text: &str) -> Result<u64, String> {
    match signed(text)? {
        (true, duration) if !duration.is_zero() => {
            Err(format!("{text:?} is negative; expected a duration such as 30s"))
        }
        (_, duration) => Ok(duration.as_secs() + u64::from(duration.subsec_nanos() > 0)),
    }
}

/// Whether it is negative, and the duration without its sign.
fn signed(text: &str) -> Result<(bool, Duration), String> {
    match duration::parse(text, Syntax::CommandLine) {
        Ok(parsed) if parsed.unsigned_abs() <= MAX => Ok((parsed.is_negative(), parsed.unsigned_abs())),
        Ok(_) | Err(DurationError::TooLong) => Err(format!("{text:?} is too long: at most 292 years")),
        Err(_) => Err(format!("{text:?} is not a duration such as 30s, 500ms or 1h30m")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_go_reads_them_and_bare_seconds_and_days() {
        for (text, nanos) in [
            ("0", 0),
            ("0s", 0),
            ("90", 90_000_000_000),
            ("1h30m", 5_400_000_000_000),
            ("500ms", 500_000_000),
            ("1.5s", 1_500_000_000),
            (".5s", 500_000_000),
            ("1.s", 1_000_000_000),
            ("+2s", 2_000_000_000),
            ("3us", 3_000),
            ("3\u{b5}s", 3_000),
            ("1m0.000000001s", 60_000_000_001),
            ("2d", 172_800_000_000_000),
        ] {
            assert_eq!(limit(text), Ok(Duration::from_nanos(nanos)), "{text}");
        }
        for bad in ["", "-", "5x", "m", "1h30", "1.5", ".s", "1..5s", "s1", "--1s", "1 s"] {
            assert!(limit(bad).is_err_and(|e| e.contains("is not a duration")), "{bad:?}: {:?}", limit(bad));
        }
        for long in ["293000d", "99999999999999999999999999999999999999999999h", "18446744073709551615"] {
            assert!(limit(long).is_err_and(|e| e.contains("292 years")), "{long:?}: {:?}", limit(long));
        }
    }

    #[test]
    fn a_negative_limit_is_a_week_and_a_negative_age_is_refused() {
        assert_eq!((limit("-1s"), limit("-1"), limit("-0s")), (Ok(WEEK), Ok(WEEK), Ok(Duration::ZERO)));
        assert_eq!((seconds("500ms"), seconds("2s"), seconds("365d")), (Ok(1), Ok(2), Ok(31_536_000)));
        assert!(seconds("-5m").is_err_and(|e| e.contains("negative")));
    }
}
