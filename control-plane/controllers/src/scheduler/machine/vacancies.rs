//! Asks the scheduler's filters whether bound Pods could run on other nodes.

use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::{Namespace, Node};

use super::Scheduler;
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
        let Self { cache, now, .. } = *self;
        let scheduler = self.scheduler.get_or_insert_default();
        if scheduler.nodes.is_empty() {
            cache.all::<Node>().for_each(|node| scheduler.node_changed(&node.name().into(), Some(&node.object), now));
        }
        let original = PodInfo::of(pod);
        let mut moved = replacement(&original, cache);
        let is_other = |name: &Arc<str>| original.node.as_ref() != Some(name);
        if !scheduler.nodes.iter().any(|node| is_other(&node.name) && filter::fits(&moved, node)) {
            return false;
        }
        if scheduler.pods.is_empty() {
            for namespace in cache.all::<Namespace>() {
                scheduler.namespace_changed(&namespace.name().into(), namespace.object.metadata.labels.clone());
            }
            for mut placed in cache.all::<PodSummary>().map(PodInfo::of).filter(|pod| pod.counts) {
                placed.volumes = Requirements::placed(cache, &placed.item);
                scheduler.pod_info_changed(&placed.key.clone(), Some(placed), now);
            }
        }
        let placement = scheduler.placement(&moved);
        let mut others = scheduler.nodes.iter().enumerate().filter(|(_, node)| is_other(&node.name));
        let Some((_, node)) = others.find(|(index, _)| scheduler.fits(&moved, &placement, *index)) else {
            return false;
        };
        (moved.node, moved.pending, moved.counts) = (Some(node.name.clone()), false, true);
        scheduler.pod_info_changed(&original.key, Some(moved), now);
        true
    }
}
