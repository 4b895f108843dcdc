//! Preemption: which Pods of lower priority must go so that a waiting Pod fits.
//!
//! The chosen node is nominated, which reserves the Pod's requests there against Pods of equal or lower priority while
//! the victims terminate. Terminating Pods count as victims that cost nothing, so a new leader, or a second attempt,
//! arrives at the same node and evicts no more.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Decision, Scheduler, State};
use crate::scheduler::pod::{PodInfo, PodKey};

type Victims = Vec<Arc<PodInfo>>;

impl Scheduler {
    /// Nominates a node for a Pod that fits nowhere. O(Pods) and, for each node, O(Pods of lower priority) filters.
    pub(super) fn preempt(&mut self, pod: &Arc<PodInfo>) -> Option<Decision> {
        let previous = self.nominations.remove(&pod.key).map(|(_, node)| node);
        let found = self.best_victims(pod);
        if let Some(freed) = previous.clone().filter(|node| Some(node) != found.as_ref().map(|(node, _)| node)) {
            self.better.insert(freed);
        }
        let (node, victims) = found?;
        self.nominations.insert(pod.key.clone(), (pod.clone(), node.clone()));
        (!victims.is_empty() || previous.as_ref() != Some(&node)).then(|| Decision::Preempt {
            pod: pod.clone(),
            node,
            victims,
        })
    }

    /// Gives up the room that was reserved for a Pod.
    pub(super) fn withdraw_nomination(&mut self, key: &PodKey) {
        self.better.extend(self.nominations.remove(key).map(|(_, node)| node));
    }

    /// Whether the Pod replaces one that may still return. Kubernetes would not have created it yet.
    fn is_provisional(&self, pod: &PodInfo) -> bool {
        // A StatefulSet's replacement has the name of its original.
        let original = pod.replaces.as_ref().filter(|key| **key != pod.key).and_then(|key| self.pods.get(key));
        original.is_some_and(|entry| entry.info.counts && !entry.info.item.deleting())
    }

    fn best_victims(&mut self, pod: &PodInfo) -> Option<(Arc<str>, Victims)> {
        if !pod.may_preempt() || self.is_provisional(pod) || self.priorities.range(..pod.priority).next().is_none() {
            return None;
        }
        // Trying victims would update every ranking for each of them.
        self.rankings.clear();
        let mut by_node: BTreeMap<Arc<str>, Victims> = BTreeMap::new();
        for entry in self.pods.values().filter(|entry| entry.info.priority < pod.priority) {
            if let State::Placed(node) = &entry.state {
                by_node.entry(node.clone()).or_default().push(entry.info.clone());
            }
        }
        let options = by_node.into_iter().filter_map(|(node, lower)| Some((self.victims_on(pod, &node, lower)?, node)));
        let cost =
            |(victims, _): &(Victims, Arc<str>)| (victims.iter().map(|victim| victim.priority).max(), victims.len());
        options.min_by_key(cost).map(|(victims, node)| (node, victims))
    }

    /// Takes all candidates off the node, then puts back each that leaves room: the most important and oldest first.
    fn victims_on(&mut self, pod: &PodInfo, node: &str, mut candidates: Victims) -> Option<Victims> {
        let index = *self.by_name.get(node)?;
        let created = |pod: &PodInfo| pod.item.object.metadata.creation_timestamp.as_ref().map(|time| time.0);
        candidates.sort_by_key(|candidate| (Reverse(candidate.priority), created(candidate), candidate.key.clone()));
        candidates.iter().for_each(|candidate| self.remove_from(index, candidate));
        let fits = |scheduler: &Self| scheduler.fits(pod, &scheduler.placement(pod), index);
        let possible = fits(self);
        let mut gone = Vec::new();
        for candidate in candidates {
            self.add_to(index, &candidate);
            if possible && (candidate.item.deleting() || !fits(self)) {
                self.remove_from(index, &candidate);
                gone.push(candidate);
            }
        }
        gone.iter().for_each(|victim| self.add_to(index, victim));
        let helps = !gone.is_empty();
        gone.retain(|victim| !victim.item.deleting());
        helps.then_some(gone)
    }
}
