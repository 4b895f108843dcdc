//! Binding, mounting and reclaiming volumes.

use serde_json::{Value, json};
use trellis_lab_core::backend::Backend as _;
use trellis_lab_core::base::wait;

use crate::cluster::{Cluster, LIMIT};
use crate::harness::{Outcome, Scenario};
use crate::images::{self, Builder};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("a_retained_volume_keeps_its_data_when_rebound_or_renamed", rebinding).no_faults(),
    Scenario::new("a_size_limited_volume_fills_grows_and_survives_a_power_cut", size_limit).long(),
    Scenario::new("pods_share_a_volume_by_its_access_mode_and_first_fs_group", sharing).long(),
];

const NODE: &str = "n5";
const VOLUMES: &str = "/var/lib/trellis/node-agent/persistent-volumes";

fn apply(cluster: &Cluster, manifest: &Value) {
    cluster.apply("volume-binding.json", &manifest.to_string());
}

fn claim(name: &str, class: &str, mode: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
        "spec": {"storageClassName": class, "accessModes": [mode], "resources": {"requests": {"storage": "10Mi"}}}})
}

fn pod(name: &str, claim: &str) -> Value {
    let container = json!({"name": "main", "image": "busybox", "imagePullPolicy": "Never", "command": ["sleep", "600"],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"nodeName": NODE,
        "terminationGracePeriodSeconds": 1, "containers": [container],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]}})
}

/// Repeats a command until it succeeds and prints `expected`, among other things.
fn wait_for(cluster: &Cluster, args: &[&str], expected: &str) -> String {
    let printed = wait::until(&format!("{args:?} to print {expected:?}"), LIMIT, || {
        let ran = cluster.trellis(args);
        if ran.code == 0 && ran.stdout.contains(expected) { Ok(ran.stdout) } else { Err(format!("{ran:?}")) }
    });
    printed.unwrap()
}

fn shell(cluster: &Cluster, pod: &str, script: &str) -> String {
    wait_for(cluster, &["exec", pod, "--", "sh", "-c", script], "").trim().to_owned()
}

fn field(cluster: &Cluster, object: &str, path: &str, expected: &str) -> String {
    wait_for(cluster, &["get", object, "-o", &format!("jsonpath={{{path}}}")], expected).trim().to_owned()
}

fn patch(cluster: &Cluster, object: &str, spec: &Value) {
    cluster.trellis(&["patch", object, "-p", &json!({"spec": spec}).to_string()]).ok();
}

fn delete(cluster: &Cluster, objects: &[&str]) {
    objects.iter().for_each(|object| drop(cluster.trellis(&["delete", object]).ok()));
}

fn wait_until_reclaimed(cluster: &Cluster, name: &str) {
    wait::until("the volume's files and loop device to go", LIMIT, || {
        let script = format!("find {VOLUMES} -name {name}; cat /sys/block/loop*/loop/backing_file | grep {name}");
        let left = cluster.lab_command(&["exec", NODE, "--", "sh", "-c", &script]).stdout;
        if left.trim().is_empty() { Ok(()) } else { Err(left) }
    })
    .unwrap();
}

fn rebinding(cluster: &mut Cluster) -> Outcome {
    images::import(cluster, &[Builder::new("busybox")]);
    apply(cluster, &claim("first", "local-path", "ReadWriteOnce"));
    apply(cluster, &pod("writer", "first"));
    shell(cluster, "writer", "echo kept > /data/note; chmod 700 /data");
    let name = field(cluster, "pvc/first", ".spec.volumeName", "pvc-");
    let volume = format!("pv/{name}");
    patch(cluster, &volume, &json!({"persistentVolumeReclaimPolicy": "Retain"}));
    delete(cluster, &["pod/writer", "pvc/first"]);
    field(cluster, &volume, ".status.phase", "Released");

    apply(cluster, &claim("second", "local-path", "ReadWriteOnce"));
    let reference = json!({"name": "second", "uid": field(cluster, "pvc/second", ".metadata.uid", "-")});
    patch(cluster, &volume, &json!({"persistentVolumeReclaimPolicy": "Delete", "claimRef": reference}));
    field(cluster, "pvc/second", ".spec.volumeName", &name);

    let mut copy: Value = serde_json::from_str(&cluster.trellis(&["get", &volume, "-o", "json"]).ok()).unwrap();
    copy["metadata"] = json!({"name": "renamed", "annotations": copy["metadata"]["annotations"]});
    copy["spec"]["claimRef"] = json!({"namespace": "default", "name": "third"});
    apply(cluster, &copy);
    apply(cluster, &claim("third", "local-path", "ReadWriteOnce"));
    delete(cluster, &["pvc/second"]);
    wait::until("the first object to go", LIMIT, || match cluster.trellis(&["get", &volume]) {
        ran if ran.code == 0 => Err(ran.stdout),
        _ => Ok(()),
    })
    .unwrap();
    apply(cluster, &pod("reader", "third"));
    assert_eq!(shell(cluster, "reader", "cat /data/note; stat -c %a /data"), "kept\n700");
    delete(cluster, &["pod/reader", "pvc/third"]);
    wait_until_reclaimed(cluster, &name);
    Outcome::Passed
}

