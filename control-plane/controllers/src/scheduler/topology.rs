//! Where the placed Pods are, and what that means for one more: inter-Pod affinity and topology spread.
//!
//! Pods with equal labels and rules form a group, so a selector is matched once for each workload and not for each Pod.
//! A Pod without rules costs O(groups with rules); one with rules O(groups + nodes).
//!
//! Lost nodes and their Pods are left out. Otherwise a dead Pod, or the empty domain that it leaves, would block its own
//! replacement.

use std::collections::HashMap;
use std::sync::Arc;

use trellis_model::taints;

use super::filter::Reason;
use super::node::{NodeInfo, Offer};
use super::pod::PodInfo;
use super::rules::{Labels, Rules, Spread, Term};

/// The Pods of a group on one node.
#[derive(Debug, Clone, Copy, Default)]
struct Count {
    all: i64,
    /// Spread constraints do not count terminating Pods; affinity does.
    active: i64,
}

#[derive(Debug)]
struct Group {
    namespace: Arc<str>,
    labels: Labels,
    rules: Rules,
    nodes: HashMap<Arc<str>, Count>,
}

/// Groups by Namespace and labels. Those in one list differ in their rules.
type Groups = HashMap<(Arc<str>, Labels), Vec<Group>>;

/// The placed Pods by group, and the labels of Namespaces.
#[derive(Debug, Default)]
pub struct Topology {
    with_rules: Groups,
    without_rules: Groups,
    /// For `namespaceSelector`.
    pub namespaces: HashMap<Arc<str>, Labels>,
}

impl Topology {
    /// Counts a Pod on a node (`change` 1), or stops counting it (-1).
    pub fn count(&mut self, pod: &PodInfo, node: &Arc<str>, change: i64) {
        let groups = if pod.rules.affect_others() { &mut self.with_rules } else { &mut self.without_rules };
        let key = (pod.key.0.clone(), pod.labels().clone());
        let similar = groups.entry(key.clone()).or_default();
        let index = similar.iter().position(|group| group.rules == pod.rules).unwrap_or(similar.len());
        if index == similar.len() {
            similar.push(Group {
                namespace: key.0.clone(),
                labels: key.1.clone(),
                rules: pod.rules.clone(),
                nodes: HashMap::new(),
            });
        }
        let count = similar[index].nodes.entry(node.clone()).or_default();
        count.all += change;
        count.active += if pod.item.deleting() { 0 } else { change };
        if count.all == 0 {
            similar[index].nodes.remove(node);
            similar.retain(|group| !group.nodes.is_empty());
        }
        if similar.is_empty() {
            groups.remove(&key);
        }
    }

    fn selects(&self, term: &Term, namespace: &str, labels: &Labels) -> bool {
        term.selects((namespace, self.namespaces.get(namespace)), labels)
    }

    fn selected<'a>(&'a self, terms: &'a [Term]) -> impl Iterator<Item = &'a Group> {
        let all = self.with_rules.values().chain(self.without_rules.values()).flatten();
        all.filter(move |group| terms.iter().all(|term| self.selects(term, &group.namespace, &group.labels)))
    }
}

/// Sums by topology key, then by the value of that label.
#[derive(Debug, Default)]
struct Domains<'a>(HashMap<&'a str, HashMap<&'a str, i64>>);

impl<'a> Domains<'a> {
    fn add(&mut self, nodes: Nodes<'a>, group: &Group, term: &'a Term, weight: i64) {
        for (name, count) in &group.nodes {
            if let Some(value) = nodes.live(name).and_then(|offer| offer.labels.get(&term.topology_key)) {
                *self.0.entry(&term.topology_key).or_default().entry(value).or_default() += weight * count.all;
            }
        }
    }

    fn of(&self, key: &str, labels: &Labels) -> i64 {
        labels.get(key).and_then(|value| self.0.get(key)?.get(value.as_str())).copied().unwrap_or(0)
    }

    fn sum(&self, labels: &Labels) -> i64 {
        self.0.keys().map(|key| self.of(key, labels)).sum()
    }
}

/// The scheduler's nodes.
#[derive(Debug, Clone, Copy)]
pub struct Nodes<'a> {
    /// All of them.
    pub list: &'a [NodeInfo],
    /// Positions in `list`.
    pub by_name: &'a HashMap<Arc<str>, usize>,
}

impl<'a> Nodes<'a> {
    fn live(self, name: &str) -> Option<&'a Offer> {
        self.list[*self.by_name.get(name)?].offer.as_ref().filter(|offer| !offer.lost)
    }
}

/// The Pods in each domain of one spread constraint.
#[derive(Debug)]
struct Skew<'a> {
    constraint: &'a Spread,
    counts: HashMap<&'a str, i64>,
    /// The most Pods that a domain may already have.
    allowed: i64,
}

/// What the other Pods mean for one Pod, ready for constant-time checks of each node.
#[derive(Debug)]
pub struct Placement<'a> {
    pod: &'a PodInfo,
    near: Domains<'a>,
    /// The first Pod of a group that attracts itself may go anywhere.
    is_first: bool,
    avoided: Domains<'a>,
    avoiding: Domains<'a>,
    preference: Domains<'a>,
    skews: Vec<Skew<'a>>,
}

