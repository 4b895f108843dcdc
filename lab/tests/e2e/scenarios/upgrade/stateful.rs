//! Upgrades from feature level 2 and later, with a volume, a custom resource, a token and backups,
//! on a lab that the release made.

use std::{fs, path::Path, process::Command};

use serde_json::{Value, json};
use trellis_lab_core::{backend::Backend, base::programs::NAMES, cluster::workload::web};

use super::{NEW, Upgrade, WORKER, pod_on, until};
use crate::{
    cluster::{Cluster, LIMIT, Ran, run},
    harness::Outcome,
};

const CURL: &str = "/usr/bin/curl";
const NOTE: &str = "written by the release";
const OBJECTS: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions:
    - {name: v1, served: true, storage: true,
       schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: robot}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: widgets},
 rules: [{apiGroups: [example.com], resources: [widgets], verbs: [get]}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: widgets},
 roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: widgets},
 subjects: [{kind: ServiceAccount, name: robot, namespace: default}]}
";

/// The worker's new agent and new followers work under the released leader.
pub fn old_leader(cluster: &mut Cluster) -> Outcome {
    let Some(mut state) = State::begin(cluster) else {
        return Outcome::Skipped(format!("{CURL} is missing"));
    };
    for node in [WORKER, "n2", "n3"] {
        state.upgrade.node(node);
    }
    state.check_with_leader("n1");
    state.backups_work_without_volumes(["n1", "n2"]);
    state.upgrade.node("n1");
    state.upgrade.wait_for_feature_level();
    state.check_with_leader("n1");
    state.upgrade.grandfathered_workload_gets_pods();
    state.backups_include_volumes();
    state.upgrade.downgrade_is_refused("n3");
    Outcome::Passed
}

/// The released agent and a released follower work under a new leader.
pub fn new_leader(cluster: &mut Cluster) -> Outcome {
    let Some(mut state) = State::begin(cluster) else {
        return Outcome::Skipped(format!("{CURL} is missing"));
    };
    for node in ["n1", "n2"] {
        state.upgrade.node(node);
    }
    state.check_with_leader("n1");
    // A released member must be able to take over from what the new leader wrote.
    state.check_with_leader("n3");
    state.upgrade.node("n3");
    state.upgrade.wait_for_feature_level();
    state.check_with_leader("n1");
    state.upgrade.grandfathered_workload_gets_pods();
    let refused = state.backup(&state.upgrade.new_cli, "n1", &["--volumes"]);
    assert!(refused.code != 0 && refused.stderr.contains("default/notes"), "the worker is not upgraded: {refused:?}");

    // The current trellis-lab reboots the worker of the released one into the current programs.
    let lab = state.upgrade.cluster;
    lab.lab_command(&["exec", WORKER, "--", "sync", "-f", "/var/lib/trellis"]).ok();
    lab.lab_command(&["kill", WORKER]).ok();
    for name in NAMES {
        fs::remove_file(lab.program(name)).unwrap();
        fs::hard_link(lab.program(NEW).join(name), lab.program(name)).unwrap();
    }
    lab.lab_command(&["start", WORKER]).ok();
    until("the Pod to run again with its data", || {
        let ran = lab.trellis(&["exec", "notes", "--", "cat", "/data/note"]);
        if ran.stdout.trim() == NOTE { Ok(()) } else { Err(format!("{ran:?}")) }
    });
    until("a backup with the volume", || {
        let ran = state.backup(&state.upgrade.new_cli, "n1", &["--volumes"]);
        if ran.stdout.contains("and 1 volume of") { Ok(()) } else { Err(format!("{ran:?}")) }
    });
    Outcome::Passed
}

/// Either release leads the other, and the released daemons run on what the current ones have written.
pub fn rollback(cluster: &mut Cluster) -> Outcome {
    let Some(mut state) = State::begin(cluster) else { return Outcome::Skipped(format!("{CURL} is missing")) };
    for node in ["n2", WORKER] {
        state.upgrade.node(node);
    }
    state.check_with_leader("n1");
    let (old, new) = (&state.upgrade.old_cli, &state.upgrade.new_cli);
    for (writer, member, reader) in [(old, "n2", new), (new, "n1", old), (new, "n2", old)] {
        state.backup(writer, member, &["--volumes"]).ok();
        assert!(state.verify(reader).ok().contains("1 volume,"));
    }
    state.upgrade.cli(new, Some("n2"), &["cluster", "rotate", "encryption-key"]).ok();
    // n3 keeps the cluster at its level.
    state.upgrade.node("n1");
    state.check_with_leader("n2");

    for node in ["n2", WORKER] {
        state.upgrade.roll_back(node);
    }
    state.check_with_leader("n1");
    // An agent of level 3 has no NodeCaptures service.
    assert!(state.backup(&state.upgrade.new_cli, "n1", &["--volumes"]).ok().contains("and 1 volume of"));
    state.check_with_leader("n2");

    for node in ["n2", "n3"] {
        state.upgrade.node(node);
    }
    state.upgrade.wait_for_feature_level();
    state.upgrade.downgrade_is_refused("n3");
    Outcome::Passed
}

struct State<'a> {
    upgrade: Upgrade<'a>,
    token: String,
}

