//! Constraints besides node affinity that keep a Pod from getting a node.

use trellis_model::k8s_openapi::api::core::v1::{Node, NodeSelector, NodeSelectorTerm, PodSpec};
use trellis_model::node_labels::CONTROL_PLANE;
use trellis_model::warnings::rules::{self as shared, Finding};
use trellis_model::{Resource, host_data, node_affinity};

use crate::inventory::Inventory;
use crate::rules;

/// The labels that the agents set.
pub(crate) const AUTOMATIC_LABELS: [&str; 6] = [
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/arch",
    CONTROL_PLANE,
];

const SCHEDULERS: [&str; 2] = ["default-scheduler", "trellis-scheduler"];
const OS_LABELS: [&str; 2] = ["kubernetes.io/os", "beta.kubernetes.io/os"];

pub(crate) fn of_pod(spec: &PodSpec, path: &str, inventory: &Inventory<'_>, out: &mut Vec<Finding>) {
    match spec.node_name.as_deref().filter(|name| !name.is_empty()) {
        Some(name) => out.extend(node_name(&format!("{path}.nodeName"), name, inventory)),
        None => {
            out.extend(scheduler(spec, path));
            out.extend(topology(spec, path, inventory));
        }
    }
    let selects_windows = |(key, value): (&String, &String)| OS_LABELS.contains(&key.as_str()) && value == "windows";
    if spec.os.is_none() && spec.node_selector.iter().flatten().any(selects_windows) {
        out.push(shared::WINDOWS.at(format!("{path}.nodeSelector"), "Trellis has only Linux nodes"));
    }
}

/// A workload that can move away from its data.
pub(crate) fn host_data(kind: Resource, spec: &PodSpec, path: &str) -> Option<Finding> {
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let is_tied = spec.node_name.is_some()
        || spec.node_selector.as_ref().is_some_and(|selector| selector.contains_key("kubernetes.io/hostname"))
        || affinity.is_some_and(|affinity| affinity.required_during_scheduling_ignored_during_execution.is_some());
    if is_tied || kind == Resource::DaemonSet || kind == Resource::Pod {
        return None;
    }
    let name = &host_data::volumes(spec).next()?.name;
    let why =
        format!("the hostPath volume {name} stays on its node, so a Pod that fails over starts without that data");
    Some(rules::HOST_DATA.at(format!("{path}.volumes"), why))
}

fn node_name(field: &str, name: &str, inventory: &Inventory<'_>) -> Option<Finding> {
    let Some(nodes) = &inventory.nodes else {
        return Some(rules::UNVERIFIED.at(field, format!("needs a node named {name}")));
    };
    let exists = nodes.iter().any(|node| node.metadata.name.as_deref() == Some(name));
    (!exists).then(|| rules::NODE_NAME.at(field, format!("the cluster has no node named {name}")))
}

fn scheduler(spec: &PodSpec, path: &str) -> Option<Finding> {
    let name = spec.scheduler_name.as_deref().filter(|name| !SCHEDULERS.contains(name))?;
    Some(rules::SCHEDULER.at(format!("{path}.schedulerName"), format!("only the scheduler {name} places this Pod")))
}

/// A required spread or Pod affinity excludes the nodes that lack its label.
fn topology(spec: &PodSpec, path: &str, inventory: &Inventory<'_>) -> Option<Finding> {
    let spreads = spec.topology_spread_constraints.iter().flatten();
    let spread_keys = spreads
        .filter(|spread| spread.when_unsatisfiable == "DoNotSchedule")
        .map(|spread| ("topologySpreadConstraints", &spread.topology_key));
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.pod_affinity.as_ref());
    let terms = affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    let affinity_keys = terms.into_iter().flatten().map(|term| ("affinity.podAffinity", &term.topology_key));
    let is_set = |key: &str| match &inventory.nodes {
        Some(nodes) => nodes.iter().any(|node| node.metadata.labels.as_ref().is_some_and(|all| all.contains_key(key))),
        None => AUTOMATIC_LABELS.contains(&key),
    };
    let (field, key) = spread_keys.chain(affinity_keys).find(|(_, key)| !is_set(key))?;
    Some(rules::NODE_LABEL.at(format!("{path}.{field}"), format!("needs nodes with the label {key}")))
}

/// The nodes to which a PersistentVolume is tied.
pub(crate) fn of_volume(selector: &NodeSelector, inventory: &Inventory<'_>) -> Option<Finding> {
    let field = "spec.nodeAffinity";
    let Some(nodes) = &inventory.nodes else {
        let labels: Option<Vec<&String>> = selector.node_selector_terms.iter().map(custom_label).collect();
        return Some(match labels.as_deref() {
            Some([key, ..]) => rules::NODE_LABEL.at(field, format!("needs a node with the label {key}")),
            _ => rules::UNVERIFIED.at(field, "needs a node that matches, and that has the volume's data"),
        });
    };
    let matches = |node: &Node| {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        node_affinity::selector_matches(selector, name, &node.metadata.labels.clone().unwrap_or_default())
    };
    (!nodes.iter().any(matches)).then(|| rules::NODE_NAME.at(field, "no node of the cluster matches"))
}

/// A label that the term needs and no agent sets.
pub(crate) fn custom_label(term: &NodeSelectorTerm) -> Option<&String> {
    let needed =
        term.match_expressions.iter().flatten().filter(|one| !matches!(&*one.operator, "NotIn" | "DoesNotExist"));
    needed.map(|one| &one.key).find(|key| !AUTOMATIC_LABELS.contains(&key.as_str()))
}
