//! The lab's network disks.

mod backups;
mod database;

use std::{fs, path::Path};

use serde_json::{Value, json};
use trellis_lab_core::{
    backend::{
        Backend,
        network_disks::{
            CLASS, DRIVER, controller,
            images::{Disk, Images},
        },
    },
    base::remains,
    cluster::workload::web,
};

use crate::{
    cluster::Cluster,
    harness::{Outcome, Scenario},
    own_lab::{OwnLab, until},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("a_network_disk_follows_its_pod_and_cuts_the_old_node_off", failover),
    Scenario::new("network_disks_survive_the_labs_lifecycle", lifecycle).long().no_faults(),
    Scenario::new("network_disks_serve_classes_and_explain_refusals", claims).long().no_faults(),
    Scenario::new("a_network_disk_is_exported_imported_and_restored", backups::operations).long().no_faults(),
    Scenario::new("postgres_is_restored_between_local_and_network_disks", backups::database).long().no_faults(),
    Scenario::new("postgres_on_a_network_disk_keeps_every_commit_through_50_faults", database::durable).long().faults(),
    Scenario::new("postgres_on_a_network_disk_loses_commits_without_fsync", database::without_fsync).long().faults(),
];

const SYNC: &str = "busybox sync";

pub(super) fn skip_without_loop_devices() -> Option<Outcome> {
    let is_missing = !Path::new("/dev/loop-control").exists();
    is_missing.then(|| Outcome::Skipped("network disks need loop devices".to_owned()))
}

/// One member that runs no Pods, and two workers.
pub(super) fn small_lab(suffix: &str, flags: &[&str]) -> OwnLab {
    let lab = OwnLab::up_with(suffix, &[&["--control-planes", "1", "--workers", "2"], flags].concat());
    lab.import_web_image();
    lab.trellis(&["cordon", "n1"]).ok();
    lab.restore_settings().unwrap();
    lab
}

