//! Keeps the Pod counters in step with the cache, and answers queries on them.

use std::sync::LazyLock;
use std::sync::atomic::Ordering;

use super::counts::TemplateCounts;
use super::{Cache, Change, OwnerCounts, PodSummary};
use crate::Item;
use crate::builtin::node_of;

impl Cache {
    /// The counters of the Pods in a namespace whose controller has this uid.
    pub fn pod_counts(&self, namespace: &str, uid: &str) -> &OwnerCounts {
        static NONE: LazyLock<OwnerCounts> = LazyLock::new(OwnerCounts::default);
        let counts = self.counts.namespace(namespace).and_then(|counts| counts.owners.get(uid)).unwrap_or(&*NONE);
        self.count_counter_read(counts.groups.len(), counts.total);
        counts
    }

    /// The counters of all Pods in a namespace, with their controller's uid.
    pub fn pod_counts_by_owner(&self, namespace: &str) -> impl Iterator<Item = (&String, &OwnerCounts)> {
        let owners = self.counts.namespace(namespace).into_iter().flat_map(|counts| &counts.owners);
        owners.inspect(|(_, counts)| self.count_counter_read(counts.groups.len(), counts.total))
    }

    /// The counters of a namespace, one for each template that its Pods share.
    pub fn pod_counts_by_template(&self, namespace: &str) -> impl Iterator<Item = &TemplateCounts> {
        let templates = self.counts.namespace(namespace).into_iter().flat_map(|counts| counts.templates.values());
        templates.inspect(|counts| self.count_counter_read(1, counts.unfinished))
    }

    /// How many Pods the counters that have been read so far stood for.
    pub(crate) fn pods_counted(&self) -> u64 {
        self.pods_counted.load(Ordering::Relaxed)
    }

    fn count_counter_read(&self, entries: usize, pods: i32) {
        self.objects_read.fetch_add(entries as u64, Ordering::Relaxed);
        self.pods_counted.fetch_add(pods.unsigned_abs().into(), Ordering::Relaxed);
    }

    /// Call it after `change` has been applied.
    pub(super) fn update_counts(&mut self, change: &Change) {
        // Adding first keeps the entries that both versions need.
        if let Some(pod) = change.after::<PodSummary>() {
            let node_lost = self.is_on_lost_node(pod);
            self.counts.add(pod, node_lost);
        }
        if let Some(pod) = change.before::<PodSummary>() {
            let node_lost = self.is_on_lost_node(pod);
            self.counts.remove(pod, node_lost);
            self.templates.sweep();
        }
        if change.flips_node_lost() {
            let node_lost = self.is_node_lost(&change.key.name);
            let pods: Vec<_> = self.pods_on(&change.key.name).cloned().collect();
            for pod in pods {
                self.counts.add(&pod, node_lost);
                self.counts.remove(&pod, !node_lost);
            }
        }
    }

    fn is_on_lost_node(&self, pod: &Item<PodSummary>) -> bool {
        node_of(pod).is_some_and(|node| self.is_node_lost(node))
    }
}

/// For the tests of controllers.
#[doc(hidden)]
impl Cache {
    /// Runs a test's own queries, which must not count as reads.
    pub fn unmetered<R>(&self, queries: impl FnOnce() -> R) -> R {
        let before = self.objects_read();
        let result = queries();
        self.objects_read.store(before, Ordering::Relaxed);
        result
    }

    pub fn assert_counts_match_a_scan(&self) {
        let mut scanned = super::PodCounts::default();
        self.unmetered(|| self.all::<PodSummary>().for_each(|pod| scanned.add(pod, self.is_on_lost_node(pod))));
        assert_eq!(self.counts, scanned, "at revision {}", self.revision);
    }
}
