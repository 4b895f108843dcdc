//! Which Pods one node's netd needs:
//!
//! - those of its node;
//! - the peers of every NetworkPolicy that selects one of those;
//! - the Pods whose ingress rules admit one of those, so that netd can announce a new address to their nodes.
//!
//! The result may have more Pods than netd uses, never fewer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use trellis_model::k8s_openapi::api::networking::v1::NetworkPolicy;
use trellis_model::policy::{Peer, Policy, Port, Rule};
use trellis_model::selector::{LabelSelector, Op};
use trellis_model::{Resource, Typed as _};
use trellis_store::{Compacted, Event, Key, Scope, Store, Topic, Versioned};

use crate::ops::projection::Projections;

/// A selection that would need more topics than this uses a wider one.
const MAX_TOPICS: usize = 16;

type Namespaces = BTreeMap<String, Arc<Versioned>>;

/// Pods by their labels and their Namespace.
#[derive(Debug)]
struct Term {
    pods: LabelSelector,
    namespaces: NamespaceTerm,
}

#[derive(Debug)]
enum NamespaceTerm {
    Named(String),
    Selected(LabelSelector),
}

impl Term {
    fn every_pod() -> Self {
        Self { pods: LabelSelector::everything(), namespaces: NamespaceTerm::Selected(LabelSelector::everything()) }
    }

    fn matches(&self, pod: &Versioned, namespaces: &Namespaces) -> bool {
        let in_namespace = match &self.namespaces {
            NamespaceTerm::Named(name) => pod.key.namespace == *name,
            NamespaceTerm::Selected(selector) => {
                let namespace = namespaces.get(&pod.key.namespace);
                selector.is_everything() || namespace.is_some_and(|found| selector.matches(&found.object.index.labels))
            }
        };
        in_namespace && self.pods.matches(&pod.object.index.labels)
    }

    fn resolve(&self, namespaces: &Namespaces) -> Selection {
        let names = match &self.namespaces {
            NamespaceTerm::Named(name) => Some(BTreeSet::from([name.clone()])),
            NamespaceTerm::Selected(selector) if selector.is_everything() => None,
            NamespaceTerm::Selected(selector) => {
                let selected = namespaces.values().filter(|namespace| selector.matches(&namespace.object.index.labels));
                Some(selected.map(|namespace| namespace.key.name.clone()).collect())
            }
        };
        Selection { pods: self.pods.clone(), namespaces: names }
    }
}

/// The Pods that one NetworkPolicy mentions.
#[derive(Debug)]
pub(in crate::ops) struct PolicyTerms {
    subjects: Term,
    sources: Vec<Term>,
    destinations: Vec<Term>,
}

impl PolicyTerms {
    pub(in crate::ops) fn of(stored: &Versioned) -> Self {
        let home = || NamespaceTerm::Named(stored.key.namespace.clone());
        let object = NetworkPolicy::from_json(&stored.object.json).ok();
        let Some(policy) = object.and_then(|object| Policy::from_k8s(&object).ok()) else {
            // netd keeps enforcing an earlier version, which may mention any Pod.
            let subjects = Term { pods: LabelSelector::everything(), namespaces: home() };
            return Self { subjects, sources: vec![Term::every_pod()], destinations: Vec::new() };
        };
        let term = |peer: &Peer| match peer {
            Peer::Pods { pods, namespaces } => Some(Term {
                pods: pods.clone(),
                namespaces: namespaces.clone().map_or_else(home, NamespaceTerm::Selected),
            }),
            Peer::Block { .. } => None,
        };
        let terms = |rules: &Option<Vec<Rule>>| -> Vec<Term> {
            rules.iter().flatten().flat_map(|rule| &rule.peers).filter_map(term).collect()
        };
        let mut destinations = terms(&policy.egress);
        if policy.egress.iter().flatten().any(names_a_port_of_any_pod) {
            destinations.push(Term::every_pod());
        }
        Self { sources: terms(&policy.ingress), destinations, subjects: Term { pods: policy.pods, namespaces: home() } }
    }
}

/// A named port is resolved at the destination, which an address block or an empty list of peers leaves open.
fn names_a_port_of_any_pod(rule: &Rule) -> bool {
    let is_open = rule.peers.is_empty() || rule.peers.iter().any(|peer| matches!(peer, Peer::Block { .. }));
    is_open && rule.ports.iter().any(|port| matches!(port, Port::Named(..)))
}

