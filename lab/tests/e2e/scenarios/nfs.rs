//! NFS volumes, with a stand-in for `mount.nfs`. `packaging/vm/fleet` tests the kernel's client and server.

use std::fs;
use std::os::unix::fs::MetadataExt;

use serde_json::{Value, json};
use trellis_lab_core::base::wait;
use trellis_lab_core::cluster::workload::web;
use trellis_sandbox::mountinfo::MountTable;

use super::csi::connect_storage;
use crate::cluster::{Cluster, LIMIT, run};
use crate::harness::{Outcome, Scenario};

pub const SCENARIOS: &[Scenario] =
    &[Scenario::new("nfs_is_shared_and_a_dead_server_stalls_only_its_pods", shared_and_dead).no_faults()];

const FIRST: &str = "n4";
const SECOND: &str = "n5";
const STAND_IN: &str = "/usr/sbin/mount.nfs";

#[track_caller]
fn eventually(what: &str, holds: impl FnMut() -> bool) {
    wait::until_true(what, LIMIT, holds).unwrap_or_else(|e| panic!("{e}"));
}

/// Each start adds a line to a file with the Pod's name. The container ends when `/tmp/end` appears.
fn pod(name: &str, node: &str, mut volume: Value) -> Value {
    volume["name"] = "data".into();
    let script = format!("echo started >>/data/{name}; mkdir -p /tmp; until test -e /tmp/end; do sleep 0.1; done");
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "nfs"}}, "spec": {
        "nodeName": node, "terminationGracePeriodSeconds": 0, "volumes": [volume],
        "securityContext": {"runAsUser": 0, "fsGroup": 2000},
        "containers": [{"name": "c", "image": web::IMAGE, "command": ["sh", "-c", script],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}})
}

fn inline(server: &str, path: &str, read_only: bool) -> Value {
    json!({"nfs": {"server": server, "path": path, "readOnly": read_only}})
}

fn objects() -> String {
    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "nfs-media"}, "spec": {
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteMany"], "persistentVolumeReclaimPolicy": "Delete",
        "mountOptions": ["hard", "nfsvers=4.2"], "nfs": {"server": "nas", "path": "/media"}}});
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "nfs-media"}, "spec": {
        "storageClassName": "", "volumeName": "nfs-media", "accessModes": ["ReadWriteMany"],
        "resources": {"requests": {"storage": "1Gi"}}}});
    let of_claim = json!({"persistentVolumeClaim": {"claimName": "nfs-media"}});
    let items = [
        volume,
        claim,
        pod("one", FIRST, of_claim.clone()),
        pod("two", SECOND, of_claim),
        pod("reader", FIRST, inline("nas", "/media", true)),
        pod("denied", SECOND, inline("nas", "/private", false)),
        pod("waiting", FIRST, inline("dead", "/media", false)),
    ];
    json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string()
}

fn on_node(cluster: &Cluster, node: &str, script: &str) -> String {
    cluster.lab_command(&["exec", node, "--", "sh", "-ec", script]).ok()
}

fn mount_points(cluster: &Cluster, node: &str) -> Vec<String> {
    let table = MountTable::of(cluster.lab.init_of(node).unwrap().pid).unwrap();
    let points = table.mounts().map(|mount| mount.mount_point.to_string_lossy().into_owned());
    points.filter(|point| point.contains("/kubernetes.io~nfs/")).collect()
}

fn await_running(cluster: &Cluster, name: &str) -> Value {
    cluster.wait_pod(name, "runs", |pod| pod["status"]["phase"] == "Running")
}

fn shared_and_dead(cluster: &mut Cluster) -> Outcome {
    cluster.wait_all_nodes_ready();
    cluster.import_web_image();
    let storage = cluster.folder().join("nfs-storage");
    let media = storage.join("media");
    fs::create_dir_all(&media).unwrap();
    fs::write(storage.join("mount.nfs"), include_str!("mount.nfs")).unwrap();
    for node in [FIRST, SECOND] {
        connect_storage(cluster, node, &storage);
        on_node(cluster, node, &format!("install /mnt/csi-storage/mount.nfs {STAND_IN}"));
    }
    cluster.apply("nfs.json", &objects());
    let starts = |name: &str| fs::read_to_string(media.join(name)).unwrap_or_default().lines().count();
    let exec = |name: &str, script: &str| cluster.trellis(&["exec", name, "--", "sh", "-c", script]);
    let [one, two, reader] = ["one", "two", "reader"].map(|name| await_running(cluster, name));
    eventually("a write from each node", || (starts("one"), starts("two")) == (1, 1));
    assert_eq!(exec("reader", "cat /data/two").ok(), "started\n");
    assert!(exec("reader", "echo >/data/file").stderr.contains("Read-only"));
    assert_eq!(fs::metadata(&media).unwrap().gid(), 0, "fsGroup is not applied");
    let calls = fs::read_to_string(storage.join("calls")).unwrap();
    assert!(calls.contains("hard,nfsvers=4.2") && calls.contains("-o ro"), "{calls}");
    eventually("why's answer", || {
        cluster.trellis(&["why", "pod/denied"]).stdout.contains("refuses to export nas:/private")
    });

    // A lost mount is not replaced by the node's disk.
    let target = |pod: &Value, name: &str| {
        format!("/var/lib/kubelet/pods/{}/volumes/kubernetes.io~nfs/{name}", pod["metadata"]["uid"].as_str().unwrap())
    };
    on_node(cluster, SECOND, &format!("umount {}", target(&two, "nfs-media")));
    exec("two", "echo >/tmp/end");
    eventually("a write after the mount was lost", || starts("two") == 2);

    // The server hangs while one container has to start again, and while the agent restarts.
    on_node(cluster, FIRST, &format!("{STAND_IN} hang {}", target(&one, "nfs-media")));
    on_node(cluster, FIRST, &format!("{STAND_IN} hang {}", target(&reader, "data")));
    exec("one", "echo >/tmp/end");
    cluster.lab_command(&["daemon", "crash", FIRST, "node-agent"]).ok();
    cluster.apply("nfs-other.json", &pod("other", FIRST, json!({"emptyDir": {}})).to_string());
    await_running(cluster, "other");
    cluster.trellis(&["why", "pod/reader"]);
    let mut backup = cluster.trellis_command(&["cluster", "backup", "--volumes", "--skip-unavailable", "--force"]);
    backup.arg(cluster.folder().join("nfs.backup")).env("TRELLIS_BACKUP_PASSPHRASE", "a long enough passphrase");
    let backup = run(&mut backup, LIMIT);
    for expected in ["back up the NFS export nas:/media on its server", "  dead:/media"] {
        assert!(backup.code == 0 && backup.stderr.contains(expected), "{backup:?}");
    }
    cluster.trellis(&["delete", "pod", "reader", "waiting", "--grace-period=1"]).ok();
    assert_eq!(starts("one"), 1);
    on_node(cluster, FIRST, "kill $(cat /run/hung.pid); rm /run/hung.pid");
    eventually("a write after the server's return", || starts("one") == 2);

    cluster.trellis(&["delete", "pod", "-l", "app=nfs", "--grace-period=1"]).ok();
    cluster.trellis(&["delete", "pvc", "nfs-media"]).ok();
    cluster.trellis(&["delete", "pv", "nfs-media"]).ok();
    for node in [FIRST, SECOND] {
        eventually("the last unmount", || mount_points(cluster, node).is_empty());
        on_node(cluster, node, &format!("rm {STAND_IN}; umount -l /mnt/csi-storage"));
    }
    assert_eq!((starts("one"), starts("two")), (2, 2), "the server's files stay");
    Outcome::Passed
}
