//! One chaos test of several stores that share their faults.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::{Value, json};
use trellis_lab_core::backend::ChaosBackend;
use trellis_proto::patience::stretched;
use trellis_test_store::PORT;

use super::{
    IMAGE, PROGRAM, SECOND_ARCHIVE,
    cases::{Case, Check, Fault, Recovery},
    triggers::Trigger,
    verdict::Verdict,
};
use crate::cluster::{self, Cluster, LIMIT};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

pub struct Batch<'a> {
    pub cases: &'a [Case],
    pub seed: u16,
}

impl Batch<'_> {
    pub fn name(&self) -> String {
        format!("{}-{}", self.cases[0].name, self.seed)
    }

    /// Writes the manifests and the scenario, and returns the scenario's path.
    pub fn write(&self, image: &Path, directory: &Path, faults: &[Fault]) -> PathBuf {
        let scenario = directory.join("scenario.toml");
        let objects = self.cases.iter().flat_map(|case| [service(case), self.stateful_set(case)]);
        let documents: Vec<_> = objects.map(|object| format!("---\n{object:#}\n")).collect();
        fs::create_dir_all(directory).unwrap();
        fs::write(directory.join("stores.yaml"), documents.concat()).unwrap();
        fs::write(&scenario, self.scenario(image, faults)).unwrap();
        scenario
    }

    /// Returns a verdict for each case, and leaves the scenario, its output and its report in `directory`.
    pub fn run(&self, lab_suffix: &str, image: &Path, directory: &Path) -> Vec<Verdict> {
        let (scenario, report) = (self.write(image, directory, &self.cases[0].faults), directory.join("report"));
        let missing = |why: &str| self.cases.iter().map(|_| Verdict::Missing(why.to_owned())).collect();
        // The only member could not join again.
        let wipes = self.cases[0].faults.contains(&Fault::Special(Trigger::Wipe));
        let nodes = if wipes { ["--control-planes=3", "--workers=0"] } else { ["--control-planes=1", "--workers=2"] };
        let cluster = match Cluster::up_named(lab_suffix, &nodes, &[]) {
            Ok(cluster) if cluster.lab.loses_unsynced_writes(NODES[0]) => cluster,
            Ok(_) => return missing("the nodes have no disks of their own, which need loop devices"),
            Err(why) => return missing(&why),
        };
        let mut command = cluster::lab_command(&cluster.name, cluster.folder());
        // The stores go with the lab.
        command.args(["chaos", "run", "--keep", "--report"]).args([&report, &scenario]);
        let ran = cluster::run(&mut command, stretched(LIMIT * 10));
        fs::write(directory.join("output.txt"), format!("{}{}", ran.stderr, ran.stdout)).unwrap();
        self.cases.iter().map(|case| Verdict::of(&case.name, &ran, &report)).collect()
    }

    fn leader_node(&self) -> &str {
        NODES[usize::from(self.seed) % NODES.len()]
    }

    fn scenario(&self, image: &Path, faults: &[Fault]) -> String {
        let (seed, deadline) = (self.seed, seconds(30));
        let settle = if self.cases.iter().any(|case| case.check.needs_time_after_recovery()) { 10 } else { 1 };
        let mut images = vec![image.to_owned()];
        if faults.contains(&Fault::Special(Trigger::Rollout)) {
            images.push(image.with_file_name(SECOND_ARCHIVE));
        }
        let mut text = format!(
            r#"seed = {seed}
images = {images:?}
manifests = ["stores.yaml"]
settle = "{settle}s"

[expect]
cluster_checks = false
converge_within = "{deadline}"
"#
        );
        text.extend(self.cases.iter().map(data_check));
        text.extend(faults.iter().map(|fault| self.fault(*fault)));
        text
    }

    fn fault(&self, fault: Fault) -> String {
        let (kind, nodes, duration) = match fault {
            // Long enough for an election, a compaction and reads that exceed `max_staleness`.
            Fault::Partition => ("partition", vec![self.leader_node()], format!("{}..{}", seconds(11), seconds(13))),
            Fault::Blackout => ("kill", NODES.to_vec(), "1s..2s".to_owned()),
            Fault::Special(trigger) => {
                let mut nodes = NODES;
                nodes.rotate_left(usize::from(self.seed) % NODES.len());
                return trigger.tables(&Vec::from_iter(self.cases.iter().map(|case| case.name.as_str())), &nodes);
            }
        };
        format!("\n[[fault]]\nkind = {kind:?}\nnodes = {nodes:?}\nduration = {duration:?}\n")
    }

    fn server_command(&self, case: &Case) -> Vec<String> {
        let snapshot_every = match case.recovery {
            Recovery::Snapshot => 4,
            Recovery::BySeed if self.seed % 2 == 1 => 4,
            Recovery::Log | Recovery::BySeed => 10_000,
        };
        let verb = if case.check.needs_standalone_server() { "standalone" } else { "serve" };
        let mut command = [PROGRAM, verb, "--id=$(ID)", "--node=$(NODE)"].map(String::from).to_vec();
        command.push(format!("--service={}", case.name));
        command.push(format!("--preferred-node={}", self.leader_node()));
        command.push(format!("--snapshot-every={snapshot_every}"));
        command.extend(case.bug.map(|bug| format!("--bug={bug}")));
        if case.faults.contains(&Fault::Special(Trigger::OnLog)) {
            command.push("--checkpoints".to_owned());
        }
        if case.lags {
            command.push(format!("--lag-ms={}", 1000 * (1 + self.seed % 4)));
        }
        command
    }

    fn stateful_set(&self, case: &Case) -> Value {
        let labels = json!({"app": case.name});
        let field = |name, path| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}});
        let container = json!({
            "name": "store", "image": IMAGE, "command": self.server_command(case),
            "env": [field("ID", "metadata.labels['apps.kubernetes.io/pod-index']"), field("NODE", "spec.nodeName")],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        });
        let apart = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": labels}});
        let mut pod = json!({
            "containers": [container], "terminationGracePeriodSeconds": 1, "automountServiceAccountToken": false,
            "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [apart]}},
        });
        if matches!(case.faults[..], [Fault::Special(trigger)] if trigger.needs_clean_shutdown()) {
            pod["containers"][0]["lifecycle"] = json!({"preStop": {"exec": {"command": [PROGRAM, "stop", "/data"]}}});
            pod["terminationGracePeriodSeconds"] = stretched(Duration::from_secs(2)).as_secs().into();
        }
        let replicas = if case.check.needs_standalone_server() { 1 } else { NODES.len() };
        let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}});
        json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": case.name}, "spec": {
            "serviceName": case.name, "replicas": replicas, "podManagementPolicy": "Parallel",
            "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
        }})
    }
}

