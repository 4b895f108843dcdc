//! Pods with `hostUsers: false`.

use std::collections::BTreeMap;

use serde_json::json;
use trellis_lab_core::backend::Backend;

use super::volume_trash::{A, Tenant};
use crate::cluster::Cluster;
use crate::harness::{Outcome, Scenario};
use crate::own_lab::until;

pub const SCENARIOS: &[Scenario] = &[Scenario::new("user_namespaces_map_root_and_keep_volume_owners", mapped)];

fn mapped(cluster: &mut Cluster) -> Outcome {
    let tenant = Tenant::create(cluster, "userns");
    // A Pod with the node's IDs, which sees the volume as it is on disk.
    tenant.fill("data", "local-path", A, "first");
    let sidecar = json!({"name": "sidecar", "image": "busybox", "imagePullPolicy": "Never", "restartPolicy": "Always",
        "command": ["sleep", "3600"], "startupProbe": {"exec": {"command": ["true"]}, "periodSeconds": 1}});
    let main = json!({"name": "main", "image": "busybox", "imagePullPolicy": "Never", "command": ["sleep", "3600"],
        "securityContext": {"procMount": "Unmasked"}, "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let mut spec = json!({"hostUsers": false, "nodeName": A, "terminationGracePeriodSeconds": 0,
        "shareProcessNamespace": true, "initContainers": [sidecar], "containers": [main],
        "securityContext": {"sysctls": [{"name": "kernel.shm_rmid_forced", "value": "1"}]},
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]});
    tenant.apply("v1", "Pod", "app", spec.clone());

    let root = tenant.sh("app", "read inside outside count </proc/self/uid_map; echo $outside");
    assert!(root.parse::<u32>().unwrap() >= 65_536, "{root}");
    let owners = cluster.lab.run(A, &["sh", "-c", "stat -c %u /proc/[0-9]*"], &BTreeMap::new()).unwrap().stdout;
    assert!(owners.lines().filter(|owner| *owner == root).count() >= 2, "both containers run as {root}: {owners}");
    assert_eq!(tenant.sh("app", "cat /proc/sys/kernel/shm_rmid_forced; grep ' /proc/' /proc/mounts | wc -l"), "1\n0");
    let write = "touch /new /data/a /data/b && chown 7:8 /data/b && stat -c %u /bin /new /etc/hosts /data/rows";
    assert_eq!(tenant.sh("app", write), "0\n0\n0\n0");
    assert_eq!(tenant.sh("data", "stat -c %u:%g /data/a /data/b"), "0:0\n7:8");

    spec["volumes"] = json!([{"name": "data", "hostPath": {"path": "/proc"}}]);
    tenant.apply("v1", "Pod", "unmappable", spec);
    until("the refusal of a volume that cannot be mapped", || {
        let pod = tenant.run("get pod unmappable -o json").ok();
        if pod.contains("hostUsers: false needs idmapped mounts") { Ok(()) } else { Err(pod) }
    });
    tenant.remove();
    Outcome::Passed
}
