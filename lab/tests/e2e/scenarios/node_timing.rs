//! Failover at Kubernetes' default timing.

use std::{collections::BTreeSet, fs, process::Stdio, time::Duration};

use trellis_lab_core::{
    backend::{Backend, Power},
    base::wait,
    cluster::{
        api::{condition, is_lost},
        workload::web,
    },
};

use crate::{
    cluster::{self, Cluster, LIMIT},
    harness::{Outcome, Scenario},
};

pub const SCENARIOS: &[Scenario] =
    &[Scenario::new("kubernetes_timing_is_slow_and_is_restored", kubernetes_timing).long()];

fn settings(cluster: &Cluster) -> String {
    cluster.trellis(&["cluster", "settings"]).ok()
}

fn node_status(cluster: &Cluster, node: &str) -> String {
    let node = cluster.api.get("Node", "", node).unwrap().unwrap();
    condition(&node, "Ready").unwrap().to_owned()
}

fn pod_names(cluster: &Cluster) -> BTreeSet<String> {
    let pods = cluster.api.list("Pod", "default", "app=slow").unwrap();
    pods.iter().map(|pod| pod["metadata"]["name"].as_str().unwrap().to_owned()).collect()
}

fn chaos(cluster: &Cluster, node: &str, fault: &str, timing: &str) -> std::process::Command {
    let path = cluster.folder().join("timing.toml");
    fs::write(&path, format!("[[fault]]\nnode = '{node}'\nat = '0s'\n{fault}\n")).unwrap();
    let mut command = cluster::lab_command(&cluster.name, cluster.folder());
    command.args(["chaos", "run", "--no-cluster-checks", "--timing", timing]).arg(path);
    command.arg("--report").arg(cluster.folder().join("timing-report"));
    command
}

/// The test is killed while the node is off, so the next one has to restore the settings.
fn kubernetes_timing(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    cluster.api.apply(&web::deployment("slow", 2)).unwrap();
    cluster.api.apply(&web::service("slow")).unwrap();
    let replicas = cluster.wait_ready("default", "app=slow", 2);
    let (victim, survivor) = (replicas[0].node.as_str(), replicas[1].node.as_str());
    assert_ne!(victim, survivor);
    let service = cluster.api.get("Service", "default", "slow").unwrap().unwrap();
    let request = || cluster.ask(survivor, service["spec"]["clusterIP"].as_str().unwrap(), 80).map(drop);
    wait::until("the Service", LIMIT, request).unwrap();
    let (before, pods) = (settings(cluster), pod_names(cluster));

    let mut test =
        chaos(cluster, victim, "kind = 'kill'\nduration = '9m'", "kubernetes").stdout(Stdio::null()).spawn().unwrap();
    let injected = wait::until_true("the kill", LIMIT * 2, || cluster.lab.power(victim).unwrap() == Power::Off);
    test.kill().unwrap();
    test.wait().unwrap();
    injected.unwrap();

    // A lower bound, which load cannot break. Gossip reports the node dead within seconds.
    let early =
        wait::until_true("an early reaction", Duration::from_secs(25), || node_status(cluster, victim) != "True");
    assert!(early.is_err(), "the Node is {}", node_status(cluster, victim));
    assert!((0..40).any(|_| request().is_err()), "netd has dropped the endpoint on the dead node");
    wait::until_true("the loss of the Pod", LIMIT * 2, || {
        cluster.api.list("Pod", "default", "app=slow").unwrap().iter().any(is_lost)
    })
    .unwrap();
    let replaced = wait::until_true("a replacement", Duration::from_secs(3), || pod_names(cluster) != pods);
    assert!(replaced.is_err() && node_status(cluster, victim) == "Unknown", "{:?}", pod_names(cluster));
    wait::until("only the live endpoint to get traffic", LIMIT, || (0..10).try_for_each(|_| request())).unwrap();

    assert_ne!(settings(cluster), before);
    for timing in ["trellis", "kubernetes"] {
        cluster::run(&mut chaos(cluster, victim, "kind = 'pause'\nduration = '1s'", timing), LIMIT * 5).ok();
        assert_eq!(settings(cluster), before, "after a test with --timing {timing}");
    }
    cluster.api.delete("Service", "default", "slow", None).unwrap();
    Outcome::Passed
}
