//! Asks the scheduler's filters whether bound Pods could run on other nodes.

use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::{Namespace, Node};

use super::Scheduler;
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Cache, Item, PodSummary};
use crate::scheduler::filter;
use crate::scheduler::images::replacement;
use crate::scheduler::pod::PodInfo;
use crate::storage::Requirements;

/// A scratch scheduler. It reads the Nodes at the first question, and the Pods only once an empty node would fit.
pub(crate) struct Vacancies<'a> {
    cache: &'a Cache,
    now: Instant,
    scheduler: Option<Scheduler>,
}

impl<'a> Vacancies<'a> {
    pub fn new(cache: &'a Cache, now: Instant) -> Self {
        Self { cache, now, scheduler: None }
    }

    /// Whether another node would take the Pod once it is gone from its own. That room then counts as taken.
    pub fn reserve(&mut self, pod: &Arc<Item<PodSummary>>) -> bool {
        self.reserve_together(&[pod])
    }

    /// Like [`Vacancies::reserve`], for Pods of one node that must all go to the same other node.
    pub(crate) fn reserve_together(&mut self, pods: &[&Arc<Item<PodSummary>>]) -> bool {
        let Self { cache, now, .. } = *self;
        let Some(first) = pods.first() else { return true };
        let scheduler = self.scheduler.get_or_insert_default();
        if scheduler.nodes.is_empty() {
            cache.all::<Node>().for_each(|node| scheduler.node_changed(&node.name().into(), Some(&node.object), now));
        }
        let successor = |pod| PodInfo { is_replacement: true, ..replacement(&PodInfo::of(pod), cache) };
        let moved: Vec<PodInfo> = pods.iter().copied().map(successor).collect();
        let others = scheduler.nodes.iter().filter(|node| node_of(first) != Some(&*node.name));
        let suitable = others.filter(|node| moved.iter().all(|pod| filter::fits(pod, node)));
        let candidates: Vec<Arc<str>> = suitable.map(|node| node.name.clone()).collect();
        if candidates.is_empty() {
            return false;
        }
        if scheduler.pods.is_empty() {
            for namespace in cache.all::<Namespace>() {
                scheduler.namespace_changed(&namespace.name().into(), namespace.object.metadata.labels.clone());
            }
            cache.all::<PodSummary>().for_each(|pod| count_in_place(scheduler, pod, cache, now));
        }
        for node in candidates {
            if move_all(scheduler, moved.clone(), &node, now) {
                return true;
            }
            pods.iter().for_each(|pod| count_in_place(scheduler, pod, cache, now));
        }
        false
    }
}

/// Counts a Pod on the node to which it is bound.
fn count_in_place(scheduler: &mut Scheduler, pod: &Arc<Item<PodSummary>>, cache: &Cache, now: Instant) {
    let mut placed = PodInfo::of(pod);
    if placed.counts {
        placed.volumes = Requirements::placed(cache, pod);
        scheduler.pod_info_changed(&placed.key.clone(), Some(placed), now);
    }
}

/// Moves as many of the Pods as fit, in an order that satisfies their affinities. Returns whether that is all of them.
fn move_all(scheduler: &mut Scheduler, mut pods: Vec<PodInfo>, node: &Arc<str>, now: Instant) -> bool {
    let fits = |scheduler: &Scheduler, pod: &PodInfo| {
        scheduler.by_name.get(node).is_some_and(|index| scheduler.fits(pod, &scheduler.placement(pod), *index))
    };
    while let Some(next) = pods.iter().position(|pod| fits(scheduler, pod)) {
        let moved = PodInfo { node: Some(node.clone()), pending: false, counts: true, ..pods.swap_remove(next) };
        scheduler.pod_info_changed(&moved.key.clone(), Some(moved), now);
    }
    pods.is_empty()
}
