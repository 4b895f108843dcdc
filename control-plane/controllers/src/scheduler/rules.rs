//! A Pod's inter-Pod affinity and topology spread constraints, parsed once for matching.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm, PodSpec, WeightedPodAffinityTerm};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector as K8sSelector, ObjectMeta};
use trellis_model::selector::{LabelSelector, Op, Requirement};

/// The labels of a Pod, Node or Namespace.
pub type Labels = BTreeMap<String, String>;

/// Selects Pods, and names the node label that defines "near them".
#[derive(Debug, Clone, PartialEq)]
pub struct Term {
    /// `None` selects nothing.
    selector: Option<LabelSelector>,
    namespaces: Vec<String>,
    namespace_selector: Option<LabelSelector>,
    /// The node label.
    pub topology_key: String,
}

impl Term {
    /// Whether it selects a Pod with these labels in this Namespace.
    pub fn selects(&self, (namespace, namespace_labels): (&str, Option<&Labels>), labels: &Labels) -> bool {
        let by_labels = |selector: &LabelSelector| selector.matches(namespace_labels.unwrap_or(&Labels::new()));
        self.selector.as_ref().is_some_and(|selector| selector.matches(labels))
            && (self.namespaces.iter().any(|name| name == namespace)
                || self.namespace_selector.as_ref().is_some_and(by_labels))
    }
}

/// One topology spread constraint.
#[derive(Debug, Clone, PartialEq)]
pub struct Spread {
    /// The Pods that are counted.
    pub term: Term,
    /// `DoNotSchedule`, as opposed to `ScheduleAnyway`.
    pub required: bool,
    /// The most by which a domain may exceed the emptiest one.
    pub max_skew: i64,
    /// With fewer domains, the emptiest one counts as having no Pods.
    pub min_domains: usize,
    /// Whether nodes that the Pod's node affinity excludes are left out.
    pub honor_affinity: bool,
    /// Whether nodes with a taint that the Pod does not tolerate are left out.
    pub honor_taints: bool,
}

/// Everything about a Pod's placement that depends on other Pods.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Rules {
    /// Required affinity.
    pub affinity: Vec<Term>,
    /// Required anti-affinity.
    pub anti_affinity: Vec<Term>,
    /// Preferred terms. The weight of an anti-affinity is negative.
    pub preferred: Vec<(i64, Term)>,
    /// Spread constraints.
    pub spread: Vec<Spread>,
}

impl Rules {
    /// Parses a Pod's rules.
    pub fn of(pod: &Pod) -> Self {
        Self::parse(&pod.metadata, pod.spec.as_ref())
    }

    pub(crate) fn parse(pod: &ObjectMeta, spec: Option<&PodSpec>) -> Self {
        let mut rules = Self::default();
        let Some(spec) = spec else { return rules };
        let required = |terms: &Option<Vec<PodAffinityTerm>>| terms.iter().flatten().map(|t| term(pod, t)).collect();
        let preferred = |terms: &Option<Vec<WeightedPodAffinityTerm>>, sign: i64| -> Vec<(i64, Term)> {
            terms.iter().flatten().map(|t| (sign * i64::from(t.weight), term(pod, &t.pod_affinity_term))).collect()
        };
        if let Some(near) = spec.affinity.as_ref().and_then(|a| a.pod_affinity.as_ref()) {
            rules.affinity = required(&near.required_during_scheduling_ignored_during_execution);
            rules.preferred.extend(preferred(&near.preferred_during_scheduling_ignored_during_execution, 1));
        }
        if let Some(apart) = spec.affinity.as_ref().and_then(|a| a.pod_anti_affinity.as_ref()) {
            rules.anti_affinity = required(&apart.required_during_scheduling_ignored_during_execution);
            rules.preferred.extend(preferred(&apart.preferred_during_scheduling_ignored_during_execution, -1));
        }
        for constraint in spec.topology_spread_constraints.iter().flatten() {
            let counted = PodAffinityTerm {
                label_selector: constraint.label_selector.clone(),
                match_label_keys: constraint.match_label_keys.clone(),
                topology_key: constraint.topology_key.clone(),
                ..PodAffinityTerm::default()
            };
            rules.spread.push(Spread {
                term: term(pod, &counted),
                required: constraint.when_unsatisfiable == "DoNotSchedule",
                max_skew: constraint.max_skew.into(),
                min_domains: constraint.min_domains.and_then(|n| usize::try_from(n).ok()).unwrap_or(1),
                honor_affinity: constraint.node_affinity_policy.as_deref() != Some("Ignore"),
                honor_taints: constraint.node_taints_policy.as_deref() == Some("Honor"),
            });
        }
        rules
    }

    /// Whether a placed Pod with these rules influences where other Pods go.
    pub(crate) fn affect_others(&self) -> bool {
        !(self.affinity.is_empty() && self.anti_affinity.is_empty() && self.preferred.is_empty())
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        !self.affect_others() && self.spread.is_empty()
    }
}

fn term(pod: &ObjectMeta, term: &PodAffinityTerm) -> Term {
    let parse = |selector: &Option<K8sSelector>| LabelSelector::from_k8s(selector.as_ref()?).ok();
    let mut selector = parse(&term.label_selector);
    if let Some(selector) = &mut selector {
        for (keys, same) in [(&term.match_label_keys, true), (&term.mismatch_label_keys, false)] {
            for (key, value) in keys.iter().flatten().filter_map(|key| pod.labels.as_ref()?.get_key_value(key)) {
                let op = if same { Op::In(vec![value.clone()]) } else { Op::NotIn(vec![value.clone()]) };
                selector.requirements.push(Requirement { key: key.clone(), op });
            }
        }
    }
    let mut namespaces = term.namespaces.clone().unwrap_or_default();
    if namespaces.is_empty() && term.namespace_selector.is_none() {
        namespaces.extend(pod.namespace.clone());
    }
    Term {
        selector,
        namespaces,
        namespace_selector: parse(&term.namespace_selector),
        topology_key: term.topology_key.clone(),
    }
}
