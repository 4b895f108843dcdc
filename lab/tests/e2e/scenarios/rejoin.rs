//! Machines that return with expired certificates or new addresses keep their Pods and volumes.

mod addresses;
mod expiry;
mod offline;

use serde_json::{Value, json};
use trellis_lab_core::backend::Backend;
use trellis_lab_core::base::wait;
use trellis_lab_core::cluster::api::{condition, is_lost};
use trellis_lab_core::cluster::workload::web;

use crate::cluster::{Cluster, LIMIT};
use crate::harness::Scenario;

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("rejoin_after_certificates_expired_while_switched_off", expiry::while_switched_off).long().faults(),
    Scenario::new("rejoin_after_members_swapped_addresses", addresses::swapped),
    Scenario::new("rejoin_after_one_member_and_then_all_machines_moved", addresses::three_members).long(),
    Scenario::new("rejoin_after_the_only_member_and_its_worker_moved", addresses::single_member).long(),
    Scenario::new("rejoin_after_the_only_node_worked_offline", offline::only_node).long(),
    Scenario::new("rejoin_is_awaited_by_why_and_the_status_check", expiry::is_reported).long(),
];

const PORT: u16 = 8080;

#[track_caller]
fn until<T>(what: &str, look: impl FnMut() -> Result<T, String>) -> T {
    wait::until(what, LIMIT * 2, look).unwrap_or_else(|e| panic!("{e}"))
}

fn own_lab(members: usize, workers: usize) -> Cluster {
    let args = ["--control-planes", &members.to_string(), "--workers", &workers.to_string()];
    let cluster = Cluster::up_named("r", &args, &[]).unwrap();
    cluster.import_web_image();
    cluster
}

fn node_names(cluster: &Cluster) -> Vec<String> {
    cluster.lab.topology().nodes.iter().map(|node| node.name.clone()).collect()
}

fn log_of(cluster: &Cluster, node: &str, daemon: &str) -> String {
    String::from_utf8_lossy(&std::fs::read(cluster.lab.log(node, daemon)).unwrap_or_default()).into_owned()
}

/// A Pod that serves its volume over HTTP. No controller would replace it.
struct Server {
    name: String,
    uid: Value,
    container: Value,
}

impl Server {
    fn start(cluster: &Cluster, node: &str) -> Self {
        let name = format!("on-{node}");
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": {
            "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
            "nodeSelector": {"kubernetes.io/hostname": node}, "terminationGracePeriodSeconds": 0,
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
            "containers": [{"name": "c", "image": web::IMAGE, "volumeMounts": [{"name": "data", "mountPath": "/data"}],
                "command": ["busybox", "httpd", "-f", "-p", PORT.to_string(), "-h", "/data"]}]}});
        for object in [claim, pod] {
            until("an accepted manifest", || cluster.api.apply(&object).map_err(|e| e.to_string()));
        }
        let pod = cluster.wait_pod(&name, "Ready", |pod| condition(pod, "Ready") == Some("True"));
        let write = format!("echo {name} >/data/index.html; busybox sync /data/index.html /data");
        cluster.trellis(&["exec", &name, "--", "sh", "-c", &write]).ok();
        let container = pod["status"]["containerStatuses"][0]["containerID"].clone();
        Self { name, uid: pod["metadata"]["uid"].clone(), container }
    }

    /// Waits until the same Pod serves the same data to `client`, and returns it.
    #[track_caller]
    fn serves(&self, cluster: &Cluster, client: &Self) -> Value {
        until(&format!("{} to serve {}", self.name, client.name), || {
            let pod = cluster.api.get("Pod", "default", &self.name).map_err(|e| e.to_string())?.unwrap_or_default();
            assert_eq!(pod["metadata"]["uid"], self.uid, "{} was deleted", self.name);
            if condition(&pod, "Ready") != Some("True") || is_lost(&pod) {
                return Err(pod["status"].to_string());
            }
            let url = format!("http://{}:{PORT}/", pod["status"]["podIP"].as_str().unwrap_or_default());
            let ran = cluster.ask_from_pod("default", &client.name, &url);
            if ran.stdout.trim() == self.name { Ok(pod) } else { Err(format!("{ran:?}")) }
        })
    }
}

fn await_healthy(cluster: &Cluster) {
    until("a healthy cluster", || {
        let ran = cluster.trellis(&["cluster", "status", "--check"]);
        if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
    });
}
