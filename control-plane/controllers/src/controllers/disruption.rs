//! Keeps the status of each PodDisruptionBudget. Evictions do not rely on it: they evaluate the budget themselves.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{Node, ReplicationController};
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, OwnerReference};
use trellis_apiserver::crd::CustomScale;
use trellis_apiserver::disruption::{Lookup, Selected, assess_selected, selector};
use trellis_model::{AnyObject, Resource, Typed};

use super::crd::{BY_KIND, definition_of};
use crate::reconcile::{Cache, Cached, Change, Context, Controller, Item, ObjectKey, Plan, PodSummary, Watch};

/// How long an entry of `status.disruptedPods` stays if its Pod is not deleted.
const DISRUPTION_TIMEOUT: Duration = Duration::from_secs(120);

/// See the module.
#[derive(Debug)]
pub(crate) struct DisruptionController;

fn budgets_beside<T: Cached>(item: &Item<T>, cache: &Cache) -> Vec<ObjectKey> {
    cache.in_namespace::<PodDisruptionBudget>(item.namespace()).map(|budget| budget.key()).collect()
}

/// O(distinct sets of Pod labels in the Namespace).
fn selected(budget: &Item<PodDisruptionBudget>, cache: &Cache) -> Selected {
    let mut selected = Selected::default();
    let Some(selector) = selector(&budget.object) else { return selected };
    for (uid, owner) in cache.pod_counts_by_owner(budget.namespace()) {
        for (group, counts) in owner.groups.iter().filter(|(group, _)| selector.matches(&group.labels)) {
            selected.total += counts.total;
            selected.healthy += counts.healthy;
            selected.controllers.extend(group.controller(uid));
        }
    }
    selected
}

struct InCache<'a>(&'a Cache, &'a str);

impl InCache<'_> {
    fn get<T: Typed>(&self, name: &str) -> Option<AnyObject> {
        Some(self.0.get::<T>(self.1, name)?.object.clone().into())
    }
}

impl Lookup for InCache<'_> {
    fn workload(&self, kind: Resource, name: &str) -> Option<AnyObject> {
        match kind {
            Resource::Deployment => self.get::<Deployment>(name),
            Resource::ReplicaSet => self.get::<ReplicaSet>(name),
            Resource::ReplicationController => self.get::<ReplicationController>(name),
            Resource::StatefulSet => self.get::<StatefulSet>(name),
            _ => None,
        }
    }

    fn custom_replicas(&self, owner: &OwnerReference) -> Option<i32> {
        let key = self.0.key_of_uid(&owner.uid).filter(|key| *key.namespace == *self.1 && *key.name == *owner.name)?;
        let (object, _) = self.0.custom(key)?;
        Some(CustomScale::of(&definition_of(self.0, key.kind)?.object, &object).ok()?.replicas)
    }

    fn is_node_lost(&self, node: &str) -> bool {
        self.0.is_node_lost(node)
    }
}

