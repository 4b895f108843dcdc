//! The control plane comes back from damaged files, a full disk, a lost majority and a backup.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde_json::{Value, json};
use trellis_lab_core::{
    backend::{Backend, Namespaces},
    base::{layout::Layout, wait},
    cluster::{Api, workload::web},
    node::NODE_BIN,
};
use trellis_proto::{api::CreateRequest, client::Contexts};
use trellis_test_support::files::flip_bits;

use super::{
    members::{through, trellis},
    streams::{Running, lines_of},
};
use crate::{
    cluster::{Cluster, LIMIT, Ran, lab_command, lab_exe, run, wait_for},
    harness::Outcome,
};

pub const PASSPHRASE: (&str, &str) = ("TRELLIS_BACKUP_PASSPHRASE", "correct horse battery");

#[track_caller]
fn until<T>(what: &str, look: impl FnMut() -> Result<T, String>) -> T {
    wait::until(what, LIMIT, look).unwrap_or_else(|e| panic!("{e}"))
}

#[track_caller]
pub fn refused(ran: Ran, why: &str) {
    assert!(ran.code > 0 && ran.stderr.contains(why), "expected {why:?}: {ran:?}");
}

pub fn shell(cluster: &Cluster, node: &str, script: &str) -> Ran {
    let env = BTreeMap::from([(PASSPHRASE.0.to_owned(), PASSPHRASE.1.to_owned())]);
    let script = format!("PATH={NODE_BIN}:$PATH; {script}");
    let output = cluster.lab.run(node, &["sh", "-ec", &script], &env).unwrap();
    Ran { code: output.code, stdout: output.stdout, stderr: output.stderr }
}

pub fn control_plane(cluster: &Cluster, action: &str, node: &str) {
    cluster.lab_command(&["daemon", action, node, "control-plane"]).ok();
}

pub fn data_dir(cluster: &Cluster, node: &str) -> PathBuf {
    cluster.lab.layout().node(node).path("data").join("control-plane")
}

/// The lines that a member logs from now on.
pub struct Log(PathBuf, usize);

impl Log {
    pub fn of(cluster: &Cluster, node: &str) -> Self {
        let path = cluster.lab.log(node, "control-plane");
        let length = fs::read(&path).unwrap().len();
        Self(path, length)
    }

    #[track_caller]
    pub fn wait_for(&self, text: &str) -> String {
        until(text, || {
            let new = String::from_utf8_lossy(&fs::read(&self.0).unwrap()[self.1..]).into_owned();
            new.lines().find(|line| line.contains(text)).map(str::to_owned).ok_or(new)
        })
    }
}

/// Waits for three reachable voters, and returns their IDs by name.
#[track_caller]
fn voters(api: &Api) -> BTreeMap<String, u64> {
    until("three voters", || {
        let members = api.status().map_err(|e| e.to_string())?.members;
        let complete = members.len() == 3 && members.iter().all(|m| m.reachable() && m.role != "learner");
        if complete { Ok(members.into_iter().map(|m| (m.name, m.id)).collect()) } else { Err(format!("{members:?}")) }
    })
}

#[track_caller]
fn wait_until_it_serves(cluster: &Cluster, member: &str, config_map: &str) {
    until(&format!("{member} to serve {config_map}"), || {
        let ran = trellis(cluster, &[member], &["get", "configmap", config_map]);
        if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
    });
}

pub fn config_map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}})
}

fn pod(name: &str, node: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "survivor"}},
        "spec": {"terminationGracePeriodSeconds": 0, "nodeName": node, "containers": [{"name": "c",
            "image": web::IMAGE, "command": ["sh", "-c", format!("while sleep 1; do : marker-{name}; done")]}]}})
}

/// The process IDs of a [`pod`]'s shell, as its node sees them.
fn processes(cluster: &Cluster, node: &str, name: &str) -> Vec<String> {
    let found = shell(cluster, node, &format!("grep -l 'marke[r]-{name};' /proc/[0-9]*/cmdline 2>/dev/null || true"));
    found.ok().lines().map(str::to_owned).collect()
}

