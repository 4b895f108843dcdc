//! Rolling upgrades from each release. Each scenario has a lab of its own; `make test-upgrade` runs them.

mod canonical;
mod installer;
mod ipv6;
mod lab_files;
mod merges;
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
use super::power_off;
use crate::{
    cluster::{Cluster, LIMIT, Pod, Ran, lab_exe, run},
    harness::{Body, Outcome, Scenario},
};

const MEMBERS: [&str; 3] = ["n1", "n2", "n3"];
/// The feature level of the current build.
const LEVEL: u32 = ROLLBACK_LEVEL + 1;
/// A Deployment that names a RuntimeClass, from a release that had none.
const GRANDFATHERED: &str = "grandfathered";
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

/// The feature levels of the releases that a scenario starts from, its name, and its body.
const TEMPLATES: &[(RangeInclusive<u32>, &str, Body)] = &[
    (1..=1, "a_rolling_upgrade_with_an_old_leader_keeps_pods_running", old_leader),
    (1..=1, "a_rolling_upgrade_with_a_new_leader_keeps_pods_running", new_leader),
    (2..=2, "an_upgrade_from_level_2_with_an_old_leader_keeps_data", stateful::old_leader),
    (2..=2, "an_upgrade_from_level_2_with_a_new_leader_keeps_data", stateful::new_leader),
    (3..=3, "an_upgrade_restarts_no_non_canonical_workload", canonical::restarts_nothing),
    (6..=6, "a_powered_off_level_6_agent_runs_no_pod_twice", old_agent_powers_off),
    (8..=8, "the_cli_merges_alike_across_an_upgrade_from_level_8", merges::both_clients_work_with_both_releases),
    (8..=8, "ipv6_is_turned_on_under_traffic_after_an_upgrade_from_level_8", ipv6::turned_on_under_traffic),
    (2..=ROLLBACK_LEVEL, "a_level_{level}_lab_opens_with_its_files", lab_files::open_with_their_data),
    (3..=ROLLBACK_LEVEL, "an_upgrade_from_level_{level}_keeps_data_and_can_be_rolled_back", stateful::rollback),
    (3..=ROLLBACK_LEVEL, "a_held_upgrade_from_level_{level}_is_rolled_back_and_finalized", installer::whole_cluster),
    (ROLLBACK_LEVEL..=ROLLBACK_LEVEL, "a_held_upgrade_works_with_one_member", installer::one_member),
    (ROLLBACK_LEVEL..=ROLLBACK_LEVEL, "leadership_and_snapshots_move_between_releases", snapshots::move_both_ways),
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
            let hint = "the path of a release before 0.4.0 must contain its commit";
            return Err(format!("{} has no release of tests/releases.txt; {hint}", unknown.display()));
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
        // The first release's `trellis-lab` has no offline mode.
        let lab_exe = if self.level == 1 { lab_exe().into() } else { old.join("trellis-lab") };
        Ok(MixedPrograms { dir, lab_exe })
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

/// The released version leads until its member is the last one, and the worker follows the control plane.
fn old_leader(cluster: &mut Cluster) -> Outcome {
    let mut upgrade = Upgrade::begin(cluster);
    for node in ["n2", "n3"] {
        upgrade.node(node);
        upgrade.check_with_leader("n1");
        upgrade.services_are_refused(node);
    }
    upgrade.node("n1");
    upgrade.wait_for_feature_level();
    upgrade.check_with_leader("n1");
    upgrade.grandfathered_workload_gets_pods();

    // The worker still runs the released daemons, beside Services that it does not know.
    let address = upgrade.create_service();
    upgrade.fetch(&upgrade.pod_on("n2").name, &address);
    upgrade.check_with_leader("n2");
    let mut pod = pod_on(WORKER, "host-port");
    pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": web::PORT, "hostPort": 8088}]);
    upgrade.apply(&upgrade.new_cli, &pod).ok();
    upgrade.cluster.wait_pod("host-port", "to be unschedulable", |pod| {
        pod["status"]["conditions"].to_string().contains("must be upgraded to support HostPort")
    });

    upgrade.node(WORKER);
    upgrade.cluster.wait_ready("default", "app=host-port", 1);
    upgrade.check_with_leader("n2");
    upgrade.service_works_everywhere(&address);
    upgrade.downgrade_is_refused("n3");
    Outcome::Passed
}

/// The worker goes first, and the new version leads while released members follow.
fn new_leader(cluster: &mut Cluster) -> Outcome {
    let mut upgrade = Upgrade::begin(cluster);
    upgrade.node(WORKER);
    upgrade.check_with_leader("n1");
    for node in ["n1", "n2"] {
        upgrade.node(node);
        upgrade.check_with_leader("n1");
        upgrade.services_are_refused("n1");
    }
    // A released member must be able to take over from what the new leader wrote.
    upgrade.check_with_leader("n3");
    upgrade.check_with_leader("n1");
    upgrade.node("n3");
    upgrade.wait_for_feature_level();
    upgrade.check_with_leader("n1");
    upgrade.grandfathered_workload_gets_pods();
    let address = upgrade.create_service();
    upgrade.service_works_everywhere(&address);
    Outcome::Passed
}

fn old_agent_powers_off(cluster: &mut Cluster) -> Outcome {
    let mut upgrade = Upgrade::begin(cluster);
    MEMBERS.into_iter().for_each(|node| upgrade.node(node));
    upgrade.wait_for_feature_level();
    power_off::run(cluster, power_off::Agent::Level6)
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
        if released_level < 3 {
            let mut deployment = web::deployment(GRANDFATHERED, 1);
            deployment["spec"]["template"]["spec"]["runtimeClassName"] = "runc".into();
            cluster.apply("grandfathered.json", &deployment.to_string());
            cluster.wait_ready("default", &format!("app={GRANDFATHERED}"), 1);
        }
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
        until("the new agent to report", || {
            let node = self.cluster.api.get("Node", "", name).map_err(|e| e.to_string())?.unwrap_or_default();
            let features = node["status"]["declaredFeatures"].to_string();
            if features.contains("VolumeTransfer") { Ok(()) } else { Err(node["status"].to_string()) }
        });
        // At the same feature level, the report may be the previous agent's.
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

    /// `member` has been upgraded, and another has not.
    fn services_are_refused(&self, member: &str) {
        let file = self.manifest(&service());
        let refused = self.cli(&self.new_cli, Some(member), &["apply", "-f", &file]);
        assert!(refused.code != 0 && refused.stderr.contains("upgrade"), "{refused:?}");
        let api = trellis_lab_core::cluster::Api::open(&self.context_for(member)).unwrap();
        let expected = MEMBERS.map(|name| Some(if self.upgraded.contains(&name) { LEVEL } else { 1 }));
        until("the members' feature levels", || {
            let status = api.status().map_err(|e| e.to_string())?;
            assert_eq!(status.feature_level, 1);
            let levels = MEMBERS.map(|name| status.members.iter().find(|m| m.name == name)?.feature_level);
            if levels == expected { Ok(()) } else { Err(format!("{levels:?}")) }
        });
    }

    fn wait_for_feature_level(&self) {
        until("the current feature level", || {
            let status = self.cluster.api.status().map_err(|e| e.to_string())?;
            if status.feature_level == LEVEL { Ok(()) } else { Err(format!("{status:?}")) }
        });
    }

    fn grandfathered_workload_gets_pods(&self) {
        let (cluster, selector) = (self.cluster, format!("app={GRANDFATHERED}"));
        let deployment = format!("deployment/{GRANDFATHERED}");
        cluster.trellis(&["delete", "pod", "-l", &selector]).ok();
        cluster.wait_settled(&selector, 1);
        cluster.trellis(&["rollout", "restart", &deployment]).ok();
        cluster.trellis(&["rollout", "status", &deployment, "--timeout", "60s"]).ok();
        assert!(cluster.trellis(&["describe", &deployment]).ok().contains("FieldsIgnored"));

        let mut pod = pod_on(WORKER, "new");
        pod["spec"]["runtimeClassName"] = "runc".into();
        let refused = self.apply(&self.new_cli, &pod);
        assert!(refused.code != 0 && refused.stderr.contains("RuntimeClass \"runc\" not found"), "{refused:?}");
    }

    /// Returns the Service's cluster IP.
    fn create_service(&self) -> String {
        self.apply(&self.new_cli, &service()).ok();
        let service = self.cluster.api.get("Service", "default", "web").unwrap().unwrap();
        service["spec"]["clusterIP"].as_str().unwrap().to_owned()
    }

    /// By cluster IP from the original Pods, and by name from new ones.
    fn service_works_everywhere(&self, address: &str) {
        for pod in &self.pods {
            self.fetch(&pod.name, address);
            self.apply(&self.new_cli, &pod_on(&pod.node, &format!("client-{}", pod.node))).ok();
        }
        for pod in &self.pods {
            let client = self.cluster.wait_ready("default", &format!("app=client-{}", pod.node), 1).remove(0);
            for name in ["web", "web.default.svc.cluster.local"] {
                assert!(self.fetch(&client.name, name).starts_with("pod web-"));
            }
            let token = "/var/run/secrets/kubernetes.io/serviceaccount/token";
            self.cluster.trellis(&["exec", &client.name, "--", "test", "-s", token]).ok();
        }
        assert_eq!(self.processes(), self.processes, "a container was restarted");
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

/// The level of a lab that has not been upgraded yet. The first release reports none.
fn released_level(cluster: &Cluster) -> u32 {
    let level = cluster.api.status().unwrap().feature_level;
    assert!(level < LEVEL, "the lab must start on the released programs");
    level.max(1)
}

#[track_caller]
fn until<T>(what: &str, look: impl FnMut() -> Result<T, String>) -> T {
    wait::until(what, LIMIT, look).unwrap_or_else(|e| panic!("{e}"))
}

fn service() -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http"}]}})
}

/// A Pod that the scheduler can only put on `node`.
fn pod_on(node: &str, name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"nodeSelector": {"kubernetes.io/hostname": node}, "containers": [{"name": "web", "image": web::IMAGE}]}})
}