/// How many MiB fit into the Pod's volume, up to 64.
fn room(cluster: &Cluster, pod: &str) -> u64 {
    let script = "dd if=/dev/zero of=/data/fill bs=1M count=64 2>/dev/null; stat -c %s /data/fill; rm /data/fill";
    shell(cluster, pod, script).parse::<u64>().unwrap() >> 20
}

fn size_limit(cluster: &mut Cluster) -> Outcome {
    if !std::path::Path::new("/dev/loop-control").exists() {
        return Outcome::Skipped("this machine has no loop devices".to_owned());
    }
    images::import(cluster, &[Builder::new("busybox")]);
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "limited"},
        "provisioner": "trellis.dev/local", "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true,
        "parameters": {"enforceSize": "true"}});
    apply(cluster, &class);
    apply(cluster, &claim("limited", "limited", "ReadWriteOnce"));
    apply(cluster, &pod("user", "limited"));
    assert_eq!(shell(cluster, "user", "ls -A /data; echo kept > /data/note; sync /data/note /data"), "");
    assert!((7..10).contains(&room(cluster, "user")));
    // Its mount namespace has a copy of the volume's mount.
    apply(cluster, &claim("plain", "local-path", "ReadWriteOnce"));
    apply(cluster, &pod("bystander", "plain"));
    shell(cluster, "bystander", "true");

    patch(cluster, "pvc/limited", &json!({"resources": {"requests": {"storage": "40Mi"}}}));
    let status = wait::until("the node's report", LIMIT, || {
        let status = field(cluster, "pvc/limited", ".status", "");
        if status.contains("40Mi") || status.contains("FileSystemResizePending") { Ok(status) } else { Err(status) }
    });
    // Without CAP_SYS_RESOURCE, the node cannot grow a mounted file system.
    if !status.unwrap().contains("40Mi") {
        assert!(room(cluster, "user") < 10);
        delete(cluster, &["pod/user"]);
        apply(cluster, &pod("user", "limited"));
    }
    assert!((30..40).contains(&room(cluster, "user")));
    field(cluster, "pvc/limited", ".status.capacity.storage", "40Mi");

    shell(cluster, "user", "echo more >> /data/note; sync /data/note");
    cluster.lab.kill(NODE).unwrap();
    cluster.start(NODE);
    cluster.wait_all_nodes_ready();
    // The Pod survives if its node was back in time.
    apply(cluster, &pod("after", "limited"));
    assert_eq!(shell(cluster, "after", "cat /data/note"), "kept\nmore");
    assert!((30..40).contains(&room(cluster, "after")));

    let name = field(cluster, "pvc/limited", ".spec.volumeName", "pvc-");
    cluster.trellis(&["delete", "pod", "user", "after", "--ignore-not-found"]).ok();
    delete(cluster, &["pvc/limited"]);
    wait_until_reclaimed(cluster, &name);
    cluster.trellis(&["delete", "pod", "bystander", "--ignore-not-found"]).ok();
    delete(cluster, &["pvc/plain", "storageclass/limited"]);
    Outcome::Passed
}

fn sharing(cluster: &mut Cluster) -> Outcome {
    images::import(cluster, &[Builder::new("busybox")]);
    apply(cluster, &claim("shared", "local-path", "ReadWriteOnce"));
    for (name, group) in [("app", 3000), ("backup", 4000)] {
        let mut manifest = pod(name, "shared");
        manifest["spec"]["securityContext"] = json!({"runAsUser": 1000, "fsGroup": group});
        apply(cluster, &manifest);
        assert_eq!(shell(cluster, name, "stat -c %g /data"), "3000");
    }
    wait_for(cluster, &["describe", "pod", "backup"], "AlreadyMountedVolume");

    apply(cluster, &claim("exclusive", "local-path", "ReadWriteOncePod"));
    apply(cluster, &pod("holder", "exclusive"));
    shell(cluster, "holder", "echo kept > /data/note");
    apply(cluster, &pod("next", "exclusive"));
    wait_for(cluster, &["describe", "pod", "next"], "already in use by another Pod");
    delete(cluster, &["pod/holder"]);
    assert_eq!(shell(cluster, "next", "cat /data/note"), "kept");
    delete(cluster, &["pod/app", "pod/backup", "pod/next", "pvc/shared", "pvc/exclusive"]);
    Outcome::Passed
}