pub fn oldest_file(cluster: &Cluster, node: &str, dir: &str) -> PathBuf {
    let files = fs::read_dir(data_dir(cluster, node).join("raft").join(dir)).unwrap();
    files.map(|entry| entry.unwrap().path()).min().unwrap()
}

#[track_caller]
fn wait_for_resync(cluster: &Cluster, member: &str, old_id: u64, config_map: &str) {
    until("a new member ID", || Some(voters(&cluster.api)[member]).filter(|id| *id > old_id).ok_or("the old".into()));
    wait_until_it_serves(cluster, member, config_map);
    let names = fs::read_dir(data_dir(cluster, member)).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().starts_with("damaged-")).count(), 1);
}

pub fn damaged_log(cluster: &mut Cluster) -> Outcome {
    let before = voters(&cluster.api);
    cluster.api.apply(&config_map("before-damage")).unwrap();
    ["n2", "n3"].iter().for_each(|member| control_plane(cluster, "stop", member));
    let segment = oldest_file(cluster, "n3", "log");
    flip_bits(&segment, 20, 1);
    let log = Log::of(cluster, "n3");
    control_plane(cluster, "start", "n3");
    let advice = log.wait_for("the Raft log is damaged");
    assert!(advice.contains("trellis cluster recover") && !advice.contains('{'), "{advice}");
    assert!(segment.exists(), "without quorum it may be the last copy");
    control_plane(cluster, "start", "n2");
    wait_for_resync(cluster, "n3", before["n3"], "before-damage");
    Outcome::Passed
}

/// Waits until the Service `kubernetes` leads to these members.
fn wait_for_api_endpoints(cluster: &Cluster, nodes: &str) {
    until(&format!("the API's endpoints to be {nodes}"), || {
        let ran =
            cluster.trellis(&["get", "endpoints", "kubernetes", "-o", "jsonpath={.subsets[*].addresses[*].nodeName}"]);
        if ran.stdout.trim() == nodes { Ok(()) } else { Err(format!("{ran:?}")) }
    });
}

pub fn full_disk(cluster: &mut Cluster) -> Outcome {
    const DIR: &str = "/var/lib/trellis/control-plane";
    let fill = || shell(cluster, "n2", &format!("cat /dev/zero >>{DIR}/filler || true")).ok();
    let create = |name: &str| {
        let api = Api::open(&through(cluster, &["n2"])).unwrap();
        let key = Some(trellis_lab_core::cluster::api::key("ConfigMap", "default", ""));
        let request = CreateRequest { key, json: config_map(name).to_string().into(), ..CreateRequest::default() };
        let created = api.runtime().block_on(async { api.connection().resources().create(request).await });
        created.map(drop).map_err(|status| status.message().to_owned())
    };
    let before = voters(&cluster.api);
    control_plane(cluster, "stop", "n2");
    let small =
        format!("mv {DIR} {DIR}.old; mkdir {DIR}; mount -t tmpfs -o size=256m small {DIR}; cp -a {DIR}.old/. {DIR}");
    shell(cluster, "n2", &small).ok();
    control_plane(cluster, "start", "n2");
    until("n2 to lead", || {
        Some(()).filter(|()| cluster.trellis(&["cluster", "transfer-leader", "n2"]).code == 0).ok_or("no".into())
    });

    let log = Log::of(cluster, "n2");
    fill();
    log.wait_for("transferred leadership because the disk is full");
    // It also starts on a full disk.
    control_plane(cluster, "stop", "n2");
    fill();
    control_plane(cluster, "start", "n2");
    cluster.api.apply(&config_map("while-full")).unwrap();
    wait_until_it_serves(cluster, "n2", "while-full");
    let why = create("after-full").unwrap_err();
    assert!(why.contains("the disk of control-plane member n2 is full"), "{why}");
    wait_for_api_endpoints(cluster, "n1 n3");
    let checked = trellis(cluster, &["n2"], &["cluster", "status", "--check"]);
    let expected = "the member that was asked refuses writes: the disk of control-plane member n2 is full";
    assert!(checked.code == 1 && format!("{}{}", checked.stdout, checked.stderr).contains(expected), "{checked:?}");

    for command in [&["cluster", "status"][..], &["why", "-A"]] {
        until("the other members to report the full disk", || {
            let ran = trellis(cluster, &["n1"], command);
            if ran.stdout.contains("the disk of member n2 is full") { Ok(()) } else { Err(format!("{ran:?}")) }
        });
    }

    shell(cluster, "n2", &format!("rm {DIR}/filler")).ok();
    until("n2 to accept writes", || create("after-full"));
    wait_for_api_endpoints(cluster, "n1 n2 n3");
    control_plane(cluster, "stop", "n2");
    shell(
        cluster,
        "n2",
        &format!("rm -r {DIR}.old; cp -a {DIR} {DIR}.new; umount {DIR}; rmdir {DIR}; mv {DIR}.new {DIR}"),
    )
    .ok();
    control_plane(cluster, "start", "n2");
    wait_until_it_serves(cluster, "n2", "after-full");
    assert_eq!(voters(&cluster.api), before);
    Outcome::Passed
}

