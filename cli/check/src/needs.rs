//! What an object needs from the cluster: devices, classes, labeled nodes, addresses and definitions.

mod chart;
pub(crate) mod values;

use std::collections::BTreeMap;

use trellis_model::devices::is_extended_resource;
use trellis_model::k8s_openapi::api::core::v1::{Node, PodSpec};
use trellis_model::k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use trellis_model::k8s_openapi::api::node::v1::RuntimeClass;
use trellis_model::k8s_openapi::api::scheduling::v1::PriorityClass;
use trellis_model::pod_security::is_safe_sysctl;
use trellis_model::resources::{node_allocatable, pod_limits};
use trellis_model::settings::ALLOW_UNSAFE_SYSCTLS;
use trellis_model::warnings::rules::{self as shared, Finding, Impact, Rule};
use trellis_model::{AnyObject, Resource, SYSTEM_PRIORITY_CLASSES, node_affinity};

use self::values::Scan;
use crate::inventory::Inventory;
use crate::object::Object;
use crate::placement::{AUTOMATIC_LABELS, custom_label};
use crate::{addresses, placement, refusals, rules, volumes};

/// Annotations of a Pod that only a CNI plugin reads, with that plugin.
pub(crate) const CNI_ANNOTATIONS: [(&str, &str); 3] = [
    (trellis_model::cni::NETWORKS_ANNOTATION, "Multus"),
    ("kubernetes.io/ingress-bandwidth", "bandwidth"),
    ("kubernetes.io/egress-bandwidth", "bandwidth"),
];
/// Images that install or manage an add-on which the shared rules know, by a part of their name.
const INSTALLERS: [(&str, Rule, &str); 3] = [
    ("cilium/cilium-cli", shared::POD_NETWORK, "it installs Cilium, which conflicts with netd"),
    ("tigera/operator", shared::POD_NETWORK, "it installs Calico, which conflicts with netd"),
    ("rancher/system-upgrade-controller", shared::DISTRIBUTION, "it upgrades another distribution"),
];
const NVIDIA_HANDLER: &str = "nvidia";

pub(crate) fn of(object: &Object, inventory: &Inventory<'_>) -> Vec<Finding> {
    let Some(typed) = &object.typed else { return custom_resource(object, inventory) };
    let mut out = addresses::of_k3s(object, typed, inventory);
    if let Some(spec) = typed.pod_spec() {
        let path = typed.kind().info().pod_spec_path;
        nodes(object, spec, &path.join("."), inventory, &mut out);
        placement::of_pod(spec, &path.join("."), inventory, &mut out);
        out.extend(placement::host_data(typed.kind(), spec, &path.join(".")));
        refusals::of_pod(object, spec, path, inventory, &mut out);
        classes(spec, &path.join("."), inventory, &mut out);
        sysctls(spec, &path.join("."), inventory, &mut out);
        installers(spec, &path.join("."), &mut out);
        cni_annotations(object, path, &mut out);
    }
    match typed {
        AnyObject::Service(service) => {
            addresses::of_service(service, inventory, &mut out);
            refusals::of_service(service, &mut out);
        }
        AnyObject::Ingress(ingress) => out.extend(ingress_class(ingress, inventory)),
        _ => {}
    }
    volumes::of(typed, inventory, &mut out);
    out
}

fn custom_resource(object: &Object, inventory: &Inventory<'_>) -> Vec<Finding> {
    // Installing another network plugin's or distribution's definitions would not help.
    let is_foreign = object.findings.iter().any(|finding| finding.field.is_empty() || !object.is_workload());
    if !object.is_custom() || is_foreign {
        return Vec::new();
    }
    if object.group() == "k8s.cni.cncf.io" {
        return vec![cni_plugin("", "Multus")];
    }
    let mut scan = Scan::new(inventory);
    scan.walk(&object.manifest["spec"], "spec");
    let mut out = scan.findings;
    out.retain(|new| object.findings.iter().all(|known| known.rule != new.rule));
    out.extend(addresses::in_text(&object.manifest["spec"], "spec", inventory));
    out.extend(definition(object, inventory));
    out
}

pub(crate) fn definition(object: &Object, inventory: &Inventory<'_>) -> Option<Finding> {
    (!inventory.defines(object.group(), &object.kind))
        .then(|| inventory.missing(rules::DEFINITION, "", "a CustomResourceDefinition of the group", object.group()))
}

