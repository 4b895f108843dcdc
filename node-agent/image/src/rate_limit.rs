//! What to do when a registry answers 429 or 503.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use jiff::Timestamp;

/// Retries of one request.
const RETRIES: u32 = 3;
/// A pull waits this long at most; for longer delays it fails, and the Pod's back-off takes over.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// A longer `Retry-After` is cut to this.
const DELAY_MAX: Duration = Duration::from_secs(3600);
const HOSTS_MAX: usize = 1024;

/// `Retry-After`, in seconds or as an HTTP date.
pub(crate) fn retry_after(header: &str, now: Timestamp) -> Option<Duration> {
    let seconds = header.trim().parse().ok().or_else(|| {
        let date = jiff::fmt::rfc2822::parse(header.trim()).ok()?;
        Some(u64::try_from(date.timestamp().as_second() - now.as_second()).unwrap_or(0))
    });
    seconds.map(|seconds| Duration::from_secs(seconds).min(DELAY_MAX))
}

/// How long to wait before the next retry; `None` to give up.
pub(crate) fn wait(retry_after: Option<Duration>, retries: u32) -> Option<Duration> {
    (retries < RETRIES).then(|| retry_after.unwrap_or(Duration::from_secs(1 << retries))).filter(|d| *d <= WAIT_MAX)
}

/// Until when each registry has asked a user to stay away. Later pulls respect it too.
#[derive(Default)]
pub(crate) struct Blocked(Mutex<HashMap<String, Instant>>);

impl Blocked {
    pub fn block(&self, key: &str, delay: Duration) {
        let (mut all, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        all.retain(|_, until| *until > now);
        if all.len() < HOSTS_MAX {
            all.insert(key.to_owned(), now + delay);
        }
    }

    pub fn remaining(&self, key: &str) -> Option<Duration> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(key)?.checked_duration_since(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date_and_bounds_the_wait() {
        let read = |text| retry_after(text, "2025-01-01T00:00:00Z".parse().unwrap()).map(|d| d.as_secs());
        let texts = ["7", "Wed, 01 Jan 2025 00:00:20 GMT", "Tue, 31 Dec 2024 00:00:00 GMT", "99999999999", "soon"];
        assert_eq!(texts.map(read), [Some(7), Some(20), Some(0), Some(3600), None]);
        assert_eq!([0, 1, 2, 3].map(|n| wait(None, n).map(|d| d.as_secs())), [Some(1), Some(2), Some(4), None]);
        assert_eq!((wait(Some(WAIT_MAX), 0), wait(Some(WAIT_MAX * 2), 0)), (Some(WAIT_MAX), None));
    }
}
