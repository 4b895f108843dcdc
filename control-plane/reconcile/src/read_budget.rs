//! Limits the objects per second that reconciles read.
//!
//! A Service or a StatefulSet reads all its Pods whenever one changes, and a Job whenever one finishes, which is
//! quadratic. Once the budget is spent, a key that read many objects therefore waits, and handles the changes of that
//! time together. Nothing waits in a cluster that stays within the budget, and urgent changes never do.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Node;

use super::request::Request;
use super::{Change, Plan, PodSummary};

/// 100,000 objects a second.
const COST_PER_OBJECT: Duration = Duration::from_micros(10);
/// The budget that can be saved up.
const BURST: Duration = Duration::from_millis(500);
const MAX_DELAY: Duration = Duration::from_secs(2);
/// A reconcile that reads fewer objects is free.
const MIN_OBJECTS: u64 = 64;
/// At most 200 writes a second.
const OBJECTS_PER_WRITE: u64 = 500;

#[derive(Debug, Default)]
pub(super) struct ReadBudget {
    /// When everything that was read is paid for.
    paid_at: Option<Instant>,
    not_before: HashMap<Request, Instant>,
}

impl ReadBudget {
    /// Accounts for one reconcile.
    pub(super) fn charge(&mut self, request: &Request, objects: u64, now: Instant) {
        if objects < MIN_OBJECTS {
            self.not_before.remove(request);
            return;
        }
        let cost = COST_PER_OBJECT * u32::try_from(objects).unwrap_or(u32::MAX);
        let paid_at = (self.paid_at.unwrap_or(now).max(now) + cost).min(now + BURST + MAX_DELAY);
        self.paid_at = Some(paid_at);
        let delay = paid_at.saturating_duration_since(now + BURST);
        if delay.is_zero() {
            self.not_before.clear();
        } else {
            self.not_before.insert(request.clone(), now + delay);
        }
    }

    /// Until when a change that is not urgent waits.
    pub(super) fn not_before(&self, request: &Request, now: Instant) -> Option<Instant> {
        self.not_before.get(request).copied().filter(|at| *at > now)
    }

    /// When the last delay ends.
    pub(super) fn delays_end(&self, now: Instant) -> Option<Instant> {
        self.not_before.values().copied().max().filter(|at| *at > now)
    }
}

/// Counters are cheap to read, but a large workload should not write its status once for each Pod that starts.
pub(super) fn write_surcharge(plan: &Plan, pods_counted: u64) -> u64 {
    let writes = plan.writes.iter().any(|write| !write.is_check());
    if writes && pods_counted >= MIN_OBJECTS { OBJECTS_PER_WRITE } else { 0 }
}

/// Whether a change is part of a failover.
pub(super) fn is_node_loss(change: &Change) -> bool {
    let node_flipped = change.before::<Node>().is_some() && change.flips_node_lost();
    node_flipped || change.versions::<PodSummary>().any(|pod| pod.object.lost || pod.object.replaced)
}

/// Whether a change may be to more than the object's status.
pub(super) fn may_change_spec(change: &Change) -> bool {
    let (Some(old), Some(new)) = (&change.old_meta, &change.new_meta) else { return true };
    new.generation.is_none() || old.generation != new.generation
}
