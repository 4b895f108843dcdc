//! Backups in a restic repository.

mod growth;
mod recovery;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::Ipv4Addr,
    os::{fd::AsRawFd as _, unix::fs::PermissionsExt as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
};

use serde_json::Value;
use trellis_lab_core::backend::Backend;
use trellis_test_support::{
    restic::{self, NOT_INSTALLED},
    seaweedfs::{self, KEY_ID, SECRET_KEY, SeaweedFs},
};

use super::volume_backup::{
    PASSPHRASE, assert_says, create_passphrase, listed_backups, pod, shell, small_lab, start_application, until,
};
use crate::{
    cluster::{Cluster, LIMIT, Ran, run},
    harness::{Outcome, Scenario},
    postgres,
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("restic_restores_a_chosen_backup_and_nothing_from_a_damaged_one", restores).long().no_faults(),
    Scenario::new("restic_backups_survive_a_silent_server_and_an_interruption", recovery::recovers).long(),
    Scenario::new("restic_keeps_postgres_on_a_path", |_| database(restic::system(), Place::Path)).long(),
    Scenario::new("restic_keeps_postgres_in_s3", |_| database(restic::system(), Place::S3)).long(),
    Scenario::new("current_restic_keeps_postgres_on_a_path", |_| database(restic::current(), Place::Path)).long(),
    Scenario::new("current_restic_keeps_postgres_in_s3", |_| database(restic::current(), Place::S3)).long(),
    Scenario::new("restic_stores_only_changes_in_bounded_memory", growth::measure).long(),
];

const MANUAL: &str = include_str!("../../../../docs/storage/recovery.md");
/// While `/tmp/hold` exists, a backup stops in the middle of its first volume.
const RESTIC_ON_MEMBER: &str = r#"#!/bin/sh
[ "$1" = backup ] && [ -e /tmp/hold ] || exec real-restic "$@"
rm -f /tmp/input; mkfifo /tmp/input; exec 3<&0
{ head -c 100000; touch /tmp/held; while [ -e /tmp/hold ]; do sleep 0.1; done; cat; } <&3 >/tmp/input &
exec real-restic "$@" </tmp/input
"#;

#[derive(Clone, Copy, PartialEq)]
enum Place {
    Path,
    S3,
}

/// An administrator's machine, which outlives the lab. Its scripts have the repository in `$RESTIC_REPOSITORY`.
struct Desk {
    home: tempfile::TempDir,
    env: BTreeMap<&'static str, String>,
}

impl Desk {
    fn new(restic_bin: &Path) -> Self {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().display();
        let env = BTreeMap::from([
            ("PATH", format!("{path}:{}:/usr/sbin:/usr/bin:/sbin:/bin", restic_bin.display())),
            ("RESTIC_REPOSITORY", format!("{path}/repo")),
            ("RESTIC_CACHE_DIR", format!("{path}/cache")),
            (PASSPHRASE.0, PASSPHRASE.1.to_owned()),
        ]);
        fs::create_dir(home.path().join("repo")).unwrap();
        Self { home, env }
    }

    fn command(&self, script: &str) -> Command {
        let mut command = Command::new("bash");
        command.env_clear().envs(std::env::var("TRELLIS_PATIENCE").map(|scale| ("TRELLIS_PATIENCE", scale)));
        command.envs(&self.env).current_dir(self.home.path());
        command.args(["-eo", "pipefail", "-c", script]).stdin(Stdio::null());
        command
    }

    /// Trellis gets no `RESTIC_PASSWORD`, so that it uses the passphrase.
    fn restic(&self, script: &str) -> String {
        run(self.command(script).env("RESTIC_PASSWORD", PASSPHRASE.1), LIMIT * 3).ok()
    }

    /// `trellis cluster ARGS`, where `$REPO` is the location.
    fn cluster(&self, cluster: &Cluster, args: &str) -> Ran {
        let mut command = self.command(&format!("\"$TRELLIS\" cluster {args}"));
        command.env("TRELLIS", cluster.program("trellis")).env("TRELLIS_CONFIG", cluster.lab.layout().contexts());
        run(command.env("REPO", self.location()), LIMIT * 10)
    }

    fn location(&self) -> String {
        format!("restic:{}", self.env["RESTIC_REPOSITORY"])
    }

    /// The names of the backups, oldest first.
    fn backups(&self, cluster: &Cluster) -> Vec<String> {
        let listing: Value = serde_json::from_str(&self.cluster(cluster, "backups $REPO -o json").ok()).unwrap();
        listing["items"].as_array().unwrap().iter().map(name_of).collect()
    }

    /// Runs the manual's command, and returns the directory with the files.
    fn extract(&self, backup: &str, claim: &str) -> PathBuf {
        let command = MANUAL.lines().find(|line| line.starts_with("restic dump")).unwrap();
        let command = command.replace("NAME", backup).replace("shop_data", &format!("default_{claim}"));
        self.restic(&format!("mkdir files; cd files; {command}"));
        self.home.path().join("files")
    }
}

