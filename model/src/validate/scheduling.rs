//! Rules for affinity and topology spread constraints.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{
    NodeAffinity, NodeSelectorRequirement, NodeSelectorTerm, PodAffinityTerm, PodSpec, TopologySpreadConstraint,
    WeightedPodAffinityTerm,
};

use super::common::{at_most, within};
use super::{complain, meta, one_of, shown};
use crate::field::{FieldError, Path};
use crate::names;
use crate::node_affinity::NAME_FIELD;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
/// Inter-Pod terms or spread constraints in one list. The scheduler matches each against every workload.
const MAX_TERMS: usize = 64;

pub(super) fn scheduling(spec: &PodSpec, path: &Path, out: &mut Vec<FieldError>) {
    one_of(out, &path.child("preemptionPolicy"), spec.preemption_policy.as_deref(), &["Never", "PreemptLowerPriority"]);
    if let Some(constraints) = &spec.topology_spread_constraints {
        spread(constraints, &path.child("topologySpreadConstraints"), out);
    }
    let Some(affinity) = &spec.affinity else { return };
    let path = path.child("affinity");
    if let Some(node) = &affinity.node_affinity {
        node_affinity(node, &path.child("nodeAffinity"), out);
    }
    if let Some(near) = &affinity.pod_affinity {
        let (required, preferred) = (
            &near.required_during_scheduling_ignored_during_execution,
            &near.preferred_during_scheduling_ignored_during_execution,
        );
        pod_terms(required.as_deref(), preferred.as_deref(), &path.child("podAffinity"), out);
    }
    if let Some(apart) = &affinity.pod_anti_affinity {
        let (required, preferred) = (
            &apart.required_during_scheduling_ignored_during_execution,
            &apart.preferred_during_scheduling_ignored_during_execution,
        );
        pod_terms(required.as_deref(), preferred.as_deref(), &path.child("podAntiAffinity"), out);
    }
}

fn weight(weight: i32, path: &Path, out: &mut Vec<FieldError>) {
    within(out, &path.child("weight"), Some(weight), 1..=100, "must be in the range 1-100");
}

fn node_affinity(affinity: &NodeAffinity, path: &Path, out: &mut Vec<FieldError>) {
    if let Some(required) = &affinity.required_during_scheduling_ignored_during_execution {
        let list = path.child(REQUIRED).child("nodeSelectorTerms");
        if required.node_selector_terms.is_empty() {
            out.push(FieldError::required(&list, "must have at least one node selector term"));
        }
        required.node_selector_terms.iter().enumerate().for_each(|(i, term)| node_term(term, &list.index(i), out));
    }
    for (i, preferred) in affinity.preferred_during_scheduling_ignored_during_execution.iter().flatten().enumerate() {
        let path = path.child(PREFERRED).index(i);
        weight(preferred.weight, &path, out);
        node_term(&preferred.preference, &path.child("preference"), out);
    }
}

fn node_term(term: &NodeSelectorTerm, path: &Path, out: &mut Vec<FieldError>) {
    for (i, expression) in term.match_expressions.iter().flatten().enumerate() {
        let path = path.child("matchExpressions").index(i);
        complain(out, &path.child("key"), &expression.key, names::check_qualified_name(&expression.key));
        node_requirement(expression, &path, out);
    }
    for (i, field) in term.match_fields.iter().flatten().enumerate() {
        let path = path.child("matchFields").index(i);
        one_of(out, &path.child("key"), Some(&field.key), &[NAME_FIELD]);
        one_of(out, &path.child("operator"), Some(&field.operator), &["In", "NotIn"]);
        node_requirement(field, &path, out);
    }
}