impl Controller for DisruptionController {
    fn name(&self) -> &'static str {
        "disruption-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::primary::<PodDisruptionBudget>(),
            Watch::mapped(budgets_beside::<PodSummary>),
            Watch::mapped(budgets_beside::<Deployment>),
            Watch::mapped(budgets_beside::<ReplicaSet>),
            Watch::mapped(budgets_beside::<ReplicationController>),
            Watch::mapped(budgets_beside::<StatefulSet>),
            Watch::observed::<Node>(),
            Watch::indexed(&BY_KIND).optional(),
            Watch::all_metadata(),
        ]
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        let cache = cx.cache;
        let owns_objects = || change.old_meta.iter().any(|meta| cache.dependents(&meta.uid).next().is_some());
        if change.flips_node_lost() || change.key.kind == Resource::CustomResourceDefinition {
            cache.all::<PodDisruptionBudget>().for_each(|budget| cx.enqueue(budget.key()));
        } else if change.key.kind.is_custom() && owns_objects() {
            cache
                .in_namespace::<PodDisruptionBudget>(&change.key.namespace)
                .for_each(|budget| cx.enqueue(budget.key()));
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let Some(budget) = cx.cache.by_key::<PodDisruptionBudget>(key) else { return Plan::default() };
        let assessed = assess_selected(&budget.object, &selected(budget, cx.cache), &InCache(cx.cache, &key.namespace));
        let numbers = assessed.clone().unwrap_or_default();
        let (status, reason) = match (&assessed, numbers.allowed()) {
            (Err(_), _) => ("False", "SyncFailed"),
            (_, 0) => ("False", "InsufficientPods"),
            _ => ("True", "SufficientPods"),
        };
        let old = budget.object.status.clone().unwrap_or_default();
        let unchanged = old.conditions.iter().flatten().find(|condition| condition.status == status);
        let condition = Condition {
            type_: "DisruptionAllowed".to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message: assessed.err().unwrap_or_default(),
            last_transition_time: unchanged.map_or_else(|| cx.now.time(), |old| old.last_transition_time.clone()),
            observed_generation: budget.object.metadata.generation,
        };
        // An eviction writes its entry together with the Pod's deletion. Only another client's entry can be pending.
        let mut disrupted = old.disrupted_pods.clone().unwrap_or_default();
        disrupted.retain(|name, since| {
            let is_running = cx.cache.get::<PodSummary>(&key.namespace, name).is_some_and(|pod| !pod.deleting());
            let is_recreated =
                |pod: &Arc<Item<PodSummary>>| pod.object.metadata.creation_timestamp.as_ref() > Some(since);
            is_running
                && !cx.cache.get(&key.namespace, name).is_some_and(is_recreated)
                && cx.now.since(since) < DISRUPTION_TIMEOUT
        });
        let expiry = disrupted.values().map(|since| DISRUPTION_TIMEOUT.saturating_sub(cx.now.since(since))).min();
        let new = PodDisruptionBudgetStatus {
            conditions: Some(vec![condition]),
            current_healthy: Some(numbers.healthy),
            desired_healthy: Some(numbers.desired),
            disrupted_pods: (!disrupted.is_empty()).then_some(disrupted),
            disruptions_allowed: Some(numbers.allowed()),
            expected_pods: Some(numbers.expected),
            observed_generation: budget.object.metadata.generation,
        };
        let mut plan = Plan::new(
            (new != old).then(|| budget.update(PodDisruptionBudget { status: Some(new), ..budget.object.clone() })),
        );
        if let Some(left) = expiry {
            plan.requeue(cx.now.mono + left);
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use serde_json::json;

    use super::*;
    use crate::simulation::{Sim, deployment};

    #[test]
    fn the_status_converges_whenever_the_leader_is_lost() {
        for seed in 0..6 {
            let mut sim = Sim::with_nodes(3);
            sim.create(deployment("web", 5, "1m"));
            let (rule, desired) = [
                (json!({"minAvailable": 2}), 2),
                (json!({"minAvailable": "50%"}), 3),
                (json!({"maxUnavailable": 1}), 4),
            ][seed % 3]
                .clone();
            let mut budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "b", "namespace": "default"}, "spec": rule});
            budget["spec"]["selector"] = json!({});
            sim.apply(budget);
            sim.chaos(seed as u64, 150, |_| {});
            sim.converge();
            let status = sim.find::<PodDisruptionBudget>("default", "b").unwrap().status.unwrap();
            assert_eq!(
                (status.expected_pods.unwrap(), status.desired_healthy.unwrap(), status.disruptions_allowed.unwrap()),
                (5, desired, 5 - desired)
            );
        }
    }

    #[test]
    fn a_pending_disruption_stays_until_it_times_out() {
        let mut sim = Sim::with_nodes(1);
        sim.create(deployment("web", 1, "1m"));
        let (metadata, spec) = (json!({"name": "b", "namespace": "default"}), json!({"selector": {}}));
        sim.apply(
            json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": metadata, "spec": spec}),
        );
        sim.run();
        // Creation times come from the real clock, which the simulated one must be ahead of.
        sim.pass(Duration::from_secs(3600));
        let entries = [sim.pods()[0].metadata.name.clone().unwrap(), "gone".into()].map(|name| (name, sim.now.time()));
        sim.update::<PodDisruptionBudget>("default", "b", |budget| {
            budget.status.as_mut().unwrap().disrupted_pods = Some(entries.into());
        });
        for (wait, left) in [(Duration::ZERO, Some(1)), (DISRUPTION_TIMEOUT, None)] {
            sim.pass(wait);
            sim.run();
            let status = sim.find::<PodDisruptionBudget>("default", "b").unwrap().status.unwrap();
            assert_eq!(status.disrupted_pods.map(|pods| pods.len()), left);
        }
    }
}
