//! Admission webhooks, conversion webhooks and API aggregation, against TLS servers on loopback.

mod admission;
mod aggregation;
mod controllers;
mod conversion;
mod failures;
mod server;
mod writes;

use serde_json::{Value, json};

use crate::bed::{Bed, eventually};
use crate::rest_client::{Reply, Rest};
use server::Server;

const MUTATING: &str = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";
const VALIDATING: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
const MERGE: &str = "application/merge-patch+json";

/// A member with the ServiceAccount `default`, an administrator's client, and a webhook server.
async fn start() -> (Bed, Rest, Server) {
    let bed = Bed::start().await;
    let rest = Rest::admin(&bed);
    for path in ["/api/v1/namespaces/default/serviceaccounts/default", &format!("{CONFIG_MAPS}/kube-root-ca.crt")] {
        eventually("the Namespace is set up", || async { rest.get(path).await.code == 200 }).await;
    }
    (bed, rest, Server::start(None).await)
}

/// A webhook at `path` of the server, for these operations on these resources of any group.
fn webhook(server: &Server, path: &str, operations: &[&str], resources: &[&str]) -> Value {
    json!({"name": format!("{}.example.com", path.replace('/', "-")), "clientConfig": server.client_config(path),
        "sideEffects": "None", "admissionReviewVersions": ["v1"], "timeoutSeconds": 30,
        "rules": [{"apiGroups": ["*"], "apiVersions": ["*"], "operations": operations, "resources": resources}]})
}

/// `object` with the top-level fields of `fields`.
fn with(mut object: Value, fields: Value) -> Value {
    object.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    object
}

/// Replaces the configuration `test` in `collection`.
async fn configure(rest: &Rest, collection: &str, webhooks: impl Into<Value>) {
    rest.delete(&format!("{collection}/test")).await;
    rest.post(collection, &json!({"metadata": {"name": "test"}, "webhooks": webhooks.into()})).await.expect(201);
}

fn labelled(name: &str, labels: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": labels}})
}

#[track_caller]
fn fails(reply: &Reply, code: u16, text: &str) {
    let status = reply.expect(code);
    assert!(status["message"].as_str().unwrap().contains(text), "{status}");
}

/// A Service in `default` that leads to this machine.
async fn expose(rest: &Rest, name: &str) {
    let service = json!({"metadata": {"name": name}, "spec": {"type": "ExternalName", "externalName": "localhost"}});
    rest.post("/api/v1/namespaces/default/services", &service).await.expect(201);
}
