//! The example with Traefik behind a Gateway, and what `why` says about its route.

use std::fs;

use serde_json::{Value, json};

use super::ecosystem::{TRAEFIK_PATCH, install_traefik};
use crate::{
    clients::Home,
    cluster::Cluster,
    harness::{Outcome, Scenario},
    images::{self, Builder},
    own_lab::until,
};

pub const SCENARIOS: &[Scenario] =
    &[Scenario::new("traefik_serves_a_gateway_and_why_follows_its_route", gateway).long()];

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/gateway");
const GROUP: &str = "gateway.networking.k8s.io";

/// Gateway API's kinds without their schemas, except for the defaults that Traefik relies on.
fn definitions() -> Value {
    let open = |properties: Value| json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": properties});
    let list = |item: Value| json!({"type": "array", "items": item});
    let text = |default: &str| json!({"type": "string", "default": default});
    let backend =
        open(json!({"group": text(""), "kind": text("Service"), "weight": {"type": "integer", "default": 1}}));
    let parent = open(json!({"group": text(GROUP), "kind": text("Gateway")}));
    let spec = open(json!({"parentRefs": list(parent), "rules": list(open(json!({"backendRefs": list(backend)})))}));
    let definition = |(kind, plural): (&str, &str)| {
        let version = |name: &str| {
            json!({"name": name, "served": true, "storage": name == "v1", "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": open(json!({"spec": spec}))}})
        };
        json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.{GROUP}"), "annotations": {"api-approved.kubernetes.io": "unapproved, for a test"}},
            "spec": {"group": GROUP, "names": {"kind": kind, "plural": plural}, "versions": [version("v1"), version("v1beta1")],
                "scope": if kind == "GatewayClass" { "Cluster" } else { "Namespaced" }}})
    };
    let kinds = [
        ("GatewayClass", "gatewayclasses"),
        ("Gateway", "gateways"),
        ("HTTPRoute", "httproutes"),
        ("GRPCRoute", "grpcroutes"),
        ("TLSRoute", "tlsroutes"),
        ("ReferenceGrant", "referencegrants"),
        ("BackendTLSPolicy", "backendtlspolicies"),
    ];
    json!({"apiVersion": "v1", "kind": "List", "items": kinds.map(definition)})
}

fn gateway(cluster: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&[images::NGINX]) {
        return Outcome::Skipped(why);
    }
    let (home, on_node) = match Home::new(cluster, &["kubectl"]).and_then(|home| Ok((home, install_traefik(cluster)?)))
    {
        Ok(found) => found,
        Err(why) => return Outcome::Skipped(why),
    };
    let why = |object: &[&str], words: &[&str]| {
        until(&format!("{words:?} from why"), || {
            let answer = cluster.trellis(&[&["why"], object].concat()).ok();
            if words.iter().all(|word| answer.contains(word)) { Ok(()) } else { Err(answer) }
        });
    };
    let route = &["httproute/gateway-web"];
    let traefik = Builder::new("traefik:v3.7").program("/usr/bin/env").command("/traefik");
    images::import(cluster, &[traefik, images::nginx("nginx:latest")]);
    home.write("definitions.json", &definitions().to_string());
    home.sh("kubectl apply -f definitions.json; kubectl wait --for=condition=Established -f definitions.json").ok();
    home.sh(&format!("kubectl apply -f '{EXAMPLE}'")).ok();
    why(route, &["gateway/main", "no controller has accepted GatewayClass traefik"]);

    home.sh(&format!("kubectl -n gateway patch deployment traefik -p '{TRAEFIK_PATCH}'")).ok();
    let wget = "timeout 5 wget -qO- --header 'Host: web.localhost' http://traefik.gateway/";
    let get =
        format!("kubectl exec deployment/gateway-web -- {wget} 2>&1 || kubectl -n gateway logs deployment/traefik >&2");
    home.eventually(&get, "Welcome to nginx");
    why(route, &["the controller of main has accepted it", "No problem found"]);

    let replace = |object: &str, path: &str, value: Value| {
        let patch = json!([{"op": "replace", "path": path, "value": value}]);
        home.sh(&format!("kubectl patch {object} --type=json -p '{patch}'")).ok();
    };
    replace("-n gateway gateway/main", "/spec/listeners/0/port", json!(80));
    why(route, &["PortUnavailable", "entry point"]);
    replace("-n gateway gateway/main", "/spec/listeners/0/port", json!(8000));
    replace(route[0], "/spec/rules/0/backendRefs/0/name", json!("gateway-wbe"));
    why(route, &["Service \"gateway-wbe\" does not exist", "BackendNotFound"]);
    why(&[], &["httproute/gateway-web", "use \"gateway-web\" in backendRefs"]);

    home.sh(&format!(
        "kubectl delete -f '{EXAMPLE}' --wait=false --ignore-not-found; kubectl delete -f definitions.json"
    ))
    .ok();
    fs::remove_file(on_node).unwrap();
    Outcome::Passed
}
