//! Claims that start as a copy of another. `make test-operations` clones under faults.

use serde_json::json;

use super::volume_trash::{A, B, Tenant};
use crate::cluster::Cluster;
use crate::harness::{Outcome, Scenario};

pub const SCENARIOS: &[Scenario] = &[Scenario::new("volume_clones_start_with_their_sources_data", clones)];

fn clones(cluster: &mut Cluster) -> Outcome {
    let shop = Tenant::create(cluster, "clones");
    shop.fill("data", "local-path", A, "first");
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Mi"}},
        "dataSource": {"kind": "PersistentVolumeClaim", "name": "data"}});
    shop.apply("v1", "PersistentVolumeClaim", "near", claim.clone());
    shop.mount("near", A);

    let container = json!({"name": "main", "image": "busybox", "imagePullPolicy": "Never",
        "command": ["sh", "-c", "cat /data/rows >/data/at-start; exec sleep 3600"],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let pod = json!({"nodeSelector": {"kubernetes.io/hostname": B}, "terminationGracePeriodSeconds": 0,
        "containers": [container]});
    let set = json!({"selector": {"matchLabels": {"app": "far"}},
        "template": {"metadata": {"labels": {"app": "far"}}, "spec": pod},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}]});
    shop.apply("apps/v1", "StatefulSet", "far", set);
    assert_eq!(shop.sh("far-0", "grep . /data/at-start"), "first");
    assert_eq!(shop.rows("near"), "first");

    shop.sh("near", "echo second >/data/rows");
    assert_eq!(shop.rows("data"), "first");
    shop.delete("data");
    assert_eq!([shop.rows("near"), shop.rows("far-0")], ["second", "first"]);

    shop.apply("v1", "PersistentVolumeClaim", "late", claim);
    let why = shop.run("why pvc/late");
    assert!(why.stdout.contains("source claim \"data\" does not exist"), "{why:?}");
    shop.remove();
    Outcome::Passed
}
