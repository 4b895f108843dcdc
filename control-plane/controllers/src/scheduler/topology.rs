//! Where the placed Pods are, and what that means for one more: inter-Pod affinity and topology spread.
//!
//! Pods with equal labels and rules form a group, so a selector is matched once for each workload and not for each Pod.
//! A Pod without rules costs O(groups with rules); one with rules O(groups + nodes). Its [`Placement`] can then
//! follow further Pods one at a time.
//!
//! Lost nodes and their Pods are left out. Otherwise a dead Pod, or the empty domain that it leaves, would block its own
//! replacement.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use trellis_model::taints;

use super::filter::Reason;
use super::node::{NodeInfo, Offer};
use super::pod::PodInfo;
use super::rules::{Labels, Rules, Spread, Term};

/// The label whose domains are single nodes.
pub(crate) const HOSTNAME: &str = "kubernetes.io/hostname";

/// Which topology keys' rules are evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Keys {
    All,
    Hostname,
    None,
}

impl Keys {
    fn contains(self, key: &str) -> bool {
        self == Self::All || (self == Self::Hostname && key == HOSTNAME)
    }
}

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
}

/// Sums by topology key, then by the value of that label. Sums of zero are left out.
#[derive(Debug, Default)]
struct Domains(HashMap<String, HashMap<String, i64>>);

impl Domains {
    fn add(&mut self, term: &Term, weight: i64, on: &[(&NodeInfo, Count)]) {
        let sums = self.0.entry(term.topology_key.clone()).or_default();
        for (node, count) in on {
            let Some(value) = live(node).and_then(|offer| offer.labels.get(&term.topology_key)) else { continue };
            let sum = sums.entry(value.clone()).or_default();
            *sum += weight * count.all;
            if *sum == 0 {
                sums.remove(value);
            }
        }
        if sums.is_empty() {
            self.0.remove(&term.topology_key);
        }
    }

    fn of(&self, key: &str, labels: &Labels) -> i64 {
        labels.get(key).and_then(|value| self.0.get(key)?.get(value)).copied().unwrap_or(0)
    }

    fn sum(&self, labels: &Labels, keys: Keys) -> i64 {
        self.0.keys().filter(|key| keys.contains(key)).map(|key| self.of(key, labels)).sum()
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

fn live(node: &NodeInfo) -> Option<&Offer> {
    node.offer.as_ref().filter(|offer| !offer.lost)
}

/// The Pods in each domain of one spread constraint.
#[derive(Debug)]
struct Skew {
    constraint: Spread,
    counts: HashMap<String, i64>,
    /// How many domains have each count.
    histogram: BTreeMap<i64, usize>,
    /// 1 if the constraint counts the Pod itself.
    itself: i64,
}

impl Skew {
    fn new(pod: &PodInfo, constraint: &Spread, topology: &Topology, nodes: Nodes<'_>) -> Self {
        let domains = nodes.list.iter().filter_map(|node| spread_domain(pod, constraint, node));
        let counts: HashMap<String, i64> = domains.map(|value| (value.to_owned(), 0)).collect();
        let histogram = BTreeMap::from([(0, counts.len())]);
        let itself = i64::from(topology.selects(&constraint.term, &pod.key.0, pod.labels()));
        Self { constraint: constraint.clone(), counts, histogram, itself }
    }

    fn key(&self) -> &str {
        &self.constraint.term.topology_key
    }

    fn add(&mut self, pod: &PodInfo, on: &[(&NodeInfo, Count)]) {
        for (node, count) in on {
            let domain = spread_domain(pod, &self.constraint, node);
            let Some(total) = domain.and_then(|value| self.counts.get_mut(value)) else { continue };
            if let Some(domains) = self.histogram.remove(total).filter(|domains| *domains > 1) {
                self.histogram.insert(*total, domains - 1);
            }
            *total += count.active;
            *self.histogram.entry(*total).or_default() += 1;
        }
    }

    /// The most Pods that a domain may already have.
    fn allowed(&self) -> i64 {
        let least = self.histogram.keys().next().filter(|_| self.counts.len() >= self.constraint.min_domains);
        least.copied().unwrap_or(0) + self.constraint.max_skew - self.itself
    }

    /// `None` if the node lacks the label.
    fn count_at(&self, labels: &Labels) -> Option<i64> {
        labels.get(self.key()).map(|value| self.counts.get(value).copied().unwrap_or(0))
    }
}

/// The domain in which a constraint counts the Pods of a node, if it counts them.
fn spread_domain<'a>(pod: &PodInfo, constraint: &Spread, node: &'a NodeInfo) -> Option<&'a str> {
    let offer = live(node)?;
    let mut alike = pod.rules.spread.iter().filter(|other| other.required == constraint.required);
    let tainted =
        || taints::first_untolerated(&offer.taints, pod.tolerations(), &[taints::NO_SCHEDULE, "NoExecute"]).is_some();
    let eligible = alike.all(|other| offer.labels.contains_key(&other.term.topology_key))
        && (!constraint.honor_affinity || pod.matches_node(&node.name, &offer.labels))
        && !(constraint.honor_taints && (offer.unschedulable || tainted()));
    offer.labels.get(&constraint.term.topology_key).filter(|_| eligible).map(String::as_str)
}

