//! Reduces an object to the few fields that the picture needs.
//!
//! Fields are copied by name. Annotations, variables, commands and a container's messages can hold a Secret's value,
//! and are never among them.

use serde::Serialize;
use serde_json::{Value, json};
use trellis_model::k8s_openapi::api::core::v1::{Node, Pod};
use trellis_model::table::pod_status;
use trellis_model::{Quantity, Typed as _, devices, node_loss, virtual_ip};

use super::{items, text};
use crate::kinds::Kind;
use crate::session::identity;
use crate::verbs::{condition, controller, count};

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

/// `None` for an object that the page does not show.
pub(super) fn of(kind: Kind, object: &Value) -> Option<Value> {
    let mut summary = match kind.name() {
        "Node" => node(object),
        "Pod" => pod(object),
        "Service" => service(object),
        "PersistentVolumeClaim" => claim(object),
        "Job" => job(object),
        "ReplicaSet" if controller(object).is_some_and(|owner| owner["kind"] == "Deployment") => return None,
        "Deployment" | "StatefulSet" | "DaemonSet" | "ReplicaSet" | "ReplicationController" => replicated(object),
        _ => return None,
    };
    let (namespace, name) = identity(object);
    summary.fields["kind"] = kind.name().into();
    summary.fields["namespace"] = namespace.into();
    summary.fields["name"] = name.into();
    Some(json!(summary))
}

/// The kind and name of a Pod's workload. A Pod without a controller is its own.
pub(super) fn workload_of(pod: &Value) -> (&str, &str) {
    let Some(owner) = controller(pod) else { return ("Pod", identity(pod).1) };
    let (kind, name) = (text(&owner["kind"]), text(&owner["name"]));
    // A Deployment's ReplicaSet is named after it and the template's hash.
    let hash = pod["metadata"]["labels"]["pod-template-hash"].as_str();
    match hash.and_then(|hash| name.strip_suffix(hash)?.strip_suffix('-')) {
        Some(deployment) if kind == "ReplicaSet" => ("Deployment", deployment),
        _ => (kind, name),
    }
}

fn holds(object: &Value, type_: &str) -> bool {
    condition(object, type_).is_some_and(|condition| condition["status"] == "True")
}

fn node(node: &Value) -> Summary {
    let ready = condition(node, "Ready").map_or("", |ready| text(&ready["status"]));
    let conditions = items(&node["status"]["conditions"]).filter(|c| c["status"] == "True").map(|c| text(&c["type"]));
    let troubles: Vec<&str> = conditions.filter(|c| c.ends_with("Pressure") || *c == "NetworkUnavailable").collect();
    let has_plugins = node["metadata"]["annotations"][devices::ANNOTATION].is_string();
    let typed = has_plugins.then(|| Node::from_manifest(node).ok()).flatten();
    let devices = typed.as_ref().map(devices::of_node).unwrap_or_default();
    let failing = devices.iter().find(|devices| devices.healthy < devices.capacity);
    let device_problem = failing.map(|of| format!("{} of {} {} are healthy", of.healthy, of.capacity, of.resource));
    let (health, status, problem) = match ready {
        "True" if !troubles.is_empty() => (Health::Bad, troubles[0], Some(troubles.join(", "))),
        "True" if node["spec"]["unschedulable"] == true => {
            (Health::Pending, "Cordoned", Some("Cordoned: takes no new Pods".to_owned()))
        }
        "True" if device_problem.is_some() => (Health::Pending, "Ready", device_problem),
        "True" => (Health::Ok, "Ready", None),
        "False" => (Health::Bad, "NotReady", Some("Not Ready".to_owned())),
        _ => (Health::Bad, "Unreachable", Some("Down, or cut off from the control plane".to_owned())),
    };
    let allocatable = |resource: &str| Quantity::parse(text(&node["status"]["allocatable"][resource])).ok();
    let address = items(&node["status"]["addresses"]).find(|address| address["type"] == "InternalIP");
    let mut fields = json!({
        "address": address.map(|address| &address["address"]),
        "millicores": allocatable("cpu").map(Quantity::milli),
        "memory": allocatable("memory").map(Quantity::bytes),
    });
    if !devices.is_empty() {
        fields["devices"] = json!(devices);
    }
    Summary { health, status: status.to_owned(), problem, fields }
}

/// The containers of a Pod in starting order, each with its status.
pub(super) fn containers(pod: &Value) -> impl Iterator<Item = (&Value, &Value)> {
    let lists = [
        ("initContainers", "initContainerStatuses"),
        ("containers", "containerStatuses"),
        ("ephemeralContainers", "ephemeralContainerStatuses"),
    ];
    lists.into_iter().flat_map(move |(specs, statuses)| {
        items(&pod["spec"][specs]).map(move |spec| {
            let status = items(&pod["status"][statuses]).find(|status| status["name"] == spec["name"]);
            (spec, status.unwrap_or(&Value::Null))
        })
    })
}

pub(super) fn container_health(status: &Value) -> Health {
    let state = &status["state"];
    if let Some(code) = state["terminated"]["exitCode"].as_i64() {
        return if code == 0 { Health::Done } else { Health::Bad };
    }
    match text(&state["waiting"]["reason"]) {
        "" if status["ready"] == true => Health::Ok,
        "" | "ContainerCreating" | "PodInitializing" => Health::Pending,
        _ => Health::Bad,
    }
}

