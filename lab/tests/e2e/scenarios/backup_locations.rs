//! Backups through pipes and in S3. SeaweedFS and the CLI run in a node's network namespace.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    process::{Command, Stdio},
    thread,
};

use nix::sys::signal::Signal;
use serde_json::Value;
use trellis_lab_core::{backend::Backend, base::wait, node::NODE_BIN};
use trellis_test_support::seaweedfs::{self, KEY_ID, NOT_INSTALLED, SECRET_KEY, SeaweedFs, WRITE_ONLY_KEY_ID};

use super::volume_backup::{
    PASSPHRASE, agent, assert_says, create_passphrase, listed_backups, pod, shell, small_lab, start_application, until,
    wait_status,
};
use crate::{
    cluster::{Cluster, LIMIT, Ran, run},
    harness::{Outcome, Scenario},
    images::{self, Builder},
    pty::Pty,
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("backup_location_may_be_a_pipe_but_not_a_terminal", pipes).long(),
    Scenario::new("backup_location_pipe_restores_volumes_and_a_lab", piped_volumes).long(),
    Scenario::new("backup_location_s3_holds_manual_and_scheduled_backups", s3).long(),
    Scenario::new("backup_location_may_be_both_a_disk_and_s3", disk_and_s3).long(),
    Scenario::new("backup_location_s3_restores_etcd_although_the_leader_is_killed", etcd).long(),
];

const ONE_CLAIM: &str = "--volumes-only --claim default/data";
const ETCD_URL: &str = "s3://backups/etcd.backup";
const ETCD_PODS: [&str; 3] = ["chaos-etcd-0", "chaos-etcd-1", "chaos-etcd-2"];

/// An administrator's shell, with nothing of the caller's environment.
struct Admin<'a> {
    cluster: &'a Cluster,
    network_of: i32,
    home: tempfile::TempDir,
    env: BTreeMap<String, String>,
}

impl<'a> Admin<'a> {
    fn on(cluster: &'a Cluster, node: &str) -> Self {
        let env = BTreeMap::from([(PASSPHRASE.0.to_owned(), PASSPHRASE.1.to_owned())]);
        Self { cluster, network_of: cluster.lab.init_of(node).unwrap().pid, home: tempfile::tempdir().unwrap(), env }
    }

    fn with_s3(cluster: &'a Cluster, node: &str, program: &Path) -> (Self, SeaweedFs) {
        let mut admin = Self::on(cluster, node);
        // The server names sockets in /tmp after its ports.
        let ports = std::array::from_fn(|index| 20_000 + (std::process::id() % 1000) as u16 * 8 + index as u16);
        let ip = cluster.lab.topology().node(node).unwrap().address;
        let server = SeaweedFs::start(program, Some(admin.network_of), ip.into(), ports);
        admin.env.insert("AWS_ENDPOINT_URL".into(), format!("http://{}", server.address));
        admin.env.insert("AWS_ACCESS_KEY_ID".into(), KEY_ID.into());
        admin.env.insert("AWS_SECRET_ACCESS_KEY".into(), SECRET_KEY.into());
        (admin, server)
    }

    fn command(&self, script: &str) -> Command {
        let mut command = seaweedfs::isolated(Some(self.network_of));
        command.args(["env", "-C"]).arg(self.home.path());
        command.arg(format!("PATH={}:/usr/bin:/bin", self.cluster.lab.bin_dir().display()));
        command.arg(format!("TRELLIS_CONFIG={}", self.cluster.lab.layout().contexts().display()));
        command.args(std::env::var("TRELLIS_PATIENCE").map(|scale| format!("TRELLIS_PATIENCE={scale}")));
        command.args(self.env.iter().map(|(name, value)| format!("{name}={value}")));
        command.args(["bash", "-eo", "pipefail", "-c", script]).stdin(Stdio::null());
        command
    }

    fn sh(&self, script: &str) -> Ran {
        run(&mut self.command(script), LIMIT * 5)
    }

    fn on_terminal(&self, script: &str) -> Pty {
        Pty::spawn(&self.command(script), 24, 200)
    }
}

