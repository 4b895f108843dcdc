//! What a Node says of a machine that is half there, and gone; and what netd puts back on one.

use serde_json::json;
use trellis_lab_core::{
    backend::Backend,
    base::wait,
    cluster::{api::condition, workload::web},
};

use crate::{
    cluster::{Cluster, LIMIT, Pod},
    harness::Outcome,
};

const NODE: &str = "n5";

/// A web server on [`NODE`], which is evicted as soon as the node is lost.
fn resident(cluster: &Cluster) -> Pod {
    cluster.wait_all_nodes_ready();
    cluster.import_web_image();
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "resident", "labels": {"app": "resident"}},
        "spec": {"terminationGracePeriodSeconds": 0, "nodeName": NODE,
            "tolerations": [{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 0}],
            "containers": [{"name": "c", "image": web::IMAGE}]}});
    cluster.apply("resident.json", &pod.to_string());
    let pod = cluster.wait_ready("default", "app=resident", 1).remove(0);
    answers(cluster, &pod);
    pod
}

#[track_caller]
fn answers(cluster: &Cluster, pod: &Pod) {
    wait::until("the Pod's answer", LIMIT, || cluster.ask("n4", &pod.address, web::PORT)).unwrap();
}

/// Waits for that status of the condition Ready, and exactly these of the standard taints, sorted.
#[track_caller]
fn becomes(cluster: &Cluster, ready: &str, expected: &[(&str, &str)]) {
    let waited = wait::until(&format!("Ready={ready} with {expected:?}"), LIMIT, || {
        let node = cluster.api.get("Node", "", NODE).map_err(|e| e.to_string())?.unwrap_or_default();
        let taints = node["spec"]["taints"].as_array().into_iter().flatten();
        let mut taints: Vec<_> = taints
            .filter_map(|t| Some((t["key"].as_str()?.strip_prefix("node.kubernetes.io/")?, t["effect"].as_str()?)))
            .filter(|(key, _)| ["not-ready", "unreachable"].contains(key))
            .collect();
        taints.sort_unstable();
        let status = condition(&node, "Ready");
        if status == Some(ready) && taints == expected { Ok(()) } else { Err(format!("{status:?} with {taints:?}")) }
    });
    waited.unwrap_or_else(|e| panic!("{e}"));
}

pub fn not_ready_then_unknown(cluster: &mut Cluster) -> Outcome {
    let pod = resident(cluster);
    cluster.lab_command(&["daemon", "stop", NODE, "node-agent"]).ok();
    becomes(cluster, "False", &[("not-ready", "NoSchedule")]);
    answers(cluster, &pod);
    let kept = cluster.api.get("Pod", "default", &pod.name).unwrap().unwrap();
    assert!(kept["metadata"]["deletionTimestamp"].is_null(), "the lease alone evicted it: {kept}");
    cluster.lab.kill(NODE).unwrap();
    becomes(cluster, "Unknown", &[("unreachable", "NoExecute"), ("unreachable", "NoSchedule")]);
    cluster.wait_pod(&pod.name, "is evicted", |p| p.is_null() || !p["metadata"]["deletionTimestamp"].is_null());
    cluster.start(NODE);
    becomes(cluster, "True", &[]);
    cluster.wait_all_nodes_ready();
    Outcome::Passed
}

pub fn drift(cluster: &mut Cluster) -> Outcome {
    let pod = resident(cluster);
    let node = cluster.api.get("Node", "", NODE).unwrap().unwrap();
    let (cidr, address) = (node["spec"]["podCIDR"].as_str().unwrap(), &pod.address);
    // Each fails unless there is something to delete.
    for (node, damage) in [
        ("n4", format!("ip route del {cidr}")),
        (NODE, format!("ip route del {address}")),
        (NODE, format!("set -- $(ip route show {address}); ip link del $3")),
    ] {
        cluster.lab_command(&["exec", node, "--", "sh", "-ec", &damage]).ok();
        answers(cluster, &pod);
    }
    Outcome::Passed
}
