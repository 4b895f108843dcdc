//! Takes from a copy's Pods what they would share with the original's on a node, or on a storage server.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use trellis_model::{AnyObject, Resource};

use super::super::selection::owners;
use super::{items, remove};

/// A StatefulSet or DaemonSet can create Pods from an earlier revision.
const REVISION_PATH: &[&str] = &["data", "spec", "template", "spec"];
const CONTAINER_LISTS: [&str; 2] = ["initContainers", "containers"];
/// The volume sources that belong to one Pod or one Namespace.
const PRIVATE_SOURCES: [&str; 9] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

/// Whether the object has a Pod spec that did not come from another one's template.
pub(super) fn is_top_level(object: &AnyObject) -> bool {
    let is_generated = matches!(object.kind(), Resource::Pod | Resource::ReplicaSet | Resource::Job)
        && !owners(object.meta()).is_empty();
    !object.kind().is_custom() && !object.kind().info().pod_spec_path.is_empty() && !is_generated
}

/// Returns what has changed.
pub(super) fn isolate(kind: Resource, value: &mut Value) -> Vec<String> {
    let path = match kind {
        Resource::ControllerRevision => REVISION_PATH,
        kind if kind.is_custom() => &[],
        kind => kind.info().pod_spec_path,
    };
    if path.is_empty() {
        return Vec::new();
    }
    let Some(spec) = path.iter().try_fold(value, |value, field| value.get_mut(field)) else { return Vec::new() };
    [leave_host_network(spec), replace_shared_volumes(spec)].into_iter().flatten().collect()
}

fn leave_host_network(spec: &mut Value) -> Option<String> {
    let had_host_network = remove(spec, "hostNetwork").is_some_and(|value| value == true);
    let mut had_host_port = false;
    for list in CONTAINER_LISTS {
        for port in items(spec, list).flat_map(|container| items(container, "ports")) {
            had_host_port |= remove(port, "hostPort").is_some();
            remove(port, "hostIP");
        }
    }
    let lost = if had_host_network { "hostNetwork" } else { "hostPorts" };
    (had_host_network || had_host_port).then(|| format!("loses its {lost}, which would take the original's ports"))
}

/// A source that is only mounted read-only stays.
fn replace_shared_volumes(spec: &mut Value) -> Option<String> {
    let mut written = BTreeSet::new();
    for list in CONTAINER_LISTS {
        let mounts = items(spec, list).flat_map(|container| items(container, "volumeMounts"));
        written.extend(mounts.filter(|mount| mount["readOnly"] != true).filter_map(|mount| name(mount)));
    }
    let mut replaced = Vec::new();
    for volume in items(spec, "volumes") {
        let is_private = PRIVATE_SOURCES.iter().any(|source| volume.get(source).is_some());
        if let Some(name) = name(volume).filter(|name| !is_private && written.contains(name)) {
            *volume = json!({"name": name, "emptyDir": {}});
            replaced.push(name);
        }
    }
    let names = replaced.join(", ");
    (!names.is_empty())
        .then(|| format!("gets an emptyDir for the volumes that it would share with the original: {names}"))
}

fn name(value: &Value) -> Option<String> {
    value["name"].as_str().map(str::to_owned)
}
