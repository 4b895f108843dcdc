//! Rolling upgrades from the previous release, and the data of older ones. Each scenario has a lab of its own;
//! `make test-upgrade` runs them.

mod canonical;
mod installer;
mod lab_files;
mod released_cli;
mod releases;
mod snapshots;
mod stateful;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, Permissions},
    ops::RangeInclusive,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::LazyLock,
};

use serde_json::{Value, json};
use tempfile::TempDir;
use trellis_lab_core::{
    backend::Backend,
    base::{programs::Programs, wait},
    cluster::{contexts, up, workload::web},
    node::NODE_BIN,
};
use trellis_proto::version::ROLLBACK_LEVEL;

pub use self::releases::Release;
use crate::{
    cluster::{Cluster, LIMIT, Pod, Ran, lab_exe, run},
    harness::{Body, Scenario},
};

const MEMBERS: [&str; 3] = ["n1", "n2", "n3"];
/// The feature level of the current build.
const LEVEL: u32 = ROLLBACK_LEVEL + 1;
const WORKER: &str = "n4";
/// Subdirectory of the lab's programs that has the current build.
const NEW: &str = "new";

/// Each scenario, with the release that it starts from.
pub static SCENARIOS: LazyLock<Vec<(Release, Scenario)>> = LazyLock::new(|| {
    let scenarios_of = |release: Release| {
        let applicable = TEMPLATES.iter().filter(move |(levels, ..)| levels.contains(&release.level));
        applicable.map(move |&(_, name, body)| {
            let name = name.replace("{level}", &release.level.to_string());
            (release, Scenario::new(name.leak(), body))
        })
    };
    Release::all().flat_map(scenarios_of).collect()
});

/// Only the previous release can run beside the current one.
const PREVIOUS: RangeInclusive<u32> = ROLLBACK_LEVEL..=ROLLBACK_LEVEL;

/// The feature levels of the releases that a scenario starts from, its name, and its body.
const TEMPLATES: &[(RangeInclusive<u32>, &str, Body)] = &[
    (3..=3, "an_upgrade_restarts_no_non_canonical_workload", canonical::restarts_nothing),
    (3..=ROLLBACK_LEVEL, "a_level_{level}_lab_opens_with_its_files", lab_files::open_with_their_data),
    (PREVIOUS, "the_cli_of_level_{level}_works_after_an_upgrade", released_cli::works_after_an_upgrade),
    (PREVIOUS, "an_upgrade_from_level_{level}_keeps_data_and_can_be_rolled_back", stateful::rollback),
    (PREVIOUS, "a_held_upgrade_from_level_{level}_is_rolled_back_and_finalized", installer::whole_cluster),
    (PREVIOUS, "a_held_upgrade_works_with_one_member", installer::one_member),
    (PREVIOUS, "leadership_and_snapshots_move_between_releases", snapshots::move_both_ways),
];

/// A release's programs, with the current ones in a subdirectory. Every node mounts this directory.
pub struct MixedPrograms {
    dir: TempDir,
    lab_exe: PathBuf,
}

impl Release {
    pub fn programs(self) -> Result<MixedPrograms, String> {
        let list = std::env::var_os("TRELLIS_OLD_BIN_DIR");
        let list = list.ok_or("TRELLIS_OLD_BIN_DIR is not set; use make test-upgrade")?;
        let directories: Vec<PathBuf> = std::env::split_paths(&list).collect();
        if let Some(unknown) = directories.iter().find(|programs| Self::of(programs).is_none()) {
            return Err(format!("{} has no release of tests/releases.txt", unknown.display()));
        }
        let old = directories.into_iter().find(|programs| Self::of(programs) == Some(self));
        let old = old.ok_or_else(|| format!("SKIPPED: TRELLIS_OLD_BIN_DIR has no programs of {}", self.commit))?;
        let dir = tempfile::tempdir().map_err(|e| e.to_string())?;
        let both = [(Programs::within(&old), dir.path().to_owned()), (Programs::of(lab_exe()), dir.path().join(NEW))];
        for (programs, to) in both {
            programs.and_then(|programs| programs.gather(&to)).map_err(|e| e.to_string())?;
            // The control plane does not run as root.
            fs::set_permissions(&to, Permissions::from_mode(0o755)).map_err(|e| e.to_string())?;
        }
        Ok(MixedPrograms { dir, lab_exe: old.join("trellis-lab") })
    }
}