impl<'a> Placement<'a> {
    /// Evaluates the Pod's rules, and the rules of placed Pods that select it.
    pub fn new(pod: &'a PodInfo, topology: &'a Topology, nodes: Nodes<'a>) -> Self {
        let (mut near, mut avoided, mut avoiding, mut preference): (
            Domains<'a>,
            Domains<'a>,
            Domains<'a>,
            Domains<'a>,
        ) = Default::default();
        let selects_pod = |term: &Term| topology.selects(term, &pod.key.0, pod.labels());
        for group in topology.with_rules.values().flatten() {
            for term in group.rules.anti_affinity.iter().filter(|term| selects_pod(term)) {
                avoiding.add(nodes, group, term, 1);
            }
            let preferred = group.rules.preferred.iter().map(|(weight, term)| (*weight, term));
            for (weight, term) in preferred.chain(group.rules.affinity.iter().map(|term| (1, term))) {
                if selects_pod(term) {
                    preference.add(nodes, group, term, weight);
                }
            }
        }
        let rules = &pod.rules;
        for term in &rules.affinity {
            topology.selected(&rules.affinity).for_each(|group| near.add(nodes, group, term, 1));
        }
        for term in &rules.anti_affinity {
            topology.selected(std::slice::from_ref(term)).for_each(|group| avoided.add(nodes, group, term, 1));
        }
        for (weight, term) in &rules.preferred {
            topology.selected(std::slice::from_ref(term)).for_each(|group| preference.add(nodes, group, term, *weight));
        }
        let is_first = near.0.is_empty() && rules.affinity.iter().all(selects_pod);
        let skews = rules.spread.iter().map(|constraint| skew(pod, constraint, topology, nodes)).collect();
        Self { pod, near, is_first, avoided, avoiding, preference, skews }
    }

    /// Why the Pod may not run on a node with these labels.
    pub fn refusal(&self, labels: &Labels) -> Option<Reason> {
        for skew in self.skews.iter().filter(|skew| skew.constraint.required) {
            let Some(value) = labels.get(&skew.constraint.term.topology_key) else { return Some(Reason::SpreadLabel) };
            if skew.counts.get(value.as_str()).copied().unwrap_or(0) > skew.allowed {
                return Some(Reason::Spread);
            }
        }
        let is_near = |term: &Term| {
            labels.contains_key(&term.topology_key) && (self.is_first || self.near.of(&term.topology_key, labels) > 0)
        };
        if !self.pod.rules.affinity.iter().all(is_near) {
            Some(Reason::Affinity)
        } else if self.avoided.sum(labels) > 0 {
            Some(Reason::AntiAffinity)
        } else {
            (self.avoiding.sum(labels) > 0).then_some(Reason::ExistingAntiAffinity)
        }
    }

    /// The sum of the weights of all preferred inter-Pod terms that a node with these labels meets.
    pub fn preference(&self, labels: &Labels) -> i64 {
        self.preference.sum(labels)
    }

    /// The Pods that `ScheduleAnyway` constraints count in the node's domains. A node without the label is the worst.
    pub fn crowding(&self, labels: &Labels) -> i64 {
        let count = |skew: &Skew<'_>| {
            let value = labels.get(&skew.constraint.term.topology_key);
            value.map_or(i64::MAX, |value| skew.counts.get(value.as_str()).copied().unwrap_or(0))
        };
        self.skews.iter().filter(|skew| !skew.constraint.required).map(count).fold(0, i64::saturating_add)
    }
}

fn skew<'a>(pod: &PodInfo, constraint: &'a Spread, topology: &Topology, nodes: Nodes<'a>) -> Skew<'a> {
    let domain = |name: &str| {
        let offer = nodes.live(name)?;
        let mut alike = pod.rules.spread.iter().filter(|other| other.required == constraint.required);
        let tainted = || {
            taints::first_untolerated(&offer.taints, pod.tolerations(), &[taints::NO_SCHEDULE, "NoExecute"]).is_some()
        };
        let eligible = alike.all(|other| offer.labels.contains_key(&other.term.topology_key))
            && (!constraint.honor_affinity || pod.matches_node(name, &offer.labels))
            && !(constraint.honor_taints && (offer.unschedulable || tainted()));
        offer.labels.get(&constraint.term.topology_key).filter(|_| eligible).map(String::as_str)
    };
    let mut counts: HashMap<&str, i64> =
        nodes.list.iter().filter_map(|node| domain(&node.name)).map(|value| (value, 0)).collect();
    for (name, count) in topology.selected(std::slice::from_ref(&constraint.term)).flat_map(|group| &group.nodes) {
        if let Some(total) = domain(name).and_then(|value| counts.get_mut(value)) {
            *total += count.active;
        }
    }
    let least = counts.values().min().copied().filter(|_| counts.len() >= constraint.min_domains).unwrap_or(0);
    let itself = i64::from(topology.selects(&constraint.term, &pod.key.0, pod.labels()));
    Skew { constraint, counts, allowed: least + constraint.max_skew - itself }
}
