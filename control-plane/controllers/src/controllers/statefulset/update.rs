//! Which Pods a rolling update replaces, and when.
//!
//! The update moves down from the highest ordinal and stops behind Pods that it has made unavailable. A Pod whose turn
//! has not come keeps its revision, however unhealthy it is, so a broken template reaches at most `maxUnavailable` Pods.

use k8s_openapi::api::apps::v1::RollingUpdateStatefulSetStrategy;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use super::{Planner, Replica};
use crate::controllers::pods;
use crate::controllers::workload::scaled;
use crate::reconcile::Phase;

impl<'a> Planner<'a> {
    fn parameters(&self) -> Option<&'a RollingUpdateStatefulSetStrategy> {
        self.spec.update_strategy.as_ref()?.rolling_update.as_ref()
    }

    fn max_unavailable(&self) -> Option<usize> {
        let limit = self.parameters()?.max_unavailable.as_ref()?;
        Some(scaled(Some(limit), self.ordinals.len(), false).max(1))
    }

    /// The existing Pods that the update covers, highest first.
    fn in_update_order(&self) -> Vec<(u32, Replica<'a>)> {
        let all = self.replicas.range(self.ordinals.clone()).rev().map(|(ordinal, replica)| (*ordinal, *replica));
        all.filter(|(ordinal, _)| *ordinal >= self.first_updated).collect()
    }

    /// Whether a missing Pod is created from the revision that is being replaced.
    pub(super) fn keeps_current_revision(&self, ordinal: u32) -> bool {
        let type_ = self.spec.update_strategy.as_ref().and_then(|strategy| strategy.type_.as_deref());
        if self.parameters().is_some() || type_ != Some("RollingUpdate") {
            return ordinal < self.first_updated;
        }
        // Without a partition, the number of Pods at that revision says how far the update has come.
        let is_current =
            |replica: &&Replica<'_>| !replica.pod.deleting() && replica.revision() == self.current_revision();
        ((ordinal - self.ordinals.start) as usize) < self.replicas.values().filter(is_current).count()
    }

    /// Deletes the outdated Pods whose turn it is.
    pub(super) fn roll(&mut self) {
        let limit = self.max_unavailable();
        let available = self.replicas.range(self.ordinals.clone()).filter(|(_, replica)| replica.available()).count();
        // As in Kubernetes, unavailable Pods further down hold the update back only if `maxUnavailable` is set.
        let mut budget = limit.map_or(1, |limit| limit.saturating_sub(self.ordinals.len() - available));
        // The Pods that the update has reached, and that are missing or unavailable.
        let mut in_progress = 0;
        let mut previous = self.ordinals.end;
        for (ordinal, replica) in self.in_update_order() {
            in_progress += (previous - ordinal - 1) as usize;
            previous = ordinal;
            if in_progress >= limit.unwrap_or(1) {
                return;
            }
            if replica.revision() == self.update {
                in_progress += usize::from(!replica.available());
                continue;
            }
            if replica.available() {
                let Some(left) = budget.checked_sub(1) else { return };
                budget = left;
            }
            in_progress += 1;
            // A finished Pod is replaced anyway, after its backoff.
            if !replica.pod.object.is_finished() {
                self.delete(ordinal, replica.pod);
            }
        }
    }

    /// Deletes one broken Pod that blocks the update which may fix it. Returns whether there is one.
    pub(super) fn replace_stuck(&mut self) -> bool {
        if !self.ordered && self.max_unavailable().is_none() {
            return false;
        }
        let replicas = self.in_update_order();
        let is_updated = |replica: &Replica<'_>| replica.revision() == self.update;
        // The new template may be broken too: it gets no further Pod until those that it has are available.
        if replicas.iter().any(|(_, replica)| replica.pod.deleting() || (is_updated(replica) && !replica.available())) {
            return false;
        }
        let Some(next) = replicas.iter().position(|(_, replica)| !is_updated(replica)) else { return false };
        let is_stuck = |position: usize, ordinal: u32, replica: &Replica<'_>| {
            let pod = &replica.pod.object;
            if is_updated(replica) || pod.ready || pod.is_finished() {
                return false;
            }
            if replica.revision() == self.current_revision() {
                return position == next && pod.phase == Phase::Pending;
            }
            let none_missing_above = (self.ordinals.end - ordinal - 1) as usize == position;
            (position == next && none_missing_above) || !may_recover(&pod.decode())
        };
        // The lowest first, because an ordered set creates no Pod above one that is not Ready.
        let mut candidates = replicas.iter().enumerate().rev();
        let stuck = candidates.find(|(position, (ordinal, replica))| is_stuck(*position, *ordinal, replica));
        let Some((_, (ordinal, replica))) = stuck else { return false };
        self.delete(*ordinal, replica.pod);
        true
    }
}

/// Whether a Pod that is not Ready has been Ready with the containers that it runs now, as during an election.
fn may_recover(pod: &Pod) -> bool {
    let unready_since = pods::condition(pod, "Ready").and_then(|ready| ready.last_transition_time.as_ref());
    let containers = pod.status.as_ref().and_then(|status| status.container_statuses.as_deref()).unwrap_or_default();
    let ran_before = |container: &ContainerStatus| {
        let running = container.state.as_ref().and_then(|state| state.running.as_ref());
        let started = running.and_then(|running| running.started_at.as_ref());
        started.zip(unready_since).is_some_and(|(started, unready)| started < unready)
    };
    !containers.is_empty() && containers.iter().all(ran_before)
}
