//! What the store adds to the nodes' reports.

use std::cell::LazyCell;
use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use serde::Deserialize;
use trellis_apiserver::ops::{Ops, Target};
use trellis_base::reader;
use trellis_model::policy::PodView;
use trellis_model::{Resource, Typed};
use trellis_proto::api::{AddressLease, FlowPod, FlowPodPort};
use trellis_store::Versioned;

use super::merge::NodeReport;

/// The kinds whose `spec.selector` a user writes as a label selector.
const SELECTING: [Resource; 4] =
    [Resource::Deployment, Resource::ReplicaSet, Resource::StatefulSet, Resource::DaemonSet];

/// Every Node, without its report. One that is known to be down has an error, so that no request waits for it.
pub(super) fn nodes(ops: &Ops) -> Vec<NodeReport> {
    let describe = |stored: &Arc<Versioned>| {
        let name = stored.key.name.clone();
        let node = match Node::from_json(&stored.object.json) {
            Ok(node) => node,
            Err(error) => return NodeReport { name, error: error.to_string(), ..NodeReport::default() },
        };
        let status = node.status.unwrap_or_default();
        let internal = status.addresses.iter().flatten().filter(|address| address.type_ == "InternalIP");
        let is_down = status.conditions.iter().flatten().any(|is| is.type_ == "Ready" && is.status == "Unknown");
        let spec = node.spec.unwrap_or_default();
        NodeReport {
            name,
            address: internal.clone().find_map(|address| address.address.parse().ok()),
            pod_cidr: spec.pod_cidr.and_then(|cidr| cidr.parse().ok()),
            ipv6_address: internal.clone().find_map(|address| address.address.parse().ok()),
            ipv6_pod_cidr: spec.pod_cidrs.iter().flatten().find_map(|cidr| cidr.parse().ok()),
            error: if is_down { "the node is unreachable".to_owned() } else { String::new() },
            ..NodeReport::default()
        }
    };
    reader::all(ops.store(), Resource::Node).iter().map(describe).collect()
}

/// Finds the running Pod with an address. The first call lists the Pods.
pub(super) fn stored_leases(ops: &Ops) -> impl Fn(Ipv4Addr) -> Option<AddressLease> {
    let by_address = LazyCell::new(move || {
        let mut pods = reader::all(ops.store(), Resource::Pod);
        // Finished Pods keep their address in the status, so the newest wins.
        pods.sort_by_key(|pod| pod.create_revision);
        pods.into_iter().filter_map(|pod| Some((address_of(&pod)?, pod))).collect::<HashMap<_, _>>()
    });
    move |address| lease(&Pod::from_json(&(*by_address).get(&address)?.object.json).ok()?, address)
}

/// Cheaper than decoding the Pod.
fn address_of(pod: &Versioned) -> Option<Ipv4Addr> {
    #[derive(Deserialize)]
    struct Addressed {
        status: Status,
    }
    #[derive(Deserialize)]
    struct Status {
        #[serde(rename = "podIP")]
        address: Ipv4Addr,
    }
    Some(serde_json::from_slice::<Addressed>(&pod.object.json).ok()?.status.address)
}

fn lease(pod: &Pod, address: Ipv4Addr) -> Option<AddressLease> {
    let view = PodView::from_pod(pod);
    if view.addresses.is_empty() {
        return None;
    }
    let age = Timestamp::now().duration_since(pod.status.as_ref()?.start_time.as_ref()?.0);
    let (owner_kind, owner_name) = controller(&pod.metadata).unwrap_or_default();
    let ports = view.ports.into_iter().map(|port| FlowPodPort {
        name: port.name,
        protocol: port.protocol.number().into(),
        port: port.port.into(),
    });
    let pod = FlowPod {
        uid: view.uid,
        namespace: view.namespace,
        name: view.name,
        labels: view.labels.into_iter().collect(),
        ports: ports.collect(),
        owner_kind,
        owner_name,
        ..FlowPod::default()
    };
    let start_age_millis = u64::try_from(age.as_millis()).unwrap_or(0);
    Some(AddressLease { address: address.into(), pod: Some(pod), start_age_millis, end_age_millis: 0 })
}

fn controller(metadata: &ObjectMeta) -> Option<(String, String)> {
    let owner = metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))?;
    Some((owner.kind.clone(), owner.name.clone()))
}

/// Replaces each Pod's controller with its workload.
pub(super) fn name_workloads(ops: &Ops, pods: &mut [FlowPod]) {
    let mut selectors = HashMap::new();
    for pod in pods {
        let (kind, name) = workload(ops, pod);
        let keys = selectors.entry((pod.namespace.clone(), kind.clone(), name.clone()));
        pod.selector_keys =
            keys.or_insert_with(|| selector_keys(ops, &kind, &pod.namespace, &name).unwrap_or_default()).clone();
        (pod.owner_kind, pod.owner_name) = (kind, name);
    }
}

/// A ReplicaSet or a Job is often deleted before its flows expire, so this goes by the names that their owners give them.
fn workload(ops: &Ops, pod: &FlowPod) -> (String, String) {
    let (parent, suffix) = pod.owner_name.rsplit_once('-').unwrap_or_default();
    let is_scheduled = || {
        let cron_job = Target::new(Resource::CronJob, &pod.namespace, parent);
        suffix.parse::<u64>().is_ok() && ops.store().get(&cron_job.key()).is_some()
    };
    let (kind, name) = match pod.owner_kind.as_str() {
        "" => ("Pod", pod.name.as_str()),
        "ReplicaSet" if pod.labels.get("pod-template-hash").is_some_and(|hash| hash == suffix) => {
            ("Deployment", parent)
        }
        "Job" if is_scheduled() => ("CronJob", parent),
        kind => (kind, pod.owner_name.as_str()),
    };
    (kind.to_owned(), name.to_owned())
}

fn selector_keys(ops: &Ops, kind: &str, namespace: &str, name: &str) -> Option<Vec<String>> {
    #[derive(Deserialize)]
    struct Workload {
        spec: Spec,
    }
    #[derive(Deserialize)]
    struct Spec {
        selector: LabelSelector,
    }
    let kind = SELECTING.into_iter().find(|known| known.name() == kind)?;
    let stored = ops.store().get(&Target::new(kind, namespace, name).key())?;
    let selector = serde_json::from_slice::<Workload>(&stored.object.json).ok()?.spec.selector;
    let in_expressions = selector.match_expressions.into_iter().flatten().map(|expression| expression.key);
    Some(selector.match_labels.unwrap_or_default().into_keys().chain(in_expressions).collect())
}
