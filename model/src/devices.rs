//! The devices that device plugins provide, as Nodes and Pods report them.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use crate::names;
use crate::resources::{Amounts, is_finished};

/// The Node annotation that maps each resource of a device plugin to its [`PluginState`], as JSON.
pub const ANNOTATION: &str = "trellis.dev/device-plugins";

/// What a node knows about the plugin of one resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PluginState {
    /// Whether the plugin is running and has listed its devices.
    pub registered: bool,
    /// The IDs of the first few devices that it reports as unhealthy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unhealthy: Vec<String>,
}

/// The content of a Node's [`ANNOTATION`]; empty if it is missing or malformed.
pub fn plugins(node: &ObjectMeta) -> BTreeMap<String, PluginState> {
    let annotation = node.annotations.as_ref().and_then(|all| all.get(ANNOTATION));
    annotation.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
}

/// Whether a name, such as `example.com/gpu`, is that of an extended resource.
pub fn is_extended_resource(name: &str) -> bool {
    // A quota must be able to name it with this prefix.
    let in_quota = format!("requests.{name}");
    name.contains('/')
        && !name.contains("kubernetes.io/")
        && !name.starts_with("requests.")
        && names::check_qualified_name(&in_quota).is_empty()
}

/// The extended resources that a container needs. They cannot be overcommitted, so its limits are its requests.
pub fn requested_by(container: &Container) -> BTreeMap<String, i64> {
    let limits = container.resources.as_ref().and_then(|resources| resources.limits.as_ref());
    let mut amounts = Amounts::from_map(limits).other;
    amounts.retain(|name, count| *count > 0 && is_extended_resource(name));
    amounts
}

/// One resource of a node's device plugins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct NodeDevices {
    /// The resource's name.
    pub resource: String,
    /// The number of devices.
    pub capacity: i64,
    /// The number of healthy devices.
    pub healthy: i64,
    /// The state of its plugin.
    pub plugin: PluginState,
}

/// A Node's devices, by the name of their resource.
pub fn of_node(node: &Node) -> Vec<NodeDevices> {
    let status = node.status.as_ref();
    let capacity = Amounts::from_map(status.and_then(|status| status.capacity.as_ref())).other;
    let allocatable = Amounts::from_map(status.and_then(|status| status.allocatable.as_ref())).other;
    let describe = |(resource, plugin): (String, PluginState)| NodeDevices {
        capacity: capacity.get(&resource).copied().unwrap_or(0),
        healthy: allocatable.get(&resource).copied().unwrap_or(0),
        resource,
        plugin,
    };
    plugins(&node.metadata).into_iter().map(describe).collect()
}

/// A device that is allocated to a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct HeldDevice<'a> {
    /// The resource's name.
    pub resource: &'a str,
    /// The plugin's ID for the device.
    pub id: &'a str,
    /// The container's name.
    pub container: &'a str,
    /// `Healthy`, `Unhealthy`, or `Unknown` while the plugin is not running.
    pub health: &'a str,
}

/// The devices in a Pod's status. A finished Pod holds none.
pub fn held_by(pod: &Pod) -> Vec<HeldDevice<'_>> {
    let Some(status) = pod.status.as_ref().filter(|_| !is_finished(pod)) else { return Vec::new() };
    let mut held = Vec::new();
    for container in status.init_container_statuses.iter().chain(&status.container_statuses).flatten() {
        for resource in container.allocated_resources_status.iter().flatten() {
            held.extend(resource.resources.iter().flatten().map(|device| HeldDevice {
                resource: &resource.name,
                id: &device.resource_id,
                container: &container.name,
                health: device.health.as_deref().unwrap_or("Unknown"),
            }));
        }
    }
    held
}
