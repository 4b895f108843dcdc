//! Reduces an object to the few fields that the picture needs.
//!
//! Fields are copied by name. Annotations, variables, commands and a container's messages can hold a Secret's value,
//! and are never among them.

use serde::Serialize;
use serde_json::{Value, json};
use trellis_client::k8s_openapi::api::batch::v1::Job;
use trellis_client::k8s_openapi::api::core::v1::{ContainerStatus, Node, PersistentVolumeClaim, Pod, Service};
use trellis_client::object::{Named, Parts, items, text};
use trellis_model::table::pod_status;
use trellis_model::{AnyObject, Quantity, conditions, devices, node_loss, storage, virtual_ip};

use crate::kinds::{Kind, builtin};
use crate::session::identity;
use crate::verbs::{condition, container, service_condition};

/// The page has a symbol and a colour for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Health {
    Ok,
    /// Starting, stopping or waiting.
    Pending,
    Bad,
    /// A Pod on a lost node.
    Lost,
    /// Completed, or scaled to zero.
    Done,
}

#[derive(Debug, Serialize)]
struct Summary {
    health: Health,
    status: String,
    /// A line for the list of problems.
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
    /// The fields of this kind.
    #[serde(flatten)]
    fields: Value,
}

pub(super) fn key(kind: Kind, object: &Value) -> String {
    let (namespace, name) = identity(object);
    format!("{kind}/{namespace}/{name}")
}

/// `None` for a custom kind, or one whose schema has changed.
pub(super) fn decode(kind: Kind, object: &Value) -> Option<AnyObject> {
    AnyObject::decode(builtin::resource(kind)?, object.to_string().as_bytes()).ok()
}

/// `None` for an object that the page does not show.
pub(super) fn of(typed: &AnyObject, object: &Value) -> Option<Value> {
    let mut summary = match typed {
        AnyObject::Node(one) => node(one),
        AnyObject::Pod(one) => pod(one, pod_status::columns(object, jiff::Timestamp::UNIX_EPOCH).status),
        AnyObject::Service(one) => service(one),
        AnyObject::PersistentVolumeClaim(one) => claim(one),
        AnyObject::Job(one) => job(one),
        AnyObject::ReplicaSet(set) if set.controller().is_some_and(|owner| owner.kind == "Deployment") => return None,
        AnyObject::ReplicaSet(set) => replicated(object, set.status().ready_replicas, set.spec().replicas),
        AnyObject::ReplicationController(set) => replicated(object, set.status().ready_replicas, set.spec().replicas),
        AnyObject::Deployment(set) => replicated(object, set.status().ready_replicas, set.spec().replicas),
        AnyObject::StatefulSet(set) => replicated(object, set.status().ready_replicas, set.spec().replicas),
        AnyObject::DaemonSet(set) => {
            replicated(object, Some(set.status().number_ready), Some(set.status().desired_number_scheduled))
        }
        _ => return None,
    };
    for (field, value) in [("kind", typed.kind().name()), ("namespace", typed.namespace()), ("name", typed.name())] {
        summary.fields[field] = value.into();
    }
    Some(json!(summary))
}

/// The kind and name of a Pod's workload. A Pod without a controller is its own.
pub(super) fn workload_of(pod: &Pod) -> (&str, &str) {
    let Some(owner) = pod.controller() else { return ("Pod", pod.name()) };
    // A Deployment's ReplicaSet is named after it and the template's hash.
    match pod.labels().get("pod-template-hash").and_then(|hash| owner.name.strip_suffix(hash)?.strip_suffix('-')) {
        Some(deployment) if owner.kind == "ReplicaSet" => ("Deployment", deployment),
        _ => (&owner.kind, &owner.name),
    }
}

fn node(node: &Node) -> Summary {
    let ready = conditions::find(node.status().conditions.as_ref(), "Ready").map_or("", |ready| &ready.status);
    let holding = items(&node.status().conditions).filter(|c| c.status == "True").map(|c| c.type_.as_str());
    let troubles: Vec<&str> = holding.filter(|c| c.ends_with("Pressure") || *c == "NetworkUnavailable").collect();
    let devices = devices::of_node(node);
    let failing = devices.iter().find(|devices| devices.healthy < devices.capacity);
    let device_problem = failing.map(|of| format!("{} of {} {} are healthy", of.healthy, of.capacity, of.resource));
    let (health, status, problem) = match ready {
        "True" if !troubles.is_empty() => (Health::Bad, troubles[0], Some(troubles.join(", "))),
        "True" if node.spec().unschedulable == Some(true) => {
            (Health::Pending, "Cordoned", Some("Cordoned: takes no new Pods".to_owned()))
        }
        "True" if device_problem.is_some() => (Health::Pending, "Ready", device_problem),
        "True" => (Health::Ok, "Ready", None),
        "False" => (Health::Bad, "NotReady", Some("Not Ready".to_owned())),
        _ => (Health::Bad, "Unreachable", Some("Down, or cut off from the control plane".to_owned())),
    };
    let allocatable = |resource: &str| Quantity::parse(&node.status().allocatable.as_ref()?.get(resource)?.0).ok();
    let address = items(&node.status().addresses).find(|address| address.type_ == "InternalIP");
    let mut fields = json!({
        "address": address.map(|address| &address.address),
        "millicores": allocatable("cpu").map(Quantity::milli),
        "memory": allocatable("memory").map(Quantity::bytes),
    });
    if !devices.is_empty() {
        fields["devices"] = json!(devices);
    }
    Summary { health, status: status.to_owned(), problem, fields }
}