fn pipes(cluster: &mut Cluster) -> Outcome {
    let admin = Admin::on(cluster, "n1");
    let piped = admin.sh("trellis cluster backup - | tee saved | trellis cluster restore - --dry-run");
    assert_says(&piped, 0, &["to standard output"]);
    assert!(piped.stdout.starts_with("the backup is intact"), "{piped:?}");
    let truncated = admin.sh("head -c -1 saved | TMPDIR=. trellis cluster restore - --dry-run");
    assert_says(&truncated, 1, &["standard input", "truncated"]);
    assert_says(&admin.sh("trellis cluster backup - >/dev/full"), 1, &["No space left"]);
    assert_eq!(admin.sh("ls -A").ok(), "saved\n");

    for command in ["backup -", "restore - --dry-run"] {
        let terminal = admin.on_terminal(&format!("trellis cluster {command}"));
        terminal.expect("a terminal; redirect");
        assert_eq!(terminal.end(), 2);
    }
    let mut terminal = admin.on_terminal("cat saved | TRELLIS_BACKUP_PASSPHRASE= trellis cluster restore - --dry-run");
    terminal.expect("Passphrase");
    terminal.type_in(&format!("{}\n", PASSPHRASE.1));
    terminal.expect("the backup is intact");
    assert!(!terminal.text().contains(PASSPHRASE.1));
    assert_eq!(terminal.end(), 0);
    Outcome::Passed
}

fn piped_volumes(_: &mut Cluster) -> Outcome {
    let cluster = small_lab();
    start_application(&cluster, "app", &pod("app"));
    let admin = Admin::on(&cluster, "n1");
    admin.sh("trellis cluster backup - --volumes >saved; mkfifo pipe").ok();
    shell(&cluster, "app", "echo new >/data/note");
    let restore = format!("trellis cluster restore - {ONE_CLAIM}");
    assert_says(&admin.sh(&format!("head -c -1 saved | {restore} --yes")), 1, &["truncated"]);
    assert_says(&admin.sh(&format!("cat saved | setsid --wait {restore}")), 2, &["--yes"]);
    for (answer, code, note) in [("n\n", 1, "new\n"), ("y\n", 0, "old\n")] {
        let mut terminal = admin.on_terminal(&format!("cat saved | {restore}"));
        terminal.expect("[y/N]");
        terminal.type_in(answer);
        assert_eq!(terminal.end(), code);
        assert_eq!(shell(&cluster, "app", "cat /data/note"), note);
    }

    let home = admin.home;
    drop(cluster);
    let (saved, pipe) = (fs::read(home.path().join("saved")).unwrap(), home.path().join("pipe"));
    let path = pipe.display().to_string();
    thread::spawn(move || fs::write(pipe, saved));
    let args = ["--control-planes", "1", "--workers", "1", "--restore", &path];
    let restored = Cluster::up_named("b", &args, &[PASSPHRASE]).unwrap();
    images::import(&restored, &[Builder::new("busybox")]);
    assert_eq!(shell(&restored, "app", "cat /data/note"), "old\n");
    Outcome::Passed
}

fn s3(_: &mut Cluster) -> Outcome {
    let Some(program) = seaweedfs::program() else { return Outcome::Skipped(NOT_INSTALLED.into()) };
    let cluster = &small_lab();
    let (admin, server) = Admin::with_s3(cluster, "n2", &program);
    start_application(cluster, "app", &pod("app"));
    manual_backups(&admin, &server);
    broken_uploads(&admin, &server);
    scheduled_backups(&admin, &server);
    Outcome::Passed
}