/// A [`Term`] with its Namespaces resolved.
#[derive(Debug, PartialEq)]
struct Selection {
    pods: LabelSelector,
    /// `None`: all.
    namespaces: Option<BTreeSet<String>>,
}

impl Selection {
    fn matches(&self, pod: &Versioned) -> bool {
        self.namespaces.as_ref().is_none_or(|names| names.contains(&pod.key.namespace))
            && self.pods.matches(&pod.object.index.labels)
    }

    fn topics(&self) -> Vec<Topic> {
        let by_label = self.pods.requirements.iter().find_map(|requirement| match &requirement.op {
            Op::In(values) if values.len() <= MAX_TOPICS => {
                Some(values.iter().map(|value| Scope::Label(requirement.key.clone(), value.clone())).collect())
            }
            _ => None,
        });
        let scopes: Vec<Scope> = by_label.unwrap_or_else(|| vec![Scope::All]);
        let namespaces: Vec<Option<&String>> = match &self.namespaces {
            Some(names) if names.len() * scopes.len() <= MAX_TOPICS => names.iter().map(Some).collect(),
            _ => vec![None],
        };
        let mut topics = Vec::new();
        for namespace in namespaces {
            let topic =
                |scope: &Scope| Topic { namespace: namespace.cloned(), scope: scope.clone(), ..all(Resource::Pod) };
            topics.extend(scopes.iter().map(topic));
        }
        topics
    }
}

/// A policy, and how many local Pods it concerns.
#[derive(Debug)]
struct Tracked {
    terms: Arc<PolicyTerms>,
    selected: isize,
    admitted: isize,
}

impl Tracked {
    fn new(terms: Arc<PolicyTerms>, local: &BTreeMap<Key, Arc<Versioned>>, namespaces: &Namespaces) -> Self {
        let mut tracked = Self { terms, selected: 0, admitted: 0 };
        local.values().for_each(|pod| tracked.count(pod, namespaces, 1));
        tracked
    }

    fn count(&mut self, pod: &Versioned, namespaces: &Namespaces, change: isize) {
        if self.terms.subjects.matches(pod, namespaces) {
            self.selected += change;
        }
        if self.terms.sources.iter().any(|term| term.matches(pod, namespaces)) {
            self.admitted += change;
        }
    }

    fn needed(&self) -> impl Iterator<Item = &Term> {
        let peers = self.terms.sources.iter().chain(&self.terms.destinations).filter(|_| self.selected > 0);
        peers.chain((self.admitted > 0).then_some(&self.terms.subjects))
    }
}

/// The remote Pods that one change makes netd need, and no longer need.
#[derive(Debug)]
pub(super) struct PeerChange {
    pub added: Vec<Arc<Versioned>>,
    pub removed: Vec<Arc<Versioned>>,
}

/// See the module. It must be given every change of its inputs, in order.
#[derive(Debug, Default)]
pub(super) struct PeerFilter {
    node: String,
    namespaces: Namespaces,
    policies: BTreeMap<Key, Tracked>,
    local: BTreeMap<Key, Arc<Versioned>>,
    selections: Vec<Selection>,
}

impl PeerFilter {
    /// The filter as of `revision`.
    pub(super) fn at(node: &str, store: &Store, cache: &Projections, revision: u64) -> Result<Self, Compacted> {
        let mut filter = Self { node: node.to_owned(), ..Self::default() };
        for namespace in store.objects_at(&all(Resource::Namespace), revision)? {
            filter.namespaces.insert(namespace.key.name.clone(), namespace);
        }
        for pod in store.objects_at(&filter.local_topic(), revision)? {
            filter.local.insert(pod.key.clone(), pod);
        }
        for policy in store.objects_at(&all(Resource::NetworkPolicy), revision)? {
            filter.set_policy(&policy, cache);
        }
        filter.selections = filter.select();
        Ok(filter)
    }

    /// Whether netd needs this version of a Pod.
    pub(super) fn needs(&self, pod: &Versioned) -> bool {
        self.is_local(pod) || self.selections.iter().any(|selection| selection.matches(pod))
    }

    /// Topics that contain all needed Pods.
    pub(super) fn topics(&self) -> Vec<Topic> {
        let mut topics = vec![self.local_topic()];
        for topic in self.selections.iter().flat_map(Selection::topics) {
            if !topics.contains(&topic) {
                topics.push(topic);
            }
        }
        topics
    }

