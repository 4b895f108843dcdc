//! A token bucket for the condition updates of waiting Pods.

use std::time::{Duration, Instant};

/// Conditions of waiting Pods are written at once for this many Pods …
const CONDITION_BURST: usize = 200;
/// … and then for this many …
const CONDITION_REFILL: usize = 20;
/// … each of these: 100 a second, twice what Kubernetes' scheduler may send (50 a second, all its
/// writes together). A flood of Pods that fit nowhere shall not triple its own writes.
const REFILL_EVERY: Duration = Duration::from_millis(200);

/// How many condition updates may be written now.
#[derive(Debug, Default)]
pub(super) struct ConditionBudget {
    used: usize,
    /// When the next refill is due; `None`: nothing is used.
    pub(super) refill_at: Option<Instant>,
}

impl ConditionBudget {
    pub(super) fn left(&self, now: Instant) -> usize {
        let refills = match self.refill_at {
            Some(at) if at <= now => 1 + (now - at).as_millis() / REFILL_EVERY.as_millis(),
            _ => 0,
        };
        let given_back = usize::try_from(refills).unwrap_or(usize::MAX).saturating_mul(CONDITION_REFILL);
        CONDITION_BURST - self.used.saturating_sub(given_back)
    }

    pub(super) fn take(&mut self, now: Instant) -> bool {
        let left = self.left(now);
        if left == 0 {
            return false;
        }
        self.used = CONDITION_BURST - left + 1;
        if self.refill_at.is_none_or(|at| at <= now) {
            self.refill_at = Some(now + REFILL_EVERY);
        }
        true
    }
}
