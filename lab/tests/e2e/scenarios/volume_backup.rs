//! Backups that include volumes, and scheduled backups.

mod damaged;
mod instant;
mod lost_machine;
mod operation;
mod passes;
mod room;
mod safeguards;
mod under_load;

use std::{
    collections::BTreeMap,
    fs,
    io::Read as _,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Output, Stdio},
};

use serde_json::{Value, json};
use trellis_lab_core::{backend::Backend, base::wait, node::NODE_BIN};
use trellis_proto::ports::CONTROL_PLANE_METRICS;

use crate::{
    cluster::{Cluster, LIMIT, Ran, run},
    harness::{Outcome, Scenario},
    images::{self, Builder},
    postgres,
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("scheduled_backups_are_pruned_and_reported_by_every_member", scheduled).long().faults(),
    Scenario::new("a_backup_outlives_the_leaders_machine", lost_machine::restore_from_the_copy),
    Scenario::new("backups_are_copied_again_after_a_loss", lost_machine::copy_again).long(),
    Scenario::new("a_restore_after_a_lost_machine_names_what_it_passes_over", lost_machine::restore_volumes).long(),
    Scenario::new("a_backup_leaves_a_quarter_of_the_disk_free", room::quarter).long(),
    Scenario::new("a_backup_shows_replicas_at_one_instant", instant::with_local_copies),
    Scenario::new("a_backup_without_room_shows_one_instant_and_always_thaws", instant::without_room).long(),
    Scenario::new("a_backup_restores_the_tree_at_the_freeze_despite_power_cuts", passes::seeded_changes).long(),
    Scenario::new("a_volume_that_fills_its_disk_is_backed_up_while_its_pod_runs", passes::full_disk).long(),
    Scenario::new("twenty_backups_and_a_move_under_load_are_consistent", under_load::backups_and_moves).long(),
    Scenario::new("a_backup_never_leaves_a_volume_out_silently", left_out).long(),
    Scenario::new("a_backup_replaces_newer_volume_data_only_when_confirmed", same_cluster).long(),
    Scenario::new("a_backup_restores_volumes_on_nodes_with_other_names", other_nodes).long(),
    Scenario::new("a_restore_survives_its_client_its_leader_and_a_power_cut", operation::interrupted).long(),
    Scenario::new("a_restore_finds_moved_volumes_and_replaces_a_lost_node", operation::relocated).long(),
    Scenario::new("a_restore_does_not_trust_what_a_dead_node_may_hold", operation::dead_node).long(),
    Scenario::new("a_restore_that_finds_damage_while_staging_leaves_nothing", damaged::while_staging).long(),
    Scenario::new("a_restore_spares_backups_and_disks_and_can_be_ended", safeguards::all).long(),
];

pub(super) const PASSPHRASE: (&str, &str) = ("TRELLIS_BACKUP_PASSPHRASE", "correct horse battery");
const WORKER: &str = "n2";
/// The backup file, as node n1 sees it.
const FILE_ON_MEMBER: &str = "/var/lib/trellis/test.backup";
const CLAIMS: [&str; 2] = ["data", "wal"];
const STATIC_VOLUME: &str = "{apiVersion: v1, kind: PersistentVolume, metadata: {name: disk}, spec: {
  capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], storageClassName: manual, hostPath: {path: /mnt/disk}}}";
const FILL: &str = "cd /data; echo old >note; echo old >/wal/note; echo private >secret; chown 70:71 secret
chmod 4640 secret; ln secret hard; ln -s secret soft; dd if=/dev/urandom of=sparse bs=4k seek=25000 count=1; sync -f /data";
const DESCRIBE: &str = "cd /data; stat -c '%N %u:%g %a %h %s %b' note secret hard soft sparse; cat note /wal/note";

#[track_caller]
pub(super) fn until<T>(what: &str, look: impl FnMut() -> Result<T, String>) -> T {
    wait::until(what, LIMIT, look).unwrap_or_else(|e| panic!("{e}"))
}

