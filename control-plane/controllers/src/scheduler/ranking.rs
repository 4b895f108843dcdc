//! The nodes in order of their score for one class of equivalent Pods, such as a workload's replicas.
//!
//! All nodes are scored once. After that a node is scored again only when a Pod comes or goes there.
//!
//! Rules about zones or other shared domains would change the scores of many nodes with each Pod. Nodes are therefore
//! partitioned by those labels and ordered without those rules, which affect a whole partition alike. The best node is
//! the first of some partition.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use super::filter;
use super::node::NodeInfo;
use super::pod::PodInfo;
use super::score::{Score, score, score_by};
use super::topology::{HOSTNAME, Keys, Nodes, Placement, Topology};

/// Classes that are ranked at a time. Each takes about 180 bytes for each node.
const MAX_RANKINGS: usize = 32;

/// The score, the turn among equal nodes, and the node's index.
type Rank = (Score, usize, usize);

#[derive(Debug)]
struct Slot {
    partition: usize,
    /// `None`: the Pods do not fit.
    rank: Option<Rank>,
    stale: bool,
}

#[derive(Debug)]
struct Ranking {
    pod: Arc<PodInfo>,
    placement: Placement,
    /// The topology keys that the order takes into account.
    keys: Keys,
    /// One for each node.
    slots: Vec<Slot>,
    partitions: Vec<BTreeSet<Rank>>,
    stale: Vec<usize>,
    /// The node that is first among equals.
    rotation: usize,
}

impl Ranking {
    fn new(pod: Arc<PodInfo>, topology: &Topology, nodes: Nodes<'_>, rotation: usize) -> Self {
        let placement = Placement::new(&pod, topology, nodes);
        let label = |index: usize, key: &str| nodes.list[index].offer.as_ref()?.labels.get(key);
        let mut shared_keys = placement.topology_keys();
        let mut hostnames = HashSet::new();
        let by_hostname = shared_keys.contains(HOSTNAME)
            && (0..nodes.list.len()).filter_map(|index| label(index, HOSTNAME)).all(|name| hostnames.insert(name));
        if by_hostname {
            shared_keys.remove(HOSTNAME);
        }
        let mut partitions = HashMap::new();
        let slot = |index: usize| {
            let domains: Vec<_> = shared_keys.iter().map(|key| label(index, key)).collect();
            let next = partitions.len();
            Slot { partition: *partitions.entry(domains).or_insert(next), rank: None, stale: true }
        };
        Self {
            slots: (0..nodes.list.len()).map(slot).collect(),
            partitions: vec![BTreeSet::new(); partitions.len()],
            stale: (0..nodes.list.len()).collect(),
            keys: if by_hostname { Keys::Hostname } else { Keys::None },
            pod,
            placement,
            rotation,
        }
    }

    fn mark_stale(&mut self, index: usize) {
        if !std::mem::replace(&mut self.slots[index].stale, true) {
            self.stale.push(index);
        }
    }

    /// Returns whether the ranking is still valid.
    fn pod_moved(&mut self, other: &PodInfo, node: &NodeInfo, index: usize, change: i64, topology: &Topology) -> bool {
        self.mark_stale(index);
        if self.pod.rules.is_empty() && !other.rules.affect_others() {
            return true;
        }
        let before = self.placement.shape();
        self.placement.count(&self.pod, topology, other, node, change);
        self.placement.shape() == before
    }

    fn best(&mut self, nodes: &[NodeInfo], scored: &mut u64) -> Option<usize> {
        let (pod, placement) = (&*self.pod, &self.placement);
        let allows = |node: &NodeInfo, keys: Keys| {
            node.offer.as_ref().is_some_and(|offer| placement.refusal_by(&offer.labels, keys).is_none())
        };
        *scored += (self.stale.len() + self.partitions.len()) as u64;
        for index in self.stale.drain(..) {
            let (slot, node) = (&mut self.slots[index], &nodes[index]);
            let partition = &mut self.partitions[slot.partition];
            if let Some(rank) = slot.rank.take() {
                partition.remove(&rank);
            }
            if filter::fits(pod, node) && allows(node, self.keys) {
                let turn = (index + nodes.len() - self.rotation) % nodes.len();
                slot.rank = Some((score_by(pod, placement, node, self.keys), turn, index));
                partition.extend(slot.rank);
            }
            slot.stale = false;
        }
        let heads = self.partitions.iter().filter_map(BTreeSet::first);
        let allowed = heads.filter(|(_, _, index)| allows(&nodes[*index], Keys::All));
        allowed
            .min_by_key(|(_, turn, index)| (score(pod, placement, &nodes[*index]), *turn))
            .map(|(_, _, index)| *index)
    }
}

/// The rankings of the classes that were scheduled last. They hold node indexes, and must be cleared when a Node or a
/// Namespace changes.
#[derive(Debug, Default)]
pub(super) struct Rankings {
    /// The most recently used is last.
    classes: Vec<Ranking>,
}

impl Rankings {
    pub(super) fn clear(&mut self) {
        self.classes.clear();
    }

    /// Selects the ranking of the Pod's class, if there is one.
    pub(super) fn select(&mut self, pod: &PodInfo) -> bool {
        let found = self.classes.iter().rposition(|ranking| pod.is_equivalent(&ranking.pod));
        found.inspect(|position| self.classes[*position..].rotate_left(1)).is_some()
    }

    /// Adds and selects a ranking for the Pod's class.
    pub(super) fn add(&mut self, pod: Arc<PodInfo>, topology: &Topology, nodes: Nodes<'_>, rotation: usize) {
        if self.classes.len() == MAX_RANKINGS {
            self.classes.remove(0);
        }
        self.classes.push(Ranking::new(pod, topology, nodes, rotation));
    }

    /// The best node for the selected class. Adds the number of nodes that it scored to `scored`.
    pub(super) fn best(&mut self, nodes: &[NodeInfo], scored: &mut u64) -> Option<usize> {
        self.classes.last_mut()?.best(nodes, scored)
    }

    pub(super) fn images_changed(&mut self, index: usize) {
        self.classes.iter_mut().for_each(|ranking| ranking.mark_stale(index));
    }

    /// A Pod came to the node at `index` (`change` 1) or left it (-1).
    pub(super) fn pod_moved(
        &mut self,
        pod: &PodInfo,
        nodes: &[NodeInfo],
        index: usize,
        change: i64,
        topology: &Topology,
    ) {
        self.classes.retain_mut(|ranking| ranking.pod_moved(pod, &nodes[index], index, change, topology));
    }
}
