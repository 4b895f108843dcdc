//! How long a registry has asked this node to stay away.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use jiff::Timestamp;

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

/// What a request counts against. Docker Hub limits only the downloads of manifests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Quota {
    /// HEAD and tokens. A registry that limits these limits everything.
    Requests,
    Manifests,
    Blobs,
}

/// Until when each registry has asked a user to stay away. Later pulls respect it too.
#[derive(Default)]
pub(crate) struct Blocked(Mutex<HashMap<(String, Quota), Instant>>);

impl Blocked {
    pub fn block(&self, key: &str, quota: Quota, delay: Duration) {
        let (mut all, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        all.retain(|_, until| *until > now);
        if all.len() < HOSTS_MAX {
            all.insert((key.to_owned(), quota), now + delay);
        }
    }

    pub fn remaining(&self, key: &str, quota: Quota) -> Option<Duration> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let until = [quota, Quota::Requests].into_iter().filter_map(|quota| all.get(&(key.to_owned(), quota))).max()?;
        until.checked_duration_since(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let read = |text| retry_after(text, "2025-01-01T00:00:00Z".parse().unwrap()).map(|d| d.as_secs());
        let texts = ["7", "Wed, 01 Jan 2025 00:00:20 GMT", "Tue, 31 Dec 2024 00:00:00 GMT", "99999999999", "soon"];
        assert_eq!(texts.map(read), [Some(7), Some(20), Some(0), Some(3600), None]);
    }
}
