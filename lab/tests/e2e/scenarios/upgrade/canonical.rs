//! Workloads that a release stored as written, through an upgrade and repeated applies.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use trellis_lab_core::cluster::workload::web;

use super::{Upgrade, WORKER, until};
use crate::{clients::Home, cluster::Cluster, harness::Outcome};

const KINDS: [&str; 4] = ["Deployment", "StatefulSet", "DaemonSet", "Job"];
/// The workloads that the release creates.
const OLD: &str = "old";

pub fn restarts_nothing(cluster: &mut Cluster) -> Outcome {
    let home = match Home::new(cluster, &["kubectl"]) {
        Ok(home) => home,
        Err(missing) => return Outcome::Skipped(missing),
    };
    let mut upgrade = Upgrade::begin(cluster);
    let old = Workloads::create(&upgrade, OLD, "n1", "0.01");

    upgrade.stop_install_start();
    old.apply_again(&upgrade, "n1");
    home.write("old.json", &manifests(OLD).to_string());
    home.sh("kubectl apply -f old.json
        kubectl apply --server-side -f old.json
        kubectl get -f old.json -o json | sed 's/\"0.01\"/\"10m\"/; /\"resourceVersion\"/d' >respelled.json
        kubectl replace --field-manager operator -f respelled.json
        kubectl apply --server-side -f old.json")
        .ok();
    upgrade.check_with_leader("n1");
    assert_eq!(dependents(upgrade.cluster, OLD), old.dependents);
    for kind in KINDS {
        assert_eq!(list(upgrade.cluster, kind, OLD)[0]["metadata"]["generation"], 1, "{kind}");
    }
    Outcome::Passed
}

/// One workload of each kind, with one Pod on the worker.
struct Workloads {
    set: &'static str,
    dependents: BTreeMap<String, Value>,
}

impl Workloads {
    fn create(upgrade: &Upgrade<'_>, set: &'static str, member: &str, stored_cpu: &str) -> Self {
        apply(upgrade, set, member);
        upgrade.cluster.wait_ready("default", &format!("set={set}"), KINDS.len());
        for pod in list(upgrade.cluster, "Pod", set) {
            assert_eq!(pod["spec"]["containers"][0]["resources"]["requests"]["cpu"], stored_cpu);
        }
        Self { set, dependents: dependents(upgrade.cluster, set) }
    }

    fn apply_again(&self, upgrade: &Upgrade<'_>, member: &str) {
        apply(upgrade, self.set, member);
        assert_eq!(dependents(upgrade.cluster, self.set), self.dependents, "after an apply through {member}");
    }
}

fn apply(upgrade: &Upgrade<'_>, set: &str, member: &str) {
    upgrade.cli(&upgrade.old_cli, Some(member), &["apply", "-f", &upgrade.manifest(&manifests(set))]).ok();
}

fn list(cluster: &Cluster, kind: &str, set: &str) -> Vec<Value> {
    until("a list", || cluster.api.list(kind, "default", &format!("set={set}")).map_err(|e| e.to_string()))
}

/// What identifies each Pod, container and revision, once the controllers have seen the latest specs.
fn dependents(cluster: &Cluster, set: &str) -> BTreeMap<String, Value> {
    for kind in KINDS.into_iter().filter(|kind| *kind != "Job") {
        until("the controller to observe the spec", || {
            let workload = list(cluster, kind, set).remove(0);
            let is_observed = workload["status"]["observedGeneration"] == workload["metadata"]["generation"];
            if is_observed { Ok(()) } else { Err(workload.to_string()) }
        });
    }
    let identify = |object: Value| {
        let (meta, container) = (&object["metadata"], &object["status"]["containerStatuses"][0]);
        let identity =
            json!([meta["uid"], meta["deletionTimestamp"], container["containerID"], container["restartCount"]]);
        (meta["name"].to_string(), identity)
    };
    ["Pod", "ReplicaSet", "ControllerRevision"]
        .into_iter()
        .flat_map(|kind| list(cluster, kind, set))
        .map(identify)
        .collect()
}

fn manifests(set: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "List", "items": KINDS.map(|kind| manifest(kind, set))})
}

fn manifest(kind: &str, set: &str) -> Value {
    let name = format!("{set}-{}", kind.to_lowercase());
    let labels = json!({"app": name, "set": set});
    let container = json!({"name": "web", "image": web::IMAGE, "tty": false, "workingDir": "",
        "ports": [{"containerPort": web::PORT, "hostPort": 0}],
        "env": [{"name": "A", "value": ""}, {"name": "B", "valueFrom": {"resourceFieldRef": {"resource": "limits.memory"}}}],
        "volumeMounts": [{"name": "scratch", "mountPath": "/scratch", "readOnly": false, "subPath": ""}],
        "resizePolicy": [{"resourceName": "memory", "restartPolicy": "RestartContainer"}],
        "resources": {"requests": {"cpu": "0.01"}, "limits": {"memory": "32768Ki"}}});
    let pod = json!({"containers": [container], "hostNetwork": false, "priorityClassName": "",
        "restartPolicy": if kind == "Job" { "OnFailure" } else { "Always" },
        "nodeSelector": {"kubernetes.io/hostname": WORKER},
        "volumes": [{"name": "scratch", "emptyDir": {"medium": "", "sizeLimit": "0.5Gi"}}]});
    let mut spec = json!({"template": {"metadata": {"labels": labels}, "spec": pod}});
    if kind != "Job" {
        spec["selector"] = json!({"matchLabels": labels});
        spec["minReadySeconds"] = 0.into();
    }
    if kind == "StatefulSet" {
        spec["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "volumeName": "", "resources": {"requests": {"storage": "65536Ki"}}}}]);
    }
    let api_version = if kind == "Job" { "batch/v1" } else { "apps/v1" };
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "labels": labels}, "spec": spec})
}