impl MixedPrograms {
    /// Three members and a worker that run the release.
    pub fn lab(&self) -> Result<Cluster, String> {
        let cluster = Cluster::up_by(&self.lab_exe, 1, Some(self.dir.path()))?;
        // A released `trellis-lab` gives its nodes the whole directory, and the current one only the lab's own.
        let own = cluster.lab.layout().bin();
        if own.exists() {
            Programs::of(lab_exe()).and_then(|programs| programs.gather(&own.join(NEW))).unwrap();
        } else {
            std::os::unix::fs::symlink(self.dir.path(), own).unwrap();
        }
        Ok(cluster)
    }
}

struct Upgrade<'a> {
    cluster: &'a Cluster,
    released_level: u32,
    old_cli: PathBuf,
    new_cli: PathBuf,
    /// The Pods that the released version started, one on each node.
    pods: Vec<Pod>,
    processes: BTreeMap<String, String>,
    upgraded: Vec<&'static str>,
    checks: u32,
}

impl<'a> Upgrade<'a> {
    fn begin(cluster: &'a Cluster) -> Self {
        let released_level = released_level(cluster);
        cluster.import_web_image();
        cluster.trellis(&["create", "secret", "generic", "login", "--from-literal=password=from-the-release"]).ok();
        cluster.wait_all_nodes_ready();
        cluster.apply("web.json", &web::deployment("web", 4).to_string());
        let pods = cluster.wait_ready("default", "app=web", 4);
        assert_eq!(pods.iter().map(|p| &p.node).collect::<BTreeSet<_>>().len(), 4, "{pods:?}");
        let (old_cli, new_cli) = (cluster.program("trellis"), cluster.program(NEW).join("trellis"));
        let mut upgrade = Self {
            cluster,
            released_level,
            old_cli,
            new_cli,
            pods,
            processes: BTreeMap::new(),
            upgraded: Vec::new(),
            checks: 0,
        };
        upgrade.processes = upgrade.processes();
        upgrade
    }

    /// Restarts a node's daemons from the current build.
    fn node(&mut self, name: &'static str) {
        eprintln!("  upgrading {name}");
        self.restart_from(name, &format!("{NODE_BIN}/{NEW}"));
    }

    /// Stops the daemons of all nodes, and then starts those of the current build. The Pods keep running.
    fn stop_install_start(&mut self) {
        eprintln!("  upgrading all nodes at once");
        let lab = &self.cluster.lab;
        let nodes = [MEMBERS.as_slice(), &[WORKER]].concat();
        let mut daemons = Vec::new();
        for &node in &nodes {
            daemons.extend(up::daemons_of(lab.topology().node(node).unwrap()).into_iter().map(|daemon| (node, daemon)));
        }
        // The control plane stops first and starts last, so that it sees no node fail.
        daemons.sort_by_key(|(_, daemon)| daemon.name != "control-plane");
        for (node, daemon) in &daemons {
            lab.stop_daemon(node, &daemon.name).unwrap();
        }
        for (node, mut daemon) in daemons.into_iter().rev() {
            daemon.argv[0] = format!("{NODE_BIN}/{NEW}/trellis-{}", daemon.name);
            lab.start_daemon(node, daemon).unwrap();
        }
        self.wait_for_feature_level();
        nodes.into_iter().for_each(|node| self.wait_restarted(node));
    }