fn name_of(backup: &Value) -> String {
    backup["path"].as_str().unwrap().split_once('#').unwrap().1.to_owned()
}

fn on_node(cluster: &Cluster, node: &str, script: &str) -> Result<String, String> {
    let output = cluster.lab.run(node, &["sh", "-ec", script], &BTreeMap::new()).unwrap();
    if output.code == 0 { Ok(output.stdout) } else { Err(output.stderr) }
}

/// Members do not run as root, and restic's files are private.
fn give_to_members(cluster: &Cluster, repository: &str) {
    on_node(cluster, "n1", &format!("chown -R --reference=/var/lib/trellis/control-plane {repository}")).unwrap();
}

fn restores(_: &mut Cluster) -> Outcome {
    let Some(bin) = restic::system() else { return Outcome::Skipped(NOT_INSTALLED.into()) };
    let (cluster, desk) = (&small_lab(), Desk::new(&bin));
    start_application(cluster, "app", &pod("app"));
    let trellis = |args: &str| desk.cluster(cluster, args);
    let note = || shell(cluster, "app", "cat /data/note");
    let refused = trellis("backup $REPO --volumes");
    assert_says(&refused, 1, &["restic -r REPOSITORY init"]);

    desk.restic("restic init");
    assert!(trellis("backup $REPO --volumes").ok().contains("and 2 volumes"));
    shell(cluster, "app", "echo second >/data/note; head -c 300000 /dev/urandom >/data/large");
    trellis("backup $REPO --volumes").ok();
    let [first, _] = &desk.backups(cluster)[..] else { panic!("expected two backups") };
    assert_eq!(fs::read_to_string(desk.extract(first, "data").join("note")).unwrap(), "old\n");

    let one_claim = "--volumes-only --claim default/data --yes";
    trellis(&format!("restore $REPO#{first} {one_claim}")).ok();
    assert_eq!(note(), "old\n");
    trellis("restore $REPO --only-namespace default --yes").ok();
    assert_eq!(note(), "second\n");

    shell(cluster, "app", "echo current >/data/note");
    desk.restic("pack=$(ls -S repo/data/*/* | sed -n 1p); chmod u+w $pack; echo damage | dd of=$pack bs=1 seek=1000 conv=notrunc");
    for flags in ["--dry-run", one_claim, "--only-namespace default --yes"] {
        assert_says(&trellis(&format!("restore $REPO {flags}")), 1, &["check --read-data"]);
    }
    let objects_only = trellis("restore $REPO --only-namespace default --objects-only --yes");
    assert!(objects_only.stdout.starts_with("the part to restore is intact"), "{objects_only:?}");
    assert_eq!(note(), "current\n");

    // Neither a setting nor a Secret can make a member start another program.
    assert!(trellis("settings set backup-directory=restic:rclone:remote:").stderr.contains("must be restic:/PATH"));
    let literals = [
        &format!("--from-literal=passphrase={}", PASSPHRASE.1),
        "--from-literal=RESTIC_PASSWORD=of the repository",
        "--from-literal=RESTIC_PASSWORD_COMMAND=touch /tmp/started",
    ];
    let create = ["-n", "kube-system", "create", "secret", "generic", "backup-passphrase"];
    cluster.trellis(&[&create[..], &literals].concat()).ok();
    on_node(cluster, "n1", "RESTIC_PASSWORD='of the repository' restic init -r /var/lib/trellis/repo").unwrap();
    give_to_members(cluster, "/var/lib/trellis/repo");
    trellis("settings set backup-directory=restic:/var/lib/trellis/repo").ok();
    assert!(trellis("backup --now").ok().contains("restic:/var/lib/trellis/repo#trellis-"));
    on_node(cluster, "n1", "test ! -e /tmp/started").unwrap();
    Outcome::Passed
}