fn disk_and_s3(_: &mut Cluster) -> Outcome {
    let Some(program) = seaweedfs::program() else { return Outcome::Skipped(NOT_INSTALLED.into()) };
    let cluster = &small_lab();
    let (admin, server) = Admin::with_s3(cluster, "n2", &program);
    let set = |settings: &str| admin.sh(&format!("trellis cluster settings set {settings}"));
    let back_up = || admin.sh("trellis cluster backup --now");
    let members = || listed_backups(cluster).iter().map(|backup| backup["member"].clone()).collect::<Vec<_>>();
    create_passphrase(cluster);
    let keys = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| format!("--from-literal={name}=${name}"));
    admin.sh(&format!("trellis -n kube-system create secret generic backup-s3 {}", keys.join(" "))).ok();
    set("backup-s3-endpoint=$AWS_ENDPOINT_URL backup-s3-copy=s3://backups/home backup-retention=1").ok();
    assert!(set("backup-directory=s3://backups/other").stderr.contains("must be auto or a directory"));

    for _ in 0..2 {
        assert!(back_up().ok().contains("uploaded a copy to s3://backups/home/"));
    }
    let [copy, file] = &listed_backups(cluster)[..] else { panic!("{:?}", members()) };
    assert_eq!((&copy["started"], &copy["bytes"]), (&file["started"], &file["bytes"]));
    admin.sh(&format!("trellis cluster restore {} --dry-run", copy["path"])).ok();

    set("backup-directory=/proc/backups").ok();
    assert_says(&back_up(), 1, &["cannot write to /proc/backups"]);
    assert_eq!(members(), ["n1", ""], "the newest is in S3");

    set("backup-directory=auto").ok();
    drop(server);
    assert_says(&back_up(), 1, &["it is on disk, but not in s3://backups/home"]);
    assert_says(&admin.sh("trellis cluster backups"), 0, &["cannot list s3://backups/home"]);
    let [newest] = &listed_backups(cluster)[..] else { panic!("{:?}", members()) };
    assert_ne!(newest["started"], file["started"]);
    Outcome::Passed
}

fn manual_backups(admin: &Admin<'_>, server: &SeaweedFs) {
    let backup = "trellis cluster backup s3://backups/manual.backup --volumes";
    assert_says(&admin.sh(&format!("AWS_ACCESS_KEY_ID= AWS_SECRET_ACCESS_KEY= {backup}")), 1, &["no S3 credentials"]);
    assert_says(&admin.sh(&format!("AWS_SECRET_ACCESS_KEY=x {backup}")), 1, &["secret access key is wrong"]);
    let sum = shell(admin.cluster, "app", "head -c 300000 /dev/urandom >/data/large; md5sum /data/large");
    admin.sh(backup).ok();
    assert_says(&admin.sh(backup), 1, &["the object exists", "--force"]);
    assert_eq!(server.keys(""), ["manual.backup"]);

    for (variables, is_remote) in [("", false), ("TMPDIR=/nonexistent", true)] {
        shell(admin.cluster, "app", "rm /data/large");
        let ran =
            admin.sh(&format!("{variables} trellis cluster restore s3://backups/manual.backup {ONE_CLAIM} --yes"));
        assert_eq!((ran.code, ran.stderr.contains("reads it from S3")), (0, is_remote), "{ran:?}");
        assert_eq!(shell(admin.cluster, "app", "md5sum /data/large"), sum);
    }
    shell(admin.cluster, "app", "rm /data/large");
}

fn broken_uploads(admin: &Admin<'_>, server: &SeaweedFs) {
    let signal_agent = |signal: Signal| admin.cluster.lab.signal_daemon("n2", "node-agent", signal as i32).unwrap();
    let break_with = |fault: &dyn Fn(&str), why: &str| {
        // The backup cannot end while the agent is stopped.
        signal_agent(Signal::SIGSTOP);
        let script = "echo $$ >pid; exec trellis cluster backup s3://backups/broken --volumes --skip-unavailable";
        let mut command = admin.command(script);
        let backup = thread::spawn(move || run(&mut command, LIMIT * 3));
        fault(&until("the upload to start", || server.uploads().pop().ok_or_else(String::new)));
        signal_agent(Signal::SIGCONT);
        assert_says(&backup.join().unwrap(), 1, &[why]);
        assert_eq!((server.keys("broken"), server.uploads()), (vec![], vec![]));
    };
    break_with(&|id| drop(server.request("DELETE", &format!("/broken?uploadId={id}"))), "aborted on the server");
    break_with(&|_| drop(admin.sh("kill $(cat pid)").ok()), "interrupted");
    admin.cluster.wait_all_nodes_ready();
}