/// After n1 has become the only member.
fn readmit_the_others(cluster: &Cluster, logs: &[Log; 2], config_map: &str) {
    for (member, log) in ["n2", "n3"].iter().zip(logs) {
        log.wait_for(&format!("trellis cluster add {member}"));
        until("it to be locked out for good", || {
            data_dir(cluster, member).join("locked-out").exists().then_some(()).ok_or("no marker".into())
        });
    }
    refused(shell(cluster, "n2", "trellis cluster recover --yes"), "recovered or restored without it");
    // A member that is locked out still answers with the membership that it last knew.
    let status: Value = until("n1's status", || {
        let ran = trellis(cluster, &["n1"], &["cluster", "status", "-o", "json"]);
        serde_json::from_str(&ran.stdout).map_err(|_| ran.stderr)
    });
    assert_eq!(status["members"].as_array().map(Vec::len), Some(1), "{status}");
    for member in ["n2", "n3"] {
        cluster.trellis(&["cluster", "add", member]).ok();
        wait_until_it_serves(cluster, member, config_map);
    }
    voters(&cluster.api);
    cluster.wait_all_nodes_ready();
}

pub fn lost_majority(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    cluster.api.apply(&pod("old", "n4")).unwrap();
    let pods = cluster.wait_ready("default", "app=survivor", 1);
    let running = processes(cluster, "n4", "old");
    refused(shell(cluster, "n1", "trellis cluster recover --yes"), "needs no recovery");
    trellis(cluster, &["n1"], &["create", "configmap", "last-write"]).ok();
    ["n2", "n3"].iter().for_each(|member| cluster.lab.kill(member).unwrap());

    assert_eq!(cluster.trellis(&["get", "pods", "--stale", "-o", "name"]).ok(), "pod/old\n");
    until("n1 to miss its quorum", || {
        let ran = shell(cluster, "n1", "trellis cluster recover");
        if ran.stderr.contains("Pass --yes") { Ok(()) } else { Err(ran.stderr) }
    });
    let recovered = shell(cluster, "n1", "trellis cluster recover --yes");
    assert!(recovered.code == 0 && recovered.stderr.contains("trellis cluster add n3"), "{recovered:?}");
    cluster.trellis(&["get", "configmap", "last-write"]).ok();
    cluster.api.apply(&config_map("after-recovery")).unwrap();
    cluster.api.apply(&pod("new", "n4")).unwrap();
    assert!(cluster.wait_ready("default", "app=survivor", 2).contains(&pods[0]));
    let still = processes(cluster, "n4", "old");
    assert!(running.iter().any(|process| still.contains(process)), "{running:?} {still:?}");

    // Together they are a majority of the old cluster.
    let logs = ["n2", "n3"].map(|member| Log::of(cluster, member));
    ["n2", "n3"].iter().for_each(|member| cluster.start(member));
    readmit_the_others(cluster, &logs, "after-recovery");

    // Every member now has a snapshot.
    let before = voters(&cluster.api);
    control_plane(cluster, "stop", "n3");
    flip_bits(&oldest_file(cluster, "n3", "snapshots"), 2_000, 1);
    control_plane(cluster, "start", "n3");
    wait_for_resync(cluster, "n3", before["n3"], "after-recovery");
    Outcome::Passed
}