    /// Applies one event. Returns `None` if the topics stay the same.
    pub(super) fn observe(
        &mut self,
        event: &Event,
        store: &Store,
        cache: &Projections,
    ) -> Result<Option<PeerChange>, Compacted> {
        if !self.update_inputs(event, cache) {
            return Ok(None);
        }
        let after = self.select();
        if after == self.selections {
            return Ok(None);
        }
        let added = self.only_in(&after, &self.selections, store, event)?;
        let removed = self.only_in(&self.selections, &after, store, event)?;
        self.selections = after;
        Ok(Some(PeerChange { added, removed }))
    }

    /// Returns whether the selections may have changed.
    fn update_inputs(&mut self, event: &Event, cache: &Projections) -> bool {
        let Some(key) = event.key() else { return false };
        let is = |kind: Resource| key.kind == kind.name() && key.group == kind.group();
        if is(Resource::NetworkPolicy) {
            self.policies.remove(key);
            event.new.iter().for_each(|policy| self.set_policy(policy, cache));
            true
        } else if is(Resource::Namespace) {
            self.set_namespace(&key.name, event.new.as_ref())
        } else {
            is(Resource::Pod) && self.set_pod(key, event.new.as_ref())
        }
    }

    fn set_policy(&mut self, policy: &Versioned, cache: &Projections) {
        let tracked = Tracked::new(cache.policy_terms(policy), &self.local, &self.namespaces);
        self.policies.insert(policy.key.clone(), tracked);
    }

    fn set_namespace(&mut self, name: &str, new: Option<&Arc<Versioned>>) -> bool {
        let old = match new {
            Some(new) => self.namespaces.insert(name.to_owned(), Arc::clone(new)),
            None => self.namespaces.remove(name),
        };
        if same_labels(old.as_ref(), new) {
            return false;
        }
        if self.local.keys().any(|pod| pod.namespace == name) {
            for tracked in self.policies.values_mut() {
                *tracked = Tracked::new(Arc::clone(&tracked.terms), &self.local, &self.namespaces);
            }
        }
        true
    }

    fn set_pod(&mut self, key: &Key, new: Option<&Arc<Versioned>>) -> bool {
        let new = new.filter(|pod| self.is_local(pod));
        let old = match new {
            Some(new) => self.local.insert(key.clone(), Arc::clone(new)),
            None => self.local.remove(key),
        };
        if same_labels(old.as_ref(), new) {
            return false;
        }
        for tracked in self.policies.values_mut() {
            old.iter().for_each(|pod| tracked.count(pod, &self.namespaces, -1));
            new.iter().for_each(|pod| tracked.count(pod, &self.namespaces, 1));
        }
        true
    }

    fn select(&self) -> Vec<Selection> {
        let mut selections = Vec::new();
        for term in self.policies.values().flat_map(Tracked::needed) {
            let selection = term.resolve(&self.namespaces);
            if !selections.contains(&selection) {
                selections.push(selection);
            }
        }
        selections
    }

    /// The remote Pods that `these` select and `those` do not, as of the event, and apart from its own object.
    fn only_in(
        &self,
        these: &[Selection],
        those: &[Selection],
        store: &Store,
        event: &Event,
    ) -> Result<Vec<Arc<Versioned>>, Compacted> {
        let mut pods = BTreeMap::new();
        for selection in these.iter().filter(|selection| !those.contains(selection)) {
            for topic in selection.topics() {
                let selected = store.objects_at(&topic, event.revision)?.into_iter().filter(|pod| {
                    selection.matches(pod) && !self.is_local(pod) && !those.iter().any(|other| other.matches(pod))
                });
                pods.extend(selected.map(|pod| (pod.revision, pod)));
            }
        }
        pods.remove(&event.revision);
        Ok(pods.into_values().collect())
    }

    fn is_local(&self, pod: &Versioned) -> bool {
        pod.object.index.field("spec.nodeName") == Some(&self.node)
    }

    fn local_topic(&self) -> Topic {
        Topic { scope: Scope::Node(self.node.clone()), ..all(Resource::Pod) }
    }
}

fn same_labels(old: Option<&Arc<Versioned>>, new: Option<&Arc<Versioned>>) -> bool {
    old.map(|old| &old.object.index.labels) == new.map(|new| &new.object.index.labels)
}

pub(super) fn all(kind: Resource) -> Topic {
    Topic::kind((kind.group(), kind.name()))
}
