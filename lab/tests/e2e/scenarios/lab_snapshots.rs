//! Saving a lab, and returning to that state.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    process::{Child, Stdio},
};

use serde_json::Value;
use trellis_lab_core::{
    backend::{Backend, ChaosBackend, Power},
    base::{remains, wait},
    cluster::workload::web,
};

use crate::{
    cluster::{Cluster, LIMIT},
    harness::{Outcome, Scenario},
    own_lab::OwnLab,
    postgres::{self, Load},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("snapshot_of_a_stopped_lab_without_disks_is_restored", without_disks).long().no_faults(),
    Scenario::new("snapshot_restores_objects_volumes_images_and_nodes", everything).long().no_faults(),
    Scenario::new("snapshot_commands_survive_sigkill_and_refuse_damage", interrupted).long().no_faults(),
    Scenario::new("snapshot_of_a_busy_database_has_every_committed_row", busy_database).long(),
    Scenario::new("snapshot_starts_every_chaos_seed_from_the_same_state", chaos_seeds).long(),
];

fn snapshots(lab: &OwnLab) -> Vec<String> {
    let listed: Vec<Value> = serde_json::from_str(&lab.lab_command(&["snapshot", "list", "-o", "json"]).ok()).unwrap();
    listed.iter().map(|snapshot| snapshot["name"].as_str().unwrap().to_owned()).collect()
}

fn create_config_map(lab: &OwnLab, name: &str) {
    lab.trellis(&["create", "configmap", name, "--from-literal=a=b"]).ok();
}

fn has_config_map(lab: &OwnLab, name: &str) -> bool {
    lab.api.get("ConfigMap", "default", name).unwrap().is_some()
}

fn everything(_: &mut Cluster) -> Outcome {
    let mut lab = OwnLab::up("snap", "control_planes = 3\nworkers = 1");
    lab.import_web_image();
    // A size-limited volume is a file system of its own, whose cache must reach the snapshot too.
    let class = lab.lab.has_own_disk("n1").then_some("limited");
    let limited = "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: limited},
      provisioner: trellis.dev/local, volumeBindingMode: WaitForFirstConsumer, parameters: {enforceSize: 'true'}}";
    lab.apply("class.yaml", limited);
    lab.start_with_volume("plain", "n1", None);
    lab.start_with_volume("limited", "n2", class);
    let pods = ["plain-0", "limited-0"];
    create_config_map(&lab, "before");
    for pod in pods {
        lab.in_pod(pod, "echo unsynced > /data/note");
    }
    lab.run("snapshot save first").ok();
    lab.assert_refused("snapshot save first", "pass --replace");

    for pod in pods {
        lab.in_pod(pod, "echo later > /data/note; touch /data/later");
    }
    lab.trellis(&["delete", "configmap", "before"]).ok();
    create_config_map(&lab, "after");
    lab.trellis(&["image", "remove", web::IMAGE, "--node", "n3"]).ok();
    lab.run("remove n4").ok();
    lab.run("add extra").ok();
    lab.run("partition n1").ok();
    lab.run("pause n2").ok();

    lab.run("snapshot restore first").ok();
    assert!(has_config_map(&lab, "before") && !has_config_map(&lab, "after"));
    for pod in pods {
        assert_eq!(lab.in_pod(pod, "ls /data; cat /data/note"), "note\nunsynced\n", "{pod}");
    }
    assert!(lab.trellis(&["image", "list", "--node", "n3"]).ok().contains("demo/web"));
    assert_eq!(lab.as_user(&["get", "nodes", "-o", "name"]).ok(), "node/n1\nnode/n2\nnode/n3\nnode/n4\n");
    assert_eq!(Vec::from_iter(lab.alive()), ["n1", "n2", "n3", "n4"]);
    create_config_map(&lab, "after");

    assert_eq!(snapshots(&lab), ["first"]);
    lab.assert_refused("snapshot restore frist", "it has first");
    lab.run("snapshot delete first").ok();
    assert!(snapshots(&lab).is_empty());
    lab.lab_command(&["down"]).ok();
    assert_eq!(remains::of(&lab.name).unwrap(), Vec::<String>::new());
    Outcome::Passed
}