    fn roll_back(&mut self, name: &'static str) {
        eprintln!("  rolling {name} back");
        self.restart_from(name, NODE_BIN);
    }

    fn restart_from(&mut self, name: &'static str, programs: &str) {
        let lab = &self.cluster.lab;
        for daemon in up::daemons_of(lab.topology().node(name).unwrap()) {
            lab.stop_daemon(name, &daemon.name).unwrap();
            let mut new = daemon;
            new.argv[0] = format!("{programs}/trellis-{}", new.name);
            lab.start_daemon(name, new).unwrap();
        }
        self.wait_restarted(name);
    }

    fn wait_restarted(&mut self, name: &'static str) {
        self.upgraded.push(name);
        // The Node's status may still be the previous agent's.
        until("the new agent to answer", || {
            let ran = self.cluster.trellis(&["exec", &self.pod_on(name).name, "--", "env"]);
            if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
        });
        self.cluster.wait_all_nodes_ready();
    }

    /// Moves the leadership, then checks that the old Pods are untouched and that the cluster still works.
    fn check_with_leader(&mut self, leader: &str) {
        let cluster = self.cluster;
        until(&format!("{leader} to lead"), || {
            let status = cluster.api.status().map_err(|e| e.to_string())?;
            let led = status.members.iter().any(|m| m.name == leader && m.role == "leader");
            if led && status.members.iter().all(|m| m.reachable == Some(true)) {
                return Ok(());
            }
            Err(format!("{status:?}, {:?}", cluster.trellis(&["cluster", "transfer-leader", leader])))
        });

        // The released CLI creates a Deployment on the node that was upgraded last; its Pod reads the old Secret.
        self.checks += 1;
        let name = format!("check-{}", self.checks);
        let mut deployment = web::deployment(&name, 1);
        let spec = &mut deployment["spec"]["template"]["spec"];
        spec["nodeSelector"] = json!({"kubernetes.io/hostname": self.upgraded.last()});
        spec["containers"][0]["envFrom"] = json!([{"secretRef": {"name": "login"}}]);
        self.apply(&self.old_cli, &deployment).ok();
        cluster.trellis(&["rollout", "status", &format!("deployment/{name}"), "--timeout", "60s"]).ok();
        let client = cluster.wait_ready("default", &format!("app={name}"), 1).remove(0).name;
        assert!(self.exec(&client, &["env"]).contains("password=from-the-release"));
        for pod in &self.pods {
            assert!(self.fetch(&client, &format!("{}:{}", pod.address, web::PORT)).contains(&pod.name));
            assert!(cluster.trellis(&["logs", &pod.name]).ok().contains("serving as"));
        }
        cluster.trellis(&["delete", "deployment", &name]).ok();

        for cli in [&self.old_cli, &self.new_cli] {
            assert!(self.apply(cli, &web::deployment("web", 4)).ok().contains("unchanged"));
            assert!(self.cli(cli, None, &["get", "pods"]).ok().contains(&self.pods[0].name));
            assert!(self.cli(cli, None, &["cluster", "status"]).ok().contains("leader"));
        }
        assert_eq!(cluster.wait_ready("default", "app=web", 4), self.pods);
        assert_eq!(self.processes(), self.processes, "a container was restarted");
    }

    /// For each of the original Pods, its container's id and the start time of its first process.
    fn processes(&self) -> BTreeMap<String, String> {
        /// Index of `starttime` in /proc/PID/stat.
        const START_TIME: usize = 21;
        let identify = |pod: &Pod| {
            let object = self.cluster.api.get("Pod", "default", &pod.name).unwrap().unwrap();
            let status = &object["status"]["containerStatuses"][0];
            let stat = self.exec(&pod.name, &["cat", "/proc/1/stat"]);
            let started = stat.split(' ').nth(START_TIME).unwrap();
            (
                pod.name.clone(),
                format!("{} restarts {} started {started}", status["containerID"], status["restartCount"]),
            )
        };
        self.pods.iter().map(identify).collect()
    }

