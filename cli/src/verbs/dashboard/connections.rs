//! Evaluates NetworkPolicies with the code of `trellis net connectivity`, whenever something changes that they select by.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::sync::Notify;
use trellis_client::k8s_openapi::api::core::v1::Container;
use trellis_client::object::{Parts, items};
use trellis_model::AnyObject;

use super::{Dashboard, message, summary};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::{Query, identity};
use crate::verbs::net;

const MIN_PAUSE: Duration = Duration::from_millis(500);
/// In a large cluster, evaluation takes at most a fifth of one core.
const PAUSE_FACTOR: u32 = 4;

/// The parts of Pods, policies and Namespaces that decide connectivity.
#[derive(Default)]
pub(super) struct Inputs {
    objects: RefCell<BTreeMap<String, Value>>,
    /// For each kind that the user can read, the one namespace to which it is limited.
    scopes: RefCell<BTreeMap<&'static str, Option<String>>>,
    changed: Notify,
}

impl Inputs {
    pub(crate) fn uses(kind: Kind) -> bool {
        [Kind::POD, Kind::NETWORK_POLICY, Kind::NAMESPACE].contains(&kind)
    }

    /// `None` if the kind cannot be read.
    pub(crate) fn set_scope(&self, kind: Kind, query: Option<&Query>) {
        match query {
            Some(query) => self.scopes.borrow_mut().insert(kind.name(), query.namespace.clone()),
            None => self.scopes.borrow_mut().remove(kind.name()),
        };
        self.changed.notify_one();
    }

    pub(crate) fn put(&self, key: String, object: &AnyObject) {
        let Some(input) = relevant_fields(object) else { return };
        let mut objects = self.objects.borrow_mut();
        if objects.get(&key) != Some(&input) {
            objects.insert(key, input);
            self.changed.notify_one();
        }
    }

    pub(crate) fn remove(&self, key: &str) {
        if self.objects.borrow_mut().remove(key).is_some() {
            self.changed.notify_one();
        }
    }

    pub(crate) fn keys_with_prefix(&self, prefix: &str) -> Vec<String> {
        self.objects.borrow().keys().filter(|key| key.starts_with(prefix)).cloned().collect()
    }

    /// The store's entry `connections`.
    async fn evaluate(&self) -> Value {
        let scopes = self.scopes.borrow().clone();
        let (Some(pods), Some(policies)) = (scopes.get("Pod"), scopes.get("NetworkPolicy")) else {
            return json!({"unknown": true});
        };
        // A Pod whose namespace's policies are hidden must not appear unrestricted.
        let namespace = policies.as_ref().or(pods.as_ref());
        let is_in_scope = |object: &&Value| {
            object["kind"] == "Namespace" || namespace.is_none_or(|namespace| identity(object).0 == namespace)
        };
        let is_policy = |object: &&Value| object["kind"] == "NetworkPolicy";
        let count = self.objects.borrow().values().filter(is_policy).filter(is_in_scope).count();
        if count == 0 {
            return json!({"namespace": namespace, "policies": 0});
        }
        let objects: Vec<Value> = self.objects.borrow().values().filter(is_in_scope).cloned().collect();
        let evaluated = tokio::task::spawn_blocking(|| net::restricted::of(objects)).await;
        match evaluated.unwrap_or_else(|error| Err(CliError::local(error))) {
            Ok(graph) => json!({
                "namespace": namespace,
                "policies": count,
                "namespaceLabelsHidden": !scopes.contains_key("Namespace"),
                "graph": graph,
            }),
            Err(error) => json!({"error": message(&error)}),
        }
    }
}

/// `None` for a kind that does not decide connectivity.
fn relevant_fields(object: &AnyObject) -> Option<Value> {
    let mut metadata = json!({"namespace": object.namespace(), "name": object.name(), "labels": object.meta().labels});
    let (spec, status) = match object {
        AnyObject::Namespace(_) => (Value::Null, Value::Null),
        AnyObject::NetworkPolicy(policy) => (json!(policy.spec), Value::Null),
        AnyObject::Pod(pod) => {
            let (kind, name) = summary::workload_of(pod);
            if kind != "Pod" {
                metadata["ownerReferences"] = json!([{"apiVersion": "v1", "kind": kind, "name": name, "uid": ""}]);
            }
            let ports = |c: &Container| json!({"name": c.name, "ports": c.ports, "restartPolicy": c.restart_policy});
            let spec = json!({
                "hostNetwork": pod.spec().host_network,
                "containers": Value::from_iter(pod.spec().containers.iter().map(ports)),
                "initContainers": Value::from_iter(items(&pod.spec().init_containers).map(ports)),
            });
            (spec, json!({"phase": pod.status().phase, "podIP": pod.status().pod_ip, "podIPs": pod.status().pod_ips}))
        }
        _ => return None,
    };
    let (version, kind) = (object.api_version(), object.kind().name());
    Some(json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec, "status": status}))
}

/// Never returns.
pub(super) async fn evaluate(dashboard: Rc<Dashboard>) {
    loop {
        dashboard.policy_inputs.changed.notified().await;
        let started = Instant::now();
        let connections = dashboard.policy_inputs.evaluate().await;
        dashboard.store.borrow_mut().set("connections", connections);
        tokio::time::sleep(MIN_PAUSE.max(started.elapsed() * PAUSE_FACTOR)).await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn add(inputs: &Inputs, kind: Kind, namespace: &str, name: &str, spec: Value) {
        let metadata = json!({"namespace": namespace, "name": name, "labels": {"app": name}});
        let object = json!({"metadata": metadata, "spec": spec});
        inputs.put(summary::key(kind, &object), &summary::decode(kind, &object).unwrap());
    }

    #[tokio::test]
    async fn only_connections_that_a_readable_policy_decides_are_listed() {
        let inputs = Inputs::default();
        let containers = json!({"containers": [{"name": "c", "ports": [{"name": "sql", "containerPort": 5432}]}]});
        for (namespace, name) in [("shop", "db"), ("shop", "web"), ("shop", "other"), ("blog", "web")] {
            add(&inputs, Kind::POD, namespace, name, containers.clone());
        }
        let from = json!([{"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "web"}}}]);
        let ingress = json!([{"from": from, "ports": [{"port": "sql"}]}]);
        let policy = json!({"podSelector": {"matchLabels": {"app": "db"}}, "ingress": ingress});
        add(&inputs, Kind::NETWORK_POLICY, "shop", "db", policy);
        inputs.set_scope(Kind::POD, Some(&Query::default()));
        assert_eq!(inputs.evaluate().await, json!({"unknown": true}));

        let edge = |from: &str| json!({"from": from, "to": "Pod/shop/db", "ports": "TCP 5432"});
        inputs.set_scope(Kind::NETWORK_POLICY, Some(&Query::default()));
        let graph = &inputs.evaluate().await["graph"];
        assert_eq!(graph["edges"], json!([edge("Pod/blog/web"), edge("Pod/shop/web")]));
        assert_eq!((&graph["ingress"], &graph["egress"]), (&json!(["Pod/shop/db"]), &json!([])));

        inputs.set_scope(Kind::NETWORK_POLICY, Some(&Query { namespace: Some("shop".into()), ..Query::default() }));
        assert_eq!(inputs.evaluate().await["graph"]["edges"], json!([edge("Pod/shop/web")]));
    }
}
