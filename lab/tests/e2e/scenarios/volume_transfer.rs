//! Exporting, importing, moving and abandoning volumes.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::process::{Child, Stdio};

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use trellis_lab_core::{backend::Backend, base::wait};

use super::faults::leader;
use crate::cluster::{Cluster, LIMIT, wait_for};
use crate::harness::{Outcome, Scenario};
use crate::images::{self, Builder};
use crate::postgres::{self, Load};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("volume_transfer_exports_imports_and_moves", export_import_move).no_faults(),
    Scenario::new("volume_transfer_freezes_and_always_thaws", freeze).long(),
    Scenario::new("volume_transfer_drains_a_node_with_size_limited_volumes", drain).long(),
    Scenario::new("volume_transfer_cancels_and_abandons", cancel_and_abandon).long(),
    Scenario::new("volume_transfer_needs_its_own_rights", rights).long(),
    Scenario::new("volume_transfer_keeps_postgres_rows_through_power_cuts", postgres_move).long(),
];

const VOLUMES: &str = "/var/lib/trellis/node-agent/persistent-volumes";
const AGENT: &str = "node-agent";
/// The workers.
const A: &str = "n4";
const B: &str = "n5";

/// A StatefulSet whose one Pod mounts a claim at `/NAME` for each of `mounts`, on node [`A`].
struct App<'a> {
    cluster: &'a Cluster,
    name: &'static str,
    mounts: &'static [&'static str],
}

impl<'a> App<'a> {
    fn start(cluster: &'a Cluster, name: &'static str, mounts: &'static [&'static str], class: Option<&str>) -> Self {
        let app = Self { cluster, name, mounts };
        images::import(cluster, &[Builder::new("busybox")]);
        let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": class,
            "resources": {"requests": {"storage": "200Mi"}}});
        let on_a = json!({"volume.kubernetes.io/selected-node": A});
        let template = |mount| json!({"metadata": {"name": mount, "annotations": on_a}, "spec": spec});
        let mount = |mount| json!({"name": mount, "mountPath": format!("/{mount}")});
        let container = json!({"name": "main", "image": "busybox", "imagePullPolicy": "Never",
            "command": ["sh", "-c", "mkdir -p /tmp/www; touch /tmp/www/index.html; exec httpd -f -p 8080 -h /tmp/www"],
            "livenessProbe": {"httpGet": {"port": 8080}, "initialDelaySeconds": 2, "periodSeconds": 1, "timeoutSeconds": 3},
            "volumeMounts": mounts.iter().map(mount).collect::<Vec<_>>()});
        let labels = json!({"app": name});
        let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name}, "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels},
                "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]}},
            "volumeClaimTemplates": mounts.iter().map(template).collect::<Vec<_>>()}});
        cluster.apply("set.json", &set.to_string());
        app.wait_on(A);
        app
    }

    fn pod(&self) -> String {
        format!("{}-0", self.name)
    }

    fn claim(&self) -> String {
        format!("{}-{}-0", self.mounts[0], self.name)
    }

    fn wait_on(&self, node: &str) -> Value {
        self.cluster.wait_pod(&self.pod(), &format!("to run on {node}"), |pod| {
            pod["spec"]["nodeName"] == node
                && pod["metadata"]["deletionTimestamp"].is_null()
                && pod["status"]["containerStatuses"][0]["ready"] == true
        })
    }

    /// Retries while the container restarts.
    fn sh(&self, script: &str) -> String {
        output(self.cluster, &["exec", &self.pod(), "--", "sh", "-c", script], "")
    }

    fn remove(self) {
        self.cluster.trellis(&["delete", "statefulset", self.name]).ok();
        for mount in self.mounts {
            self.cluster.trellis(&["delete", "pvc", &format!("{mount}-{}-0", self.name)]).ok();
        }
    }
}

/// Waits until the command succeeds and prints `expected`.
#[track_caller]
fn output(cluster: &Cluster, args: &[&str], expected: &str) -> String {
    let found = wait::until(&format!("{args:?} to print {expected:?}"), LIMIT, || {
        let ran = cluster.trellis(args);
        if ran.code == 0 && ran.stdout.contains(expected) { Ok(ran.stdout) } else { Err(format!("{ran:?}")) }
    });
    found.unwrap()
}

