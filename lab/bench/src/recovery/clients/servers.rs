//! Replicas of `server.py` and Redis behind a Service.

use std::{net::Ipv4Addr, path::Path};

use serde_json::{Value, json};
use trellis_model::Resource;

use super::{LIMIT, PYTHON, REDIS};
use crate::{
    Result,
    cluster::{Api, api::condition},
    network::services::{self, NAMESPACE},
    wait,
    workload::web,
};

const NAME: &str = "servers";
const SELECTOR: &str = "app=servers";
const HOSTNAME: &str = "kubernetes.io/hostname";
const HTTP_PORT: u16 = 8080;
const GRPC_PORT: u16 = 9090;
const REDIS_PORT: u16 = 6379;
/// A lab's nodes have this machine's programs, so the Pods mount those instead of needing a large image.
const HOST_DIRECTORIES: [&str; 3] = ["usr", "lib", "lib64"];

/// Returns its ClusterIP.
pub(super) fn create_service(api: &Api) -> Result<Ipv4Addr> {
    let ports = [HTTP_PORT, GRPC_PORT, REDIS_PORT].map(|port| json!({"name": format!("tcp-{port}"), "port": port}));
    api.apply(&json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": NAME, "namespace": NAMESPACE},
        "spec": {"selector": {"app": NAME}, "ports": ports}}))?;
    services::cluster_ip(&api.wait(api.objects(Resource::Service, NAMESPACE).get_opt(NAME))?.unwrap_or_default())
}

/// Where the replicas run.
#[derive(Clone, Copy)]
pub(super) enum Placement<'a> {
    /// Each of two needs a node of its own, other than this one.
    Avoid(&'a str),
    /// The second of two runs on this node, which the replacement must share.
    Only(&'a str),
    /// There is one, and its replacement runs on this node.
    Single(&'a str),
}

impl Placement<'_> {
    fn replicas(self) -> usize {
        if matches!(self, Self::Single(_)) { 1 } else { 2 }
    }
}

/// Starts one replica on `victim`, and returns its address.
pub(super) fn deploy(api: &Api, victim: &str, placement: Placement<'_>) -> Result<Ipv4Addr> {
    api.apply(&deployment(victim, placement))?;
    wait_for_replica(api, victim, placement.replicas())
}

pub(super) fn wait_for_replica(api: &Api, victim: &str, replicas: usize) -> Result<Ipv4Addr> {
    wait::until(&format!("{replicas} Ready servers, one of them on {victim}"), LIMIT, || {
        let selected = api.objects(Resource::Pod, NAMESPACE).labels(SELECTOR);
        let pods = api.wait(selected.list()).map_err(|error| error.to_string())?.items;
        let ready = pods.iter().filter(|pod| condition(pod, "Ready") == Some("True")).count();
        if (ready, pods.len()) != (replicas, replicas) {
            return Err(format!("{ready} of {} are Ready", pods.len()));
        }
        let pod = pods.iter().find(|pod| pod["spec"]["nodeName"] == victim);
        let address = pod.and_then(|pod| pod["status"]["podIP"].as_str()?.parse().ok());
        address.ok_or_else(|| "none is on that node".to_owned())
    })
}

pub(super) fn remove(api: &Api) -> Result<()> {
    api.remove(Resource::Deployment, NAMESPACE, NAME, None)?;
    let are_gone = || {
        api.wait(api.objects(Resource::Pod, NAMESPACE).labels(SELECTOR).list()).is_ok_and(|pods| pods.items.is_empty())
    };
    wait::until_true("the removal of the servers", LIMIT, are_gone)
}

/// The volumes and the mounts that give a container this machine's programs.
pub(crate) fn host_directories() -> (Vec<Value>, Vec<Value>) {
    let (mut volumes, mut mounts) = (Vec::new(), Vec::new());
    for name in HOST_DIRECTORIES {
        let path = Path::new("/").join(name);
        if let Ok(source) = path.canonicalize() {
            volumes.push(json!({"name": name, "hostPath": {"path": source}}));
            mounts.push(json!({"name": name, "mountPath": path, "readOnly": true}));
        }
    }
    (volumes, mounts)
}

fn deployment(victim: &str, placement: Placement<'_>) -> Value {
    let (volumes, mounts) = host_directories();
    let container = |name: &str, port: u16, command: &[&str]| {
        json!({
            "name": name, "image": web::IMAGE, "command": command, "volumeMounts": mounts,
            "env": [{"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}],
            "readinessProbe": {"tcpSocket": {"port": port}, "periodSeconds": 1},
        })
    };
    let containers = [
        container("web", HTTP_PORT, &[PYTHON, "-I", "-c", include_str!("server.py")]),
        container("redis", REDIS_PORT, &[REDIS, "--save", "", "--protected-mode", "no"]),
    ];
    let node = |operator: &str, name: &str| {
        let expression = json!({"key": HOSTNAME, "operator": operator, "values": [name]});
        json!({"matchExpressions": [expression]})
    };
    let selector = json!({"matchLabels": {"app": NAME}});
    let affinity = match placement {
        Placement::Avoid(other) => json!({
            "nodeAffinity": {
                "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [node("NotIn", other)]},
                "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": node("In", victim)}],
            },
            "podAntiAffinity": {
                "requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": HOSTNAME, "labelSelector": selector}],
            },
        }),
        Placement::Only(other) => json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {
            "nodeSelectorTerms": [node("In", victim), node("In", other)]}}}),
        Placement::Single(other) => json!({"nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [node("In", victim), node("In", other)]},
            "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": node("In", victim)}],
        }}),
    };
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": NAME, "namespace": NAMESPACE},
        "spec": {"replicas": placement.replicas(), "selector": selector, "template": {
            "metadata": {"labels": {"app": NAME}},
            "spec": {"affinity": affinity, "volumes": volumes, "containers": containers},
        }},
    })
}