#[track_caller]
pub(super) fn assert_says(ran: &Ran, code: i32, texts: &[&str]) {
    assert!(ran.code == code && texts.iter().all(|text| ran.stderr.contains(text)), "expected {texts:?}: {ran:?}");
}

/// A member and a worker.
pub(super) fn small_lab() -> Cluster {
    Cluster::up_named("a", &["--control-planes", "1", "--workers", "1"], &[]).unwrap()
}

fn restored_lab(file: &Path) -> Cluster {
    let args = ["--control-planes", "1", "--workers", "0", "--restore", file.to_str().unwrap()];
    Cluster::up_named("b", &args, &[PASSPHRASE]).unwrap()
}

fn backup_file(cluster: &Cluster) -> PathBuf {
    cluster.lab.layout().node("n1").path("data").join("test.backup")
}

/// `trellis cluster VERB FILE FLAGS`.
fn with_file(cluster: &Cluster, verb: &str, file: &Path, flags: &[&str]) -> Ran {
    run(cluster.trellis_command(&["cluster", verb]).arg(file).args(flags).envs([PASSPHRASE]), LIMIT * 3)
}

/// A backup to standard output, which goes only as far as it is read.
struct StalledBackup {
    process: Child,
    written: Vec<u8>,
}

impl StalledBackup {
    fn start(cluster: &Cluster, flags: &[&str]) -> Self {
        let mut command = cluster.trellis_command(&["cluster", "backup", "-", "--volumes"]);
        command.args(flags).envs([PASSPHRASE]).stdout(Stdio::piped()).stderr(Stdio::piped());
        Self { process: command.spawn().unwrap(), written: Vec::new() }
    }

    #[track_caller]
    fn advance(mut self, bytes: u64) -> Self {
        let read = self.process.stdout.as_mut().unwrap().take(bytes).read_to_end(&mut self.written).unwrap();
        assert!(read as u64 == bytes, "{:?}", self.process.wait_with_output());
        self
    }

    fn finish(self, file: &Path) -> Ran {
        let Output { status, stdout, stderr } = self.process.wait_with_output().unwrap();
        fs::write(file, [self.written, stdout].concat()).unwrap();
        Ran { code: status.code().unwrap(), stdout: String::new(), stderr: String::from_utf8(stderr).unwrap() }
    }
}

fn restore_on_member(cluster: &Cluster, flags: &[&str]) -> Ran {
    let env = BTreeMap::from([(PASSPHRASE.0.to_owned(), PASSPHRASE.1.to_owned())]);
    let program = format!("{NODE_BIN}/trellis");
    let argv = [&[&program, "cluster", "restore", FILE_ON_MEMBER], flags].concat();
    let output = cluster.lab.run("n1", &argv, &env).unwrap();
    Ran { code: output.code, stdout: output.stdout, stderr: output.stderr }
}

pub(super) fn agent(cluster: &Cluster, action: &str) {
    cluster.lab_command(&["daemon", action, WORKER, "node-agent"]).ok();
}

/// Runs a script in a Pod, as soon as that is possible.
#[track_caller]
pub(super) fn shell(cluster: &Cluster, pod: &str, script: &str) -> String {
    until(&format!("{pod} to run {script}"), || {
        let ran = cluster.trellis(&["exec", pod, "--", "sh", "-ec", script]);
        if ran.code == 0 { Ok(ran.stdout) } else { Err(format!("{ran:?}")) }
    })
}

/// Mounts both claims, and prefers the worker.
fn pod_spec() -> Value {
    let worker =
        json!({"matchExpressions": [{"key": "node-role.kubernetes.io/control-plane", "operator": "DoesNotExist"}]});
    json!({"terminationGracePeriodSeconds": 1,
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": worker}]}},
        "volumes": CLAIMS.map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}})),
        "containers": [{"name": "main", "image": "busybox", "imagePullPolicy": "Never", "command": ["sleep", "3600"],
            "volumeMounts": CLAIMS.map(|name| json!({"name": name, "mountPath": format!("/{name}")}))}]})
}