#[track_caller]
fn refused(cluster: &Cluster, args: &[&str], expected: &str) {
    let ran = cluster.trellis(args);
    assert!(ran.code != 0 && ran.stderr.contains(expected), "{args:?}: {ran:?}");
}

fn volume(cluster: &Cluster, claim: &str) -> Value {
    let claim = cluster.api.get("PersistentVolumeClaim", "default", claim).unwrap().unwrap();
    cluster.api.get("PersistentVolume", "", claim["spec"]["volumeName"].as_str().unwrap()).unwrap().unwrap()
}

fn directory(cluster: &Cluster, claim: &str) -> String {
    format!("{VOLUMES}/{}", volume(cluster, claim)["metadata"]["name"].as_str().unwrap())
}

fn succeeds_on(cluster: &Cluster, node: &str, script: &str) -> bool {
    cluster.lab.run(node, &["sh", "-c", script], &BTreeMap::new()).is_ok_and(|ran| ran.code == 0)
}

#[track_caller]
fn wait_for_cleanup(cluster: &Cluster, claim: &str, node: &str) {
    let gone = format!("! test -e {} && test -z \"$(ls -A {VOLUMES}/.staging)\"", directory(cluster, claim));
    wait::until_true("the stale copy to be deleted", LIMIT, || {
        let listed = &volume(cluster, claim)["metadata"]["annotations"]["trellis.dev/stale-copies"];
        listed.is_null() && succeeds_on(cluster, node, &gone)
    })
    .unwrap();
}

/// The nodes that have data of the claim in their trash for the reason `Superseded`.
fn superseded_on(cluster: &Cluster, claim: &str) -> Vec<String> {
    let list: Value = serde_json::from_str(&cluster.trellis(&["volume", "trash", claim, "-o", "json"]).ok()).unwrap();
    let superseded = list["items"].as_array().unwrap().iter().filter(|item| item["reason"] == "Superseded");
    superseded.map(|item| item["node"].as_str().unwrap().to_owned()).collect()
}

fn terminated_export_leaves_no_file(cluster: &Cluster, claim: &str) {
    let directory = tempfile::tempdir().unwrap();
    let count_files = || std::fs::read_dir(directory.path()).unwrap().count();
    let file = directory.path().join("terminated.tar");
    cluster.lab.signal_daemon(A, AGENT, Signal::SIGSTOP as i32).unwrap();
    let mut export = cluster.trellis_command(&["volume", "export", claim, file.to_str().unwrap()]).spawn().unwrap();
    let begun = wait::until_true("the temporary file", LIMIT, || count_files() == 1);
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(export.id().try_into().unwrap()), Signal::SIGTERM).unwrap();
    let status = export.wait().unwrap();
    cluster.lab.signal_daemon(A, AGENT, Signal::SIGCONT as i32).unwrap();
    begun.unwrap();
    assert_eq!((status.code(), count_files()), (Some(1), 0));
}

fn export_import_move(cluster: &mut Cluster) -> Outcome {
    let app = App::start(cluster, "pair", &["data", "wal"], None);
    let claim = app.claim();
    app.sh("cd /data; echo one > a; ln -f a b; chown 12:34 a; chmod 4750 a; ln -sf /etc c; echo log > /wal/w");
    let listing = || app.sh("cd /data; stat -c '%N %u:%g %a %h %Y' *; cat a /wal/w");
    let original = listing();
    let file = cluster.folder().join("pair.tar");
    let path = file.to_str().unwrap();
    terminated_export_leaves_no_file(cluster, &claim);
    let exported = cluster.trellis(&["volume", "export", &claim, path]);
    assert!(exported.code == 0 && exported.stderr.contains("Pod default/pair-0 was frozen for"), "{exported:?}");

    app.sh("echo two > /data/a");
    let changed = listing();
    refused(cluster, &["volume", "import", &claim, path], "in use by Pod default/pair-0");
    let (whole, cut) = (std::fs::read(&file).unwrap(), cluster.folder().join("cut.tar"));
    std::fs::write(&cut, &whole[..whole.len() - 512]).unwrap();
    refused(cluster, &["volume", "import", &claim, cut.to_str().unwrap(), "--replace"], "truncated");
    assert_eq!(listing(), changed);

    refused(cluster, &["volume", "move", &claim, "--to", "n9"], "node n9 does not exist");
    let moved = cluster.trellis(&["volume", "move", &claim, "--to", B]).ok();
    assert!(moved.contains("persistentvolumeclaim/wal-pair-0 moved to node n5"), "{moved}");
    app.wait_on(B);
    assert_eq!(listing(), changed);
    assert!(cluster.trellis(&["volume", "move", &claim, "--to", B]).ok().contains("already on node n5"));
    wait_for_cleanup(cluster, &claim, A);
    assert_eq!(superseded_on(cluster, &claim), [""; 0], "the source of a completed move is a duplicate");

    cluster.trellis(&["volume", "import", &claim, path, "--replace"]).ok();
    assert_eq!(listing(), original);
    app.remove();
    Outcome::Passed
}

