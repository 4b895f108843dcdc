//! A node is powered off cleanly, and returns without access to the API. No StatefulSet, Job or `Recreate` Pod may run twice.

use std::time::{Duration, Instant};

use serde_json::json;
use trellis_lab_core::{backend::Backend, base::wait, cluster::workload::web};
use trellis_proto::patience::stretched;

use crate::{
    cluster::{Cluster, LIMIT},
    harness::{Outcome, Scenario},
};

pub const SCENARIOS: &[Scenario] = &[Scenario::new("pods_leave_a_powered_off_node_and_never_run_twice", run)];

const NODE: &str = "n4";
/// Each workload's name, kind and restart policy.
const EXCLUSIVE: [(&str, &str, &str); 3] =
    [("db", "StatefulSet", "Always"), ("retried", "Job", "OnFailure"), ("once", "Job", "Never")];
const RECREATE: (&str, &str, &str) = ("single", "Deployment", "Always");
/// It has data in an `emptyDir`, so the shutdown does not hand it over, and it is evicted while its node is off.
const EVICTED: (&str, &str, &str) = ("notes", "Deployment", "Always");

fn deploy(cluster: &Cluster, (name, kind, restart_policy): (&str, &str, &str)) {
    let host = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE]}]});
    let is_evicted = name == EVICTED.0;
    let seconds = if is_evicted { 5 } else { 2 };
    let path = if is_evicted { "/data" } else { "/tmp" };
    let tolerations = ["unreachable", "not-ready"].map(|taint| {
        let key = format!("node.kubernetes.io/{taint}");
        json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds})
    });
    let template = json!({"metadata": {"labels": {"app": name}}, "spec": {
        "restartPolicy": restart_policy, "terminationGracePeriodSeconds": 1, "tolerations": tolerations,
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": host}]}},
        "volumes": [{"name": "files", "emptyDir": {}}],
        "containers": [{"name": "c", "image": web::IMAGE, "command": ["sh", "-c", "sleep 9000; exit", format!("workload={name}")],
            "volumeMounts": [{"name": "files", "mountPath": path}]}]}});
    let (version, spec) = match kind {
        "Job" => ("batch/v1", json!({"podReplacementPolicy": "Failed", "template": template})),
        "Deployment" => {
            let (selector, strategy) = (json!({"matchLabels": {"app": name}}), json!({"type": "Recreate"}));
            ("apps/v1", json!({"selector": selector, "strategy": strategy, "template": template}))
        }
        _ => ("apps/v1", json!({"selector": {"matchLabels": {"app": name}}, "template": template})),
    };
    cluster.api.apply(&json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec})).unwrap();
    assert_eq!(cluster.wait_ready("default", &format!("app={name}"), 1)[0].node, NODE);
}

/// The nodes that have a process of the workload, whatever the API says.
fn hosts(cluster: &Cluster, name: &str) -> Vec<String> {
    let search = format!("grep -qsz '^workload={name}$' /proc/[0-9]*/cmdline");
    let runs = |node: &String| cluster.lab.run(node, &["sh", "-c", &search], &Default::default()).unwrap().code == 0;
    cluster.alive().into_iter().filter(runs).collect()
}

/// Waits until `holds` has been true for `seconds`, and fails if a workload runs twice meanwhile.
fn watch(cluster: &Cluster, what: &str, seconds: u64, holds: impl Fn() -> bool) {
    let mut since = Instant::now();
    let is_done = || {
        for (name, ..) in EXCLUSIVE.into_iter().chain([RECREATE, EVICTED]) {
            let nodes = hosts(cluster, name);
            assert!(nodes.len() <= 1, "{name} runs on {nodes:?}");
        }
        if !holds() {
            since = Instant::now();
        }
        since.elapsed() >= stretched(Duration::from_secs(seconds))
    };
    wait::until_true(what, LIMIT * 2, is_done).unwrap();
}

fn run(cluster: &mut Cluster) -> Outcome {
    let cluster = &*cluster;
    cluster.import_web_image();
    EXCLUSIVE.into_iter().for_each(|workload| deploy(cluster, workload));
    deploy(cluster, RECREATE);
    deploy(cluster, EVICTED);
    // It shows when the agent has given up waiting for the API.
    let witness =
        json!({"name": "c", "image": web::IMAGE, "command": ["sh", "-c", "sleep 9000; exit", "workload=witness"]});
    let spec = json!({"nodeName": NODE, "terminationGracePeriodSeconds": 1, "containers": [witness]});
    cluster
        .api
        .apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "witness"}, "spec": spec}))
        .unwrap();
    let witness_runs = || hosts(cluster, "witness") == [NODE];
    wait::until_true("the witness", LIMIT, witness_runs).unwrap();
    let running = || EXCLUSIVE.iter().filter(|(name, ..)| !hosts(cluster, name).is_empty()).count();

    cluster.lab.shut_down(NODE, LIMIT).unwrap();
    watch(cluster, "the Pods to move", 1, || {
        running() == EXCLUSIVE.len() && [RECREATE, EVICTED].iter().all(|(name, ..)| !hosts(cluster, name).is_empty())
    });
    cluster.lab.partition(&[vec![NODE.to_owned()]]).unwrap();
    cluster.start(NODE);
    watch(cluster, "the node to start Pods without the API", 2, witness_runs);
    assert!(!cluster.api.ready_nodes().unwrap().iter().any(|node| node == NODE));
    cluster.lab.heal().unwrap();
    watch(cluster, "the node to rejoin", 2, || {
        let is_ready = cluster.api.ready_nodes().is_ok_and(|nodes| nodes.iter().any(|node| node == NODE));
        is_ready && running() == EXCLUSIVE.len()
    });
    Outcome::Passed
}
