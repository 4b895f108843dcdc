//! The cluster's current objects, and what the test reads from them.

use std::{collections::BTreeMap, fmt, net::IpAddr};

use serde::{Deserialize, Serialize};
pub use trellis_model::accessors::{Named as Metadata, items, text};
use trellis_model::{
    AnyObject, Resource, Typed,
    accessors::Parts,
    conditions,
    k8s_openapi::{
        api::{
            core::v1::{Container, ContainerStatus, Node, Pod, PodSpec, PodStatus, Service, ServiceSpec, Volume},
            discovery::v1::EndpointSlice,
        },
        apimachinery::pkg::{apis::meta::v1::ObjectMeta, util::intstr::IntOrString},
    },
};

/// The kinds that the observer follows.
pub const KINDS: [Resource; 7] = [
    Resource::Node,
    Resource::Pod,
    Resource::Service,
    Resource::EndpointSlice,
    Resource::Deployment,
    Resource::StatefulSet,
    Resource::DaemonSet,
];

/// Keyed by UID.
#[derive(Clone, Debug, Default)]
pub struct Objects(pub BTreeMap<String, AnyObject>);

impl Objects {
    pub fn of<T: Typed>(&self) -> impl Iterator<Item = &T> {
        self.0.values().filter_map(T::from_any)
    }

    pub fn pods(&self) -> impl Iterator<Item = &Pod> {
        self.of()
    }

    pub fn get<T: Typed>(&self, namespace: &str, name: &str) -> Option<&T> {
        self.of::<T>().find(|object| object.namespace() == namespace && object.name() == name)
    }

    pub fn pod(&self, uid: &str) -> Option<&Pod> {
        self.0.get(uid)?.downcast_ref()
    }

    pub fn workload(&self, workload: &Workload) -> Option<&AnyObject> {
        let Workload { kind, namespace, name } = workload;
        self.0
            .values()
            .find(|object| object.name() == name && object.namespace() == namespace && object.kind().name() == kind)
    }

    pub fn slices_of(&self, service: &Service) -> impl Iterator<Item = &EndpointSlice> {
        self.of::<EndpointSlice>().filter(move |slice| {
            slice.namespace() == service.namespace()
                && slice.label("kubernetes.io/service-name") == Some(service.name())
        })
    }

    pub fn extend(&mut self, objects: impl IntoIterator<Item = AnyObject>) {
        self.0.extend(objects.into_iter().map(|object| (object.uid().to_owned(), object)));
    }

    /// For tests.
    #[doc(hidden)]
    pub fn with(manifests: impl IntoIterator<Item = serde_json::Value>) -> Self {
        let mut all = Self::default();
        all.extend(manifests.into_iter().map(|manifest| fixtures::any(&manifest)));
        all
    }
}

pub fn pod_spec(pod: &Pod) -> &PodSpec {
    pod.spec()
}

pub fn pod_status(pod: &Pod) -> &PodStatus {
    pod.status()
}

pub fn service_spec(service: &Service) -> &ServiceSpec {
    service.spec()
}

pub fn node_of(pod: &Pod) -> &str {
    text(&pod_spec(pod).node_name)
}

pub fn pod_ip(pod: &Pod) -> &str {
    text(&pod_status(pod).pod_ip)
}

/// Of both families, the primary one first.
pub fn pod_ips(pod: &Pod) -> Vec<IpAddr> {
    parse_addresses(pod_ip(pod), items(&pod_status(pod).pod_ips).map(|entry| &entry.ip))
}

/// Of both families, the primary one first. A headless Service has none.
pub fn cluster_ips(service: &Service) -> Vec<IpAddr> {
    parse_addresses(cluster_ip(service), items(&service_spec(service).cluster_ips))
}

/// `all` repeats `primary`, unless it is absent.
fn parse_addresses<'a>(primary: &'a str, all: impl Iterator<Item = &'a String>) -> Vec<IpAddr> {
    let others = all.map(String::as_str).filter(|address| *address != primary);
    [primary].into_iter().chain(others).filter_map(|address| address.parse().ok()).collect()
}

pub fn uses_host_network(pod: &Pod) -> bool {
    pod_spec(pod).host_network == Some(true)
}

pub fn volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    items(&pod_spec(pod).volumes)
}

/// Init containers come last.
pub fn containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.containers.iter().chain(items(&spec.init_containers))
}

/// Those of init containers come last.
pub fn container_statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let status = pod_status(pod);
    items(&status.container_statuses).chain(items(&status.init_container_statuses))
}

pub fn is_running(status: &ContainerStatus) -> bool {
    status.state.as_ref().is_some_and(|state| state.running.is_some())
}

/// Without the runtime's scheme.
pub fn container_id(status: &ContainerStatus) -> &str {
    text(&status.container_id).rsplit('/').next().unwrap_or_default()
}

pub fn ready_pods<'a>(all: &'a Objects, workload: &'a Workload) -> impl Iterator<Item = &'a Pod> {
    all.pods().filter(move |pod| PodState::of(pod) == PodState::Ready && Workload::of(pod) == *workload)
}

pub fn cluster_ip(service: &Service) -> &str {
    text(&service_spec(service).cluster_ip)
}

pub fn port_number(port: &IntOrString, containers: &[Container]) -> Option<u16> {
    let mut declared = containers.iter().flat_map(|container| container.ports.iter().flatten());
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => declared.find(|port| port.name.as_ref() == Some(name))?.container_port,
    };
    number.try_into().ok()
}