fn freeze(_: &mut Cluster) -> Outcome {
    let cluster =
        &Cluster::up_named("f", &["--control-planes", "1", "--workers", "3", "--disk-size", "1"], &[]).unwrap();
    let app = App::start(cluster, "cold", &["data"], None);
    let (claim, directory) = (app.claim(), directory(cluster, &app.claim()));
    app.sh("head -c 100000000 /dev/zero > /data/ballast; (while sleep 0.05; do echo >> /data/ticks; done) >&- 2>&- &");
    let ticks = format!("a=$(wc -c < {directory}/ticks); sleep 1; test $a -lt $(wc -c < {directory}/ticks)");
    let wait_for_thaw = || wait::until_true("the Pod to run", LIMIT, || succeeds_on(cluster, A, &ticks)).unwrap();
    let begin_export = || -> Child {
        wait_for_thaw();
        let mut command = cluster.trellis_command(&["volume", "export", &claim, "-"]);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0; 512]).unwrap();
        child
    };

    let copied = begin_export();
    wait_for_thaw();
    assert!(copied.wait_with_output().unwrap().status.success(), "the Pod thawed only when the export failed");

    // The disk now has no room for a copy.
    assert!(succeeds_on(cluster, A, &format!("fallocate -l 400M {directory}/reserved")));
    let direct = begin_export().wait_with_output().unwrap();
    assert!(direct.status.success() && String::from_utf8_lossy(&direct.stderr).contains("node n4 had no room"));
    let stalled_export = || -> Child {
        let child = begin_export();
        assert!(!succeeds_on(cluster, A, &ticks), "the Pod writes during the export");
        child
    };

    let mut gone = stalled_export();
    gone.kill().unwrap();
    gone.wait().unwrap();

    let crashed = stalled_export();
    cluster.lab.signal_daemon(A, AGENT, Signal::SIGKILL as i32).unwrap();
    wait_for_thaw();
    assert!(!crashed.wait_with_output().unwrap().status.success());

    let stalled = stalled_export();
    wait_for_thaw();
    let stalled = stalled.wait_with_output().unwrap();
    assert!(String::from_utf8_lossy(&stalled.stderr).contains("while Pods were frozen"), "{:?}", stalled.stderr);
    assert_eq!(app.wait_on(A)["status"]["containerStatuses"][0]["restartCount"], 0, "a probe killed the frozen Pod");
    app.remove();
    Outcome::Passed
}

fn drain(cluster: &mut Cluster) -> Outcome {
    let class = "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: limited},
      provisioner: trellis.dev/local, volumeBindingMode: WaitForFirstConsumer, parameters: {enforceSize: 'true'}}";
    cluster.apply("class.yaml", class);
    let app = App::start(cluster, "tied", &["data", "wal"], Some("limited"));
    let (claim, file) = (app.claim(), cluster.folder().join("tied.tar"));
    app.sh("echo one > /data/a; echo two > /wal/b");
    cluster.trellis(&["volume", "export", &claim, file.to_str().unwrap()]).ok();
    app.sh("echo changed > /data/a");
    cluster.trellis(&["volume", "import", &claim, file.to_str().unwrap(), "--replace"]).ok();

    let plain = cluster.trellis(&["drain", A]);
    assert!(plain.stderr.contains("pod default/tied-0 will be stranded"), "{plain:?}");
    output(cluster, &["why", "pod/tied-0"], "volume move");
    cluster.trellis(&["uncordon", A]).ok();
    app.wait_on(A);

    cluster.trellis(&["drain", A, "--move-volumes", "--pod-selector=app=tied"]).ok();
    cluster.trellis(&["uncordon", A]).ok();
    let moved = volume(cluster, &claim);
    let target = moved["metadata"]["annotations"]["volume.kubernetes.io/selected-node"].as_str().unwrap();
    assert_ne!(target, A);
    app.wait_on(target);
    assert_eq!(app.sh("cat /data/a /wal/b"), "one\ntwo\n");
    assert!(app.sh("dd if=/dev/zero of=/data/big bs=1M count=250 2>&1; true").contains("No space left"));
    wait_for_cleanup(cluster, &claim, A);
    app.remove();
    cluster.trellis(&["delete", "storageclass", "limited"]).ok();
    Outcome::Passed
}

