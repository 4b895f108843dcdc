//! Spares a DaemonSet or a Job the full plan, which reads all its Pods, while only their readiness changes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use trellis_model::Typed;

use crate::reconcile::cache::OwnerCounts;
use crate::reconcile::{Cache, Change, Item, Now, ObjectKey, Plan, PodSummary, Write};

/// A workload whose status has numbers of ready Pods.
pub(crate) trait Recount: Typed {
    /// A copy with those numbers taken from `counts`, and how long it is until time alone changes them. `None` in a
    /// state in which a Pod's readiness can have other consequences.
    fn recount(&self, counts: &OwnerCounts, now: &Now) -> Option<(Self, Option<Duration>)>;
}

/// The workloads whose last full plan did no more than [`Recount`], and whose Pods have only changed in readiness since.
#[derive(Debug, Default)]
pub(crate) struct Settled<T>(HashMap<ObjectKey, FullPlan<T>>);

#[derive(Debug)]
struct FullPlan<T> {
    workload: Arc<Item<T>>,
    requeue_at: Option<Instant>,
}

type Adopters = fn(&Item<PodSummary>, &Cache) -> Vec<ObjectKey>;

impl<T: Recount> Settled<T> {
    /// Takes each change of a Pod or a `T`.
    pub(crate) fn observe(&mut self, change: &Change, cache: &Cache, adopters: Adopters) {
        if change.is::<T>() && change.new_meta.is_none() {
            self.0.remove(&change.key);
        }
        if self.0.is_empty() || only_affects_readiness(change) {
            return;
        }
        for pod in change.versions::<PodSummary>() {
            let owner = pod.controller().and_then(|owner| cache.key_of_uid(&owner.uid));
            for key in adopters(pod, cache).iter().chain(owner) {
                self.0.remove(key);
            }
        }
    }

    /// Call it when any other input of the full plan changes.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    pub(crate) fn forget(&mut self, key: &ObjectKey) {
        self.0.remove(key);
    }

    /// Plans from the counters if the workload is settled, and otherwise with `full`.
    pub(crate) fn plan(
        &mut self,
        workload: &Arc<Item<T>>,
        cache: &Cache,
        now: &Now,
        full: impl FnOnce() -> Plan,
    ) -> Plan {
        let (key, counts) = (workload.key(), cache.pod_counts(workload.namespace(), workload.uid()));
        let last = self.0.remove(&key);
        let Some((recounted, wait)) = workload.object.recount(counts, now) else { return full() };
        let last = last.filter(|last| {
            let is_unchanged = last.workload.object.recount(counts, now).is_some_and(|(then, _)| then == recounted);
            is_unchanged && last.requeue_at.is_none_or(|at| at > now.mono)
        });
        let mut quick = Plan::new((recounted != workload.object).then(|| workload.update(recounted)));
        let Some(last) = last else {
            let plan = full();
            if changes(&plan) == changes(&quick) {
                self.0.insert(key, FullPlan { workload: workload.clone(), requeue_at: plan.requeue_at });
            }
            return plan;
        };
        #[cfg(test)]
        assert_eq!(changes(&quick), changes(&cache.unmetered(full)), "{key} is not settled");
        quick.requeue_at = last.requeue_at.into_iter().chain(wait.map(|wait| now.mono + wait)).min();
        self.0.insert(key, last);
        quick
    }
}

fn changes(plan: &Plan) -> Vec<&Write> {
    plan.writes.iter().filter(|write| !write.is_check()).collect()
}

fn only_affects_readiness(change: &Change) -> bool {
    let (Some(old), Some(new)) = (change.before::<PodSummary>(), change.after::<PodSummary>()) else { return false };
    let (old, new) = (&old.object, &new.object);
    old.is_active()
        && new.is_active()
        && old.node == new.node
        && old.restarts == new.restarts
        && Arc::ptr_eq(&old.template, &new.template)
        && old.metadata == new.metadata
}
