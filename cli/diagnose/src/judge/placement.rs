//! The scheduling rules that depend on other objects: Pod affinity, topology spread and volumes.

use std::collections::BTreeMap;

use trellis_model::k8s_openapi::api::core::v1::{
    Namespace, Node, NodeSelector, PersistentVolume, PersistentVolumeClaim, Pod, PodAffinityTerm,
    TopologySpreadConstraint,
};
use trellis_model::resources::is_finished;
use trellis_model::selector::LabelSelector;
use trellis_model::{node_affinity, storage};

use super::{binding, pod_info};
use crate::context::Context;
use crate::gather::objects::Key;
use crate::object::{Named, Parts, items};
use crate::text::some_of;

/// What keeps a Pod off one node.
#[derive(Debug, PartialEq)]
pub(super) struct Obstacle<'a> {
    pub fact: String,
    pub fix: String,
    /// The Pods that are in the way.
    pub holders: Vec<&'a Pod>,
}

impl Obstacle<'_> {
    pub fn new(fact: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { fact: fact.into(), fix: fix.into(), holders: Vec::new() }
    }
}

/// A node, and its unfinished Pods.
pub(super) struct Candidate<'a> {
    pub node: &'a Node,
    pub pods: Vec<&'a Pod>,
}

/// The matching Pods by their node's value of a topology label.
struct Domains<'a> {
    key: &'a str,
    selector: String,
    pods: BTreeMap<&'a str, Vec<&'a Pod>>,
}

enum Rule<'a> {
    Near(Domains<'a>),
    Apart(Domains<'a>),
    /// A domain may have up to `most` Pods before this one.
    Spread {
        domains: Domains<'a>,
        most: usize,
    },
    Volume {
        name: &'a str,
        affinity: &'a NodeSelector,
    },
    Exclusive {
        claim: String,
        user: &'a Pod,
    },
}

pub(super) struct Rules<'a>(Vec<Rule<'a>>);

impl<'a> Domains<'a> {
    fn of<'c>(
        key: &'a str,
        selector: String,
        nodes: impl IntoIterator<Item = &'c Candidate<'a>>,
        matches: impl Fn(&Pod) -> bool,
    ) -> Self
    where
        'a: 'c,
    {
        let mut pods: BTreeMap<&str, Vec<&Pod>> = BTreeMap::new();
        for candidate in nodes {
            if let Some(value) = candidate.node.labels().get(key) {
                pods.entry(value).or_default().extend(candidate.pods.iter().filter(|pod| matches(pod)));
            }
        }
        Self { key, selector, pods }
    }
}

fn anti_affinity(pod: &Pod) -> impl Iterator<Item = &PodAffinityTerm> {
    let rules = pod.spec().affinity.iter().flat_map(|affinity| &affinity.pod_anti_affinity);
    rules.flat_map(|rules| items(&rules.required_during_scheduling_ignored_during_execution))
}

/// A term of the Pod `owner`.
struct Term<'a> {
    selector: LabelSelector,
    namespaces: Vec<&'a str>,
}

impl<'a> Term<'a> {
    fn of(cx: Context<'a>, owner: &'a Pod, term: &'a PodAffinityTerm) -> Option<Self> {
        let mut namespaces: Vec<&str> = items(&term.namespaces).map(String::as_str).collect();
        if let Some(selector) = &term.namespace_selector {
            let selector = LabelSelector::from_k8s(selector).ok()?;
            namespaces.extend(
                cx.list::<Namespace>()?.into_iter().filter(|other| selector.matches(other.labels())).map(Named::name),
            );
        } else if namespaces.is_empty() {
            namespaces.push(owner.namespace());
        }
        Some(Self { selector: LabelSelector::from_k8s(term.label_selector.as_ref()?).ok()?, namespaces })
    }

    fn matches(&self, pod: &Pod) -> bool {
        self.namespaces.contains(&pod.namespace()) && self.selector.matches(pod.labels())
    }
}

impl<'a> Rules<'a> {
    pub fn of(cx: Context<'a>, pod: &'a Pod, nodes: &[Candidate<'a>]) -> Self {
        let domains = |written: &'a PodAffinityTerm| {
            let term = Term::of(cx, pod, written)?;
            let selector = format!("{} in namespace {}", term.selector, some_of(&term.namespaces));
            Some((Domains::of(&written.topology_key, selector, nodes, |other| term.matches(other)), term.matches(pod)))
        };
        let mut rules: Vec<Rule<'_>> =
            anti_affinity(pod).filter_map(domains).map(|(domains, _)| Rule::Apart(domains)).collect();
        let near = pod.spec().affinity.iter().flat_map(|affinity| &affinity.pod_affinity);
        for (domains, matches_itself) in
            near.flat_map(|near| items(&near.required_during_scheduling_ignored_during_execution)).filter_map(domains)
        {
            // The first Pod of a group that attracts itself may go to any domain.
            if !matches_itself || domains.pods.is_empty() || domains.pods.values().any(|pods| !pods.is_empty()) {
                rules.push(Rule::Near(domains));
            }
        }
        for candidate in nodes {
            // The Pod's own terms already cover its replicas.
            for other in candidate.pods.iter().filter(|other| other.spec().affinity != pod.spec().affinity) {
                for term in
                    anti_affinity(other).filter(|term| Term::of(cx, other, term).is_some_and(|term| term.matches(pod)))
                {
                    rules.push(Rule::Apart(Domains::of(&term.topology_key, String::new(), [candidate], |found| {
                        found.uid() == other.uid()
                    })));
                }
            }
        }
        rules.extend(
            items(&pod.spec().topology_spread_constraints).filter_map(|constraint| spread(pod, constraint, nodes)),
        );
        rules.extend(storage::claims_of(pod).filter_map(|(_, claim)| of_claim(cx, claim)));
        Self(rules)
    }

