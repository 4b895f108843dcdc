//! Held upgrades and rollbacks with the real `install.sh`, on lab nodes with a stand-in for systemd.

use std::{
    collections::BTreeSet,
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::Command,
    sync::mpsc::{Receiver, RecvTimeoutError, channel},
    thread,
    time::Duration,
};

use serde_json::{Value, json};
use trellis_lab_core::{backend::Backend, base::programs::NAMES, cluster::up, node::NODE_BIN};

use super::{LEVEL, NEW, Upgrade, WORKER, pod_on, until};
use crate::{
    cluster::{Cluster, LIMIT, Ran, run},
    harness::Outcome,
    images,
    scenarios::recovery::PASSPHRASE,
};

const PACKAGING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging");
const PREFIX: &str = "/opt/trellis/installed";
const NODES: [&str; 4] = ["n1", "n2", "n3", WORKER];
const REDIS: &str = "redis:7";
const WRITE_PAUSE: Duration = Duration::from_millis(500);

/// Upgrades under a hold, rolls back, upgrades again and finalizes, while a client writes to Redis and to the API.
pub fn whole_cluster(cluster: &mut Cluster) -> Outcome {
    if let Some(missing) = images::REDIS.into_iter().find(|program| !Path::new(program).exists()) {
        return Outcome::Skipped(format!("{missing} is missing"));
    }
    let mut upgrade = Upgrade::installed(cluster, &NODES);
    images::import(upgrade.cluster, &[images::redis(REDIS)]);
    upgrade.start_database("before");
    let (cli, config) = (upgrade.old_cli.clone(), upgrade.cluster.lab.layout().contexts());
    let (writing, stop) = channel();
    let writer = thread::spawn(move || write_until(&stop, &cli, &config));

    upgrade.upgrade_under_a_hold();
    upgrade.start_database("during");
    upgrade.exec("during", &["redis-cli", "set", "written", "under-the-hold"]);
    upgrade.roll_all_back();
    upgrade.upgrade_and_finalize();

    drop(writing);
    let acknowledged = writer.join().unwrap();
    let in_api = upgrade.cluster.trellis(&["get", "configmaps", "-o", "jsonpath={.items[*].metadata.name}"]).ok();
    let in_database = upgrade.exec("before", &["redis-cli", "smembers", "writes"]);
    for (written, found) in acknowledged.iter().zip([in_api, in_database]) {
        let found: BTreeSet<String> = found.split_whitespace().map(str::to_owned).collect();
        eprintln!("  {} acknowledged writes", written.len());
        assert!(!written.is_empty() && written.is_subset(&found), "{written:?} are not all in {found:?}");
    }
    for pod in ["before", "during"] {
        upgrade.assert_never_restarted(pod);
    }
    Outcome::Passed
}

