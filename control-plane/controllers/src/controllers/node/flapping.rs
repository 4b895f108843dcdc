//! The backoff of nodes that fail repeatedly.
//!
//! ```text
//! dead ── returns ──> held back ── backoff ends ──> on probation ── window ends ──> forgotten
//!   ^─────────────────────┴──────────────────────────────┘ fails again: the next backoff is twice as long
//! ```
//!
//! The first failure has no backoff. The history is in the leader's memory, so a new leader holds no node back.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use trellis_model::settings::{NODE_FLAP_BACKOFF, NODE_FLAP_BACKOFF_MAX, NODE_FLAP_WINDOW, Settings};

#[derive(Debug, Clone, Copy)]
struct History {
    /// Failures in a row, not counting the first.
    repeats: u32,
    /// `None` while the node is down.
    returned: Option<Instant>,
}

impl History {
    fn backoff(self, settings: &Settings) -> Duration {
        let factor = self.repeats.checked_sub(1).map_or(0, |doublings| 2_u32.saturating_pow(doublings));
        settings.get(&NODE_FLAP_BACKOFF).saturating_mul(factor).min(settings.get(&NODE_FLAP_BACKOFF_MAX))
    }
}

/// The recent failures of every node.
#[derive(Debug, Default)]
pub(crate) struct Flapping(HashMap<Arc<str>, History>);

impl Flapping {
    /// The node was declared dead.
    pub fn failed(&mut self, node: &Arc<str>, settings: &Settings, now: Instant) {
        let history = match self.0.get(node) {
            None => History { repeats: 0, returned: None },
            Some(History { returned: None, .. }) => return,
            Some(&last @ History { returned: Some(at), .. }) => {
                let is_repeat = now < at + last.backoff(settings) + settings.get(&NODE_FLAP_WINDOW);
                let repeats = if is_repeat { last.repeats.saturating_add(1) } else { 0 };
                History { repeats, returned: None }
            }
        };
        self.0.insert(node.clone(), history);
    }

    /// The node is healthy.
    pub fn returned(&mut self, node: &str, now: Instant) {
        if let Some(history) = self.0.get_mut(node) {
            history.returned.get_or_insert(now);
        }
    }

    /// The Node was deleted.
    pub fn remove(&mut self, node: &str) {
        self.0.remove(node);
    }

    /// When the backoff of a node that has returned ends; `None` if it is not held back.
    pub(crate) fn held_until(&self, node: &str, settings: &Settings, now: Instant) -> Option<Instant> {
        let history = self.0.get(node)?;
        Some(history.returned? + history.backoff(settings)).filter(|until| *until > now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_up_to_its_limit_and_resets_after_a_stable_period() {
        let (mut flapping, settings, node) = (Flapping::default(), Settings::default(), Arc::from("a"));
        let mut now = Instant::now();
        let mut fail_after = |seconds: u64| {
            now += Duration::from_secs(seconds);
            flapping.failed(&node, &settings, now);
            flapping.failed(&node, &settings, now);
            flapping.returned(&node, now);
            flapping.held_until(&node, &settings, now).map_or(0, |until| (until - now).as_secs())
        };
        assert_eq!([0, 29, 34, 1, 1, 1, 1, 149, 150].map(&mut fail_after), [0, 5, 10, 20, 40, 80, 120, 120, 0]);
        assert_eq!((0..100).map(|_| fail_after(1)).last(), Some(120));
    }
}
