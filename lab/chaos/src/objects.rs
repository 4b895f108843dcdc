//! The cluster's current objects, and what the test reads from them.

use std::{collections::BTreeMap, fmt};

use serde::Serialize;
use serde_json::Value;
use trellis_model::{
    Typed,
    k8s_openapi::api::core::v1::{Pod, PodSpec},
};

use crate::cluster::api::condition;

/// The kinds that the observer follows.
pub(crate) const KINDS: [&str; 7] =
    ["Node", "Pod", "Service", "EndpointSlice", "Deployment", "StatefulSet", "DaemonSet"];

/// Keyed by UID.
#[derive(Clone, Debug, Default)]
pub(crate) struct Objects(pub BTreeMap<String, Value>);

impl Objects {
    pub fn of<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.0.values().filter(move |object| object["kind"] == kind)
    }

    pub fn get<'a>(&'a self, kind: &'a str, in_namespace: &str, named: &str) -> Option<&'a Value> {
        self.of(kind).find(|object| namespace(object) == in_namespace && name(object) == named)
    }

    #[cfg(test)]
    pub fn with(objects: impl IntoIterator<Item = Value>) -> Self {
        Self(objects.into_iter().map(|object| (uid(&object).to_owned(), object)).collect())
    }
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

pub(crate) fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

pub(crate) fn namespace(object: &Value) -> &str {
    text(&object["metadata"]["namespace"])
}

pub(crate) fn uid(object: &Value) -> &str {
    text(&object["metadata"]["uid"])
}

pub(crate) fn node_of(pod: &Value) -> &str {
    text(&pod["spec"]["nodeName"])
}

pub(crate) fn ready_pods<'a>(all: &'a Objects, workload: &'a Workload) -> impl Iterator<Item = &'a Value> {
    all.of("Pod").filter(move |pod| PodState::of(pod) == PodState::Ready && Workload::of(pod) == *workload)
}

pub(crate) fn pod_spec(pod: &Value) -> PodSpec {
    Pod::from_manifest(pod).ok().and_then(|pod| pod.spec).unwrap_or_default()
}

/// Whether the object has all of the labels. No labels select nothing.
pub(crate) fn has_labels(object: &Value, labels: &Value) -> bool {
    let labels = labels.as_object().filter(|labels| !labels.is_empty());
    labels.is_some_and(|labels| labels.iter().all(|(key, value)| object["metadata"]["labels"][key] == *value))
}

pub(crate) fn has_taint(node: &Value, key: &str) -> bool {
    items(&node["spec"]["taints"]).any(|taint| taint["key"] == key)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) enum PodState {
    Ready,
    NotReady,
    NodeLost,
    Terminating,
    /// Succeeded, failed or deleted.
    Gone,
}

impl PodState {
    pub fn of(pod: &Value) -> Self {
        if matches!(text(&pod["status"]["phase"]), "Succeeded" | "Failed") {
            Self::Gone
        } else if !pod["metadata"]["deletionTimestamp"].is_null() {
            Self::Terminating
        } else if condition(pod, "trellis.dev/NodeLost") == Some("True") {
            Self::NodeLost
        } else if condition(pod, "Ready") == Some("True") {
            Self::Ready
        } else {
            Self::NotReady
        }
    }
}

/// A Pod's top-level controller, or the Pod itself if it has none.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Workload {
    pub kind: String,
    pub namespace: String,
    pub name: String,
}

impl Workload {
    pub fn named(object: &Value) -> Self {
        Self::new(text(&object["kind"]), namespace(object), name(object))
    }

    pub fn new(kind: &str, namespace: &str, name: &str) -> Self {
        Self { kind: kind.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub fn of(pod: &Value) -> Self {
        let Some(owner) = items(&pod["metadata"]["ownerReferences"]).find(|owner| owner["controller"] == true) else {
            return Self::named(pod);
        };
        let (kind, name) = (text(&owner["kind"]), text(&owner["name"]));
        let suffix = format!("-{}", text(&pod["metadata"]["labels"]["pod-template-hash"]));
        match name.strip_suffix(&suffix) {
            Some(deployment) if kind == "ReplicaSet" => Self::new("Deployment", namespace(pod), deployment),
            _ => Self::new(kind, namespace(pod), name),
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.kind, self.namespace, self.name)
    }
}

#[cfg(test)]
pub(crate) mod fixtures {
    use serde_json::{Value, json};

    pub fn node(name: &str) -> Value {
        json!({"kind": "Node", "metadata": {"name": name, "uid": name, "labels": {"kubernetes.io/hostname": name}},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}})
    }

    pub fn deployment(replicas: u32) -> Value {
        json!({"kind": "Deployment", "metadata": {"name": "web", "namespace": "default", "uid": "deployment"},
            "spec": {"replicas": replicas}})
    }

    pub fn service() -> Value {
        json!({"kind": "Service", "metadata": {"name": "web", "namespace": "default", "uid": "service"},
            "spec": {"selector": {"app": "web"}, "clusterIP": "10.96.0.7"}})
    }

    /// A Ready Pod of [`deployment`].
    pub fn pod(name: &str, node: &str) -> Value {
        json!({"kind": "Pod",
            "metadata": {"name": name, "namespace": "default", "uid": name,
                "labels": {"app": "web", "pod-template-hash": "abc"},
                "ownerReferences": [{"kind": "ReplicaSet", "name": "web-abc", "controller": true}]},
            "spec": {"nodeName": node, "containers": [{"readinessProbe": {}}]},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}})
    }
}