fn node_requirement(requirement: &NodeSelectorRequirement, path: &Path, out: &mut Vec<FieldError>) {
    let values = requirement.values.as_deref().unwrap_or_default();
    if !matches!(requirement.operator.as_str(), "Gt" | "Lt") {
        meta::operator_values(&requirement.operator, values, path, out);
    } else if values.len() != 1 {
        let why = "must be specified single value when `operator` is 'Lt' or 'Gt'";
        out.push(FieldError::required(&path.child("values"), why));
    }
}

fn bounded<'a, T>(
    list: Option<&'a [T]>,
    path: &Path,
    out: &mut Vec<FieldError>,
) -> std::iter::Enumerate<std::slice::Iter<'a, T>> {
    let list = list.unwrap_or_default();
    at_most(out, path, list.len(), MAX_TERMS);
    list[..list.len().min(MAX_TERMS)].iter().enumerate()
}

fn pod_terms(
    required: Option<&[PodAffinityTerm]>,
    preferred: Option<&[WeightedPodAffinityTerm]>,
    path: &Path,
    out: &mut Vec<FieldError>,
) {
    for (i, term) in bounded(required, &path.child(REQUIRED), out) {
        pod_term(term, &path.child(REQUIRED).index(i), out);
    }
    for (i, term) in bounded(preferred, &path.child(PREFERRED), out) {
        let path = path.child(PREFERRED).index(i);
        weight(term.weight, &path, out);
        pod_term(&term.pod_affinity_term, &path.child("podAffinityTerm"), out);
    }
}

fn topology_key(key: &str, path: &Path, out: &mut Vec<FieldError>) {
    match key {
        "" => out.push(FieldError::required(&path.child("topologyKey"), "can not be empty")),
        key => complain(out, &path.child("topologyKey"), key, names::check_qualified_name(key)),
    }
}

fn pod_term(term: &PodAffinityTerm, path: &Path, out: &mut Vec<FieldError>) {
    meta::optional_selector(&term.label_selector, &path.child("labelSelector"), out);
    meta::optional_selector(&term.namespace_selector, &path.child("namespaceSelector"), out);
    for namespace in term.namespaces.iter().flatten() {
        complain(out, &path.child("namespace"), namespace, names::check_dns1123_label(namespace));
    }
    topology_key(&term.topology_key, path, out);
}

fn spread(constraints: &[TopologySpreadConstraint], list: &Path, out: &mut Vec<FieldError>) {
    let mut seen = BTreeSet::new();
    for (i, constraint) in bounded(Some(constraints), list, out) {
        let (path, action) = (list.index(i), constraint.when_unsatisfiable.as_str());
        within(out, &path.child("maxSkew"), Some(constraint.max_skew), 1.., "must be greater than zero");
        within(out, &path.child("minDomains"), constraint.min_domains, 1.., "must be greater than zero");
        topology_key(&constraint.topology_key, &path, out);
        for (key, path) in super::common::each(&constraint.match_label_keys, &path.child("matchLabelKeys")) {
            complain(out, &path, key, names::check_qualified_name(key));
        }
        one_of(out, &path.child("whenUnsatisfiable"), Some(action), &["DoNotSchedule", "ScheduleAnyway"]);
        if constraint.min_domains.is_some() && action != "DoNotSchedule" {
            let why = "can only use minDomains if whenUnsatisfiable=DoNotSchedule";
            out.push(FieldError::invalid(&path.child("minDomains"), shown(&constraint.min_domains), why));
        }
        if !seen.insert((&constraint.topology_key, action)) {
            out.push(FieldError::duplicate(
                &path.child("{topologyKey, whenUnsatisfiable}"),
                format!("{{{}, {action}}}", constraint.topology_key),
            ));
        }
        for (field, policy) in [
            ("nodeAffinityPolicy", &constraint.node_affinity_policy),
            ("nodeTaintsPolicy", &constraint.node_taints_policy),
        ] {
            one_of(out, &path.child(field), policy.as_deref(), &["Honor", "Ignore"]);
        }
        meta::optional_selector(&constraint.label_selector, &path.child("labelSelector"), out);
    }
}