fn cancel_and_abandon(cluster: &mut Cluster) -> Outcome {
    let app = App::start(cluster, "lost", &["data"], None);
    let (claim, why) = (app.claim(), format!("pvc/{}", app.claim()));
    app.sh("echo one > /data/a; head -c 150000000 /dev/zero > /data/ballast");
    refused(cluster, &["volume", "abandon", &claim, "--yes"], "is up and has the data");

    cluster.trellis(&["volume", "move", &claim, "--to", B, "--no-wait"]).ok();
    hold_in_mid_copy(cluster, &claim, B);
    output(cluster, &["why", &why], "is being moved from node n4 to node n5");
    refused(cluster, &["volume", "move", &claim, "--to", "n1"], "is being moved to node n5");
    cluster.trellis(&["volume", "move", &claim, "--cancel"]).ok();
    cluster.lab.signal_daemon(B, AGENT, Signal::SIGCONT as i32).unwrap();
    app.wait_on(A);
    assert_eq!(app.sh("cat /data/a; sync -f /data"), "one\n");
    wait_for_cleanup(cluster, &claim, B);

    cluster.lab.kill(A).unwrap();
    output(cluster, &["why", &why], "volume abandon");
    output(cluster, &["why", "pod/lost-0"], "volume abandon");
    refused(cluster, &["volume", "abandon", &claim], "If node n4 returns, the old data is deleted");
    cluster.trellis(&["volume", "abandon", &claim, "--to", B, "--yes"]).ok();
    app.wait_on(B);
    assert_eq!(app.sh("ls /data; echo new > /data/n"), "");

    // The old data on the returning node must not come back with a move to it.
    cluster.start(A);
    cluster.wait_all_nodes_ready();
    cluster.trellis(&["volume", "move", &claim, "--to", A]).ok();
    app.wait_on(A);
    assert_eq!(app.sh("ls /data"), "n\n");
    wait_for_cleanup(cluster, &claim, B);
    assert_eq!(superseded_on(cluster, &claim), [A], "the abandoned data had no other copy");

    // Data that no stale-copy entry covers, as after an abandon with the policy Retain, is not replaced silently.
    assert!(succeeds_on(cluster, B, &format!("mkdir {0} && echo old > {0}/retained", directory(cluster, &claim))));
    refused(cluster, &["volume", "move", &claim, "--to", B], "holds older data of the volume");
    cluster.trellis(&["volume", "move", &claim, "--to", B, "--force", "--dry-run"]).ok();
    assert!(succeeds_on(cluster, B, &format!("rm -r {}", directory(cluster, &claim))));

    assert!(succeeds_on(cluster, A, &format!("rm -r {}", directory(cluster, &claim))));
    output(cluster, &["why", &why], "data directory is missing on node n4");
    refused(cluster, &["volume", "move", &claim, "--to", B], "is missing on node n4");
    cluster.trellis(&["volume", "abandon", &claim, "--yes"]).ok();
    assert_eq!(app.sh("touch /data/fresh && ls /data"), "fresh\n");
    app.remove();
    Outcome::Passed
}

