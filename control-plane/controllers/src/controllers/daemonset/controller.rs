//! Connects the DaemonSet planner to the cache.

use std::time::Duration;

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
use k8s_openapi::api::core::v1::Node;
use trellis_model::Resource;
use trellis_model::selector::LabelSelector;

use super::COMPONENT;
use crate::controllers::workload::settled::{Recount, Settled};
use crate::controllers::workload::{Failures, Owner, nonzero, taints};
use crate::reconcile::cache::OwnerCounts;
use crate::reconcile::{
    Cache, Change, Context, Controller, Item, Now, ObjectKey, Plan, PodSummary, Priority, Watch, Written,
};

/// Keeps one Pod of each DaemonSet on every eligible node.
#[derive(Debug, Default)]
pub(crate) struct DaemonSetController {
    failures: Failures,
    settled: Settled<DaemonSet>,
}

impl Controller for DaemonSetController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::primary::<DaemonSet>(),
            Watch::owned::<PodSummary>(),
            Watch::owned::<ControllerRevision>(),
            Watch::mapped(adopters),
            Watch::observed::<Node>(),
        ]
    }

    fn priority(&self) -> Priority {
        Priority::High
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        let matters = match (change.before::<Node>(), change.after::<Node>()) {
            (Some(old), Some(new)) => {
                old.object.metadata.labels != new.object.metadata.labels
                    || taints(&old.object) != taints(&new.object)
                    || change.flips_node_lost()
            }
            _ => change.is::<Node>(),
        };
        self.failures.backoff.observe(Resource::DaemonSet, change, cx);
        self.settled.observe(change, cx.cache, adopters);
        if matters || change.is::<ControllerRevision>() {
            self.settled.clear();
        }
        if matters {
            cx.cache.all::<DaemonSet>().for_each(|set| cx.enqueue(set.key()));
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let (cache, now) = (cx.cache, cx.now);
        let set = cache.by_key::<DaemonSet>(key);
        let plan = set.map(|set| {
            let full = || super::plan(set, cache, &mut self.failures.backoff, now, &mut || cx.random());
            self.settled.plan(set, cache, now, full)
        });
        self.failures.finish(key, plan.unwrap_or_default(), cx)
    }

    fn completed(&mut self, key: &ObjectKey, result: &Written, cx: &mut Context<'_>) {
        if let Some(set) = cx.cache.by_key::<DaemonSet>(key) {
            self.failures.completed(Owner::of(set, COMPONENT), result, cx);
        }
    }
}

impl Recount for DaemonSet {
    fn recount(&self, counts: &OwnerCounts, now: &Now) -> Option<(Self, Option<Duration>)> {
        // Each active Pod must be the only one of an eligible node, and up to date: readiness drives an update.
        if self.status.as_ref()?.updated_number_scheduled.unwrap_or(0) != counts.active || counts.replaced > 0 {
            return None;
        }
        let (available, wait) = counts.available(self.spec.min_ready_seconds, now);
        let mut set = self.clone();
        let status = set.status.as_mut()?;
        status.number_ready = counts.ready;
        status.number_available = nonzero(available);
        status.number_unavailable = nonzero(status.desired_number_scheduled - available);
        Some((set, wait))
    }
}

/// The DaemonSets that would adopt a Pod.
fn adopters(pod: &Item<PodSummary>, cache: &Cache) -> Vec<ObjectKey> {
    if pod.controller().is_some() || pod.deleting() {
        return Vec::new();
    }
    let sets = cache.in_namespace::<DaemonSet>(pod.namespace()).filter(|set| {
        let selector = LabelSelector::from_k8s(&set.object.spec.selector).ok();
        selector.is_some_and(|selector| selector.matches(&pod.object.metadata.labels))
    });
    sets.map(|set| set.key()).collect()
}