/// A second lab, removed on drop.
struct Restored(String, PathBuf);

impl Restored {
    fn up(&self, backup: &Path) -> Ran {
        let mut command = lab_command(&self.0, &self.1);
        command.args(["up", "--workers", "0", "--restore"]).arg(backup).env(PASSPHRASE.0, PASSPHRASE.1);
        run(&mut command, LIMIT * 3)
    }
}

impl Drop for Restored {
    fn drop(&mut self) {
        run(lab_command(&self.0, &self.1).arg("down"), LIMIT);
    }
}

fn uids(api: &Api) -> BTreeMap<String, Value> {
    let kinds = ["Namespace", "Node", "Secret", "ConfigMap", "Service", "Deployment", "ReplicaSet"];
    let objects = kinds.iter().flat_map(|kind| api.list(kind, "", "").unwrap().into_iter().map(move |o| (kind, o)));
    let entry = |(kind, o): (&&str, Value)| {
        let metadata = &o["metadata"];
        (format!("{kind} {} {}", metadata["namespace"], metadata["name"]), metadata["uid"].clone())
    };
    objects.map(entry).collect()
}

pub fn backup_and_restore(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    cluster.trellis(&["create", "secret", "generic", "backed-up", "--from-literal", "password=hunter2"]).ok();
    cluster.api.apply(&web::deployment("web", 2)).unwrap();
    cluster.api.apply(&pod("old", "n2")).unwrap();
    cluster.api.apply(&config_map("in-backup")).unwrap();
    cluster.wait_ready("default", "app=web", 2);
    cluster.wait_ready("default", "app=survivor", 1);
    until("the last object that a new cluster creates", || {
        let published = cluster.api.get("ConfigMap", "kube-system", "extension-apiserver-authentication");
        published.unwrap().ok_or_else(String::new)
    });
    let (objects, running) = (uids(&cluster.api), processes(cluster, "n2", "old"));
    // n1 sees it in /run/lab.
    let file = cluster.lab.layout().node("n1").path("lab").join("cluster.backup");
    let backup = || cluster.trellis_command(&["cluster", "backup", file.to_str().unwrap()]);
    refused(run(backup().env_remove(PASSPHRASE.0), LIMIT), PASSPHRASE.0);
    run(backup().env(PASSPHRASE.0, PASSPHRASE.1), LIMIT).ok();
    refused(run(backup().env(PASSPHRASE.0, PASSPHRASE.1), LIMIT), "--force");

    let other = Restored(format!("{}r", cluster.name), cluster.folder().to_owned());
    let damaged = cluster.folder().join("damaged.backup");
    fs::copy(&file, &damaged).unwrap();
    flip_bits(&damaged, 3_000, 1);
    refused(other.up(&damaged), "the backup is damaged");
    assert!(!Layout::of(&other.0).root.exists());
    other.up(&file).ok();
    let lab = Namespaces::open(&other.0, lab_exe().into()).unwrap();
    let api = Api::open(&lab.layout().contexts()).unwrap();
    voters(&api);
    assert_eq!(uids(&api), objects);
    assert_eq!(api.get("Secret", "default", "backed-up").unwrap().unwrap()["data"]["password"], "aHVudGVyMg==");
    let on_copy =
        |args: &[&str]| run(cluster.trellis_command(args).env("TRELLIS_CONFIG", lab.layout().contexts()), LIMIT);
    let image = web::write_archive(cluster.folder()).unwrap();
    on_copy(&["image", "import", image.to_str().unwrap(), "--node", "n2"]).ok();
    until("the restored Pod to run", || {
        let ran = on_copy(&["exec", "old", "--", "sh", "-c", ":"]);
        if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
    });
    drop(other);

    // In place, while the other members run.
    cluster.api.delete("ConfigMap", "default", "in-backup", None).unwrap();
    cluster.api.apply(&pod("new", "n4")).unwrap();
    cluster.wait_ready("default", "app=survivor", 2);
    assert!(!processes(cluster, "n4", "new").is_empty());
    let logs = ["n2", "n3"].map(|member| Log::of(cluster, member));
    shell(cluster, "n1", "trellis cluster restore /run/lab/cluster.backup --yes").ok();
    readmit_the_others(cluster, &logs, "in-backup");
    until("the agent to stop a Pod that the backup lacks", || {
        Some(processes(cluster, "n4", "new")).filter(Vec::is_empty).ok_or("it runs".into())
    });
    let still = processes(cluster, "n2", "old");
    assert!(running.iter().any(|process| still.contains(process)), "{running:?} {still:?}");
    assert_eq!(uids(&cluster.api), objects);
    Outcome::Passed
}