pub(super) fn pod(name: &str) -> String {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": pod_spec()}).to_string()
}

/// Its Pod is `app-0`.
fn stateful_set() -> String {
    let labels = json!({"app": "app"});
    let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "app"},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod_spec()}}});
    set.to_string()
}

fn create_claims(cluster: &Cluster) {
    for claim in CLAIMS {
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": claim},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
        cluster.apply("claim.json", &claim.to_string());
    }
}

/// Starts the Pod `name` from `manifest` on the worker, fills its volumes, and returns the output of [`DESCRIBE`].
pub(super) fn start_application(cluster: &Cluster, name: &str, manifest: &str) -> String {
    images::import(cluster, &[Builder::new("busybox")]);
    create_claims(cluster);
    cluster.apply("application.json", manifest);
    let running = cluster.wait_pod(name, "to run", |pod| pod["status"]["phase"] == "Running");
    assert_eq!(running["spec"]["nodeName"], WORKER);
    shell(cluster, name, FILL);
    shell(cluster, name, DESCRIBE)
}

fn backup_status(cluster: &Cluster) -> Value {
    serde_json::from_str(&cluster.trellis(&["cluster", "backup-status", "-o", "json"]).ok()).unwrap()
}

#[track_caller]
pub(super) fn wait_status(cluster: &Cluster, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    until(what, || {
        let status = backup_status(cluster);
        if holds(&status) { Ok(status) } else { Err(status.to_string()) }
    })
}

#[track_caller]
pub(super) fn listed_backups(cluster: &Cluster) -> Vec<Value> {
    let listing: Value = serde_json::from_str(&cluster.trellis(&["cluster", "backups", "-o", "json"]).ok()).unwrap();
    listing["items"].as_array().unwrap().clone()
}

pub(super) fn create_passphrase(cluster: &Cluster) {
    // As from a file that an editor wrote.
    let literal = format!("--from-literal=passphrase={}\n", PASSPHRASE.1);
    cluster.trellis(&["-n", "kube-system", "create", "secret", "generic", "backup-passphrase", &literal]).ok();
}

/// Where this machine sees the file of a scheduled run.
fn file_of(cluster: &Cluster, run: &Value) -> PathBuf {
    let path = run["path"].as_str().unwrap().strip_prefix("/var/lib/trellis/").unwrap();
    cluster.lab.layout().node(run["member"].as_str().unwrap()).path("data").join(path)
}

/// Turns scheduled backups of the shared lab off again, however the scenario ends.
struct ResetSchedule<'a>(&'a Cluster);

impl Drop for ResetSchedule<'_> {
    fn drop(&mut self) {
        self.0.trellis(&["cluster", "settings", "reset", "backup-schedule", "backup-retention"]);
        self.0.trellis(&["-n", "kube-system", "delete", "secret", "backup-passphrase"]);
    }
}

