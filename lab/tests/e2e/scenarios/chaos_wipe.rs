//! `chaos kill-nodes --wipe`.

use std::{fs, process::Command, thread};

use trellis_lab_core::cluster::workload::web;

use crate::{
    cluster::{self, Cluster, LIMIT, Ran},
    harness::{Outcome, Scenario},
    images::Builder,
    own_lab::{OwnLab, until},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("kill_nodes_wipe_refuses_to_erase_the_users_data", refusals),
    Scenario::new("kill_nodes_wipe_keeps_what_others_add_during_the_test", added_later).long().faults(),
    Scenario::new("kill_nodes_wipe_finds_a_single_copy_and_passes_a_network_disk", single_copy).long(),
];

/// It syncs each value before it answers.
const STORE: &str = r#"
{apiVersion: v1, kind: Service, metadata: {name: store}, spec: {selector: {app: store}, ports: [{name: http, port: 8080}]}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: store}
spec:
  selector: {matchLabels: {app: store}}
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}}]
  template:
    metadata: {labels: {app: store}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: store
        image: IMAGE
        volumeMounts: [{name: data, mountPath: /data}]
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
        command:
        - sh
        - -c
        - |
          busybox mkdir -p /www/cgi-bin; touch /data/values; busybox ln -sf /data/values /www/values
          busybox printf '#!/bin/sh\necho "$QUERY_STRING" >>/data/values && busybox sync /data/values /data && echo && echo saved\n' >/www/cgi-bin/save
          busybox chmod +x /www/cgi-bin/save; exec /app/start
"#;

fn command(lab: &OwnLab, flags: &[&str]) -> Command {
    fs::write(lab.folder().join("store.yaml"), STORE.replace("IMAGE", web::IMAGE)).unwrap();
    let mut command = lab.command("chaos kill-nodes store.yaml --wipe --no-cluster-checks");
    command.args(["--write", "wget -qO- http://store:8080/cgi-bin/save?$VALUE"]);
    command.args(["--read", "wget -qO- http://store:8080/values"]);
    command.args(flags).current_dir(lab.folder());
    command
}

fn wipe(lab: &OwnLab, flags: &[&str]) -> Ran {
    let ran = cluster::run(&mut command(lab, flags), LIMIT * 12);
    eprintln!("{}{}", ran.stderr, ran.stdout);
    ran
}

fn refusals(_: &mut Cluster) -> Outcome {
    let lab = OwnLab::up("keep", "control_planes = 3\nworkers = 0");
    lab.import_web_image();
    lab.start_with_volume("db", "n1", None);
    lab.on_node("n2", "mkdir /data; echo mine >/data/note");
    lab.on_node("n3", "cd /var/lib/trellis/control-plane; mkdir -p backups; echo mine >backups/nightly");
    for flags in [&[][..], &["--dry-run"]] {
        let ran = wipe(&lab, flags);
        for data in ["n1: claim default/data-db-0", "n2: the file /data/note", "n3: the backups in"] {
            assert!(ran.code == 2 && ran.stderr.contains(data), "{data}: {ran:?}");
        }
    }
    assert_eq!(lab.on_node("n2", "cat /data/note"), "mine\n");
    assert_eq!(lab.api.get("StatefulSet", "default", "store").unwrap(), None);
    Outcome::Passed
}

fn added_later(_: &mut Cluster) -> Outcome {
    let lab = OwnLab::up("later", "control_planes = 3\nworkers = 0");
    lab.import_web_image();
    let mut test = command(&lab, &["--namespace", "shared", "--before", "wget -qO- http://go:8080/values"]);
    let running = thread::spawn(move || cluster::run(&mut test, LIMIT * 12));
    until("the test's application", || {
        lab.api.get("StatefulSet", "shared", "store").unwrap().ok_or("it does not exist".to_owned())
    });
    for node in ["n1", "n2", "n3"] {
        lab.on_node(node, "mkdir /data; echo mine >/data/note");
    }
    let service = "{apiVersion: v1, kind: Service, metadata: {name: go, namespace: shared}, \
                   spec: {selector: {app: store}, ports: [{port: 8080}]}}";
    lab.apply("go", service);
    let ran = running.join().unwrap();
    let output = format!("{}{}", ran.stdout, ran.stderr);
    assert!(ran.code == 2 && output.contains(": the file /data/note") && !output.contains("claim shared/"), "{ran:?}");
    for node in ["n1", "n2", "n3"] {
        assert_eq!(lab.on_node(node, "cat /data/note"), "mine\n");
    }
    assert!(lab.api.get("Service", "shared", "go").unwrap().is_some(), "{ran:?}");
    assert_eq!(lab.api.get("StatefulSet", "shared", "store").unwrap(), None);
    assert!(output.contains("Namespace shared stays, because it has Service go"), "{ran:?}");
    Outcome::Passed
}

fn single_copy(_: &mut Cluster) -> Outcome {
    let mut lab = OwnLab::up("wipe", "control_planes = 3\nworkers = 0");
    let archive = Builder::new("only-here:1").write(lab.folder());
    lab.trellis(&["image", "import", archive.to_str().unwrap(), "--node", "n2"]).ok();
    lab.trellis(&["label", "node", "n2", "disk=fast"]).ok();
    lab.on_node("n3", "echo mine >/mnt/note");

    let local = wipe(&lab, &["--accept", "statefulset/store", "--destructive"]);
    assert!(local.code == 1 && local.stdout.contains("its volume data-store-0 was only on"), "{local:?}");
    assert!(local.stdout.contains("acknowledged values") && local.stderr.contains("gave it an empty one"), "{local:?}");
    assert!(lab.trellis(&["image", "list", "--node", "n2"]).ok().contains("only-here:1"));
    assert_eq!(lab.trellis(&["get", "nodes", "-l", "disk=fast", "-o", "name"]).ok(), "node/n2\n");

    if !trellis_lab_core::backend::ChaosBackend::has_own_disk(&lab.lab, "n1") {
        return Outcome::Skipped("network disks need loop devices".to_owned());
    }
    lab.run("storage network").ok();
    wipe(&lab, &[]).ok();
    Outcome::Passed
}