pub fn revocation(cluster: &mut Cluster) -> Outcome {
    let [own, lost] = ["ops.json", "ops-copy.json"].map(|name| cluster.folder().join(name));
    let with = |contexts: &Path, args: &[&str]| {
        let mut command: Command = cluster.trellis_command(args);
        command.env("TRELLIS_CONFIG", contexts);
        command
    };
    cluster.trellis(&["cluster", "admin", "create", "ops", "--context-out", own.to_str().unwrap()]).ok();
    fs::copy(&own, &lost).unwrap();
    let mut watch = with(&lost, &["get", "nodes", "--watch"]);
    let mut watch = Running(watch.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
    let lines = lines_of(watch.0.stdout.take().unwrap());
    lines.recv_timeout(LIMIT).unwrap();

    run(&mut with(&own, &["cluster", "admin", "revoke", "ops"]), LIMIT).ok();
    assert_eq!(wait_for(&mut watch.0, LIMIT), 1, "the watch ends with an error");
    refused(run(&mut with(&lost, &["get", "nodes"]), LIMIT), "was revoked");
    run(&mut with(&own, &["get", "nodes"]), LIMIT).ok();
    assert_ne!(Contexts::load(&own).unwrap(), Contexts::load(&lost).unwrap());

    cluster.trellis(&["cluster", "admin", "revoke", "ops"]).ok();
    refused(run(&mut with(&own, &["get", "nodes"]), LIMIT), "was revoked");
    let listed = cluster.trellis(&["cluster", "admin", "list"]).ok();
    assert!(listed.lines().any(|line| line.contains("ops") && line.contains("Revoked")), "{listed}");

    refused(cluster.trellis(&["auth", "revoke-user", "ops"]), "cluster admin revoke");
    refused(cluster.trellis(&["config", "kubeconfig", "--remove", "--context=typo"]), "typo");
    for args in [&["config", "kubeconfig"][..], &["config", "view", "--raw"], &["cluster", "token", "create"]] {
        let path = cluster.folder().join("redirected");
        let file = fs::File::create(&path).unwrap();
        file.set_permissions(fs::Permissions::from_mode(0o644)).unwrap();
        let mut child = cluster.trellis_command(args).stdout(file).spawn().unwrap();
        assert_eq!(wait_for(&mut child, LIMIT), 0, "{args:?}");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600, "{args:?}");
    }
    Outcome::Passed
}