pub fn selects(service: &Service, pod: &Pod) -> bool {
    let selector = service_spec(service).selector.as_ref();
    service.namespace() == pod.namespace() && selector.is_some_and(|labels| pod.has_labels(labels))
}

pub fn has_taint(node: &Node, key: &str) -> bool {
    node.spec.iter().flat_map(|spec| items(&spec.taints)).any(|taint| taint.key == key)
}

/// Whether the condition's status is `True`.
pub fn has_condition(node: &Node, condition: &str) -> bool {
    node.status.as_ref().is_some_and(|status| conditions::is_true(status.conditions.as_ref(), condition))
}

/// The counts of a Deployment, StatefulSet or DaemonSet.
#[derive(Default)]
pub struct Replicas {
    pub desired: i32,
    pub updated: i32,
    /// A DaemonSet does not report it.
    pub existing: i32,
    pub observed_generation: i64,
}

impl Replicas {
    pub fn of(workload: &AnyObject) -> Self {
        match workload {
            AnyObject::Deployment(deployment) => {
                let status = deployment.status.clone().unwrap_or_default();
                Self {
                    desired: deployment.spec.replicas.unwrap_or(0),
                    updated: status.updated_replicas.unwrap_or(0),
                    existing: status.replicas.unwrap_or(0),
                    observed_generation: status.observed_generation.unwrap_or(0),
                }
            }
            AnyObject::StatefulSet(set) => {
                let status = set.status.clone().unwrap_or_default();
                Self {
                    desired: set.spec.replicas.unwrap_or(0),
                    updated: status.updated_replicas.unwrap_or(0),
                    existing: status.replicas,
                    observed_generation: status.observed_generation.unwrap_or(0),
                }
            }
            AnyObject::DaemonSet(set) => {
                let status = set.status.clone().unwrap_or_default();
                Self {
                    desired: status.desired_number_scheduled,
                    updated: status.updated_number_scheduled.unwrap_or(0),
                    existing: 0,
                    observed_generation: status.observed_generation.unwrap_or(0),
                }
            }
            _ => Self::default(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PodState {
    Ready,
    NotReady,
    NodeLost,
    Terminating,
    /// Succeeded, failed or deleted.
    Gone,
}

impl PodState {
    pub fn of(pod: &Pod) -> Self {
        let status = pod_status(pod);
        if matches!(text(&status.phase), "Succeeded" | "Failed") {
            Self::Gone
        } else if pod.metadata.deletion_timestamp.is_some() {
            Self::Terminating
        } else if conditions::is_true(status.conditions.as_ref(), "trellis.dev/NodeLost") {
            Self::NodeLost
        } else if conditions::is_true(status.conditions.as_ref(), "Ready") {
            Self::Ready
        } else {
            Self::NotReady
        }
    }
}

/// A Pod's top-level controller, or the Pod itself if it has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Workload {
    pub kind: String,
    pub namespace: String,
    pub name: String,
}

impl Workload {
    pub fn named(object: &AnyObject) -> Self {
        Self::new(object.kind().name(), object.namespace(), object.name())
    }

    pub fn new(kind: &str, namespace: &str, name: &str) -> Self {
        Self { kind: kind.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub fn of(pod: &Pod) -> Self {
        let Some(owner) = items(&pod.metadata.owner_references).find(|owner| owner.controller == Some(true)) else {
            return Self::new("Pod", pod.namespace(), pod.name());
        };
        let (kind, name) = (&owner.kind, &owner.name);
        let suffix = format!("-{}", pod.label("pod-template-hash").unwrap_or_default());
        match name.strip_suffix(&suffix) {
            Some(deployment) if kind == "ReplicaSet" => Self::new("Deployment", pod.namespace(), deployment),
            _ => Self::new(kind, pod.namespace(), name),
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.kind, self.namespace, self.name)
    }
}

/// Holds everything that the cluster checks create. It is deleted before and after a test.
pub const CANARY_NAMESPACE: &str = "trellis-chaos";

/// On every object of a data check. The value is the check's token.
pub const CLIENT_LABEL: &str = "trellis.dev/chaos-client";

/// Whether the object belongs to a data check, and so not to the application.
pub fn is_client(object: &ObjectMeta) -> bool {
    object.labels.as_ref().is_some_and(|labels| labels.contains_key(CLIENT_LABEL))
}

/// What a disk fault acts on: the named volume, or else the Pod's claims, or else its emptyDirs and hostPaths.
pub fn data_volumes<'a>(pod: &'a Pod, name: Option<&str>) -> Option<Vec<&'a Volume>> {
    let named = || volumes(pod).filter(|volume| name.is_none_or(|name| volume.name == name));
    let claims = named().filter(|volume| volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some());
    let directories = named().filter(|volume| volume.empty_dir.is_some() || volume.host_path.is_some());
    [Vec::from_iter(claims), Vec::from_iter(directories)].into_iter().find(|volumes| !volumes.is_empty())
}

/// For tests.
#[doc(hidden)]
pub mod fixtures {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};
    use trellis_model::{AnyObject, Resource, Typed};

    pub fn any(manifest: &Value) -> AnyObject {
        let kind = Resource::from_resource_name(manifest["kind"].as_str().unwrap()).unwrap();
        AnyObject::decode(kind, manifest.to_string().as_bytes()).unwrap()
    }

    pub fn typed<T: Typed>(manifest: &Value) -> T {
        T::from_json(manifest.to_string().as_bytes()).unwrap()
    }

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
