//! Connects the Deployment planner to the cache.

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use trellis_model::selector::LabelSelector;

use super::{COMPONENT, Input, OwnedSet};
use crate::controllers::{backoff::Backoff, counts};
use crate::reconcile::{Cache, Context, Controller, EventRecord, Index, Item, ObjectKey, Plan, Watch, Write, Written};

/// ReplicaSets without a controller, by namespace.
const ORPHANS: Index<ReplicaSet> =
    Index::new("orphans", |set| set.controller().is_none().then(|| set.namespace().to_owned()).into_iter().collect());

/// Rolls Deployments out. Its plans are atomic: maxSurge and maxUnavailable would not hold for part of a step.
#[derive(Debug, Default)]
pub(crate) struct DeploymentController {
    /// Each collision leads to a new ReplicaSet, without end if admission makes them miss the selector.
    collisions: Backoff,
}

impl Controller for DeploymentController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::primary::<Deployment>(),
            Watch::owned::<ReplicaSet>(),
            Watch::mapped(adopters),
            Watch::indexed(&ORPHANS),
        ]
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let cache = cx.cache;
        let Some(deployment) = cache.by_key::<Deployment>(key) else { return Plan::default() };
        let owned = cache.owned_by::<ReplicaSet>(deployment.uid()).into_iter().map(|set| {
            let counts = cache.pod_counts(set.namespace(), set.uid());
            OwnedSet { set, active: counts.active, living: counts.active + counts.terminating }
        });
        let owned: Vec<OwnedSet> = owned.collect();
        let orphans: Vec<_> = cache.indexed(&ORPHANS, &key.namespace).cloned().collect();
        let plan = super::plan(&Input { deployment, owned: &owned, orphans: &orphans, all: cache }, cx.now);
        if let Some(count) = new_collision_count(&plan, &deployment.object)
            && let Some(due) = self.collisions.postpone(key, count.unsigned_abs().into(), cx.now.mono)
        {
            let message = "New ReplicaSets keep being changed; check mutating webhooks, policies and other controllers";
            let meta = &deployment.object.metadata;
            cx.record(EventRecord::new(key.kind, meta, COMPONENT, "ReplicaSetCreateError", message.into()).warning());
            return Plan { requeue_at: Some(due), ..Plan::default() };
        }
        plan
    }

    fn may_wait(&self, plan: &Plan, cache: &Cache) -> bool {
        counts::deployment_may_wait(plan, cache)
    }

    fn completed(&mut self, key: &ObjectKey, result: &Written, cx: &mut Context<'_>) {
        if let (Some((_, reason)), Some(deployment)) = (result.refusal(), cx.cache.by_key::<Deployment>(key)) {
            let (meta, message) = (&deployment.object.metadata, format!("Error creating: {reason}"));
            cx.record(EventRecord::new(key.kind, meta, COMPONENT, "ReplicaSetCreateError", message).warning());
        }
    }
}

fn new_collision_count(plan: &Plan, old: &Deployment) -> Option<i32> {
    let count = |deployment: &Deployment| deployment.status.as_ref()?.collision_count;
    let planned = plan.writes.iter().find_map(|write| match write {
        Write::Update { object, .. } => count(object.downcast_ref()?),
        _ => None,
    });
    planned.filter(|_| planned != count(old))
}

/// The Deployments that would adopt a ReplicaSet.
fn adopters(set: &Item<ReplicaSet>, cache: &Cache) -> Vec<ObjectKey> {
    if set.controller().is_some() || set.deleting() {
        return Vec::new();
    }
    let deployments = cache.in_namespace::<Deployment>(set.namespace()).filter(|deployment| {
        let selector = LabelSelector::from_k8s(&deployment.object.spec.selector).ok();
        selector.is_some_and(|s| !s.is_everything() && s.matches(&set.object.metadata.labels))
    });
    deployments.map(|deployment| deployment.key()).collect()
}
