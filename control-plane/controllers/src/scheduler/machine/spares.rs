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

/// Pods that have the same images and could run on the same nodes.
struct Workload<'a> {
    pod: &'a PodInfo,
    /// Indexes of the nodes on which they are running.
    hosts: BTreeSet<usize>,
}

/// Where a workload's replacement would find its images.
enum Cover {
    /// On a node that has them anyway.
    Existing,
    /// On the node with this index, once it has copied them.
    Spare(usize),
    Nowhere,
}

impl Scheduler {
    /// `replacement` reads a bound Pod as if it were pending. O(Pods + the nodes' images), and O(nodes) for each workload
    /// that has no spare copy yet.
    pub(in crate::scheduler) fn plan_spares(&self, replacement: impl Fn(&PodInfo) -> PodInfo) -> Assignments {
        let mut holders: HashMap<&str, Vec<usize>> = HashMap::new();
        for (index, node) in self.nodes.iter().enumerate() {
            for name in node.images.present.keys().chain(&node.images.spare) {
                holders.entry(name).or_default().push(index);
            }
        }
        let mut assignments = Assignments::new();
        // The images that a replacement would not find, with the nodes that run them.
        let mut exposed: HashMap<String, BTreeSet<usize>> = HashMap::new();
        for Workload { pod, hosts } in self.workloads().into_values() {
            let mut pod = replacement(pod);
            let names = pod.images.clone();
            // The others cannot be copied yet.
            let is_listed =
                |name: &String| hosts.iter().any(|host| self.nodes[*host].images.present.contains_key(name));
            pod.images.retain(|name| is_listed(name) && !name.contains(','));
            let known = pod.images.first().and_then(|name| holders.get(name.as_str()));
            let is_covered = match known.map_or(Cover::Nowhere, |known| self.cover(&pod, &hosts, known, &assignments)) {
                Cover::Existing => true,
                Cover::Spare(index) => {
                    assignments.entry(self.nodes[index].name.clone()).or_default().extend(pod.images.iter().cloned());
                    self.nodes[index].images.missing(&pod.images) == 0
                }
                Cover::Nowhere => false,
            };
            if !is_covered {
                for name in names {
                    exposed.entry(name).or_default().extend(&hosts);
                }
            }
        }
        self.keep_assigned(&exposed, &mut assignments);
        assignments
    }

    /// A node deletes a copy that is no longer assigned. So it keeps its assignment while a lost Pod awaits its
    /// replacement, and until its successor has the image.
    fn keep_assigned(&self, exposed: &HashMap<String, BTreeSet<usize>>, assignments: &mut Assignments) {
        for (index, node) in self.nodes.iter().enumerate() {
            let held = node.images.spare.iter().filter(|name| node.images.present.contains_key(*name));
            for name in held.filter(|name| !node.images.declined.contains(*name)) {
                if exposed.get(name).is_some_and(|hosts| !hosts.contains(&index)) {
                    let names = assignments.entry(node.name.clone()).or_default();
                    if names.len() < MAX_PER_NODE {
                        names.insert(name.clone());
                    }
                }
            }
        }
    }

    /// By owner, and for Pods with claims of their own also by name.
    fn workloads(&self) -> BTreeMap<(&str, &str), Workload<'_>> {
        let mut workloads = BTreeMap::new();
        for entry in self.pods.values() {
            let (pod, summary) = (&*entry.info, &entry.info.item.object);
            let Some(owner) = &pod.owner else { continue };
            let is_daemon = controller_of(&summary.metadata).is_some_and(|owner| owner.kind == "DaemonSet");
            if summary.is_finished() || summary.replaced || is_daemon {
                continue;
            }
            let key = (&**owner, if summary.claims.is_empty() { "" } else { &*pod.key.1 });
            let workload = workloads.entry(key).or_insert(Workload { pod, hosts: BTreeSet::new() });
            if let State::Placed(node) = &entry.state
                && summary.phase == Phase::Running
                && summary.is_active()
            {
                workload.pod = pod;
                workload.hosts.extend(self.by_name.get(node));
            }
        }
        workloads
    }

    /// `known` includes all nodes that have the images.
    fn cover(&self, pod: &PodInfo, hosts: &BTreeSet<usize>, known: &[usize], planned: &Assignments) -> Cover {
        let placement = self.placement(pod);
        let architecture = |index: usize| self.nodes[index].offer.as_ref()?.labels.get(ARCHITECTURE);
        let can_run = |index: usize| {
            let node = &self.nodes[index];
            filter::fits(pod, node)
                && node.offer.as_ref().is_some_and(|offer| placement.refusal(&offer.labels).is_none())
        };
        // Whichever of them fails, another can take its Pods.
        if hosts.iter().filter(|host| can_run(**host)).nth(1).is_some() {
            return Cover::Existing;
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
            return Cover::Spare(index);
        }
        // A node with another image under the same tag needs an assignment, which makes it follow the tag.
        let id = |index: usize, name: &String| self.nodes[index].images.present.get(name);
        let has_same = |index: usize, name: &String| {
            hosts.iter().filter_map(|host| id(*host, name)).all(|running| id(index, name) == Some(running))
        };
        let mut complete = known.iter().copied().filter(|index| pod.images.iter().all(|name| has_same(*index, name)));
        if complete.any(|index| is_candidate(&index)) {
            return Cover::Existing;
        }
        let rank = |index: usize| {
            let node = &self.nodes[index];
            let planned = planned.get(&node.name);
            let is_new = |name: &&String| !planned.is_some_and(|planned| planned.contains(*name));
            let to_copy = pod.images.iter().filter(|name| id(index, name).is_none()).filter(is_new).count();
            let load = planned.map_or(0, BTreeSet::len).max(node.images.spare.len());
            let score = score(pod, &placement, node);
            (load + pod.images.len() <= MAX_PER_NODE).then_some((to_copy, score.avoided, score.preference, load, score))
        };
        let ranked = (0..self.nodes.len()).filter(is_candidate).filter_map(|index| Some((rank(index)?, index)));
        ranked.min().map_or(Cover::Nowhere, |(_, index)| Cover::Spare(index))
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