/// The Pod `NAME-0` is not root and has no `fsGroup`. Its claim `data-NAME-0` is at /data. Returns its node.
pub(super) fn start(lab: &OwnLab, name: &str, class: Option<&str>) -> String {
    let container = json!({"name": "c", "image": web::IMAGE, "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let claim = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"],
        "storageClassName": class, "resources": {"requests": {"storage": "32Mi"}}}});
    let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name}, "spec": {
        "selector": {"matchLabels": {"app": name}}, "volumeClaimTemplates": [claim],
        "template": {"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}}}});
    lab.api.apply(&set).unwrap();
    node_of(lab, name)
}

fn node_of(lab: &OwnLab, app: &str) -> String {
    lab.wait_ready("default", &format!("app={app}"), 1).remove(0).node
}

/// Returns the Pod's new node.
fn wait_for_move(lab: &OwnLab, app: &str, from: &str) -> String {
    let selector = format!("app={app}");
    until(&format!("{app} to leave {from}"), || {
        let moved = lab.ready_pods("default", &selector).into_iter().find(|pod| pod.node != from);
        moved.map(|pod| pod.node).ok_or_else(|| lab.describe("default", &selector))
    })
}

fn disks(lab: &OwnLab) -> Vec<Disk> {
    Images::of(lab.lab.layout()).list().unwrap()
}

fn wait_for_disks(lab: &OwnLab, count: usize) {
    until(&format!("{count} disks"), || match disks(lab) {
        disks if disks.len() == count => Ok(()),
        disks => Err(format!("{disks:?}")),
    });
}

/// Asks the kernel, by the unique name of the disk's file.
fn loop_devices(disk: &Disk) -> usize {
    let devices = fs::read_dir("/sys/block").unwrap().flatten();
    let files = devices.filter_map(|device| fs::read_to_string(device.path().join("loop/backing_file")).ok());
    files.filter(|file| file.contains(&disk.name)).count()
}

fn assert_down_leaves_nothing(lab: &OwnLab, disk: &Disk) {
    assert_ne!(loop_devices(disk), 0);
    lab.lab_command(&["down"]).ok();
    assert_eq!(loop_devices(disk), 0);
    assert_eq!(remains::of(&lab.name).unwrap(), Vec::<String>::new());
}

fn failover(_: &mut Cluster) -> Outcome {
    if let Some(skipped) = skip_without_loop_devices() {
        return skipped;
    }
    let lab = small_lab("disk", &["--storage", "network"]);
    let first = start(&lab, "db", None);
    let filled = lab.in_pod("db-0", "ls -A /data; cat /dev/zero 2>&1 >/data/full || busybox rm /data/full");
    assert_eq!(filled, "cat: write error: No space left on device\n");

    lab.in_pod("db-0", &format!("echo synced >/data/a; {SYNC} /data/a /data; echo unsynced >/data/b"));
    lab.lab.kill(&first).unwrap();
    let second = wait_for_move(&lab, "db", &first);
    assert_eq!(lab.in_pod("db-0", "cat /data/*"), "synced\n");
    lab.start(&first);
    lab.wait_all_nodes_ready();

    // The node that is cut off keeps its mount and its dirty pages.
    let on_mount = "cd /var/lib/kubelet/pods/*/volumes/kubernetes.io~csi/*/mount";
    lab.lab.partition(&[vec![second.clone()]]).unwrap();
    lab.on_node(&second, &format!("{on_mount}; echo partitioned >>a; sync a; echo stale >>a"));
    wait_for_move(&lab, "db", &second);
    let late = lab.on_node(&second, &format!("{on_mount}; {{ echo late >>a && sync a; }} || echo refused"));
    assert_eq!(late, "refused\n");
    lab.in_pod("db-0", &format!("echo moved >>/data/a; {SYNC} /data/a"));
    lab.lab.heal().unwrap();
    let disk = disks(&lab).remove(0);
    until("the old node to unmount", || if loop_devices(&disk) == 1 { Ok(()) } else { Err("not yet".to_owned()) });
    let uncached = lab.in_pod("db-0", "busybox dd if=/data/a iflag=direct bs=4096");
    assert_eq!(uncached, "synced\npartitioned\nmoved\n");

    let status = lab.lab_command(&["status"]).ok();
    assert!(status.contains(&format!("{}  32Mi  attached to {first}", disk.name)), "{status}");
    assert_down_leaves_nothing(&lab, &disk);
    Outcome::Passed
}

fn lifecycle(_: &mut Cluster) -> Outcome {
    if let Some(skipped) = skip_without_loop_devices() {
        return skipped;
    }
    let mut lab = small_lab("disklife", &[]);
    let is_running = |lab: &OwnLab| controller::process(lab.lab.layout()).is_some();
    let has_driver = |lab: &OwnLab| lab.lab_command(&["status"]).ok().contains("disk-plugin") || is_running(lab);
    assert!(!has_driver(&lab));
    lab.run("snapshot save local").ok();
    lab.run("pause n2").ok();
    lab.assert_refused("storage network", "is paused");
    lab.run("resume n2").ok();
    lab.run("storage network").ok();
    start(&lab, "db", None);
    let disk = disks(&lab).remove(0);
    let read = |lab: &OwnLab| lab.in_pod("db-0", "cat /data/note");

    lab.in_pod("db-0", "echo saved >/data/note");
    lab.run("snapshot save network").ok();
    lab.in_pod("db-0", "echo stopped >/data/note");
    lab.run("stop --grace-period 1").ok();
    assert!(loop_devices(&disk) == 0 && !is_running(&lab));
    lab.run("start --all").ok();
    assert_eq!(read(&lab), "stopped\n");

    lab.run("snapshot restore local").ok();
    assert!(loop_devices(&disk) == 0 && disks(&lab).is_empty() && !has_driver(&lab));
    lab.run("snapshot restore network").ok();
    assert_eq!(read(&lab), "saved\n");
    assert_eq!(loop_devices(&disk), 1);

    // Without the attacher, the disk stays attached across the reboot, and needs a new device.
    controller::stop(lab.lab.layout()).unwrap();
    assert!(lab.run("status").ok().contains("the disk controller is not running"));
    let home = node_of(&lab, "db");
    lab.run(&format!("kill {home}")).ok();
    lab.run(&format!("start {home}")).ok();
    assert_eq!(read(&lab), "saved\n");

    let home = node_of(&lab, "db");
    lab.run(&format!("wipe {home}")).ok();
    lab.run(&format!("start {home}")).ok();
    assert_eq!(read(&lab), "saved\n");

    let home = node_of(&lab, "db");
    lab.run("add extra").ok();
    lab.trellis(&["cordon", if home == "n2" { "n3" } else { "n2" }]).ok();
    lab.in_pod("db-0", "echo removed >/data/note");
    lab.run(&format!("remove {home}")).ok();
    assert_eq!(wait_for_move(&lab, "db", &home), "extra");
    assert_eq!(read(&lab), "removed\n");
    assert_eq!(loop_devices(&disk), 1);

    fs::remove_file(lab.lab.layout().root.join(format!("snapshots/network/disks/{}.ext4", disk.name))).unwrap();
    lab.assert_refused("snapshot restore network", "is damaged");
    assert_down_leaves_nothing(&lab, &disk);
    Outcome::Passed
}

fn volume_of(lab: &OwnLab, claim: &str) -> Value {
    let claim = lab.api.get("PersistentVolumeClaim", "default", claim).unwrap().unwrap();
    lab.api.get("PersistentVolume", "", claim["spec"]["volumeName"].as_str().unwrap()).unwrap().unwrap()
}

fn claims(_: &mut Cluster) -> Outcome {
    if let Some(skipped) = skip_without_loop_devices() {
        return skipped;
    }
    let mut lab = small_lab("diskclass", &[]);
    let is_network =
        |lab: &OwnLab, name: &str| volume_of(lab, &format!("data-{name}-0"))["spec"]["csi"]["driver"] == DRIVER;
    start(&lab, "before", None);
    lab.assert_refused("storage network --class GP3", "class name \"GP3\"");
    let said = lab.run("storage network --class gp3 --class local-path").ok();
    assert!(said.contains("replaced StorageClass local-path") && said.contains("default/data-before-0"), "{said}");
    for (name, class) in [("cloud", "gp3"), ("k3s", "local-path")] {
        start(&lab, name, Some(class));
        assert!(is_network(&lab, name));
    }

    lab.run("storage local").ok();
    for (name, class) in [("plain", None), ("named", Some("gp3")), ("explicit", Some(CLASS))] {
        start(&lab, name, class);
        assert_eq!(is_network(&lab, name), name == "explicit");
    }
    lab.in_pod("cloud-0", "echo retained >/data/note");

    // One volume is deleted with its claim, one before its claim, and one is retained.
    let name_of =
        |name: &str| volume_of(&lab, &format!("data-{name}-0"))["metadata"]["name"].as_str().unwrap().to_owned();
    let retained = name_of("cloud");
    let policy = json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}});
    lab.api.patch("PersistentVolume", "", &retained, &policy).unwrap();
    lab.api.delete("PersistentVolume", "", &name_of("k3s"), None).unwrap();
    for name in ["cloud", "k3s", "explicit"] {
        lab.trellis(&["delete", "statefulset", name]).ok();
        lab.trellis(&["delete", "pvc", &format!("data-{name}-0")]).ok();
    }
    wait_for_disks(&lab, 1);
    lab.trellis(&["delete", "pv", &retained]).ok();
    assert_eq!(disks(&lab)[0].name, retained);

    let manifests = format!(
        "apiVersion: v1
kind: List
items:
- {{apiVersion: v1, kind: PersistentVolume, metadata: {{name: again}}, spec: {{accessModes: [ReadWriteOnce],
   capacity: {{storage: 32Mi}}, storageClassName: by-hand, mountOptions: [noatime],
   csi: {{driver: {DRIVER}, volumeHandle: {retained}, readOnly: true}}}}}}
- {{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: at-once}}, provisioner: {DRIVER}}}
- {{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: shared}}, spec: {{accessModes: [ReadWriteMany],
   storageClassName: at-once, resources: {{requests: {{storage: 1Gi}}}}}}}}"
    );
    lab.apply("by-hand.yaml", &manifests);
    start(&lab, "again", Some("by-hand"));
    let found = lab.in_pod("again-0", "cat /data/note; grep ' /data ' /proc/mounts");
    assert!(found.starts_with("retained\n") && found.contains(" ext4 ro,noatime"), "{found}");
    until("the refusal's Event", || {
        let described = lab.trellis(&["describe", "pvc", "shared"]).ok();
        if described.contains("it cannot be ReadWriteMany") { Ok(()) } else { Err(described) }
    });
    Outcome::Passed
}