/// Without the hold that `install.sh` requests, the only member would raise the level before anyone could ask it not to.
pub fn one_member(cluster: &mut Cluster) -> Outcome {
    let mut upgrade = Upgrade::installed(cluster, &["n1"]);
    upgrade.check_with_leader("n1");
    for member in ["n2", "n3"] {
        upgrade.cluster.trellis(&["cluster", "remove", member]).ok();
        upgrade.cluster.lab.stop_daemon(member, "control-plane").unwrap();
    }
    let file = upgrade.cluster.lab.layout().node("n1").path("lab").join("before.backup");
    let mut backup = upgrade.cluster.trellis_command(&["cluster", "backup", file.to_str().unwrap()]);
    run(backup.env(PASSPHRASE.0, PASSPHRASE.1), LIMIT).ok();
    upgrade.install("n1", &[]);
    // A second run must not keep the new programs as the previous ones.
    upgrade.install("n1", &[]);
    upgrade.wait_status(upgrade.released_level, "possible", 6);
    // The backup is older than the hold.
    let restore = format!("{}='{}' trellis cluster restore /run/lab/before.backup --yes", PASSPHRASE.0, PASSPHRASE.1);
    let restored = upgrade.shell("n1", &restore);
    assert!(
        restored.code == 0 && restored.stderr.contains(&format!("held at {}", upgrade.released_level)),
        "{restored:?}"
    );
    upgrade.wait_status(upgrade.released_level, "possible", 6);
    upgrade.fail_to_copy_in_a_rollback("n1");
    upgrade.install_previous("n1");
    upgrade.check_with_leader("n1");
    refused(&upgrade.rollback("n1", &[]), "no previous programs");

    upgrade.install("n1", &[]);
    let interrupted = upgrade.shell("n1", &format!("FAIL_RELOAD=1 {PREFIX}/lib/trellis/install.sh --rollback"));
    refused(&interrupted, "repeat the command");
    upgrade.rollback("n1", &[]).ok();
    upgrade.wait_restarted("n1");

    upgrade.install("n1", &[]);
    upgrade.shell("n1", "systemctl stop trellis-control-plane").ok();
    refused(&upgrade.rollback("n1", &[]), "--force");
    upgrade.rollback("n1", &["--force"]).ok();
    upgrade.shell("n1", "systemctl start trellis-control-plane").ok();
    upgrade.wait_restarted("n1");
    upgrade.install("n1", &[]);
    upgrade.wait_status(upgrade.released_level, "possible", 6);
    refused(&upgrade.command(&["finalize"]), &format!("runs {}", upgrade.release()));
    upgrade.command(&["finalize", "--force"]).ok();
    upgrade.wait_status(LEVEL, "not possible", 6);
    Outcome::Passed
}

/// Returns the acknowledged writes: the API's, and the database's.
fn write_until(stop: &Receiver<()>, cli: &Path, config: &Path) -> [BTreeSet<String>; 2] {
    let trellis = |args: &[&str]| run(Command::new(cli).args(args).env("TRELLIS_CONFIG", config), LIMIT);
    let (mut api, mut database, mut count) = (BTreeSet::new(), BTreeSet::new(), 0);
    while stop.recv_timeout(WRITE_PAUSE) == Err(RecvTimeoutError::Timeout) {
        count += 1;
        let name = format!("write-{count}");
        if trellis(&["create", "configmap", &name]).code == 0 {
            api.insert(name.clone());
        }
        if trellis(&["exec", "before", "--", "redis-cli", "sadd", "writes", &name]).stdout.trim() == "1" {
            database.insert(name);
        }
    }
    [api, database]
}

#[track_caller]
fn refused(ran: &Ran, reason: &str) {
    assert!(ran.code != 0 && ran.stderr.contains(reason), "{ran:?}");
}

fn write_script(path: &Path, text: &str) {
    let directory = path.parent().unwrap();
    fs::create_dir_all(directory).unwrap();
    fs::write(path, text).unwrap();
    for public in [directory, path] {
        fs::set_permissions(public, Permissions::from_mode(0o755)).unwrap();
    }
}

/// Puts both releases and the stand-ins where the nodes see them. The programs are wrappers, which are cheap to copy.
fn pack(cluster: &Cluster) {
    for (release, programs) in [("released", NODE_BIN.to_owned()), ("current", format!("{NODE_BIN}/{NEW}"))] {
        let directory = cluster.program(release);
        for name in NAMES {
            write_script(&directory.join("bin").join(name), &format!("#!/bin/sh\nexec {programs}/{name} \"$@\"\n"));
        }
        let files = ["-r", "install.sh", "uninstall.sh", "systemd"];
        run(Command::new("cp").current_dir(PACKAGING).args(files).arg(&directory), LIMIT).ok();
    }
    write_script(&cluster.program("stand-ins/systemctl"), include_str!("systemctl.sh"));
    for name in ["systemd-sysusers", "systemd-tmpfiles", "modprobe", "getent"] {
        write_script(&cluster.program("stand-ins").join(name), "#!/bin/sh\n");
    }
}