fn scheduled(cluster: &mut Cluster) -> Outcome {
    let cluster = &*cluster;
    let reset = ResetSchedule(cluster);
    cluster.trellis(&["cluster", "settings", "set", "backup-schedule=@every 1s", "backup-retention=1"]).ok();
    wait_status(cluster, "a failure", |status| {
        status["failure"].to_string().contains("backup-passphrase does not exist")
    });
    assert!(cluster.trellis(&["-n", "kube-system", "get", "events"]).ok().contains("BackupFailed"));

    create_passphrase(cluster);
    let first = wait_status(cluster, "a success", |status| status["lastSuccess"].is_object())["lastSuccess"].clone();
    let first_file = file_of(cluster, &first);
    let foreign = first_file.with_file_name("manual.backup");
    fs::write(&foreign, "").unwrap();
    until("retention to delete the first backup", || if first_file.exists() { Err(String::new()) } else { Ok(()) });
    assert!(foreign.exists());

    let members = cluster.api.status().unwrap().members;
    let successor = members.iter().find(|member| member.role == "follower").unwrap().name.as_str();
    cluster.trellis(&["cluster", "transfer-leader", successor]).ok();
    wait_status(cluster, "a backup by the new leader", |status| status["lastSuccess"]["member"] == successor);
    drop(reset);
    let idle = wait_status(cluster, "the last run to end", |status| status["running"].is_null());
    let last = &idle["lastSuccess"];
    with_file(cluster, "restore", &file_of(cluster, last), &["--dry-run"]).ok();

    let listed = listed_backups(cluster);
    assert!(listed.iter().any(|backup| backup["member"] == first["member"]), "{listed:?}");
    for member in [&last["member"], &last["copyMember"]] {
        let file = listed.iter().rfind(|backup| backup["member"] == *member).unwrap();
        assert!(["path", "bytes", "started"].iter().all(|key| file[key] == last[key]), "{listed:?}");
    }

    cluster.lab_command(&["daemon", "restart", successor, "control-plane"]).ok();
    let started: jiff::Timestamp = last["started"].as_str().unwrap().parse().unwrap();
    let metric = format!("trellis_backup_last_success_timestamp_seconds {}\n", started.as_second());
    for member in &members {
        until(&format!("{metric} on {}", member.name), || {
            let address = SocketAddr::from(([127, 0, 0, 1], CONTROL_PLANE_METRICS));
            let response = cluster.lab.http_get(&member.name, address, "/metrics", LIMIT).map_err(|e| e.to_string())?;
            if response.body.contains(&metric) { Ok(()) } else { Err(response.body) }
        });
    }
    Outcome::Passed
}

fn left_out(_: &mut Cluster) -> Outcome {
    let cluster = &small_lab();
    start_application(cluster, "app", &pod("app"));
    cluster.apply("static.yaml", STATIC_VOLUME);
    let file = backup_file(cluster);
    let named = ["default/data", "default/wal", "objects only", "disk: static", "/mnt/disk"];
    assert_says(&with_file(cluster, "backup", &file, &["--objects-only"]), 0, &named);
    assert_says(&with_file(cluster, "restore", &file, &["--dry-run"]), 0, &named);
    assert_says(&with_file(cluster, "restore", &file, &["--volumes-only"]), 1, &["no volume data"]);
    fs::remove_file(&file).unwrap();

    create_passphrase(cluster);
    let settings = ["backup-schedule=@every 1s", "backup-retention=1"];
    cluster.trellis(&[&["cluster", "settings", "set"], &settings[..]].concat()).ok();
    let status = wait_status(cluster, "a backup with volumes", |status| status["lastSuccess"]["volumes"] == 2);
    assert!(status["lastSuccess"]["leftOut"].to_string().contains("disk: static"), "{status}");
    assert!(cluster.trellis(&["cluster", "backup-status"]).ok().contains("same disk as the data"));
    let earlier = file.with_file_name("earlier.backup");
    until("a manual backup between the scheduled ones", || {
        let ran = with_file(cluster, "backup", &earlier, &["--force"]);
        if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
    });

    agent(cluster, "stop");
    let named = ["default/data", "default/wal", "could not be read"];
    assert_says(&with_file(cluster, "backup", &file, &[]), 1, &[&named[..], &[WORKER, "--skip-unavailable"]].concat());
    assert_says(&with_file(cluster, "restore", &file, &["--dry-run"]), 0, &named);
    assert_says(&with_file(cluster, "backup", &earlier, &["--force"]), 1, &["earlier.backup.incomplete"]);
    assert!(with_file(cluster, "restore", &earlier, &["--dry-run"]).ok().contains("2 volumes"));
    assert_says(&with_file(cluster, "restore", &earlier.with_added_extension("incomplete"), &["--dry-run"]), 0, &named);
    assert_says(&with_file(cluster, "backup", &file, &["--force", "--skip-unavailable"]), 0, &named);
    assert_says(&with_file(cluster, "restore", &file, &["--dry-run"]), 0, &named);

    let status = wait_status(cluster, "an incomplete backup", |status| status["failure"]["volumes"] == 0);
    assert!(status["failure"]["path"].as_str().unwrap().ends_with(".incomplete.backup"), "{status}");
    let complete = with_file(cluster, "restore", &file_of(cluster, &status["lastSuccess"]), &["--dry-run"]);
    assert!(complete.ok().contains("2 volumes"), "retention must keep the last complete backup");

    cluster.trellis(&["annotate", "namespace", "default", "trellis.dev/backup=false"]).ok();
    assert_says(&with_file(cluster, "backup", &file, &["--force"]), 0, &["default/data", "trellis.dev/backup=false"]);
    Outcome::Passed
}

