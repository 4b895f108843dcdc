//! Prometheus scrapes the three daemons with the example configuration, and notices a lost quorum.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    process::{Child, Command, Stdio},
};

use serde_json::Value;
use trellis_lab_core::{
    Error,
    backend::Backend,
    base::{http::Response, netns, wait},
    cluster::up,
};
use trellis_proto::ports::{AGENT_METRICS, CONTROL_PLANE_METRICS, NETD_METRICS};

use crate::{
    cluster::{Cluster, LIMIT, run},
    harness::Outcome,
    internet::repository,
};

const NODE: &str = "n1";
const PROMETHEUS: &str = "/usr/bin/prometheus";
const PROMETHEUS_PORT: u16 = 9090;
const DAEMONS: [u16; 3] = [CONTROL_PLANE_METRICS, AGENT_METRICS, NETD_METRICS];

/// A Prometheus in the network namespace of [`NODE`].
struct Prometheus(Child);

impl Prometheus {
    fn start(cluster: &Cluster, examples: &Path) -> Self {
        let folder = cluster.folder().join("prometheus");
        fs::create_dir(&folder).unwrap();
        fs::copy(examples.join("alerts.yml"), folder.join("alerts.yml")).unwrap();
        let config = fs::read_to_string(examples.join("prometheus.yml")).unwrap();
        fs::write(folder.join("prometheus.yml"), config.replace("15s", "4s")).unwrap();
        let mut command = Command::new(PROMETHEUS);
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=warn"]);
        command
            .arg(format!("--web.listen-address=127.0.0.1:{PROMETHEUS_PORT}"))
            .current_dir(folder)
            .stdin(Stdio::null());
        let pid = cluster.lab.init_of(NODE).unwrap().pid;
        Self(netns::inside(pid, move || command.spawn().map_err(Error::io("start Prometheus"))).unwrap())
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn get(cluster: &Cluster, node: &str, port: u16, path: &str) -> Result<Response, String> {
    cluster.lab.http_get(node, SocketAddr::from(([127, 0, 0, 1], port)), path, LIMIT).map_err(|e| e.to_string())
}

#[track_caller]
fn wait_status(cluster: &Cluster, port: u16, path: &str, status: u16) {
    let waited = wait::until(&format!("{status} from {port}{path}"), LIMIT, || {
        let response = get(cluster, NODE, port, path)?;
        if response.status == status { Ok(()) } else { Err(format!("{response:?}")) }
    });
    waited.unwrap_or_else(|e| panic!("{e}"));
}

#[track_caller]
fn wait_query(cluster: &Cluster, query: &str, value: &str) {
    let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let waited = wait::until(&format!("{query} = {value}"), LIMIT, || {
        let body = get(cluster, NODE, PROMETHEUS_PORT, &format!("/api/v1/query?query={encoded}"))?.body;
        let reply: Value = serde_json::from_str(&body).unwrap_or_default();
        if reply["data"]["result"][0]["value"][1] == value { Ok(()) } else { Err(body) }
    });
    waited.unwrap_or_else(|e| panic!("{e}"));
}

#[track_caller]
fn wait_check(cluster: &Cluster, code: i32, problem: &str) {
    let waited = wait::until(&format!("exit code {code} of the check"), LIMIT, || {
        let ran = cluster.trellis(&["cluster", "status", "--check"]);
        if ran.code == code && ran.stderr.contains(problem) { Ok(()) } else { Err(format!("{ran:?}")) }
    });
    waited.unwrap_or_else(|e| panic!("{e}"));
}

/// The names of Trellis's metrics that occur in `text`.
fn metric_names(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| word.starts_with("trellis_"))
}

/// The metrics pass promtool's lint, are documented, and include all that the alert rules use.
fn check_metrics(cluster: &Cluster, examples: &Path) {
    let mut exported = String::new();
    let of_members = ["n2", "n3"].map(|node| (node, CONTROL_PLANE_METRICS));
    for (node, port) in DAEMONS.map(|port| (NODE, port)).into_iter().chain(of_members) {
        let (text, file) = (get(cluster, node, port, "/metrics").unwrap().body, cluster.folder().join("metrics"));
        fs::write(&file, &text).unwrap();
        run(Command::new("promtool").args(["check", "metrics"]).stdin(fs::File::open(file).unwrap()), LIMIT).ok();
        exported.extend(text.lines().filter(|line| line.starts_with("# TYPE")).flat_map(|line| [line, "\n"]));
    }
    let manual = fs::read_to_string(repository().join("docs/reference/metrics.md")).unwrap();
    for name in metric_names(&exported) {
        assert!(metric_names(&manual).any(|documented| documented == name), "{name} is not documented");
    }
    for name in metric_names(&fs::read_to_string(examples.join("alerts.yml")).unwrap()) {
        let family = name.trim_end_matches("_bucket");
        assert!(metric_names(&exported).any(|known| known == family), "{name} is not exported");
    }
}

pub fn scraped(cluster: &mut Cluster) -> Outcome {
    if !Path::new(PROMETHEUS).exists() {
        return Outcome::Skipped("prometheus is not installed".to_owned());
    }
    cluster.wait_all_nodes_ready();
    let examples = repository().join("examples/monitoring");
    let _prometheus = Prometheus::start(cluster, &examples);
    for args in [["check", "config", "prometheus.yml"], ["test", "rules", "alerts-test.yml"]] {
        run(Command::new("promtool").args(args).current_dir(&examples), LIMIT).ok();
    }
    for (port, path) in DAEMONS.into_iter().flat_map(|port| [(port, "/livez"), (port, "/readyz")]) {
        wait_status(cluster, port, path, 200);
    }
    wait_check(cluster, 0, "");
    check_metrics(cluster, &examples);
    wait_query(cluster, "sum(up) + sum(trellis_ready)", "6");
    wait_query(cluster, r#"trellis_netd_gossip_members{state="alive"}"#, "5");

    cluster.lab.stop_daemon("n2", "control-plane").unwrap();
    wait_check(cluster, 1, "member n2 is unreachable");
    cluster.lab.stop_daemon("n3", "control-plane").unwrap();
    wait_status(cluster, CONTROL_PLANE_METRICS, "/readyz", 503);
    wait_status(cluster, AGENT_METRICS, "/readyz", 503);
    wait_status(cluster, NETD_METRICS, "/readyz", 200);
    DAEMONS.into_iter().for_each(|port| wait_status(cluster, port, "/livez", 200));
    wait_check(cluster, 1, "no leader");
    wait_query(cluster, r#"count(ALERTS{alertname="TrellisNoQuorum"})"#, "1");

    for member in ["n2", "n3"] {
        up::start_daemons(&cluster.lab, cluster.lab.topology().node(member).unwrap()).unwrap();
    }
    wait_check(cluster, 0, "");
    cluster.wait_all_nodes_ready();
    Outcome::Passed
}
