//! Which nodes get a DaemonSet's Pod, and how a Pod is tied to its node.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Toleration};
use trellis_model::node_affinity::{self, NAME_FIELD};
use trellis_model::taints::{self, Eviction, NO_EXECUTE, NO_SCHEDULE};

use crate::reconcile::builtin::node_of;
use crate::reconcile::{Item, PodSummary};

/// What a node means for a DaemonSet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Eligibility {
    /// It should have a Pod.
    Eligible,
    /// It keeps the Pod that it has, but a NoSchedule taint bars a new one.
    Unschedulable,
    /// It should have no Pod.
    Ineligible,
}

impl Eligibility {
    /// `spec` must include the tolerations from [`add_tolerations`].
    pub fn of(spec: &PodSpec, node: &Node) -> Self {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let taints = node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default();
        let tolerations = spec.tolerations.as_deref().unwrap_or_default();
        if spec.node_name.as_deref().is_some_and(|wanted| !wanted.is_empty() && wanted != name)
            || !node_affinity::matches(spec, name, node.metadata.labels.as_ref().unwrap_or(&BTreeMap::new()))
            || taints::eviction(taints, tolerations) == Eviction::AfterSeconds(0)
        {
            Self::Ineligible
        } else if taints::first_untolerated(taints, tolerations, &[NO_SCHEDULE]).is_some() {
            Self::Unschedulable
        } else {
            Self::Eligible
        }
    }
}

/// Adds Kubernetes' DaemonSet tolerations, so that the Pod stays through node problems and a cordon.
pub(super) fn add_tolerations(spec: &mut PodSpec) {
    let always = [
        (taints::NOT_READY, NO_EXECUTE),
        (taints::UNREACHABLE, NO_EXECUTE),
        (taints::DISK_PRESSURE, NO_SCHEDULE),
        (taints::MEMORY_PRESSURE, NO_SCHEDULE),
        (taints::PID_PRESSURE, NO_SCHEDULE),
        (taints::UNSCHEDULABLE, NO_SCHEDULE),
    ];
    let host_network = (spec.host_network == Some(true)).then_some((taints::NETWORK_UNAVAILABLE, NO_SCHEDULE));
    let tolerations = spec.tolerations.get_or_insert_default();
    for (key, effect) in always.into_iter().chain(host_network) {
        let [key, effect, operator] = [key, effect, "Exists"].map(|text| Some(text.to_owned()));
        let toleration = Toleration { key, effect, operator, ..Toleration::default() };
        match tolerations.iter_mut().find(|own| own.key == toleration.key && own.effect == toleration.effect) {
            Some(own) => *own = toleration,
            None => tolerations.push(toleration),
        }
    }
}

/// Replaces the required node affinity, which the node is known to satisfy, with the node's name.
pub(super) fn pin(spec: &mut PodSpec, node: &str) {
    let values = Some(vec![node.to_owned()]);
    let name = NodeSelectorRequirement { key: NAME_FIELD.to_owned(), operator: "In".to_owned(), values };
    let term = NodeSelectorTerm { match_fields: Some(vec![name]), match_expressions: None };
    let affinity = spec.affinity.get_or_insert_default().node_affinity.get_or_insert_default();
    affinity.required_during_scheduling_ignored_during_execution =
        Some(NodeSelector { node_selector_terms: vec![term] });
}

/// The node that a Pod is bound or pinned to.
pub(super) fn target_node(pod: &Item<PodSummary>) -> Option<&str> {
    node_of(pod).or_else(|| {
        let terms = &node_affinity::required(pod.object.spec()?)?.node_selector_terms;
        let mut fields = terms.iter().flat_map(|term| term.match_fields.iter().flatten());
        let name = fields.find(|field| field.key == NAME_FIELD && field.operator == "In")?;
        name.values.as_ref()?.first().map(String::as_str)
    })
}
