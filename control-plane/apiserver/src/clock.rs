//! The wall clock.

use std::time::{SystemTime, UNIX_EPOCH};

use trellis_model::k8s_openapi::jiff::Timestamp;

/// Unix milliseconds now.
pub fn now_millis() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn now() -> Timestamp {
    let millis = i64::try_from(now_millis()).unwrap_or(i64::MAX);
    Timestamp::from_millisecond(millis).unwrap_or(Timestamp::UNIX_EPOCH)
}

pub(crate) fn now_seconds() -> i64 {
    i64::try_from(now_millis() / 1000).unwrap_or(i64::MAX)
}
