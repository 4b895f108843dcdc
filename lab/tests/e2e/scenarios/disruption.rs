//! Drains under a PodDisruptionBudget, and changes to the limits of a running Pod.

use std::collections::BTreeSet;

use serde_json::json;

use crate::cluster::Cluster;
use crate::harness::Outcome;
use crate::images::{self, Builder};

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/availability/spread-with-budget.yaml");

pub fn drain(cluster: &mut Cluster) -> Outcome {
    images::import(cluster, &[Builder::new("busybox")]);
    cluster.trellis(&["apply", "-f", EXAMPLE]).ok();
    let nodes = || -> BTreeSet<String> {
        cluster.wait_ready("default", "app=spread", 3).into_iter().map(|pod| pod.node).collect()
    };
    let before = Vec::from_iter(nodes());
    assert_eq!(before.len(), 3);
    // Two of the five nodes are free, so two replicas can move. Once three nodes are cordoned, one cannot.
    let moved = cluster.trellis(&["drain", &before[0], &before[1], "--timeout=60s"]);
    let after = Vec::from_iter(nodes());
    let third = cluster.trellis(&["drain", &after[0], "--timeout=60s"]);
    let blocked = cluster.trellis(&["drain", &after[1], "--timeout=2s"]);
    let left = cluster.ready_pods("default", "app=spread").len();
    cluster.trellis(&["uncordon", &before[0], &before[1], &after[0], &after[1]]).ok();
    moved.ok();
    third.ok();
    assert!(after.len() == 3 && !after.contains(&before[0]) && !after.contains(&before[1]), "{after:?}");
    assert!(blocked.code != 0 && blocked.stderr.contains("disruption budget spread"), "{blocked:?}");
    assert_eq!((left, nodes().len()), (2, 3));
    cluster.trellis(&["delete", "-f", EXAMPLE]).ok();
    Outcome::Passed
}

pub fn limits(cluster: &mut Cluster) -> Outcome {
    images::import(cluster, &[Builder::new("busybox")]);
    let sized = |memory: &str, cpu: &str| json!({"limits": {"memory": memory, "cpu": cpu}, "requests": {"memory": memory, "cpu": cpu}});
    let container = |name: &str, policy: &str| {
        json!({"name": name, "image": "busybox", "imagePullPolicy": "Never", "command": ["sleep", "600"], "resources": sized("32Mi", "100m"),
            "resizePolicy": [{"resourceName": "memory", "restartPolicy": policy}]})
    };
    let pod = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "sized", "labels": {"app": "sized"}, "annotations": {"trellis.dev/disk-write-bytes-per-second": "3Mi"}},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container("live", "NotRequired"), container("restarted", "RestartContainer")]}});
    cluster.apply("sized.json", &pod.to_string());
    let node = cluster.wait_ready("default", "app=sized", 1).remove(0).node;
    let resize = |memory: &str, cpu: &str| {
        let containers = ["live", "restarted"].map(|name| json!({"name": name, "resources": sized(memory, cpu)}));
        cluster.trellis(&[
            "patch",
            "pod",
            "sized",
            "--subresource=resize",
            "-p",
            &json!({"spec": {"containers": containers}}).to_string(),
        ])
    };
    let read = |files: &str| {
        cluster
            .trellis(&["exec", "sized", "-c", "live", "--", "sh", "-c", &format!("cd /sys/fs/cgroup; cat {files}")])
            .stdout
    };
    for (round, mebibytes, cpu) in [(1, 64, "200m"), (2, 24, "50m")] {
        resize(&format!("{mebibytes}Mi"), cpu).ok();
        let pod = cluster.wait_pod("sized", "the new limits", |pod| {
            let statuses = &pod["status"]["containerStatuses"];
            statuses[0]["resources"]["limits"]["cpu"] == cpu
                && statuses[1]["restartCount"] == round
                && statuses[1]["ready"] == true
        });
        assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 0);
        assert_eq!(read("memory.max memory/memory.limit_in_bytes").trim(), (mebibytes << 20).to_string());
    }
    let refused = resize("32Mi", "4000");
    assert!(refused.stderr.contains(&format!("node {node} has room for a cpu request of")), "{refused:?}");
    // On cgroup v2 the limit is on the Pod's group, which a container does not see.
    let find = "find /sys/fs/cgroup/ -name io.max -o -name blkio.throttle.write_bps_device | xargs cat";
    assert!(cluster.lab_command(&["exec", &node, "--", "sh", "-c", find]).stdout.contains(&(3 << 20).to_string()));
    Outcome::Passed
}