fn scheduled_backups(admin: &Admin<'_>, server: &SeaweedFs) {
    let cluster = admin.cluster;
    let use_key = |id: &str| {
        let secret = serde_json::json!({"apiVersion": "v1", "kind": "Secret",
            "metadata": {"name": "backup-s3", "namespace": "kube-system"},
            "stringData": {"AWS_ACCESS_KEY_ID": id, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}});
        cluster.apply("secret.json", &secret.to_string());
    };
    let fails_with = |why: &str| wait_status(cluster, why, |status| status["failure"].to_string().contains(why));
    create_passphrase(cluster);
    let settings = "backup-s3-endpoint=$AWS_ENDPOINT_URL backup-directory=s3://backups/daily/ backup-retention=2";
    admin.sh(&format!("trellis cluster settings set {settings} backup-volumes=true backup-schedule='@every 2s'")).ok();
    fails_with("backup-s3 does not exist");
    use_key(&format!("{KEY_ID}X"));
    fails_with("the access key ID is unknown");
    use_key(WRITE_ONLY_KEY_ID);
    let first = wait_status(cluster, "a success", |status| status["lastSuccess"]["volumes"] == 2);
    assert!(admin.sh("trellis -n kube-system get events").ok().contains("BackupRetentionFailed"));

    // The first page of the listing has only objects that retention must leave.
    let first = first["lastSuccess"]["path"].as_str().unwrap().strip_prefix("s3://backups/daily/").unwrap();
    let (ours, _) = first.rsplit_once('-').unwrap();
    let old = "20000101T000000Z.backup";
    let foreign = [
        format!("/daily/{ours}-0[000-259].backup"),
        format!("/daily/trellis-00000000-{old}"),
        format!("/{{daily/copies,daily-too}}/{ours}-{old}"),
    ];
    for objects in &foreign {
        server.request("PUT", objects);
    }
    server.request("PUT", &format!("/daily/{ours}-{old}"));
    use_key(KEY_ID);
    let stored = || server.keys(&format!("daily/{ours}-2"));
    until("retention", || match stored().as_slice() {
        [older, _] if *older > format!("daily/{first}") => Ok(()),
        keys => Err(keys.join(" ")),
    });
    for objects in &foreign {
        server.request("GET", objects);
    }

    agent(cluster, "stop");
    fails_with(".incomplete.backup");
    admin.sh("trellis cluster settings reset backup-schedule").ok();
    let status = wait_status(cluster, "the last run to end", |status| status["running"].is_null());
    assert_eq!(stored().iter().filter(|key| key.ends_with("Z.backup")).count(), 2);
    assert_eq!(server.uploads(), [""; 0]);
    let verified = admin.sh(&format!("trellis cluster restore {} --dry-run", status["lastSuccess"]["path"]));
    assert!(verified.ok().contains("2 volumes"));

    let shown = admin.sh("trellis cluster settings; trellis cluster backup-status; trellis get events -A").ok()
        + &fs::read_to_string(cluster.lab.log("n1", "control-plane")).unwrap();
    assert!(!shown.contains(KEY_ID) && !shown.contains(SECRET_KEY), "{shown}");
}

#[track_caller]
fn etcdctl(cluster: &Cluster, pod: &str, args: &[&str]) -> String {
    until(&format!("etcdctl {args:?} in {pod}"), || {
        let ran = cluster.trellis(&[&["exec", pod, "--", "etcdctl"], args].concat());
        let log = || cluster.trellis(&["logs", pod, "--tail", "100"]).stdout;
        if ran.code == 0 { Ok(ran.stdout) } else { Err(format!("{ran:?}\n{}", log())) }
    })
}

/// Each replica's keys, values and revisions, once it has caught up with a quorum.
fn etcd_contents(cluster: &Cluster) -> [Value; 3] {
    ETCD_PODS.map(|pod| {
        let reply = etcdctl(cluster, pod, &["get", "--prefix", "", "-w", "json"]);
        serde_json::from_str::<Value>(&reply).unwrap()["kvs"].take()
    })
}