fn rights(cluster: &mut Cluster) -> Outcome {
    let app = App::start(cluster, "owned", &["data"], None);
    let (claim, file) = (app.claim(), cluster.folder().join("owned.tar"));
    let path = file.to_str().unwrap();
    let grant = |rules: &str| {
        let group = "apiVersion: rbac.authorization.k8s.io/v1, metadata: {name: copier}";
        cluster.apply("role.yaml", &format!("{{{group}, kind: ClusterRole, rules: [{rules}]}}"));
    };
    let reader = "{apiGroups: [''], resources: [persistentvolumeclaims, persistentvolumes], verbs: ['*']}";
    grant(&format!("{reader}, {{nonResourceURLs: ['*'], verbs: ['*']}}"));
    cluster.trellis(&["create", "clusterrolebinding", "copier", "--clusterrole=copier", "--user=copier"]).ok();
    cluster.trellis(&["auth", "create-user", "copier", "--context-name=copier", "--overwrite"]).ok();
    let run = |args: &[&str]| cluster.trellis(&[&["--context=copier", "volume"], args].concat());
    let forbidden = |args: &[&str]| {
        let ran = run(args);
        assert!(ran.code != 0 && ran.stderr.contains("Forbidden"), "{args:?}: {ran:?}");
    };
    forbidden(&["export", &claim, path]);
    grant(&format!("{reader}, {{apiGroups: [''], resources: [persistentvolumeclaims/content], verbs: [get]}}"));
    run(&["export", &claim, path]).ok();
    forbidden(&["import", &claim, path, "--replace"]);
    forbidden(&["move", &claim, "--to", B]);
    forbidden(&["move", &claim, "--cancel"]);
    forbidden(&["abandon", &claim, "--yes"]);
    cluster.trellis(&["delete", "clusterrolebinding/copier", "clusterrole/copier"]).ok();
    app.remove();
    Outcome::Passed
}

/// Suspends the target's agent while it is receiving the volume, and proves that the move has not committed.
#[track_caller]
fn hold_in_mid_copy(cluster: &Cluster, claim: &str, target: &str) {
    let staged = format!("test -n \"$(find {VOLUMES}/.staging -type f -size +0 -print -quit)\"");
    let appears = format!("for i in $(seq 500); do {staged} && exit; sleep 0.01; done; false");
    wait::until_true("the copy to begin", LIMIT * 2, || succeeds_on(cluster, target, &appears)).unwrap();
    cluster.lab.signal_daemon(target, AGENT, Signal::SIGSTOP as i32).unwrap();
    let installed = format!("test -e {}", directory(cluster, claim));
    assert!(succeeds_on(cluster, target, &staged) && !succeeds_on(cluster, target, &installed));
    let state = &volume(cluster, claim)["metadata"]["annotations"]["trellis.dev/move"];
    assert!(state.as_str().is_some_and(|state| state.contains("Copying")), "{state}");
}

fn postgres_move(cluster: &mut Cluster) -> Outcome {
    use postgres::{CLAIM, POD};
    if let Err(why) = postgres::import_image(cluster) {
        return Outcome::Skipped(why);
    }
    postgres::deploy(cluster);
    postgres::sql(cluster, "create table ballast as select repeat(md5(g::text), 30) from generate_series(1, 60000) g");
    let load = Load::start(cluster);
    let check_on = |node: &str| {
        cluster.wait_pod(POD, &format!("to be on {node}"), |pod| pod["spec"]["nodeName"] == node);
        load.wait_for_progress();
        postgres::assert_has_rows(cluster, &load.committed());
        assert_eq!(postgres::sql(cluster, "select count(*) from ballast"), "60000");
    };
    load.wait_for_progress();
    cluster.trellis(&["volume", "move", CLAIM, "--to", A]).ok();
    check_on(A);

    for (source, target, role) in [(A, B, "source"), (B, A, "target"), (A, B, "leader")] {
        let mut command = cluster.trellis_command(&["volume", "move", CLAIM, "--to", target]);
        let mut follower = command.stdout(Stdio::null()).spawn().unwrap();
        hold_in_mid_copy(cluster, CLAIM, target);
        let victim = match role {
            "source" => source.to_owned(),
            "target" => target.to_owned(),
            _ => leader(cluster),
        };
        cluster.lab.kill(&victim).unwrap();
        if victim != target {
            cluster.lab.signal_daemon(target, AGENT, Signal::SIGCONT as i32).unwrap();
        }
        // Another leader must finish the move without the old one.
        if role != "leader" {
            cluster.start(&victim);
        }
        assert_eq!(wait_for(&mut follower, LIMIT * 3), 0, "the move after a kill of the {role}");
        check_on(target);
        if role == "leader" {
            cluster.start(&victim);
        }
        cluster.wait_all_nodes_ready();
        wait_for_cleanup(cluster, CLAIM, source);
    }

    // The copy must be on the target's disk by the time the move commits.
    cluster.trellis(&["volume", "move", CLAIM, "--to", A]).ok();
    cluster.lab.kill(A).unwrap();
    cluster.start(A);
    check_on(A);
    eprintln!("{} committed rows survived", load.committed().len());
    drop(load);
    postgres::remove(cluster);
    Outcome::Passed
}