/// Starts SeaweedFS in a node's network namespace, which the returned file keeps after the lab is gone. Also returns
/// the repository as the members reach it.
fn use_s3(desk: &mut Desk, cluster: &Cluster, weed: &Path, restic: &Path) -> (String, (SeaweedFs, File)) {
    let pid = cluster.lab.init_of("n3").unwrap().pid;
    let network = File::open(format!("/proc/{pid}/ns/net")).unwrap();
    let ports = std::array::from_fn(|index| 20_000 + (std::process::id() % 1000) as u16 * 8 + index as u16);
    let server = SeaweedFs::start(weed, Some(pid), Ipv4Addr::UNSPECIFIED.into(), ports);

    let wrapper = desk.home.path().join("restic");
    let namespace = format!("/proc/{}/fd/{}", std::process::id(), network.as_raw_fd());
    fs::write(&wrapper, format!("#!/bin/sh\nexec nsenter --net={namespace} {} \"$@\"\n", restic.display())).unwrap();
    fs::set_permissions(wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    let repository = |ip: Ipv4Addr| format!("s3:http://{ip}:{}/backups/home", ports[0]);
    desk.env.insert("RESTIC_REPOSITORY", repository(Ipv4Addr::LOCALHOST));

    let keys = [("AWS_ACCESS_KEY_ID", KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)];
    desk.env.extend(keys.map(|(name, value)| (name, value.to_owned())));
    let [id, secret] = keys.map(|(name, value)| format!("--from-literal={name}={value}"));
    cluster.trellis(&["-n", "kube-system", "create", "secret", "generic", "backup-s3", &id, &secret]).ok();
    (repository(cluster.lab.topology().node("n3").unwrap().address), (server, network))
}

fn kill_leader_in_a_backup(desk: &Desk, cluster: &Cluster) {
    let members = cluster.api.status().unwrap().members;
    let leader = &members.iter().find(|member| member.role == "leader").unwrap().name;
    on_node(cluster, leader, "touch /tmp/hold").unwrap();
    thread::scope(|scope| {
        let backup = scope.spawn(|| desk.cluster(cluster, "backup --now"));
        until("restic to read a volume", || on_node(cluster, leader, "test -e /tmp/held"));
        cluster.lab.signal_daemon(leader, "control-plane", nix::sys::signal::SIGKILL as i32).unwrap();
        on_node(cluster, leader, "rm /tmp/hold").unwrap();
        assert_says(&backup.join().unwrap(), 1, &["lost the leadership during the backup"]);
    });
    // To another machine, a lock that the kill has left is stale only after a day.
    until("the killed member to lead", || {
        let ran = cluster.trellis(&["cluster", "transfer-leader", leader]);
        let members = cluster.api.status().map_err(|error| error.to_string())?.members;
        members.iter().any(|member| member.name == *leader && member.role == "leader").then_some(()).ok_or(ran.stderr)
    });
}

fn database(bin: Option<PathBuf>, place: Place) -> Outcome {
    let Some(bin) = bin else { return Outcome::Skipped(NOT_INSTALLED.into()) };
    let weed = seaweedfs::program().filter(|_| place == Place::S3);
    if place == Place::S3 && weed.is_none() {
        return Outcome::Skipped(seaweedfs::NOT_INSTALLED.into());
    }
    let (mut desk, restic) = (Desk::new(&bin), bin.join("restic"));
    let mount = format!("{}:/mnt/repo", desk.env["RESTIC_REPOSITORY"]);
    let cluster = Cluster::up_named("a", &["--control-planes", "3", "--workers", "0", "--mount", &mount], &[]).unwrap();
    if let Err(why) = postgres::import_image(&cluster) {
        return Outcome::Skipped(why);
    }
    let s3 = weed.map(|weed| use_s3(&mut desk, &cluster, &weed, &restic));
    let repository = s3.as_ref().map_or("/mnt/repo", |(repository, _)| repository);
    let install = format!(
        "cd /usr/local/bin; mv /run/lab/restic real-restic; cat >restic <<'END'\n{RESTIC_ON_MEMBER}END\nchmod 755 restic real-restic"
    );
    for node in ["n1", "n2", "n3"] {
        fs::copy(&restic, cluster.lab.layout().node(node).path("lab/restic")).unwrap();
        on_node(&cluster, node, &install).unwrap();
    }
    desk.restic("restic init; echo mine >photo; restic backup photo");
    create_passphrase(&cluster);
    let settings = format!("backup-directory=restic:{repository} backup-volumes=true backup-retention=2");
    desk.cluster(&cluster, &format!("settings set {settings}")).ok();

    postgres::deploy(&cluster);
    let load = postgres::Load::start(&cluster);
    let back_up = |args: &str| {
        load.wait_for_progress();
        let committed = load.committed();
        desk.cluster(&cluster, &format!("backup {args}")).ok();
        committed
    };
    back_up("$REPO --volumes");
    give_to_members(&cluster, "/mnt/repo");
    back_up("--now");
    let before = desk.backups(&cluster);
    kill_leader_in_a_backup(&desk, &cluster);
    assert_eq!(desk.backups(&cluster), before);
    back_up("--now");
    let committed = back_up("--now");
    drop(load);

    let after = desk.backups(&cluster);
    assert!(after.len() == 3 && after[0] == before[0] && !after.contains(&before[1]), "{before:?}, then {after:?}");
    assert_eq!(name_of(listed_backups(&cluster).last().unwrap()), after[2]);
    let snapshots: Vec<Value> = serde_json::from_str(&desk.restic("restic snapshots --json")).unwrap();
    assert_eq!(snapshots.len(), 1 + 3 * 2, "the user's, and two for each backup: {snapshots:?}");
    drop(cluster);

    desk.restic("restic check --read-data");
    let files = desk.extract(&after[2], postgres::CLAIM);
    assert!(desk.restic(&format!("find {} -name pg_control", files.display())).contains("global"));
    let env: Vec<_> = desk.env.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let args = ["--control-planes", "1", "--workers", "0", "--restore", &desk.location()];
    let restored = Cluster::up_named("b", &args, &env).unwrap();
    postgres::import_image(&restored).unwrap();
    postgres::assert_has_rows(&restored, &committed);
    Outcome::Passed
}