    fn wait_for_feature_level(&self) {
        until("the current feature level", || {
            let status = self.cluster.api.status().map_err(|e| e.to_string())?;
            if status.feature_level == LEVEL { Ok(()) } else { Err(format!("{status:?}")) }
        });
    }

    fn downgrade_is_refused(&self, member: &str) {
        let (lab, released_level) = (&self.cluster.lab, self.released_level);
        lab.stop_daemon(member, "control-plane").unwrap();
        let daemons = up::daemons_of(lab.topology().node(member).unwrap());
        lab.start_daemon(member, daemons.into_iter().find(|d| d.name == "control-plane").unwrap()).unwrap();
        until("the released control plane to refuse the data", || {
            let log = fs::read_to_string(lab.log(member, "control-plane")).map_err(|e| e.to_string())?;
            let last = || log.lines().rfind(|line| line.starts_with("Error")).unwrap_or_default().to_owned();
            let by_file = format!("member.json: format version {LEVEL} is newer than {released_level}");
            // A member that was stopped before it recorded the new level finds it in the Raft log.
            let by_entry = format!("at feature level {LEVEL}, but this member only supports level {released_level}");
            if log.contains(&by_file) || log.contains(&by_entry) { Ok(()) } else { Err(last()) }
        });
    }

    fn pod_on(&self, node: &str) -> &Pod {
        self.pods.iter().find(|pod| pod.node == node).unwrap()
    }

    fn exec(&self, pod: &str, command: &[&str]) -> String {
        self.cluster.trellis(&[&["exec", pod, "--"], command].concat()).ok()
    }

    /// Waits for the page of `host` from inside a Pod.
    fn fetch(&self, pod: &str, host: &str) -> String {
        until(&format!("{pod} to reach {host}"), || {
            let ran = self.cluster.ask_from_pod("default", pod, &format!("http://{host}/"));
            if ran.code == 0 { Ok(ran.stdout) } else { Err(ran.stderr) }
        })
    }

    fn manifest(&self, object: &Value) -> String {
        let path = self.cluster.folder().join("manifest.json");
        fs::write(&path, object.to_string()).unwrap();
        path.display().to_string()
    }

    fn apply(&self, cli: &Path, object: &Value) -> Ran {
        self.cli(cli, None, &["apply", "-f", &self.manifest(object)])
    }

    /// Runs a CLI against one member, or against all.
    fn cli(&self, program: &Path, member: Option<&str>, args: &[&str]) -> Ran {
        let config = member.map_or_else(|| self.cluster.lab.layout().contexts(), |member| self.context_for(member));
        run(Command::new(program).args(args).env("TRELLIS_CONFIG", config).stdin(Stdio::null()), LIMIT)
    }

    fn context_for(&self, member: &str) -> PathBuf {
        let mut context = contexts::read(&self.cluster.lab.layout().contexts()).unwrap();
        context.endpoints = vec![self.cluster.lab.api_endpoint(member)];
        let path = self.cluster.folder().join(format!("{member}.json"));
        contexts::add(&path, member, context).unwrap();
        path
    }
}

/// The level of a lab that has not been upgraded yet.
fn released_level(cluster: &Cluster) -> u32 {
    let level = cluster.api.status().unwrap().feature_level;
    assert!(level < LEVEL, "the lab must start on the released programs");
    level
}

#[track_caller]
fn until<T>(what: &str, look: impl FnMut() -> Result<T, String>) -> T {
    wait::until(what, LIMIT, look).unwrap_or_else(|e| panic!("{e}"))
}

/// A Pod that the scheduler can only put on `node`.
fn pod_on(node: &str, name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"nodeSelector": {"kubernetes.io/hostname": node}, "containers": [{"name": "web", "image": web::IMAGE}]}})
}