/// Runs `restore`, and calls `kill` with the leader in one of the `phases`. Returns false if they passed unseen.
fn interrupted(cluster: &Cluster, restore: &(dyn Fn() -> Ran + Sync), phases: &[&str], kill: &dyn Fn(&str)) -> bool {
    thread::scope(|scope| {
        let restoring = scope.spawn(restore);
        let due = wait::until("the phase of the restore", LIMIT * 5, || {
            if restoring.is_finished() {
                return Ok(None);
            }
            let members = cluster.api.status().map_err(|error| error.to_string())?.members;
            let leader = members.into_iter().find(|member| member.role == "leader").ok_or("no leader")?;
            let status = cluster.trellis(&["cluster", "restore-status", "-o", "json"]).stdout;
            let status: Value = serde_json::from_str(&status).unwrap_or_default();
            let phase = phases.iter().find(|phase| status["phase"] == **phase).ok_or_else(|| status.to_string())?;
            Ok(Some((leader.name, phase)))
        });
        let due = due.unwrap();
        if let Some((leader, phase)) = &due {
            kill(leader);
            eprintln!("  killed the leader {leader} in the phase {phase}");
        }
        restoring.join().unwrap().ok();
        due.is_some()
    })
}

fn etcd(_: &mut Cluster) -> Outcome {
    let Some(program) = seaweedfs::program() else { return Outcome::Skipped(NOT_INSTALLED.into()) };
    if let Some(why) = images::missing(&images::ETCD) {
        return Outcome::Skipped(why);
    }
    // Each member also runs a replica.
    let cluster = &Cluster::up_named("a", &["--control-planes", "3", "--workers", "1"], &[]).unwrap();
    cluster.restore_settings().unwrap();
    cluster.trellis(&["cordon", "n4"]).ok();
    let (admin, _server) = Admin::with_s3(cluster, "n4", &program);
    images::import(cluster, &[images::etcd("quay.io/coreos/etcd:v3.4.23")]);
    cluster.apply("etcd.yaml", include_str!("../../../../examples/chaos/etcd.yaml"));
    for (pod, key) in ETCD_PODS.into_iter().zip(["kept", "changed", "deleted"]) {
        etcdctl(cluster, pod, &["put", key, "old"]);
    }
    let saved = etcd_contents(cluster);
    assert!(saved.iter().all(|keys| keys.as_array().unwrap().len() == 3), "{saved:?}");
    let backup = admin.sh(&format!("trellis cluster backup {ETCD_URL} --volumes"));
    assert!(backup.stderr.contains("3 Pods were frozen") && !backup.stderr.contains("instants"), "{backup:?}");
    assert!(backup.ok().contains("3 volumes"));

    let round = |restore: &(dyn Fn() -> Ran + Sync), phases: &[&str], kill: &dyn Fn(&str)| {
        let was_killed = (0..10).any(|_| {
            for change in [&["put", "changed", "new"][..], &["put", "added", "new"], &["del", "deleted"]] {
                etcdctl(cluster, ETCD_PODS[0], change);
            }
            assert!(etcd_contents(cluster).iter().all(|keys| *keys != saved[0]));
            let was_killed = interrupted(cluster, restore, phases, kill);
            assert_eq!(etcd_contents(cluster), saved);
            cluster.wait_ready("default", "app=chaos-etcd", 3);
            was_killed
        });
        assert!(was_killed, "the restore was never seen in {phases:?}");
    };
    let claims = "--claim=default/data-chaos-etcd-{0,1,2}";
    let online =
        || admin.sh(&format!("trellis cluster restore {ETCD_URL} --volumes-only {claims} -y --node-timeout 2m"));
    let whole_cluster = || {
        let trellis = format!("{NODE_BIN}/trellis");
        let argv = [&trellis, "cluster", "restore", ETCD_URL, "--yes", "--node-timeout", "2m"];
        let output = cluster.lab.run("n1", &argv, &admin.env).unwrap();
        Ran { code: output.code, stdout: output.stdout, stderr: output.stderr }
    };
    let kill_process = |node: &str| cluster.lab.signal_daemon(node, "control-plane", Signal::SIGKILL as i32).unwrap();
    let cut_power = |node: &str| {
        cluster.lab.kill(node).unwrap();
        cluster.start(node);
    };
    round(&online, &["Staging"], &kill_process);
    round(&online, &["Stopping", "Swapping"], &cut_power);
    round(&whole_cluster, &["Stopping", "Swapping"], &kill_process);
    etcdctl(cluster, ETCD_PODS[0], &["put", "added", "after"]);
    Outcome::Passed
}