impl<'a> Upgrade<'a> {
    /// Installs the release on `nodes`, and runs their daemons from there.
    fn installed(cluster: &'a Cluster, nodes: &[&'static str]) -> Self {
        let mut upgrade = Self::begin(cluster);
        pack(cluster);
        for &node in nodes {
            upgrade.shell(node, "mkdir -pm 1777 /run/services /run/systemd/system").ok();
            upgrade.run_installer(node, "released", &[]).ok();
            for mut daemon in up::daemons_of(cluster.lab.topology().node(node).unwrap()) {
                cluster.lab.stop_daemon(node, &daemon.name).unwrap();
                daemon.argv[0] = format!("{PREFIX}/lib/trellis/trellis-{}", daemon.name);
                daemon.argv.splice(..0, [format!("{NODE_BIN}/stand-ins/systemctl"), "supervise".to_owned()]);
                cluster.lab.start_daemon(node, daemon).unwrap();
            }
            upgrade.wait_restarted(node);
        }
        upgrade
    }

    fn release(&self) -> String {
        trellis_proto::version::first_release(self.released_level)
    }

    fn upgrade_under_a_hold(&mut self) {
        self.install("n2", &[]);
        self.check_with_leader("n1");
        self.command(&["hold"]).ok();
        let status = self.wait_status(self.released_level, "possible", 8);
        let reported = status["nodes"][0]["controlPlane"]["version"].as_str().unwrap();
        assert!(reported.starts_with(&self.release()), "{reported}");
        eprint!("{}", self.command(&["status"]).ok());
        refused(&self.command(&["finalize", "--force"]), &format!("member n1 runs {}", self.release()));
        for node in ["n1", "n3", WORKER] {
            self.install(node, &[]);
        }
        self.check_with_leader("n3");
        self.wait_status(self.released_level, "possible", 0);
        self.shell("n1", "trellis node check-rollback").ok();
    }

    fn roll_all_back(&mut self) {
        let has_mounts = |this: &Self| this.shell(WORKER, "grep -q ' /var/lib/kubelet/pods/' /proc/mounts").code == 0;
        assert!(has_mounts(self));
        // The worker goes last, when only released members can be asked.
        for node in NODES {
            self.install_previous(node);
        }
        until("the released agent to mount the volumes again", || {
            has_mounts(self).then_some(()).ok_or_else(String::new)
        });
        self.check_with_leader("n2");
        assert!(self.cluster.trellis(&["version"]).ok().contains(&format!("Server Version: {}", self.release())));

        // The released agent adopts and removes a Pod of the current one, and mounts its volume again.
        self.assert_never_restarted("during");
        self.cluster.trellis(&["delete", "pod", "during"]).ok();
        self.start_database("during");
        assert_eq!(self.exec("during", &["redis-cli", "get", "written"]).trim(), "under-the-hold");
    }

    fn upgrade_and_finalize(&mut self) {
        // The hold has outlasted the rollback.
        for node in ["n1", "n2", "n3"] {
            self.install(node, &[]);
        }
        self.wait_status(self.released_level, "possible", 2);
        refused(&self.command(&["finalize"]), &format!("the netd of n4 runs {}", self.release()));
        self.install(WORKER, &["--hold"]);
        self.wait_status(self.released_level, "possible", 0);
        self.command(&["finalize"]).ok();
        assert_eq!(self.wait_status(LEVEL, "not possible", 0)["held"], false);
        for node in ["n1", WORKER] {
            refused(&self.rollback(node, &["--force"]), &format!("is at feature level {LEVEL}"));
        }
        self.check_with_leader("n1");
    }

    fn shell(&self, node: &str, script: &str) -> Ran {
        let script = format!("export PATH={NODE_BIN}/stand-ins:{PREFIX}/bin:$PATH; {script}");
        self.cluster.lab_command(&["exec", node, "--", "sh", "-ec", &script])
    }

    /// With `--force`, because the checks of the machine depend on the lab's host.
    fn run_installer(&self, node: &str, release: &str, flags: &[&str]) -> Ran {
        let unpack = format!("mkdir -p {PREFIX}; cp -r {NODE_BIN}/{release} {PREFIX}");
        self.shell(
            node,
            &format!("{unpack}; {PREFIX}/{release}/install.sh --prefix {PREFIX} --force {}", flags.join(" ")),
        )
    }

    fn install(&mut self, node: &'static str, flags: &[&str]) {
        eprintln!("  upgrading {node}");
        self.run_installer(node, "current", flags).ok();
        self.wait_restarted(node);
    }

    fn rollback(&self, node: &str, flags: &[&str]) -> Ran {
        self.shell(node, &format!("{PREFIX}/lib/trellis/install.sh --rollback {}", flags.join(" ")))
    }

    /// The last files cannot be written, and none of the others may change.
    fn fail_to_copy_in_a_rollback(&self, node: &str) {
        let files = || self.shell(node, &format!("cksum {PREFIX}/bin/* {PREFIX}/lib/trellis/trellis-*")).ok();
        let before = files();
        self.shell(node, &format!("mount -o bind,ro {PREFIX}/bin {PREFIX}/bin")).ok();
        refused(&self.rollback(node, &[]), "nothing was changed");
        self.shell(node, &format!("umount {PREFIX}/bin")).ok();
        assert_eq!(files(), before);
    }

    fn install_previous(&mut self, node: &'static str) {
        eprintln!("  rolling {node} back");
        self.rollback(node, &[]).ok();
        self.wait_restarted(node);
        let running = self.shell(node, "for pid in $(cat /run/services/*/pid); do readlink /proc/$pid/exe; done").ok();
        assert!(running.lines().all(|program| program.starts_with(&format!("{NODE_BIN}/trellis-"))), "{running}");
    }

    fn command(&self, args: &[&str]) -> Ran {
        self.cli(&self.new_cli, None, &[&["cluster", "upgrade"], args].concat())
    }

    /// Waits until `behind` daemons are older, and then checks the level and the verdict.
    fn wait_status(&self, level: u32, rollback: &str, behind: usize) -> Value {
        let status = until("the daemons' versions", || {
            let ran = self.command(&["status", "-o", "json"]);
            let status: Value = serde_json::from_str(&ran.stdout).map_err(|_| ran.stderr)?;
            let is_settled = status["finalizeObstacles"].as_array().unwrap().len() == behind;
            if is_settled && !ran.stdout.contains("unreachable") { Ok(status) } else { Err(ran.stdout) }
        });
        assert!(status["featureLevel"] == level && status["rollback"] == rollback, "{status}");
        status
    }

    /// Redis on the worker, with a claim of the same name.
    fn start_database(&self, name: &str) {
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
        self.apply(&self.old_cli, &claim).ok();
        let mut pod = pod_on(WORKER, name);
        pod["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": name}}]);
        pod["spec"]["containers"][0] = json!({"name": "redis", "image": REDIS,
            "command": ["redis-server", "--dir", "/data", "--appendonly", "yes", "--appendfsync", "always"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
        self.apply(&self.old_cli, &pod).ok();
        until("Redis to answer", || {
            let ran = self.cluster.trellis(&["exec", name, "--", "redis-cli", "ping"]);
            if ran.stdout.trim() == "PONG" { Ok(()) } else { Err(format!("{ran:?}")) }
        });
    }

    fn assert_never_restarted(&self, name: &str) {
        let pod = self.cluster.api.get("Pod", "default", name).unwrap().unwrap();
        let container = &pod["status"]["containerStatuses"][0];
        assert!(container["restartCount"] == 0 && container["ready"] == true, "{container}");
    }
}
