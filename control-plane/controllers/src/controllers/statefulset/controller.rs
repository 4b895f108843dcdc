//! Connects the StatefulSet planner to the cache.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet};
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use trellis_model::node_loss::REPLACES;
use trellis_model::{AnyObject, Resource};

use super::{COMPONENT, split_ordinal};
use crate::controllers::workload::{Failures, Owner};
use crate::reconcile::builtin::node_of;
use crate::reconcile::{
    Cache, Change, Context, Controller, Item, ObjectKey, Plan, PodSummary, Priority, Watch, Write, Written,
};

/// Creates, updates and deletes the Pods and claims of StatefulSets.
#[derive(Debug, Default)]
pub(crate) struct StatefulSetController {
    failures: Failures,
    /// By StatefulSet, the names of the Pods that were deleted from a lost node and have no successor yet.
    lost: HashMap<ObjectKey, HashSet<String>>,
}

impl StatefulSetController {
    fn track_lost(&mut self, change: &Change, cache: &Cache) {
        let Some(pod) = change.versions::<PodSummary>().next() else { return };
        let Some(set) = set_of_pod(pod, cache).pop() else { return };
        if change.after::<PodSummary>().is_some_and(|pod| !pod.deleting()) {
            if let Some(names) = self.lost.get_mut(&set) {
                names.remove(pod.name());
            }
        } else if pod.object.lost || node_of(pod).is_some_and(|node| cache.is_node_lost(node)) {
            self.lost.entry(set).or_default().insert(pod.name().to_owned());
        }
    }

    /// A replacement may start without its registry, so the mark must never come from the template.
    fn mark_replacements(&self, set: &ObjectKey, plan: &mut Plan) {
        for write in &mut plan.writes {
            let Write::Create(AnyObject::Pod(pod)) = write else { continue };
            let name = pod.metadata.name.clone().unwrap_or_default();
            if self.lost.get(set).is_some_and(|names| names.contains(&name)) {
                pod.metadata.annotations.get_or_insert_default().insert(REPLACES.to_owned(), name);
            } else if let Some(annotations) = &mut pod.metadata.annotations {
                annotations.remove(REPLACES);
            }
        }
    }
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
        self.track_lost(change, cx.cache);
        self.failures.backoff.observe(Resource::StatefulSet, change, cx);
        if change.flips_node_lost() {
            let cache = cx.cache;
            cache.pods_on(&change.key.name).flat_map(|pod| set_of_pod(pod, cache)).for_each(|key| cx.enqueue(key));
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let set = cx.cache.by_key::<StatefulSet>(key);
        let plan = set.map(|set| super::plan(set, cx.cache, &mut self.failures.backoff, cx.now));
        if set.is_none() {
            self.lost.remove(key);
        }
        let mut plan = plan.unwrap_or_default();
        self.mark_replacements(key, &mut plan);
        self.failures.finish(key, plan, cx)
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
