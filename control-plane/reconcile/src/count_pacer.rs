//! Limits how often a workload's counts are written, because each write costs a round of replication.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::request::Request;

const INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct CountPacer {
    /// For the keys that have written lately, when they may write counts again.
    next_write: HashMap<Request, Instant>,
    next_sweep: Option<Instant>,
    /// When the last plan that was held back is due.
    pub(super) held_until: Option<Instant>,
}

impl CountPacer {
    pub(super) fn wrote(&mut self, request: &Request, now: Instant) {
        if self.next_sweep.is_none_or(|at| at <= now) {
            self.next_write.retain(|_, at| *at > now);
            self.next_sweep = Some(now + INTERVAL);
        }
        self.next_write.insert(request.clone(), now + INTERVAL);
    }

    /// Until when a key's plan is held back, if the key has written lately and the plan may wait.
    pub(super) fn hold(&mut self, request: &Request, now: Instant, may_wait: impl FnOnce() -> bool) -> Option<Instant> {
        let until = self.next_write.get(request).copied().filter(|at| *at > now && may_wait());
        self.held_until = self.held_until.max(until);
        until
    }
}