    pub fn obstacles(&self, node: &Node) -> Vec<Obstacle<'a>> {
        self.0.iter().filter_map(|rule| rule.obstacle(node)).collect()
    }
}

fn spread<'a>(pod: &Pod, constraint: &'a TopologySpreadConstraint, nodes: &[Candidate<'a>]) -> Option<Rule<'a>> {
    if constraint.when_unsatisfiable != "DoNotSchedule" {
        return None;
    }
    let selector = constraint.label_selector.as_ref().and_then(|selector| LabelSelector::from_k8s(selector).ok());
    let counts = |other: &Pod| {
        other.namespace() == pod.namespace()
            && selector.as_ref().is_some_and(|selector| selector.matches(other.labels()))
    };
    let eligible =
        nodes.iter().filter(|Candidate { node, .. }| node_affinity::matches(pod.spec(), node.name(), node.labels()));
    let domains = Domains::of(&constraint.topology_key, String::new(), eligible, counts);
    let has_enough = i32::try_from(domains.pods.len()).ok() >= constraint.min_domains;
    let fewest = domains.pods.values().map(Vec::len).min().filter(|_| has_enough).unwrap_or(0);
    let most = (fewest + usize::try_from(constraint.max_skew).ok()?).saturating_sub(counts(pod).into());
    Some(Rule::Spread { domains, most })
}

fn of_claim(cx: Context<'_>, name: String) -> Option<Rule<'_>> {
    let claim = cx.get::<PersistentVolumeClaim>(&name).object()?;
    if items(&claim.spec().access_modes).any(|mode| mode == "ReadWriteOncePod") {
        let users = cx.find::<Pod>(&Key::Claim(name.clone()))?;
        if let Some(user) = users.into_iter().find(|user| user.spec().node_name.is_some() && !is_finished(user)) {
            return Some(Rule::Exclusive { claim: name, user });
        }
    }
    let volume = match storage::volume_name(claim) {
        Some(bound) => cx.get::<PersistentVolume>(bound).object()?,
        None => binding::only_candidate(cx, claim)?,
    };
    Some(Rule::Volume { name: volume.name(), affinity: volume.spec().node_affinity.as_ref()?.required.as_ref()? })
}

impl<'a> Rule<'a> {
    fn obstacle(&self, node: &Node) -> Option<Obstacle<'a>> {
        let here = |domains: &Domains<'a>| domains.pods.get(node.labels().get(domains.key)?.as_str()).cloned();
        match self {
            Self::Near(domains) | Self::Spread { domains, .. } if !node.labels().contains_key(domains.key) => {
                Some(Obstacle::new(
                    format!("lacks the label {}, which is a topologyKey of the Pod", domains.key),
                    format!("label the nodes with {}, or use the topologyKey kubernetes.io/hostname", domains.key),
                ))
            }
            Self::Near(domains) => here(domains)?.is_empty().then(|| {
                let fact = format!("has no Pod with {}, which the Pod affinity requires", domains.selector);
                Obstacle::new(fact, "start those Pods, or correct the labels and namespaces in podAffinity")
            }),
            Self::Apart(domains) => {
                let holders = here(domains)?;
                let fact = format!(
                    "anti-affinity on {} keeps it apart from {}",
                    domains.key,
                    pod_info::workload_name(holders.first()?)
                );
                Some(Obstacle {
                    holders,
                    ..Obstacle::new(fact, "add a node, run fewer replicas, or make the anti-affinity preferred")
                })
            }
            Self::Spread { domains, most } => (here(domains)?.len() > *most).then(|| {
                Obstacle::new(
                    format!("another Pod would exceed maxSkew over {}", domains.key),
                    "raise maxSkew, or use ScheduleAnyway",
                )
            }),
            Self::Volume { name, affinity } => (!node_affinity::selector_matches(affinity, node.name(), node.labels()))
                .then(|| {
                    let fact = format!("volume {name} is only on nodes with {}", describe(affinity));
                    Obstacle::new(
                        fact,
                        "let the Pod run on its volume's node, or copy the data to a volume whose nodeAffinity fits",
                    )
                }),
            Self::Exclusive { claim, user } => {
                let fact = format!("claim {claim} is ReadWriteOncePod, and Pod {} uses it", user.name());
                Some(Obstacle { holders: vec![user], ..Obstacle::new(fact, "run one Pod, or give each its own claim") })
            }
        }
    }
}

pub(super) fn describe(selector: &NodeSelector) -> String {
    let terms = selector.node_selector_terms.iter().map(|term| {
        let all = items(&term.match_expressions).chain(items(&term.match_fields));
        let parts: Vec<String> =
            all.map(|is| format!("{} {} [{}]", is.key, is.operator, items(&is.values).as_slice().join(","))).collect();
        parts.join(" and ")
    });
    terms.collect::<Vec<_>>().join(", or ")
}
