//! Chooses the nodes that keep spare copies: for each workload, a node that could run its replacement has its images.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use trellis_model::capabilities::Capability;
use trellis_model::images::MAX_PER_NODE;

use super::{Scheduler, State};
use crate::reconcile::{Phase, controller_of};
use crate::scheduler::filter;
use crate::scheduler::pod::PodInfo;
use crate::scheduler::score::score;

const ARCHITECTURE: &str = "kubernetes.io/arch";

/// The images that each node is to keep.
pub(in crate::scheduler) type Assignments = BTreeMap<Arc<str>, BTreeSet<String>>;

/// Running Pods that have the same images and could run on the same nodes.
struct Workload<'a> {
    pod: &'a PodInfo,
    /// Indexes of their nodes.
    hosts: BTreeSet<usize>,
}

impl Scheduler {
    /// `replacement` reads a bound Pod as if it were pending. O(Pods + the nodes' images), and O(nodes) for each workload
    /// that has no spare copy yet.
    pub(in crate::scheduler) fn plan_spares(&self, replacement: impl Fn(&PodInfo) -> PodInfo) -> Assignments {
        let mut holders: HashMap<&str, Vec<usize>> = HashMap::new();
        for (index, node) in self.nodes.iter().enumerate() {
            for name in node.images.present.union(&node.images.spare) {
                holders.entry(name).or_default().push(index);
            }
        }
        let mut assignments = Assignments::new();
        for Workload { pod, hosts } in self.running_workloads().into_values() {
            let mut pod = replacement(pod);
            // The others cannot be copied yet.
            let is_listed = |name: &String| hosts.iter().any(|host| self.nodes[*host].images.present.contains(name));
            pod.images.retain(|name| is_listed(name) && !name.contains(','));
            let Some(known) = pod.images.first().and_then(|name| holders.get(name.as_str())) else { continue };
            if let Some(index) = self.spare_node(&pod, &hosts, known, &assignments) {
                assignments.entry(self.nodes[index].name.clone()).or_default().extend(pod.images);
            }
        }
        assignments
    }

    /// By owner, and for Pods with claims of their own also by name.
    fn running_workloads(&self) -> BTreeMap<(&str, &str), Workload<'_>> {
        let mut workloads = BTreeMap::new();
        for entry in self.pods.values() {
            let (pod, summary) = (&*entry.info, &entry.info.item.object);
            let (State::Placed(node), Some(owner)) = (&entry.state, &pod.owner) else { continue };
            let is_daemon = controller_of(&summary.metadata).is_some_and(|owner| owner.kind == "DaemonSet");
            if summary.phase != Phase::Running || !summary.is_active() || is_daemon {
                continue;
            }
            let key = (&**owner, if summary.claims.is_empty() { "" } else { &*pod.key.1 });
            let workload = workloads.entry(key).or_insert(Workload { pod, hosts: BTreeSet::new() });
            workload.hosts.extend(self.by_name.get(node));
        }
        workloads
    }

    /// `None` if no spare copy is needed, or no node can take one. `known` includes all nodes that have the images.
    fn spare_node(
        &self,
        pod: &PodInfo,
        hosts: &BTreeSet<usize>,
        known: &[usize],
        planned: &Assignments,
    ) -> Option<usize> {
        let placement = self.placement(pod);
        let architecture = |index: usize| self.nodes[index].offer.as_ref()?.labels.get(ARCHITECTURE);
        let can_run = |index: usize| {
            let node = &self.nodes[index];
            filter::fits(pod, node)
                && node.offer.as_ref().is_some_and(|offer| placement.refusal(&offer.labels).is_none())
        };
        // Whichever of them fails, another can take its Pods.
        if hosts.iter().filter(|host| can_run(**host)).nth(1).is_some() {
            return None;
        }
        let is_candidate = |index: &usize| {
            let node = &self.nodes[*index];
            !hosts.contains(index)
                && node.offer.as_ref().is_some_and(|offer| offer.capabilities.contains(Capability::ImageSharing))
                && node.images.declined.is_disjoint(&pod.images)
                && hosts.first().is_some_and(|host| architecture(*host) == architecture(*index))
                && can_run(*index)
        };
        let mut assigned =
            known.iter().copied().filter(|index| self.nodes[*index].images.spare.is_superset(&pod.images));
        if let Some(index) = assigned.find(is_candidate) {
            return Some(index);
        }
        let mut complete = known.iter().copied().filter(|index| self.nodes[*index].images.missing(&pod.images) == 0);
        if complete.any(|index| is_candidate(&index)) {
            return None;
        }
        let rank = |index: usize| {
            let node = &self.nodes[index];
            let planned = planned.get(&node.name);
            let is_new = |name: &&String| !planned.is_some_and(|planned| planned.contains(*name));
            let to_copy = pod.images.difference(&node.images.present).filter(is_new).count();
            let load = planned.map_or(0, BTreeSet::len).max(node.images.spare.len());
            let score = score(pod, &placement, node);
            (load + pod.images.len() <= MAX_PER_NODE).then_some((to_copy, score.avoided, score.preference, load, score))
        };
        let ranked = (0..self.nodes.len()).filter(is_candidate).filter_map(|index| Some((rank(index)?, index)));
        ranked.min().map(|(_, index)| index)
    }

    /// The nodes whose assignments differ from `wanted`.
    pub(in crate::scheduler) fn outdated_spares<'a>(
        &'a self,
        wanted: &'a Assignments,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        let outdated = self.nodes.iter().filter(|node| match wanted.get(&node.name) {
            Some(names) => *names != node.images.spare,
            None => !node.images.spare.is_empty(),
        });
        outdated.map(|node| &node.name)
    }
}