fn same_cluster(_: &mut Cluster) -> Outcome {
    let cluster = &small_lab();
    let saved = start_application(cluster, "app", &pod("app"));
    let file = backup_file(cluster);
    assert!(with_file(cluster, "backup", &file, &["--volumes"]).ok().contains("and 2 volumes"));
    let change = || shell(cluster, "app", "echo new >/data/note; echo new >/wal/note");
    let notes = || shell(cluster, "app", "cat /data/note /wal/note");
    change();

    assert_says(&with_file(cluster, "restore", &file, &["--volumes-only", "--yes"]), 0, &["left as it is"]);
    let one_claim = ["--volumes-only", "--claim", "default/wal", "--yes"];
    assert_says(&with_file(cluster, "restore", &file, &one_claim[..3]), 2, &["default/wal", "--yes"]);
    assert_says(&restore_on_member(cluster, &[]), 2, &["default/data", "default/wal", "--yes"]);
    restore_on_member(cluster, &["--yes", "--objects-only"]).ok();
    assert_eq!(notes(), "new\nnew\n");

    with_file(cluster, "restore", &file, &one_claim).ok();
    assert_eq!(notes(), "new\nold\n");
    change();
    assert_says(&restore_on_member(cluster, &["--yes"]), 0, &["Restored default/data", "Restored default/wal"]);
    assert_eq!(shell(cluster, "app", DESCRIBE), saved);

    // The node is away during the restore. Its volumes stay closed to new Pods until the restore is repeated.
    change();
    agent(cluster, "stop");
    let interrupted = restore_on_member(cluster, &["--yes", "--node-timeout", "1s"]);
    assert_says(&interrupted, 1, &["2 volumes not restored", "--volumes-only"]);
    agent(cluster, "start");
    cluster.apply("late.json", &pod("late"));
    until("the new Pod to wait", || {
        let described = cluster.trellis(&["describe", "pod", "late"]).stdout;
        if described.contains("waiting for its data from a backup") { Ok(()) } else { Err(described) }
    });
    assert_says(&with_file(cluster, "restore", &file, &["--volumes-only"]), 2, &["--yes"]);
    with_file(cluster, "restore", &file, &["--volumes-only", "--yes"]).ok();
    assert_eq!(shell(cluster, "late", DESCRIBE), saved);
    change();
    with_file(cluster, "restore", &file, &["--volumes-only", "--yes"]).ok();
    assert_eq!(notes(), "new\nnew\n");
    Outcome::Passed
}

fn other_nodes(shared: &mut Cluster) -> Outcome {
    let file = shared.folder().join("other-nodes.backup");
    let source = small_lab();
    let saved = start_application(&source, "app-0", &stateful_set());
    with_file(&source, "backup", &file, &["--volumes"]).ok();
    drop(source);

    let restored = restored_lab(&file);
    let image = Builder::new("busybox").write(restored.folder());
    restored.trellis(&["image", "import", image.to_str().unwrap(), "--node", "n1"]).ok();
    assert_eq!(shell(&restored, "app-0", DESCRIBE), saved);
    assert_eq!(restored.wait_ready("default", "app=app", 1)[0].node, "n1");
    Outcome::Passed
}