fn pod(pod: &Value) -> Summary {
    let mut status = pod_status::columns(pod, jiff::Timestamp::UNIX_EPOCH).status;
    let phase = text(&pod["status"]["phase"]);
    let unschedulable = condition(pod, "PodScheduled").is_some_and(|c| c["reason"] == "Unschedulable");
    let failing = containers(pod).any(|(_, status)| container_health(status) == Health::Bad);
    let health = if phase == "Succeeded" {
        Health::Done
    } else if phase == "Failed" {
        Health::Bad
    } else if holds(pod, node_loss::CONDITION) {
        Health::Lost
    } else if pod["metadata"]["deletionTimestamp"].is_string() {
        Health::Pending
    } else if holds(pod, "Ready") {
        Health::Ok
    } else if unschedulable {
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
    let replaced = condition(pod, node_loss::CONDITION).is_some_and(|c| c["reason"] == node_loss::REPLACED);
    let problem = match health {
        Health::Ok | Health::Done => None,
        Health::Lost if replaced => None,
        Health::Lost => Some("On a lost node, and not replaced".to_owned()),
        Health::Pending | Health::Bad => Some(status.clone()),
    };

    let container = |(spec, status): (&Value, &Value)| {
        let health = if health == Health::Lost { health } else { container_health(status) };
        json!({"name": spec["name"], "health": health})
    };
    let (kind, name) = workload_of(pod);
    let mut fields = json!({
        "node": pod["spec"]["nodeName"],
        "workload": format!("{kind}/{}/{name}", identity(pod).0),
        "labels": pod["metadata"]["labels"],
        "containers": containers(pod).map(container).collect::<Vec<_>>(),
        "restarts": containers(pod).map(|(_, status)| count(&status["restartCount"])).sum::<i64>(),
        "replaces": replaced_pod(pod),
    });
    // Few Pods hold devices, so only those are decoded.
    if containers(pod).any(|(_, status)| status["allocatedResourcesStatus"].is_array())
        && let Ok(typed) = Pod::from_manifest(pod)
    {
        fields["devices"] = json!(devices::held_by(&typed));
    }
    Summary { health, status, problem, fields }
}

fn replaced_pod(pod: &Value) -> Option<&str> {
    pod["metadata"]["annotations"][node_loss::REPLACES].as_str()
}

/// The page matches the selector against its Pods.
fn service(service: &Value) -> Summary {
    let spec = &service["spec"];
    let has_address = items(&service["status"]["loadBalancer"]["ingress"]).next().is_some();
    let problem = (spec["type"] == "LoadBalancer" && !has_address).then(|| "No load balancer address".to_owned());
    let message = |type_| condition(service, type_).filter(|c| c["status"] == "True").map(|c| text(&c["message"]));
    let (status, problem) = match (message(virtual_ip::ASSIGNED), message(virtual_ip::HELD)) {
        (Some(address), Some(node)) => (format!("{address} held by {node}"), problem),
        (Some(address), None) => (address.to_owned(), Some("No node holds the virtual IP".to_owned())),
        (None, _) => (text(&spec["type"]).to_owned(), problem),
    };
    let health = if problem.is_some() { Health::Pending } else { Health::Ok };
    let ports: Vec<&Value> = items(&spec["ports"]).map(|port| &port["port"]).collect();
    let selector = (spec["type"] != "ExternalName").then_some(&spec["selector"]);
    let fields = json!({"selector": selector, "ports": ports});
    Summary { health, status, problem, fields }
}

fn claim(claim: &Value) -> Summary {
    let phase = text(&claim["status"]["phase"]);
    let (health, problem) = match phase {
        "Bound" => (Health::Ok, None),
        "Lost" => (Health::Bad, Some("Its volume is lost".to_owned())),
        _ => (Health::Pending, Some("Not bound to a volume".to_owned())),
    };
    Summary { health, status: phase.to_owned(), problem, fields: json!({}) }
}

fn job(job: &Value) -> Summary {
    let (health, status) = if holds(job, "Failed") {
        (Health::Bad, "Failed")
    } else if holds(job, "Complete") {
        (Health::Done, "Complete")
    } else if job["spec"]["suspend"] == true {
        (Health::Done, "Suspended")
    } else {
        (Health::Ok, "Running")
    };
    let problem = (health == Health::Bad).then(|| "The Job has failed".to_owned());
    Summary { health, status: status.to_owned(), problem, fields: json!({}) }
}

fn replicated(workload: &Value) -> Summary {
    let status = &workload["status"];
    let (ready, wanted) = match status.get("desiredNumberScheduled") {
        Some(desired) => (count(&status["numberReady"]), count(desired)),
        None => (count(&status["readyReplicas"]), count(&workload["spec"]["replicas"])),
    };
    let is_stuck = condition(workload, "Progressing").is_some_and(|c| c["status"] == "False");
    let (health, problem) = if holds(workload, "ReplicaFailure") {
        (Health::Bad, Some("Cannot create Pods".to_owned()))
    } else if is_stuck {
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
            assert_eq!((text(&summary["health"]), summary["problem"].as_str()), (health, problem), "{summary}");
            assert_eq!(summary["workload"], "Deployment/shop/web");
            assert!(!summary.to_string().contains("hunter2"), "{summary}");
        }
    }

    #[test]
    fn a_secret_has_no_summary() {
        assert_eq!(of(Kind::SECRET, &json!({"metadata": {"name": "s"}, "data": {"a": "Yg=="}})), None);
    }
}