pub(super) fn container_health(status: Option<&ContainerStatus>) -> Health {
    let state = status.and_then(|status| status.state.as_ref());
    if let Some(exit) = state.and_then(|state| state.terminated.as_ref()) {
        return if exit.exit_code == 0 { Health::Done } else { Health::Bad };
    }
    match state.and_then(|state| state.waiting.as_ref()).map_or("", |waiting| text(&waiting.reason)) {
        "" if status.is_some_and(|status| status.ready) => Health::Ok,
        "" | "ContainerCreating" | "PodInitializing" => Health::Pending,
        _ => Health::Bad,
    }
}

/// `status` is the column of `get`.
fn pod(pod: &Pod, mut status: String) -> Summary {
    let (phase, all) = (text(&pod.status().phase), pod.status().conditions.as_ref());
    let reason = |type_| conditions::find(all, type_).map_or("", |condition| text(&condition.reason));
    let containers: Vec<_> = container::all(pod).map(|one| (container::status(pod, &one.name), one.name)).collect();
    let failing = containers.iter().any(|(status, _)| container_health(*status) == Health::Bad);
    let health = if phase == "Succeeded" {
        Health::Done
    } else if phase == "Failed" {
        Health::Bad
    } else if conditions::is_true(all, node_loss::CONDITION) {
        Health::Lost
    } else if pod.is_deleted() {
        Health::Pending
    } else if conditions::is_true(all, "Ready") {
        Health::Ok
    } else if reason("PodScheduled") == "Unschedulable" {
        status = "Unschedulable".to_owned();
        Health::Bad
    } else if failing || status == "Completed" {
        // A container that must keep running has exited.
        Health::Bad
    } else {
        Health::Pending
    };
    if status == "Running" && health != Health::Ok {
        status = "NotReady".to_owned();
    }
    let problem = match health {
        Health::Ok | Health::Done => None,
        Health::Lost if reason(node_loss::CONDITION) == node_loss::REPLACED => None,
        Health::Lost => Some("On a lost node, and not replaced".to_owned()),
        Health::Pending | Health::Bad => Some(status.clone()),
    };

    let health_of = |status| if health == Health::Lost { health } else { container_health(status) };
    let (kind, name) = workload_of(pod);
    let mut fields = json!({
        "node": pod.spec().node_name,
        "workload": format!("{kind}/{}/{name}", pod.namespace()),
        "labels": pod.metadata.labels,
        "containers": Value::from_iter(containers.iter().map(|(of, name)| json!({"name": name, "health": health_of(*of)}))),
        "restarts": containers.iter().filter_map(|(of, _)| *of).map(|of| i64::from(of.restart_count)).sum::<i64>(),
        "replaces": pod.annotation(node_loss::REPLACES),
    });
    let claims: Vec<String> = storage::claims_of(pod).map(|(_, claim)| claim).collect();
    if !claims.is_empty() {
        fields["claims"] = json!(claims);
    }
    if containers.iter().filter_map(|(of, _)| *of).any(|status| status.allocated_resources_status.is_some()) {
        fields["devices"] = json!(devices::held_by(pod));
    }
    Summary { health, status, problem, fields }
}

/// The page matches the selector against its Pods.
fn service(service: &Service) -> Summary {
    let (spec, type_) = (service.spec(), text(&service.spec().type_));
    let has_address = service.status().load_balancer.iter().any(|balancer| items(&balancer.ingress).len() > 0);
    let problem = (type_ == "LoadBalancer" && !has_address).then(|| "No load balancer address".to_owned());
    let message = |type_| service_condition(service, type_).filter(|c| c.status == "True").map(|c| &c.message);
    let (status, problem) = match (message(virtual_ip::ASSIGNED), message(virtual_ip::HELD)) {
        (Some(address), Some(node)) => (format!("{address} held by {node}"), problem),
        (Some(address), None) => (address.to_owned(), Some("No node holds the virtual IP".to_owned())),
        (None, _) => (type_.to_owned(), problem),
    };
    let health = if problem.is_some() { Health::Pending } else { Health::Ok };
    let ports: Vec<i32> = items(&spec.ports).map(|port| port.port).collect();
    let selector = (type_ != "ExternalName").then_some(&spec.selector);
    let fields = json!({"selector": selector, "ports": ports});
    Summary { health, status, problem, fields }
}