/// Starts the command with a `cp` that waits for its caller to die, and returns once that has been called.
fn start_until_it_copies(lab: &OwnLab, line: &str) -> Child {
    let (cp, called) = (lab.folder().join("cp"), lab.folder().join("called"));
    let script = format!("#!/bin/sh\ntouch {}\nwhile [ -d /proc/$PPID ]; do sleep 0.1; done\n", called.display());
    if !cp.exists() {
        fs::write(&cp, script).unwrap();
        fs::set_permissions(&cp, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let _ = fs::remove_file(&called);
    let path = format!("{}:{}", lab.folder().display(), std::env::var("PATH").unwrap());
    let child = lab.command(line).env("PATH", path).stderr(Stdio::null()).spawn().unwrap();
    wait::until_true("the copy to begin", LIMIT, || called.exists()).unwrap();
    child
}

fn kill(mut child: Child) {
    child.kill().unwrap();
    child.wait().unwrap();
}

fn interrupted(_: &mut Cluster) -> Outcome {
    let mut lab = OwnLab::up("kill", "control_planes = 1\nworkers = 0");
    lab.run("snapshot save good").ok();
    create_config_map(&lab, "after");

    let save = start_until_it_copies(&lab, "snapshot save good --replace");
    assert_eq!(lab.lab.power("n1").unwrap(), Power::Paused);
    kill(save);
    wait::until_true("the node to resume", LIMIT, || lab.lab.power("n1").unwrap() == Power::On).unwrap();
    create_config_map(&lab, "writable");
    assert_eq!(snapshots(&lab), ["good"]);

    // Before its commit, a restore changes nothing.
    kill(start_until_it_copies(&lab, "snapshot restore good"));
    assert!(has_config_map(&lab, "after"));

    // After the commit it waits for this lock, to write the topology.
    let lock = lab.lab.layout().lock().unwrap();
    let restore = lab.command("snapshot restore good").stderr(Stdio::null()).spawn().unwrap();
    wait::until_true("the commit", LIMIT, || lab.lab.layout().root.join("restoring").exists()).unwrap();
    kill(restore);
    drop(lock);
    lab.assert_refused("start n1", "has not finished");
    lab.run("start --all").ok();
    assert!(!has_config_map(&lab, "after"), "the first snapshot was not replaced by the interrupted one");

    create_config_map(&lab, "kept");
    lab.run("snapshot save good --replace").ok();
    let directory = lab.lab.layout().root.join("snapshots");
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 1, "no partial snapshot remains");
    fs::remove_dir_all(directory.join("good/nodes/n1/etc")).unwrap();
    lab.assert_refused("snapshot restore good", "snapshot good is damaged");
    assert!(has_config_map(&lab, "kept"));
    Outcome::Passed
}

fn busy_database(_: &mut Cluster) -> Outcome {
    let mut lab = OwnLab::up("busy", "control_planes = 3\nworkers = 0");
    if let Err(why) = postgres::import_image(&lab) {
        return Outcome::Skipped(why);
    }
    postgres::deploy(&lab);
    let load = Load::start(&lab);
    load.wait_for_progress();
    let committed = load.committed();
    lab.run("snapshot save busy").ok();
    load.wait_for_progress();
    drop(load);
    for _ in 0..2 {
        postgres::sql(&lab, "drop table ledger");
        lab.run("snapshot restore busy").ok();
        postgres::assert_has_rows(&lab, &committed);
    }
    Outcome::Passed
}

fn chaos_seeds(_: &mut Cluster) -> Outcome {
    let mut lab = OwnLab::up("seeds", "control_planes = 1\nworkers = 1");
    lab.run("snapshot save clean").ok();
    // The fault cannot be injected twice into the same cluster.
    let scenario = lab.folder().join("once.toml");
    let fault = "[[fault]]\nkind = 'command'\nat = '0s'\nduration = '1s'\n\
                 command = ['trellis', 'create', 'configmap', 'once', '--from-literal=a=b']\n\
                 verify = ['sh', '-c', 'trellis get configmaps -o name -l !undone | grep once']\n\
                 undo = ['trellis', 'label', 'configmap', 'once', 'undone=yes']\n";
    fs::write(&scenario, fault).unwrap();
    let report = lab.folder().join("report");
    let run = format!("chaos run {} --no-cluster-checks --seeds 2 --report {}", scenario.display(), report.display());
    lab.assert_refused(&format!("{run} --from-snapshot other"), "it has clean");
    assert!(lab.run(&format!("{run} --from-snapshot clean")).ok().contains("0 of 2 seeds failed, 2 passed"));
    assert_eq!(lab.run(&run).code, 2, "without the snapshot, the ConfigMap is in the way");
    Outcome::Passed
}

fn without_disks(_: &mut Cluster) -> Outcome {
    let mut lab = OwnLab::up_with("plain", &["--no-disks", "--control-planes", "1", "--workers", "0"]);
    lab.import_web_image();
    lab.start_with_volume("db", "n1", None);
    lab.in_pod("db-0", "echo saved > /data/note");
    lab.run("stop").ok();
    lab.run("snapshot save cold").ok();
    assert_eq!(lab.listed()["state"], "stopped");
    lab.run("start --all").ok();
    lab.in_pod("db-0", "echo later > /data/note");
    lab.run("snapshot save warm").ok();
    lab.run("stop").ok();
    for (snapshot, note) in [("cold", "saved\n"), ("warm", "later\n")] {
        lab.run(&format!("snapshot restore {snapshot}")).ok();
        assert_eq!(lab.in_pod("db-0", "cat /data/note"), note);
    }
    Outcome::Passed
}