fn nodes(object: &Object, spec: &PodSpec, path: &str, inventory: &Inventory<'_>, out: &mut Vec<Finding>) {
    let (mut candidates, unmatched) = eligible_nodes(spec, path, inventory);
    let has_role_finding = object.findings.iter().any(|finding| finding.rule == shared::NODE_ROLE);
    out.extend(unmatched.filter(|_| !has_role_finding));
    for (name, amount) in
        pod_limits(spec).other.iter().filter(|(name, amount)| is_extended_resource(name) && **amount > 0)
    {
        out.extend(device(&format!("{path}.containers"), name, *amount, &mut candidates, inventory));
    }
}

/// The nodes that the Pod selects. If there are none, all nodes, and a finding if that is known to be a problem.
pub(crate) fn eligible_nodes<'a>(
    spec: &PodSpec,
    path: &str,
    inventory: &'a Inventory<'_>,
) -> (Vec<&'a Node>, Option<Finding>) {
    let all: Vec<&Node> = inventory.nodes.iter().flatten().collect();
    let matching: Vec<&Node> = all.iter().copied().filter(|node| is_selected(node, spec)).collect();
    if !matching.is_empty() {
        return (matching, None);
    }
    let finding = node_labels(spec, path, !all.is_empty());
    (all, finding)
}

fn is_selected(node: &Node, spec: &PodSpec) -> bool {
    let no_labels = BTreeMap::new();
    let name = node.metadata.name.as_deref().unwrap_or_default();
    node_affinity::matches(spec, name, node.metadata.labels.as_ref().unwrap_or(&no_labels))
}

/// The finding for a Pod that selects none of the nodes, or whose nodes are unknown.
fn node_labels(spec: &PodSpec, path: &str, knows_nodes: bool) -> Option<Finding> {
    let is_custom = |key: &&String| !AUTOMATIC_LABELS.contains(&key.as_str());
    let selected = spec.node_selector.iter().flatten().map(|(key, _)| key).find(is_custom);
    let terms = node_affinity::required(spec).map(|selector| selector.node_selector_terms.as_slice());
    let of_terms: Option<Vec<&String>> = terms.unwrap_or_default().iter().map(custom_label).collect();
    let (field, label) = match selected {
        Some(key) => ("nodeSelector", Some(key)),
        None if terms.is_some() => ("affinity.nodeAffinity", of_terms.and_then(|keys| keys.first().copied())),
        None => ("nodeSelector", None),
    };
    let why = match label {
        _ if knows_nodes => "no node of the cluster matches".to_owned(),
        Some(key) => format!("needs a node with the label {key}, which Trellis does not set"),
        None => return None,
    };
    Some(rules::NODE_LABEL.at(format!("{path}.{field}"), why))
}

/// Narrows `candidates` to the nodes that offer the device, since all of a Pod's devices must be on one node.
pub(crate) fn device(
    field: &str,
    name: &str,
    amount: i64,
    candidates: &mut Vec<&Node>,
    inventory: &Inventory<'_>,
) -> Option<Finding> {
    if !inventory.has_cluster() {
        return Some(rules::DEVICE.at(field, format!("needs a node that offers {name}")));
    }
    let offered = |node: &Node| node_allocatable(node).other.get(name).copied().unwrap_or(0);
    let why = match candidates.iter().map(|node| offered(node)).max().unwrap_or(0) {
        most if most >= amount => {
            candidates.retain(|node| offered(node) >= amount);
            return None;
        }
        0 => format!("no eligible node offers {name}"),
        most => format!("needs {amount} of {name}, but no eligible node has more than {most}"),
    };
    Some(rules::DEVICE.at(field, why))
}

fn classes(spec: &PodSpec, path: &str, inventory: &Inventory<'_>, out: &mut Vec<Finding>) {
    if let Some(name) = spec.runtime_class_name.as_deref().filter(|name| !name.is_empty()) {
        runtime_class(&format!("{path}.runtimeClassName"), name, inventory, out);
    }
    if let Some(name) = spec.priority_class_name.as_deref().filter(|name| !name.is_empty())
        && SYSTEM_PRIORITY_CLASSES.iter().all(|(system, _)| *system != name)
        && inventory.get::<PriorityClass>("", name).is_none()
    {
        let why = inventory.lacks(&format!("PriorityClass {name}"));
        let missing = rules::UNVERIFIED.at(format!("{path}.priorityClassName"), why);
        out.push(inventory.unread(&[Resource::PriorityClass]).unwrap_or(missing));
    }
}

