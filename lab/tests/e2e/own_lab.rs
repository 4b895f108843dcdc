//! A lab for one scenario, which may stop it or change its nodes.

use std::{
    collections::BTreeMap,
    ops::Deref,
    process::{Command, Stdio},
};

use serde_json::{Value, json};
use trellis_lab_core::{
    backend::Backend,
    base::wait,
    cluster::{Api, workload::web},
};

use crate::cluster::{self, Cluster, LIMIT, Ran};

pub struct OwnLab(Cluster);

impl Deref for OwnLab {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}

impl OwnLab {
    /// `topology` is the text of a TOML file.
    pub fn up(suffix: &str, topology: &str) -> Self {
        let file = tempfile::Builder::new().suffix(".toml").tempfile().unwrap();
        std::fs::write(file.path(), topology).unwrap();
        Self::up_with(suffix, &["-f", file.path().to_str().unwrap()])
    }

    pub fn up_with(suffix: &str, args: &[&str]) -> Self {
        Self::up_with_env(suffix, args, &[])
    }

    pub fn up_with_env(suffix: &str, args: &[&str], env: &[(&str, &str)]) -> Self {
        Self(Cluster::up_named(suffix, args, env).unwrap())
    }

    /// `trellis-lab` with the words of `line`, not started yet.
    pub fn command(&self, line: &str) -> Command {
        let mut command = cluster::lab_command(&self.name, self.folder());
        command.args(line.split(' '));
        command
    }

    /// Runs `trellis-lab`, and then opens the lab again.
    pub fn run(&mut self, line: &str) -> Ran {
        let ran = cluster::run(&mut self.command(line), LIMIT * 5);
        eprint!("  $ trellis-lab {line}\n{}{}", ran.stderr, ran.stdout);
        self.reload();
        ran
    }

    fn reload(&mut self) {
        self.0.lab = self.0.lab.reload().unwrap();
        self.0.api = Api::open(&self.0.lab.layout().contexts()).unwrap();
    }

    #[track_caller]
    pub fn assert_refused(&mut self, line: &str, reason: &str) {
        let ran = self.run(line);
        assert!(ran.code != 0 && ran.stderr.contains(reason), "{line}: {ran:?}");
    }

    /// `trellis` with the context that `up` gave the user, instead of the lab's own.
    pub fn as_user(&self, args: &[&str]) -> Ran {
        let mut command = self.trellis_command(args);
        cluster::run(command.env("TRELLIS_CONFIG", self.folder().join("contexts.json")).stdin(Stdio::null()), LIMIT)
    }

    #[track_caller]
    pub fn on_node(&self, node: &str, script: &str) -> String {
        let output = self.lab.run(node, &["sh", "-ec", script], &BTreeMap::new()).unwrap();
        assert_eq!(output.code, 0, "{script}: {}{}", output.stdout, output.stderr);
        output.stdout
    }

    /// Retries until the Pod runs.
    #[track_caller]
    pub fn in_pod(&self, pod: &str, script: &str) -> String {
        until(script, || {
            let ran = self.trellis(&["exec", pod, "--", "sh", "-ec", script]);
            if ran.code == 0 { Ok(ran.stdout) } else { Err(ran.stderr) }
        })
    }

    /// Starts the Pod `NAME-0` on `node`, with the claim `data-NAME-0` at /data. Nothing ties its successors there.
    pub fn start_with_volume(&self, name: &str, node: &str, class: Option<&str>) {
        let preference =
            json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
        let preferred = json!([{"weight": 100, "preference": preference}]);
        let container = json!({"name": "c", "image": web::IMAGE, "securityContext": {"runAsUser": 0},
            "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
        let claim = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"],
            "storageClassName": class, "resources": {"requests": {"storage": "8Mi"}}}});
        let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name}, "spec": {
            "serviceName": name, "selector": {"matchLabels": {"app": name}}, "volumeClaimTemplates": [claim],
            "template": {"metadata": {"labels": {"app": name}}, "spec": {"containers": [container],
                "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}}}}});
        self.wait_all_nodes_ready();
        self.api.apply(&set).unwrap();
        assert_eq!(self.wait_ready("default", &format!("app={name}"), 1)[0].node, node);
    }

    /// This lab's row of `trellis-lab list`.
    pub fn listed(&self) -> Value {
        let labs: Vec<Value> = serde_json::from_str(&self.lab_command(&["list", "-o", "json"]).ok()).unwrap();
        labs.into_iter().find(|lab| lab["name"] == self.name.as_str()).unwrap()
    }

    pub fn node_names(&self) -> Vec<String> {
        let nodes = self.api.list("Node", "", "").unwrap();
        nodes.iter().map(|node| node["metadata"]["name"].as_str().unwrap().to_owned()).collect()
    }
}

impl Drop for OwnLab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.tell_what_is();
        }
        if let Ok(lab) = self.0.lab.reload() {
            self.0.lab = lab;
        }
    }
}

#[track_caller]
pub fn until<T>(what: &str, look: impl FnMut() -> Result<T, String>) -> T {
    match wait::until(what, LIMIT, look) {
        Ok(value) => value,
        Err(error) => panic!("{error}"),
    }
}