/// What the members of a group have in common.
struct Member<'a> {
    namespace: &'a str,
    labels: &'a Labels,
    rules: &'a Rules,
}

/// The parts of a [`Placement`] through which a Pod on one node can affect the order of the others.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Shape {
    topology_keys: BTreeSet<String>,
    is_first: bool,
    allowed_per_node: Vec<i64>,
}

/// What the other Pods mean for one Pod, ready for constant-time checks of each node.
#[derive(Debug, Default)]
pub struct Placement {
    /// The topology keys of the Pod's required affinity.
    affinity_keys: Vec<String>,
    attracts_itself: bool,
    near: Domains,
    avoided: Domains,
    avoiding: Domains,
    preference: Domains,
    skews: Vec<Skew>,
}

impl Placement {
    /// Evaluates the Pod's rules, and the rules of placed Pods that select it.
    pub fn new(pod: &PodInfo, topology: &Topology, nodes: Nodes<'_>) -> Self {
        let affinity = &pod.rules.affinity;
        let mut placement = Self {
            affinity_keys: affinity.iter().map(|term| term.topology_key.clone()).collect(),
            attracts_itself: affinity.iter().all(|term| topology.selects(term, &pod.key.0, pod.labels())),
            skews: pod.rules.spread.iter().map(|constraint| Skew::new(pod, constraint, topology, nodes)).collect(),
            ..Self::default()
        };
        let without_rules = (!pod.rules.is_empty()).then(|| topology.without_rules.values());
        for group in topology.with_rules.values().chain(without_rules.into_iter().flatten()).flatten() {
            let member = Member { namespace: &group.namespace, labels: &group.labels, rules: &group.rules };
            let on = LazyCell::new(|| {
                let known = group.nodes.iter().filter_map(|(name, count)| Some((*nodes.by_name.get(name)?, *count)));
                known.map(|(index, count)| (&nodes.list[index], count)).collect::<Vec<_>>()
            });
            placement.add(pod, topology, &member, || &on);
        }
        placement
    }

    /// Counts another Pod on a node (`change` 1), or stops counting it (-1).
    pub(super) fn count(&mut self, pod: &PodInfo, topology: &Topology, other: &PodInfo, node: &NodeInfo, change: i64) {
        let member = Member { namespace: &other.key.0, labels: other.labels(), rules: &other.rules };
        let on = [(node, Count { all: change, active: if other.item.deleting() { 0 } else { change } })];
        self.add(pod, topology, &member, || &on);
    }