fn service(case: &Case) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": case.name}, "spec": {
        "clusterIP": "None", "publishNotReadyAddresses": true,
        "selector": {"app": case.name}, "ports": [{"port": PORT}],
    }})
}

fn data_check(case: &Case) -> String {
    let name = &case.name;
    let commands = |write_option: &str, read: &str| {
        format!(
            "write = ['{PROGRAM}', 'write', '{name}', '$(VALUE)'{write_option}]\n\
             read = ['{PROGRAM}', '{read}', '{name}']\ninterval = '500ms'"
        )
    };
    // Each read of the set returns all its values.
    let rate = if case.check == Check::LargeValues { 12 } else { 60 };
    let client = |model: &str| {
        let option = if model == "list-append" { String::new() } else { format!(", '--model={model}'") };
        format!("client = ['{PROGRAM}', 'client', '{name}'{option}]\nmodel = '{model}'\nrate = {rate}")
    };
    let (client, settings) = match case.check {
        Check::Set => (commands("", "read"), ""),
        Check::StrictSet => (commands("", "read"), "max_staleness = '2s'\nallow_dirty_reads = false"),
        Check::Register => (commands("", "last"), "model = 'register'"),
        Check::SlowRegister => (commands(", '--timeout=10'", "last"), "model = 'register'\ntimeout = '10s'"),
        Check::ListAppend => (client("list-append"), "isolation = 'strict-serializable'"),
        Check::StrongSession => (client("list-append"), "isolation = 'strong-session-serializable'"),
        Check::Queue => (client("queue"), "delivery = 'exactly-once'\norder = 'total'"),
        Check::Abandoning => (client("queue"), "delivery = 'exactly-once'\norder = 'total'\nabandon = true"),
        Check::ManyKeys => (client("register"), "keys = 8"),
        Check::CompareAndSet => (client("register"), "keys = 2\ncompare_and_set = true"),
        Check::SessionRegister => (client("register"), "keys = 2\nconsistency = 'session'"),
        Check::LargeValues => (client("set"), "value_size = 5000\nread_interval = '2s'"),
        Check::Deletes => (client("set"), "deletes = true"),
        Check::SessionSet => (client("set"), "consistency = 'session'\nread_interval = '200ms'"),
    };
    format!("\n[[data]]\nname = '{name}'\nimage = '{IMAGE}'\n{client}\nsettle = '3s'\n{settings}\n")
}

fn seconds(unscaled: u64) -> String {
    format!("{}s", stretched(Duration::from_secs(unscaled)).as_secs())
}