impl<'a> State<'a> {
    fn begin(cluster: &'a Cluster) -> Option<Self> {
        fs::metadata(CURL).ok()?;
        let upgrade = Upgrade::begin(cluster);
        cluster.apply("objects.yaml", OBJECTS);
        let widget =
            json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "first"}, "size": 3});
        until("the custom resource to be served", || {
            let ran = upgrade.apply(&upgrade.old_cli, &widget);
            if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
        });
        let token = cluster.trellis(&["create", "token", "robot"]).ok().trim().to_owned();
        let state = Self { upgrade, token };
        state.start_pod("notes", "notes");
        state.upgrade.exec("notes", &["sh", "-c", &format!("echo {NOTE} >/data/note")]);
        Some(state)
    }

    /// Starts a Pod on the worker, and creates its claim if there is none.
    fn start_pod(&self, name: &str, claim: &str) {
        let upgrade = &self.upgrade;
        let object = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": claim},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
        upgrade.apply(&upgrade.old_cli, &object).ok();
        let mut pod = pod_on(WORKER, name);
        pod["spec"]["terminationGracePeriodSeconds"] = 1.into();
        pod["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]);
        pod["spec"]["containers"][0] =
            json!({"name": "web", "image": web::IMAGE, "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
        upgrade.apply(&upgrade.old_cli, &pod).ok();
        upgrade.cluster.wait_ready("default", &format!("app={name}"), 1);
    }

    fn check_with_leader(&mut self, leader: &str) {
        self.upgrade.check_with_leader(leader);
        let cluster = self.upgrade.cluster;

        self.start_pod("reader", "notes");
        for pod in ["notes", "reader"] {
            assert_eq!(self.upgrade.exec(pod, &["cat", "/data/note"]).trim(), NOTE);
        }
        cluster.trellis(&["delete", "pod", "reader"]).ok();

        // A new volume is provisioned and reclaimed.
        self.start_pod("scratch", "scratch");
        let volume = cluster.trellis(&["get", "pvc", "scratch", "-o", "jsonpath={.spec.volumeName}"]).ok();
        let directory = format!("node-agent/persistent-volumes/{}", volume.trim());
        let directory = cluster.lab.layout().node(WORKER).path("data").join(directory);
        assert!(directory.is_dir());
        cluster.trellis(&["delete", "pod/scratch", "pvc/scratch"]).ok();
        until("the volume to be reclaimed", || match cluster.api.get("PersistentVolume", "", volume.trim()) {
            Ok(None) if !directory.exists() => Ok(()),
            other => Err(format!("{other:?}")),
        });

        let authorization = format!("Authorization: Bearer {}", self.token);
        for member in cluster.lab.topology().control_planes() {
            let url = format!("https://{}:6443/apis/example.com/v1/namespaces/default/widgets/first", member.address);
            let curl =
                [CURL, "-sS", "--noproxy", "*", "--cacert", "/etc/trellis/pki/ca.crt", "-H", &authorization, &url];
            let widget = cluster.lab_command(&[&["exec", WORKER, "--"], &curl[..]].concat()).ok();
            assert_eq!(serde_json::from_str::<Value>(&widget).unwrap()["size"], 3, "{}: {widget}", member.name);
        }
    }

    /// Either CLI backs up through either member, and either CLI opens the file.
    fn backups_work_without_volumes(&self, members: [&str; 2]) {
        let (old, new) = (&self.upgrade.old_cli, &self.upgrade.new_cli);
        for member in members {
            self.backup(old, member, &[]).ok();
            self.verify(new).ok();
            let ran = self.backup(new, member, &["--objects-only"]);
            assert!(ran.code == 0 && ran.stderr.contains("default/notes"), "{ran:?}");
            self.verify(old).ok();
            let refused = self.backup(new, member, &["--volumes"]);
            assert!(refused.code != 0 && refused.stderr.contains("upgrade"), "{refused:?}");
            let refused =
                self.upgrade.cli(new, Some(member), &["cluster", "settings", "set", "backup-schedule=@daily"]);
            assert_ne!(refused.code, 0, "the released leader would ignore the schedule");
        }
    }

    fn backups_include_volumes(&self) {
        self.backup(&self.upgrade.new_cli, "n1", &["--volumes"]).ok();
        assert!(self.verify(&self.upgrade.new_cli).ok().contains("1 volume,"));
        let refused = self.verify(&self.upgrade.old_cli);
        assert!(refused.code != 0 && refused.stderr.contains("install a newer release"), "{refused:?}");
    }

    fn backup(&self, cli: &Path, member: &str, flags: &[&str]) -> Ran {
        run(self.command(cli, member).args(["backup", "cluster.backup", "--force"]).args(flags), LIMIT)
    }

    fn verify(&self, cli: &Path) -> Ran {
        run(self.command(cli, "n1").args(["restore", "cluster.backup", "--dry-run"]), LIMIT)
    }

    fn command(&self, cli: &Path, member: &str) -> Command {
        let mut command = Command::new(cli);
        command.arg("cluster").current_dir(self.upgrade.cluster.folder());
        command.env("TRELLIS_CONFIG", self.upgrade.context_for(member));
        command.env("TRELLIS_BACKUP_PASSPHRASE", "correct horse battery");
        command
    }
}