fn claim(claim: &PersistentVolumeClaim) -> Summary {
    let phase = text(&claim.status().phase);
    let (health, problem) = match phase {
        "Bound" => (Health::Ok, None),
        "Lost" => (Health::Bad, Some("Its volume is lost".to_owned())),
        _ => (Health::Pending, Some("Not bound to a volume".to_owned())),
    };
    Summary { health, status: phase.to_owned(), problem, fields: json!({}) }
}

fn job(job: &Job) -> Summary {
    let all = job.status().conditions.as_ref();
    let (health, status) = if conditions::is_true(all, "Failed") {
        (Health::Bad, "Failed")
    } else if conditions::is_true(all, "Complete") {
        (Health::Done, "Complete")
    } else if job.spec().suspend == Some(true) {
        (Health::Done, "Suspended")
    } else {
        (Health::Ok, "Running")
    };
    let problem = (health == Health::Bad).then(|| "The Job has failed".to_owned());
    Summary { health, status: status.to_owned(), problem, fields: json!({}) }
}

/// Each kind has its own type of condition, so those are read from the JSON.
fn replicated(workload: &Value, ready: Option<i32>, wanted: Option<i32>) -> Summary {
    let (ready, wanted) = (ready.unwrap_or(0), wanted.unwrap_or(0));
    let has = |type_, status: &str| condition(workload, type_).is_some_and(|condition| condition["status"] == status);
    let (health, problem) = if has("ReplicaFailure", "True") {
        (Health::Bad, Some("Cannot create Pods".to_owned()))
    } else if has("Progressing", "False") {
        (Health::Bad, Some("The rollout is stuck".to_owned()))
    } else if ready < wanted {
        let health = if ready == 0 { Health::Bad } else { Health::Pending };
        (health, Some(format!("{ready} of {wanted} Pods are Ready")))
    } else if wanted == 0 {
        (Health::Done, None)
    } else {
        (Health::Ok, None)
    };
    Summary { health, status: format!("{ready}/{wanted}"), problem, fields: json!({}) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn of(kind: Kind, object: &Value) -> Option<Value> {
        super::of(&decode(kind, object).unwrap(), object)
    }

    fn pod_with(status: Value) -> Value {
        json!({
            "metadata": {
                "name": "web-abc-1", "namespace": "shop",
                "labels": {"pod-template-hash": "abc"},
                "annotations": {"note": "hunter2"},
                "ownerReferences": [{"kind": "ReplicaSet", "name": "web-abc", "controller": true}],
            },
            "spec": {"containers": [{"name": "c", "args": ["hunter2"], "env": [{"name": "P", "value": "hunter2"}]}]},
            "status": status,
        })
    }

    #[test]
    fn a_pods_health_follows_its_status_and_no_free_text_is_copied() {
        let state = |state: Value| json!({"phase": "Running", "containerStatuses": [{"name": "c", "state": state}]});
        let condition = |type_: &str, status: &str, reason: &str| json!({"phase": "Running", "conditions": [{"type": type_, "status": status, "reason": reason}]});
        for (status, health, problem) in [
            (condition("Ready", "True", ""), "ok", None),
            (condition("PodScheduled", "False", "Unschedulable"), "bad", Some("Unschedulable")),
            (condition(node_loss::CONDITION, "True", node_loss::REPLACED), "lost", None),
            (
                condition(node_loss::CONDITION, "True", node_loss::WAITING),
                "lost",
                Some("On a lost node, and not replaced"),
            ),
            (state(json!({"running": {}})), "pending", Some("NotReady")),
            (state(json!({"waiting": {"reason": "ContainerCreating"}})), "pending", Some("ContainerCreating")),
            (state(json!({"waiting": {"reason": "ErrImagePull", "message": "hunter2"}})), "bad", Some("ErrImagePull")),
            (state(json!({"terminated": {"exitCode": 1, "message": "hunter2"}})), "bad", Some("ExitCode:1")),
            (json!({"phase": "Succeeded"}), "done", None),
            (json!({"phase": "Failed", "reason": "Evicted", "message": "hunter2"}), "bad", Some("Evicted")),
        ] {
            let summary = of(Kind::POD, &pod_with(status)).unwrap();
            assert_eq!(
                (summary["health"].as_str().unwrap(), summary["problem"].as_str()),
                (health, problem),
                "{summary}"
            );
            assert_eq!(summary["workload"], "Deployment/shop/web");
            assert!(!summary.to_string().contains("hunter2"), "{summary}");
        }
    }

    #[test]
    fn a_secret_has_no_summary() {
        assert_eq!(of(Kind::SECRET, &json!({"metadata": {"name": "s"}, "data": {"a": "Yg=="}})), None);
    }
}