    /// `on` is called only if a rule relates the Pod to the others.
    fn add<'a>(
        &mut self,
        pod: &PodInfo,
        topology: &Topology,
        other: &Member<'_>,
        on: impl Fn() -> &'a [(&'a NodeInfo, Count)],
    ) {
        let selects_pod = |term: &Term| topology.selects(term, &pod.key.0, pod.labels());
        let selects_other = |term: &Term| topology.selects(term, other.namespace, other.labels);
        for term in other.rules.anti_affinity.iter().filter(|term| selects_pod(term)) {
            self.avoiding.add(term, 1, on());
        }
        let preferred = other.rules.preferred.iter().map(|(weight, term)| (*weight, term));
        for (weight, term) in preferred.chain(other.rules.affinity.iter().map(|term| (1, term))) {
            if selects_pod(term) {
                self.preference.add(term, weight, on());
            }
        }
        if pod.rules.affinity.iter().all(selects_other) {
            pod.rules.affinity.iter().for_each(|term| self.near.add(term, 1, on()));
        }
        for term in pod.rules.anti_affinity.iter().filter(|term| selects_other(term)) {
            self.avoided.add(term, 1, on());
        }
        for (weight, term) in pod.rules.preferred.iter().filter(|(_, term)| selects_other(term)) {
            self.preference.add(term, *weight, on());
        }
        for skew in self.skews.iter_mut().filter(|skew| selects_other(&skew.constraint.term)) {
            skew.add(pod, on());
        }
    }

    /// The first Pod of a group that attracts itself may go anywhere.
    fn is_first(&self) -> bool {
        self.near.0.is_empty() && self.attracts_itself
    }

    /// The node labels that the results depend on.
    pub(super) fn topology_keys(&self) -> BTreeSet<String> {
        let counted = [&self.avoided, &self.avoiding, &self.preference].into_iter().flat_map(|sums| sums.0.keys());
        let spread = self.skews.iter().map(|skew| &skew.constraint.term.topology_key);
        counted.chain(spread).chain(&self.affinity_keys).cloned().collect()
    }

    pub(super) fn shape(&self) -> Shape {
        let per_node = self.skews.iter().filter(|skew| skew.constraint.required && skew.key() == HOSTNAME);
        let allowed_per_node = per_node.map(Skew::allowed).collect();
        Shape { topology_keys: self.topology_keys(), is_first: self.is_first(), allowed_per_node }
    }

    /// Why the Pod may not run on a node with these labels.
    pub fn refusal(&self, labels: &Labels) -> Option<Reason> {
        self.refusal_by(labels, Keys::All)
    }

    pub(super) fn refusal_by(&self, labels: &Labels, keys: Keys) -> Option<Reason> {
        for skew in self.skews.iter().filter(|skew| skew.constraint.required && keys.contains(skew.key())) {
            let Some(count) = skew.count_at(labels) else { return Some(Reason::SpreadLabel) };
            if count > skew.allowed() {
                return Some(Reason::Spread);
            }
        }
        let is_near = |key: &String| labels.contains_key(key) && (self.is_first() || self.near.of(key, labels) > 0);
        if !self.affinity_keys.iter().filter(|key| keys.contains(key)).all(is_near) {
            Some(Reason::Affinity)
        } else if self.avoided.sum(labels, keys) > 0 {
            Some(Reason::AntiAffinity)
        } else {
            (self.avoiding.sum(labels, keys) > 0).then_some(Reason::ExistingAntiAffinity)
        }
    }

    /// The sum of the weights of all preferred inter-Pod terms that a node with these labels meets.
    pub(super) fn preference(&self, labels: &Labels, keys: Keys) -> i64 {
        self.preference.sum(labels, keys)
    }

    /// The Pods that `ScheduleAnyway` constraints count in the node's domains. A node without the label is the worst.
    pub(super) fn crowding(&self, labels: &Labels, keys: Keys) -> i64 {
        let soft = self.skews.iter().filter(|skew| !skew.constraint.required && keys.contains(skew.key()));
        soft.map(|skew| skew.count_at(labels).unwrap_or(i64::MAX)).fold(0, i64::saturating_add)
    }
}
