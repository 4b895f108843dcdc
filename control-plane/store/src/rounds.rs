//! Counts the rounds of replication that this process has started.
//!
//! A round is one batch of commands. It costs a log append, an fsync and a message to each follower, whatever it holds.

use std::sync::atomic::{AtomicU64, Ordering};

static STARTED: AtomicU64 = AtomicU64::new(0);

pub(crate) fn count() {
    STARTED.fetch_add(1, Ordering::Relaxed);
}

/// Includes the batches that were forwarded to the leader, so a cluster's rounds are the sum over its members.
pub fn started() -> u64 {
    STARTED.load(Ordering::Relaxed)
}
