//! An upgrade and a rollback with a volume, a custom resource, a token and backups, on a lab that the release made.

use std::{fs, path::Path, process::Command};

use serde_json::{Value, json};
use trellis_lab_core::{backend::Backend, cluster::workload::web};

use super::{Upgrade, WORKER, pod_on, until};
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
