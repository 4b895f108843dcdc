//! Decides which status updates of ReplicaSets and Deployments may wait, so that one write covers several Pods.

use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, ReplicaSet};
use trellis_model::Typed;

use crate::reconcile::{Cache, Item, Plan, Write};

#[cfg(test)]
mod tests;

/// Pods, as a status counts them.
struct Counts {
    replicas: i32,
    ready: i32,
    available: i32,
    terminating: i32,
}

impl Counts {
    fn new([replicas, ready, available, terminating]: [Option<i32>; 4]) -> Self {
        let [replicas, ready, available, terminating] =
            [replicas, ready, available, terminating].map(|n| n.unwrap_or(0));
        Self { replicas, ready, available, terminating }
    }

    /// Completion is reported at once, and so is the loss of a ready Pod, as with a lost node.
    fn may_wait(&self, new: &Self, wanted: Option<i32>) -> bool {
        let wanted = wanted.unwrap_or(1);
        let is_complete = |counts: &Self| counts.replicas == wanted && counts.available == wanted;
        let completes = is_complete(new) && (!is_complete(self) || new.terminating == 0);
        !completes && new.ready >= self.ready && new.available >= self.available
    }
}

/// The stored and the planned version, if the plan is nothing but one update.
fn only_update<'a, T: Typed>(plan: &'a Plan, cache: &'a Cache) -> Option<(&'a Item<T>, &'a T)> {
    let ([write @ Write::Update { object, .. }], []) = (&plan.writes[..], &plan.events[..]) else { return None };
    Some((&**cache.by_key::<T>(&write.key())?, T::from_any(object)?))
}

pub(super) fn replica_set_may_wait(plan: &Plan, cache: &Cache) -> bool {
    let Some((item, new)) = only_update::<ReplicaSet>(plan, cache) else { return false };
    let (Some(before), Some(after)) = (&item.object.status, &new.status) else { return false };
    let [old_counts, new_counts] = [before, after]
        .map(|s| Counts::new([Some(s.replicas), s.ready_replicas, s.available_replicas, s.terminating_replicas]));
    before.observed_generation == after.observed_generation
        && before.conditions == after.conditions
        && old_counts.may_wait(&new_counts, new.spec.replicas)
        && !is_in_rollout(item, cache)
}

/// A rolling update advances by the counts of its ReplicaSets.
fn is_in_rollout(set: &Item<ReplicaSet>, cache: &Cache) -> bool {
    let Some(owner) = set.controller() else { return false };
    let has_pods = |set: &ReplicaSet| {
        set.spec.replicas != Some(0) || set.status.as_ref().is_some_and(|status| status.replicas > 0)
    };
    cache.owned_by::<ReplicaSet>(&owner.uid).iter().any(|other| other.uid() != set.uid() && has_pods(&other.object))
}

pub(super) fn deployment_may_wait(plan: &Plan, cache: &Cache) -> bool {
    let Some((Item { object: old, .. }, new)) = only_update::<Deployment>(plan, cache) else { return false };
    let (Some(before), Some(after)) = (&old.status, &new.status) else { return false };
    let [old_counts, new_counts] = [before, after]
        .map(|s| Counts::new([s.replicas, s.ready_replicas, s.available_replicas, s.terminating_replicas]));
    // Each step of progress renews a condition's update time.
    let timeless =
        |condition: &DeploymentCondition| DeploymentCondition { last_update_time: None, ..condition.clone() };
    let [old_conditions, new_conditions] = [before, after].map(|s| s.conditions.iter().flatten().map(timeless));
    let is_in_rollout = after.updated_replicas != after.replicas;
    (&old.metadata, &old.spec) == (&new.metadata, &new.spec)
        && (before.observed_generation, before.collision_count) == (after.observed_generation, after.collision_count)
        && old_conditions.eq(new_conditions)
        && old_counts.may_wait(&new_counts, new.spec.replicas)
        && !is_in_rollout
}
