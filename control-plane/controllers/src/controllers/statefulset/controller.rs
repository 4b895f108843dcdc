//! Connects the StatefulSet planner to the cache.

use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet};
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};

use super::{COMPONENT, split_ordinal};
use crate::controllers::workload::{Failures, Owner};
use crate::reconcile::{
    Cache, Change, Context, Controller, Item, ObjectKey, Plan, PodSummary, Priority, Watch, Written,
};

/// Creates, updates and deletes the Pods and claims of StatefulSets.
#[derive(Debug, Default)]
pub struct StatefulSetController {
    failures: Failures,
}

impl Controller for StatefulSetController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::primary::<StatefulSet>(),
            Watch::owned::<PodSummary>(),
            Watch::owned::<ControllerRevision>(),
            Watch::mapped(set_of_pod),
            Watch::mapped(sets_of_claim),
            Watch::observed::<Node>(),
        ]
    }

    fn priority(&self) -> Priority {
        Priority::High
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        if change.flips_node_lost() {
            let cache = cx.cache;
            cache.pods_on(&change.key.name).flat_map(|pod| set_of_pod(pod, cache)).for_each(|key| cx.enqueue(key));
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let set = cx.cache.by_key::<StatefulSet>(key);
        let plan = set.map(|set| super::plan(set, cx.cache, &mut self.failures.backoff, cx.now));
        self.failures.finish(key, plan.unwrap_or_default(), cx)
    }

    fn completed(&mut self, key: &ObjectKey, result: &Written, cx: &mut Context<'_>) {
        if let Some(set) = cx.cache.by_key::<StatefulSet>(key) {
            self.failures.completed(Owner::of(set, COMPONENT), result, cx);
        }
    }
}

/// The StatefulSet that needs this Pod's name, whoever owns the Pod.
fn set_of_pod(pod: &Item<PodSummary>, cache: &Cache) -> Vec<ObjectKey> {
    let set = split_ordinal(pod.name()).and_then(|(name, _)| cache.get::<StatefulSet>(pod.namespace(), name));
    set.map(|set| set.key()).into_iter().collect()
}

/// The StatefulSets that the name `TEMPLATE-SET-ORDINAL` can refer to.
fn sets_of_claim(claim: &Item<PersistentVolumeClaim>, cache: &Cache) -> Vec<ObjectKey> {
    let Some((prefix, _)) = split_ordinal(claim.name()) else { return Vec::new() };
    let names = prefix.match_indices('-').map(|(dash, _)| &prefix[dash + 1..]);
    names.filter_map(|name| cache.get::<StatefulSet>(claim.namespace(), name)).map(|set| set.key()).collect()
}
