//! `trellis-lab chaos`, through its program.

use std::{fs, path::PathBuf, process::Command};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};
use trellis_lab_core::{
    backend::{Backend, Power},
    base::wait,
    cluster::workload::web,
};

use crate::{
    cluster::{self, Cluster, LIMIT, Ran},
    harness::Outcome,
};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/chaos");

fn report_directory(cluster: &Cluster) -> PathBuf {
    cluster.folder().join("chaos-report")
}

fn command(cluster: &Cluster, args: &[&str]) -> Command {
    let mut command = cluster::lab_command(&cluster.name, cluster.folder());
    command.arg("chaos").args(args).args(["--seed", "7", "--report"]).arg(report_directory(cluster));
    command
}

fn chaos(cluster: &Cluster, args: &[&str]) -> Ran {
    cluster::run(&mut command(cluster, args), LIMIT * 5)
}

fn report(cluster: &Cluster) -> Value {
    serde_json::from_slice(&fs::read(report_directory(cluster).join("report.json")).unwrap()).unwrap()
}

fn scenario(cluster: &Cluster, text: &str) -> String {
    let path = cluster.folder().join("scenario.toml");
    fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Three of five nodes are killed, so at least one kill hits a replica.
pub fn three_replicas(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    cluster.api.apply(&web::service("survivor")).unwrap();
    cluster.api.apply(&web::deployment("survivor", 3)).unwrap();
    // The limits are generous, because the machine may be loaded.
    let line = "kill-nodes --url http://survivor.default/ --rounds 3 --timeout 3s --max-outage 20s";
    let ran = chaos(cluster, &line.split(' ').collect::<Vec<_>>());
    assert_eq!(ran.code, 0, "{}{}", ran.stderr, ran.stdout);
    assert!(ran.stderr.contains("[3/3] kill n") && ran.stdout.contains("PASSED: kill-nodes, seed 7"), "{ran:?}");
    let report = report(cluster);
    let statuses: Vec<&Value> = report["cluster"].as_array().unwrap().iter().map(|check| &check["status"]).collect();
    assert_eq!(statuses, [&json!("passed"); 8]);
    assert!(report["figures"]["replacement"]["count"].as_u64().unwrap() > 0, "{}", report["faults"]);
    let availability = &report["availability"][0];
    assert!(availability["requests"].as_u64().unwrap() > 2 * availability["failures"].as_u64().unwrap());
    for file in ["index.html", "junit.xml", "logs/requests.csv", "logs/operations.jsonl"] {
        assert!(fs::metadata(report_directory(cluster).join(file)).unwrap().len() > 100, "{file}");
    }
    cluster.api.delete("Service", "default", "survivor", None).unwrap();
    Outcome::Passed
}

/// Does to the test's own objects what a faulty cluster would: loses a write, invents a value, drops a policy.
fn sabotage(cluster: &Cluster) {
    const NAMESPACE: &str = "trellis-chaos";
    wait::until_true("the kill", LIMIT * 3, || cluster.lab.power("n3").unwrap() == Power::Off).unwrap();
    cluster.api.delete("NetworkPolicy", NAMESPACE, "protected", None).unwrap();
    for map in cluster.api.list("ConfigMap", NAMESPACE, "").unwrap() {
        let patch = match map["metadata"]["name"].as_str().unwrap() {
            name @ "writes-0" => [name, r#"{"data": null}"#],
            name if name.starts_with("register-") => [name, r#"{"data": {"value": "999999"}}"#],
            _ => continue,
        };
        cluster.trellis(&["patch", "-n", NAMESPACE, "configmap", patch[0], "--type", "merge", "-p", patch[1]]).ok();
    }
}

/// The same run shows that the cluster checks notice real damage.
pub fn pinned(cluster: &mut Cluster) -> Outcome {
    let ran = std::thread::scope(|scope| {
        scope.spawn(|| sabotage(cluster));
        chaos(cluster, &["run", &format!("{EXAMPLES}/pinned.toml")])
    });
    assert_eq!(ran.code, 1, "{}{}", ran.stderr, ran.stdout);
    let cause = "Deployment default/chaos-pinned is pinned to n3 by its nodeSelector";
    let page = fs::read_to_string(report_directory(cluster).join("index.html")).unwrap();
    assert!(ran.stdout.contains(cause) && ran.stdout.contains("a single replica") && page.contains(cause), "{ran:?}");
    let failed = ran.stdout.lines().filter_map(|line| line.strip_prefix("FAIL ")?.trim().split(": ").next());
    let expected = [
        "http://chaos-pinned.default/",
        "No acknowledged write lost",
        "Reads and conditional writes linearizable",
        "No forbidden packet",
    ];
    assert_eq!(failed.collect::<Vec<_>>(), expected, "{}", ran.stdout);
    assert_eq!(cluster.api.get("Deployment", "default", "chaos-pinned").unwrap(), None);
    Outcome::Passed
}

pub fn refused_and_interrupted(cluster: &mut Cluster) -> Outcome {
    let fault =
        |kind: &str, node: &str| format!("[[fault]]\nkind = '{kind}'\nnode = '{node}'\nat = '0s'\nduration = '9m'\n");
    let init = cluster.lab.init_of("n5").unwrap();
    for (target, error) in [("n9", "scenario.toml:8: "), ("pod:missing", "scenario.toml:6: no available node")] {
        let path = scenario(cluster, &(fault("kill", "n5") + &fault("pause", target)));
        let ran = chaos(cluster, &["run", &path, "--no-cluster-checks"]);
        assert!(ran.code == 2 && ran.stderr.contains(error) && init.alive(), "{ran:?}");
    }

    let path = scenario(cluster, &(fault("partition", "n3") + &fault("pause", "n4") + &fault("kill", "n5")));
    let mut running = command(cluster, &["run", &path, "--no-cluster-checks"]);
    let mut child = running.stdout(std::process::Stdio::null()).spawn().unwrap();
    let injected = wait::until_true("the faults", LIMIT * 2, || cluster.lab.power("n5").unwrap() == Power::Off);
    let second = chaos(cluster, &["run", &path]);
    kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGINT).unwrap();
    assert_eq!(cluster::wait_for(&mut child, LIMIT), 2);
    injected.unwrap();
    assert!(second.code == 2 && second.stderr.contains("another chaos test is running"), "{second:?}");
    assert_eq!(cluster.alive().len(), 5);
    assert_eq!(cluster.lab.wires().unwrap(), Default::default());
    assert_eq!(report(cluster)["verdict"], "incomplete");
    cluster.wait_all_nodes_ready();
    Outcome::Passed
}
