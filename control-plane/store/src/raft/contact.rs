//! When a leader last heard from its followers.
//!
//! openraft records when an acknowledged message was *sent*, so a distant follower always looks silent for a round trip
//! or two. This also counts when replies arrive. It serves status and timeouts only, and never confirms a read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use openraft::{Instant as _, RaftMetrics};

use super::config::TypeConfig;

/// When each follower's last reply to a heartbeat arrived.
#[derive(Debug, Default)]
pub(super) struct Contact(Mutex<BTreeMap<u64, Instant>>);

impl Contact {
    fn replies(&self) -> MutexGuard<'_, BTreeMap<u64, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn on_reply(&self, follower: u64) {
        self.replies().insert(follower, Instant::now());
    }

    /// `None` unless this member leads, and that one has answered in this term.
    pub(super) fn silence(&self, metrics: &RaftMetrics<TypeConfig>, id: u64) -> Option<Duration> {
        if id == metrics.id {
            return Some(Duration::ZERO);
        }
        let since_sent = metrics.heartbeat.as_ref()?.get(&id)?.as_ref()?.elapsed();
        let since_reply = self.replies().get(&id).map(Instant::elapsed);
        Some(since_reply.map_or(since_sent, |since_reply| since_reply.min(since_sent)))
    }

    /// How long this leader has not heard from a majority, if that is `limit` or more. `None` also before it first has.
    pub(super) fn quorum_silence(&self, metrics: &RaftMetrics<TypeConfig>, limit: Duration) -> Option<Duration> {
        let since_sent = metrics.last_quorum_acked.as_ref()?.elapsed();
        if since_sent < limit {
            return None;
        }
        let of_majority = |voters: &BTreeSet<u64>| {
            let mut silences: Vec<Duration> = voters.iter().filter_map(|id| self.silence(metrics, *id)).collect();
            silences.sort_unstable();
            silences.get(voters.len() / 2).copied().unwrap_or(since_sent)
        };
        // While the voters change, both the old and the new ones need a majority.
        let silence = metrics.membership_config.membership().get_joint_config().iter().map(of_majority).max()?;
        (silence >= limit).then_some(silence)
    }
}
