//! The Pods of a live node that shuts down or has a failed disk. They are replaced like lost Pods, but keep serving
//! as terminating endpoints meanwhile.
//!
//! ```text
//! node:        NodeShutdownPending                          stops its Pods, reports each, powers off
//! controller:       └─> taint, replacements ─> NodeShuttingDown ─┘
//! ```
//!
//! The node limits its own wait for that answer.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use trellis_model::evacuation::{Evacuation, STOPPED_BY_SHUTDOWN, is_shutting_down};
use trellis_model::node_loss;
use trellis_model::settings::{NODE_FAILOVER_DELAY, NODE_NOT_READY_GRACE};
use trellis_proto::patience::stretched;

use super::lost_pods::{Planner, event};
use super::{READY, set_condition};
use crate::controllers::pods;
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Item, Phase, Plan, PodSummary, pod_deletion};

/// How often a pending shutdown looks at the replacements, which are other nodes' Pods.
const RECHECK: Duration = Duration::from_millis(250);
/// A replacement that does not exist after this long has been refused.
const CREATION_TIMEOUT: Duration = Duration::from_secs(2);

impl Planner<'_> {
    /// Lets a pending shutdown stop its Pods, once that takes no workload's last ready replica needlessly.
    pub(super) fn approve_shutdown(&self, plan: &mut Plan) {
        if self.evacuation() != Some(Evacuation::ShutdownPending) || self.lease_expired() {
            return;
        }
        let are_marked = self.loss_taint().is_some() && plan.writes.is_empty();
        if !self.input.suspended && (!are_marked || self.input.pods.iter().any(|pod| self.awaits_replacement(pod))) {
            plan.requeue(self.now.mono + RECHECK);
            return;
        }
        let mut node = self.input.node.object.clone();
        let reason = Evacuation::ShuttingDown.reason();
        set_condition(&mut node, READY, "False", reason, "the node is shutting down, and stops its Pods", self.now);
        plan.writes.push(self.input.node.update(node));
    }

    fn awaits_replacement(&self, pod: &Item<PodSummary>) -> bool {
        if !pod.object.replaced || pod.deleting() || !pods::is_reported_ready(&pod.object) {
            return false;
        }
        let replicas = self.remaining_replicas(pod);
        if replicas.is_empty() {
            return (self.marked_at)(pod).is_some_and(|at| self.now.mono < at + stretched(CREATION_TIMEOUT));
        }
        !replicas.iter().any(|replica| replica.object.ready)
            && !replicas.iter().all(|replica| is_unschedulable(replica))
    }

    /// The active Pods of the same owner that no shutdown is about to stop.
    fn remaining_replicas(&self, pod: &Item<PodSummary>) -> Vec<Arc<Item<PodSummary>>> {
        let Some(owner) = pod.controller() else { return Vec::new() };
        let mut replicas = self.cache.owned_by::<PodSummary>(&owner.uid);
        replicas.retain(|replica| {
            let node = node_of(replica).and_then(|name| self.cache.get::<Node>("", name));
            let is_leaving = node.is_some_and(|node| is_shutting_down(&node.object));
            replica.namespace() == pod.namespace() && pods::active(replica) && !is_leaving
        });
        replicas
    }

    /// Whether the Pod is known to run, and its replacement must not run beside it.
    pub(super) fn must_stop_first(&self, pod: &Item<PodSummary>) -> bool {
        self.evacuation().is_some() && self.is_exclusive(pod) && !is_stopped(pod)
    }

    fn is_exclusive(&self, pod: &Item<PodSummary>) -> bool {
        let has_one_writer = |name: &str| {
            let claim = self.cache.get::<PersistentVolumeClaim>(pod.namespace(), name);
            let modes = claim.and_then(|claim| claim.object.spec.as_ref()?.access_modes.as_ref());
            !modes.into_iter().flatten().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
        };
        self.is_recreated(pod) || pod.object.claims.iter().any(|claim| !claim.ephemeral && has_one_writer(&claim.name))
    }

    /// Nothing else would stop a Pod that must stop before it moves. Returns whether it is evicted now.
    pub(super) fn evict_from_failed_disk(&self, pod: &Item<PodSummary>, plan: &mut Plan) -> bool {
        let (Some(Evacuation::DiskFailure), Some(taint)) = (self.evacuation(), self.loss_taint()) else { return false };
        let is_exclusive = pod.object.awaits_stop || self.must_stop_first(pod);
        if pod.deleting() || !is_exclusive || !self.is_replaceable(pod, taint) {
            return false;
        }
        let delay = self.settings.get(&NODE_NOT_READY_GRACE) + self.settings.get(&NODE_FAILOVER_DELAY);
        if !self.is_due((self.input.first_seen)(taint) + delay, plan) {
            return false;
        }
        let message = format!("Evicting the Pod: the disk of node {} has failed", self.input.node.name());
        // This reason makes its ReplicaSet wait until it has stopped.
        let reason = Evacuation::DiskFailure.reason();
        let deletion = pod_deletion::delete_once_stopped(pod, self.now);
        plan.writes.extend(deletion.map(|write| pods::as_disruption(write, reason, &message, self.now)));
        plan.events.push(event(pod, reason, message).warning());
        true
    }

    /// Whether a replaced Pod has returned unready, as after a reboot, and its replacement has taken over. Its agent
    /// does not start it while it is marked, so deleting it now keeps the two from running together.
    pub(super) fn is_superseded(&self, pod: &Item<PodSummary>) -> bool {
        if pod.object.is_finished() || pods::is_reported_ready(&pod.object) {
            return false;
        }
        let is_exclusive = self.is_exclusive(pod);
        self.remaining_replicas(pod).iter().any(|replica| {
            let has_taken_over = replica.object.ready || (is_exclusive && replica.object.phase == Phase::Running);
            has_taken_over && node_loss::replaces(&replica.object.metadata) == Some(pod.name())
        })
    }
}

fn is_unschedulable(pod: &Item<PodSummary>) -> bool {
    node_of(pod).is_none() && pods::condition(&pod.object.decode(), "PodScheduled").is_some_and(|c| c.status == "False")
}

/// The node reports all containers of a Pod in one write, after the last has exited.
pub(super) fn is_stopped(pod: &Item<PodSummary>) -> bool {
    let containers = pod.object.decode().status.and_then(|status| status.container_statuses).unwrap_or_default();
    let mut reasons = containers.into_iter().filter_map(|container| container.state?.waiting?.reason);
    reasons.any(|reason| reason == STOPPED_BY_SHUTDOWN)
}
