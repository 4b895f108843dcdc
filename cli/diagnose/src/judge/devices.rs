//! Devices that are unhealthy, held by others, or without their plugin.

use trellis_model::devices::{self, NodeDevices, held_by};
use trellis_model::k8s_openapi::api::core::v1::{Node, Pod};

use super::placement::Candidate;
use super::pod_info;
use crate::context::Context;
use crate::object::{Named, Parts, containers, text};
use crate::report::{Finding, Reason};
use crate::text::{quoted, some_of};

/// The `status.reason` of a Pod to which its node could not allocate devices.
const REJECTED: &str = "UnexpectedAdmissionError";

fn start_plugin(resource: &str, node: &str) -> String {
    format!("start the device plugin for {resource} on {node}; if its Pod is running, check its log")
}

fn repair(node: &str) -> String {
    format!("check the hardware of {node}, and the log of the device plugin there")
}

/// Each device of the resource that one of the Pods holds.
fn holders(pods: &[&Pod], resource: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for pod in pods {
        let held = held_by(pod).into_iter().filter(|held| held.resource == resource);
        lines.extend(held.map(|held| format!("{} is held by {}/{}", held.id, pod.namespace(), pod.name())));
    }
    lines.sort();
    lines.dedup();
    lines
}

/// Why a node has too few free devices: a fact and its fix. `None` if no plugin provides the resource there.
pub(super) fn shortage(candidate: &Candidate<'_>, resource: &str, wanted: i64) -> Option<(String, String)> {
    let found = devices::of_node(candidate.node).into_iter().find(|devices| devices.resource == resource)?;
    let node = candidate.node.name();
    if !found.plugin.registered {
        return Some((format!("{resource}: its device plugin is not registered"), start_plugin(resource, node)));
    }
    let held = holders(&candidate.pods, resource);
    let mut fact =
        format!("{resource}: the Pod requests {wanted}, and {} of {} are healthy", found.healthy, found.capacity);
    if !held.is_empty() {
        fact += &format!("; {}", some_of(held.iter().map(String::as_str)));
    }
    let fix = if wanted > found.capacity {
        format!("lower the Pod's limit of {resource}, or add devices")
    } else if found.healthy < found.capacity {
        repair(node)
    } else {
        format!("stop a Pod that holds {resource}, or add devices")
    };
    Some((fact, fix))
}

pub(super) fn of_node(cx: Context<'_>, node: &Node) -> Vec<Finding> {
    let name = node.name();
    let examine = |found: NodeDevices| {
        let NodeDevices { resource, capacity, healthy, plugin, .. } = found;
        if plugin.registered && healthy == capacity {
            return None;
        }
        let mut pods = cx.everywhere::<Pod>().unwrap_or_default();
        pods.retain(|pod| text(&pod.spec().node_name) == name);
        let held = holders(&pods, &resource);
        let (cause, fix) = if plugin.registered {
            let ids = some_of(plugin.unhealthy.iter().map(String::as_str));
            (
                format!("{} of {capacity} {resource} on node {name} are unhealthy: {ids}", capacity - healthy),
                repair(name),
            )
        } else if capacity > 0 || !held.is_empty() {
            (
                format!("the device plugin for {resource} is not registered on node {name}"),
                start_plugin(&resource, name),
            )
        } else {
            // The plugin was uninstalled.
            return None;
        };
        Some(Finding::new(Reason::DeviceUnavailable, cause, fix).with(held))
    };
    devices::of_node(node).into_iter().filter_map(examine).collect()
}

/// For a Pod that its node has refused for lack of devices.
pub(super) fn rejected(pod: &Pod) -> Option<Finding> {
    let (status, node) = (pod.status(), text(&pod.spec().node_name));
    let cause = format!("node {node} could not allocate the Pod's devices: {}", text(&status.message));
    let fix = format!(
        "see `trellis describe node {}` for its devices and their holders, then recreate the Pod",
        quoted(node)
    );
    (text(&status.reason) == REJECTED).then(|| Finding::new(Reason::DeviceUnavailable, cause, fix))
}

/// For a Pod on a Ready node. One that is running does not need its plugin.
pub(super) fn of_pod(cx: Context<'_>, pod: &Pod, is_waiting: bool) -> Option<Finding> {
    let node = text(&pod.spec().node_name);
    if let Some(held) = held_by(pod).into_iter().find(|held| held.health == "Unhealthy") {
        let cause = format!("device {} ({}) of container {:?} is unhealthy", held.id, held.resource, held.container);
        let warning = pod_info::data_loss_warning(pod);
        let fix = format!("{}; or delete the Pod, so that its replacement gets another device{warning}", repair(node));
        return Some(Finding::new(Reason::DeviceUnavailable, cause, fix));
    }
    let requested: Vec<String> = containers(pod.spec()).flat_map(|c| devices::requested_by(c).into_keys()).collect();
    if requested.is_empty() {
        return None;
    }
    let found = cx.get::<Node>(node).object()?;
    let plugins = devices::plugins(&found.metadata);
    let is_offered = |name: &String| found.status().capacity.as_ref().is_some_and(|all| all.contains_key(name));
    // As the kubelet does, the node admits a Pod that requests a resource which the node does not know.
    if let Some(resource) = requested.iter().find(|name| !is_offered(name) && !plugins.contains_key(*name)) {
        let cause = format!("the Pod has no {resource}, because node {node} does not offer it");
        let fix =
            format!("remove nodeName, or start the device plugin for {resource} on {node}; then recreate the Pod");
        let fix = fix + &pod_info::data_loss_warning(pod);
        return Some(Finding::new(Reason::DeviceUnavailable, cause, fix));
    }
    if !is_waiting {
        return None;
    }
    let resource = requested.iter().find(|name| plugins.get(*name).is_some_and(|plugin| !plugin.registered))?;
    let cause = format!("the device plugin for {resource} is not registered on node {node}");
    Some(Finding::new(Reason::DeviceUnavailable, cause, start_plugin(resource, node)))
}

/// For a container that cannot be created because of a CDI device.
pub(super) fn missing_cdi_device(pod: &Pod, message: &str) -> Option<Finding> {
    let cause = format!("a CDI device of the container is not usable on node {}", text(&pod.spec().node_name));
    let fix = "generate the node's CDI specification again, for NVIDIA with `nvidia-ctk cdi generate \
               --output=/etc/cdi/nvidia.yaml`, or correct the device's name";
    let is_about_device = ["CDI device ", "a CDI device ", "cannot use the node's device "]
        .iter()
        .any(|start| message.starts_with(start));
    is_about_device.then(|| Finding::new(Reason::CannotStart, cause, fix))
}