pub(crate) fn runtime_class(field: &str, name: &str, inventory: &Inventory<'_>, out: &mut Vec<Finding>) {
    let found = inventory.get::<RuntimeClass>("", name);
    match found {
        None => out.push(rules::RUNTIME_CLASS.at(field, inventory.lacks(&format!("RuntimeClass {name}")))),
        Some((object, class)) if object.findings.iter().any(|finding| finding.rule.impact > Impact::Note) => {
            out.push(rules::MISSING_HANDLER.at(field, format!("no node has the handler {:?}", class.handler)));
        }
        Some(_) => {}
    }
    // k3s names its classes after their handlers.
    let handler = found.map_or(name, |(_, class)| class.handler.as_str());
    let offers_gpu = |node: &Node| node_allocatable(node).other.get("nvidia.com/gpu").is_some_and(|count| *count > 0);
    if handler == NVIDIA_HANDLER && !inventory.nodes.iter().flatten().any(offers_gpu) {
        out.push(rules::NVIDIA.at(field, "the handler nvidia needs NVIDIA's CDI specification on the node"));
    }
}

fn sysctls(spec: &PodSpec, path: &str, inventory: &Inventory<'_>, out: &mut Vec<Finding>) {
    let all = spec.security_context.iter().flat_map(|context| context.sysctls.iter().flatten());
    for (i, one) in all.enumerate() {
        out.extend(sysctl(&format!("{path}.securityContext.sysctls[{i}]"), &one.name, inventory));
    }
}

pub(crate) fn sysctl(field: &str, name: &str, inventory: &Inventory<'_>) -> Option<Finding> {
    let is_allowed = is_safe_sysctl(name) || inventory.settings.get(&ALLOW_UNSAFE_SYSCTLS);
    (!is_allowed).then(|| rules::SYSCTL.at(field, format!("{name} is an unsafe sysctl")))
}

fn installers(spec: &PodSpec, path: &str, out: &mut Vec<Finding>) {
    for (i, container) in spec.containers.iter().enumerate() {
        let image = container.image.as_deref().unwrap_or_default();
        if let Some((_, rule, why)) = INSTALLERS.iter().find(|(name, ..)| image.contains(name)) {
            out.push(rule.at(format!("{path}.containers[{i}].image"), *why));
        }
    }
}

fn cni_annotations(object: &Object, spec_path: &[&str], out: &mut Vec<Finding>) {
    let Some((_, template_path)) = spec_path.split_last() else { return };
    let path = [template_path, &["metadata", "annotations"]].concat();
    let annotations = path.iter().fold(&object.manifest, |value, field| &value[*field]);
    for (key, plugin) in CNI_ANNOTATIONS.into_iter().filter(|(key, _)| annotations[*key].is_string()) {
        out.push(cni_plugin(&format!("{}[{key}]", path.join(".")), plugin));
    }
}

pub(crate) fn cni_plugin(field: &str, plugin: &str) -> Finding {
    rules::CHAINED_CNI.at(field, format!("needs the CNI plugin {plugin}"))
}

fn ingress_class(ingress: &Ingress, inventory: &Inventory<'_>) -> Option<Finding> {
    let class = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_deref());
    let what = match class {
        Some(name) if inventory.get::<IngressClass>("", name).is_none() => format!("IngressClass {name}"),
        None if inventory.all::<IngressClass>().next().is_none() => "an IngressClass".to_owned(),
        _ => return None,
    };
    // Traefik's chart makes its class the default.
    if let Some(chart) = inventory.providers.of(class.unwrap_or("traefik")) {
        return Some(rules::UNVERIFIED.at("", format!("{what} is expected from the chart {chart}")));
    }
    let why = format!("Trellis includes no ingress controller, and {}", inventory.lacks(&what));
    Some(rules::INGRESS_CONTROLLER.at("", why))
}
