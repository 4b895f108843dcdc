//! Limits the objects per second that reconciles read.
//!
//! A ReplicaSet reads all its Pods whenever one changes, which is quadratic while they all start. Once the budget is
//! spent, a key that read many objects therefore waits, and handles the changes of that time together. Nothing waits
//! in a cluster that stays within the budget, and urgent changes never do.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Pod};
use trellis_model::node_loss::{is_lost, is_replaced};

use super::Change;
use super::controller::Request;

/// 100,000 objects a second.
const COST_PER_OBJECT: Duration = Duration::from_micros(10);
/// The budget that can be saved up.
const BURST: Duration = Duration::from_millis(500);
const MAX_DELAY: Duration = Duration::from_secs(2);
/// A reconcile that reads fewer objects is free.
const MIN_OBJECTS: u64 = 64;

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
    #[cfg(test)]
    pub(super) fn delays_end(&self, now: Instant) -> Option<Instant> {
        self.not_before.values().copied().max().filter(|at| *at > now)
    }
}

/// Whether a change is part of a failover.
pub(super) fn is_node_loss(change: &Change) -> bool {
    let node_flipped = change.before::<Node>().is_some() && change.flips_node_lost();
    node_flipped || change.versions::<Pod>().any(|pod| is_lost(&pod.object) || is_replaced(&pod.object))
}

/// Whether a change may be to more than the object's status.
pub(super) fn may_change_spec(change: &Change) -> bool {
    let (Some(old), Some(new)) = (&change.old_meta, &change.new_meta) else { return true };
    new.generation.is_none() || old.generation != new.generation
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use k8s_openapi::api::apps::v1::Deployment;

    use super::*;
    use crate::reconcile::ObjectKey;
    use crate::simulation::{Sim, deployment};
    use trellis_model::Resource;

    /// Runs the controllers without waiting for delayed keys.
    fn step(sim: &mut Sim) {
        while sim.deliver() | sim.plan() {
            while !sim.pending.is_empty() {
                sim.commit_pending(0);
            }
        }
    }

    /// A Deployment whose Pods become ready one by one, 1,000 a second. Returns the objects read.
    fn start_pods(nodes: usize) -> (Sim, u64) {
        let mut sim = Sim::with_nodes(nodes);
        sim.create(deployment("web", i32::try_from(nodes * 20).unwrap(), "1m"));
        sim.settle();
        let before = sim.engine.cache().objects_read();
        for pod in sim.agent_work() {
            sim.agent(&pod);
            sim.pass(Duration::from_millis(1));
            step(&mut sim);
        }
        let read = sim.engine.cache().objects_read() - before;
        (sim, read)
    }

    #[test]
    fn reads_are_linear_in_the_pods_and_urgent_changes_do_not_wait() {
        let ((_, small), (mut sim, large)) = (start_pods(4), start_pods(40));
        assert!(large <= 10 * small, "{small} and {large} objects read");
        assert!(sim.engine.delays_end(&sim.now).is_some(), "the budget is spent");
        sim.update::<Deployment>("default", "web", |web| web.spec.as_mut().unwrap().replicas = Some(801));
        step(&mut sim);
        assert_eq!(sim.engine.cache().count::<Pod>(), 801, "a new spec does not wait");
        // No time passes, so the delays are still in force.
        sim.delete(&ObjectKey::new(Resource::Node, "", "n0"));
        step(&mut sim);
        let ready = |sim: &Sim| sim.list::<k8s_openapi::api::apps::v1::ReplicaSet>()[0].status.clone()?.ready_replicas;
        assert_eq!(ready(&sim), Some(780), "nor does a lost node");
        sim.settle();
        assert_eq!(sim.get_deployment("web").status.unwrap().ready_replicas, Some(780), "delayed keys catch up");
    }
}
