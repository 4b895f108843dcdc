//! Chaos faults of Services, ports and DNS, as the application's clients experience them.

use std::{fs, ops::Range, path::PathBuf};

use serde_json::Value;
use trellis_lab_core::backend::Backend;

use crate::{
    cluster::{self, Cluster, LIMIT},
    harness::{Outcome, Scenario},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("chaos_faults_of_services_and_dns_reach_the_clients", services_and_dns).long(),
    Scenario::new("chaos_faults_between_services_reach_only_their_callers", between_services).long(),
];

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/chaos");

#[derive(Debug)]
struct Request {
    start: f64,
    latency: f64,
    error: String,
}

fn parse(line: &str) -> Request {
    let fields: Vec<&str> = line.splitn(5, ',').collect();
    Request { start: fields[2].parse().unwrap(), latency: fields[3].parse().unwrap(), error: fields[4].to_owned() }
}

/// The middle of the fault, in which it is fully in effect.
fn window(report: &Value, kind: &str) -> Range<f64> {
    let fault = report["faults"].as_array().unwrap().iter().find(|fault| fault["kind"] == kind).unwrap();
    assert_eq!((&fault["effect"]["status"], &fault["undone"]["status"]), (&"proven".into(), &"proven".into()));
    let end = fault["end"].as_f64().unwrap();
    end - 2.8..end - 1.0
}

/// The examples' directory. A dual-stack lab gets a copy in which the Services have only IPv6.
fn examples(cluster: &Cluster) -> String {
    if !cluster.lab.topology().dual_stack {
        return EXAMPLES.to_owned();
    }
    let copy = cluster.folder().join("ipv6-examples");
    fs::create_dir_all(&copy).unwrap();
    for name in ["service-faults.toml", "http-faults.toml"] {
        fs::copy(format!("{EXAMPLES}/{name}"), copy.join(name)).unwrap();
    }
    for name in ["web.yaml", "http-faults.yaml"] {
        let manifest = fs::read_to_string(format!("{EXAMPLES}/{name}")).unwrap();
        let changed = manifest.replace("\n  ports: [", "\n  ipFamilies: [IPv6]\n  ports: [");
        assert_ne!(changed, manifest, "{name} has no Service");
        fs::write(copy.join(name), changed).unwrap();
    }
    copy.display().to_string()
}

/// Returns its report, and the report's directory.
fn run_example(cluster: &Cluster, name: &str) -> (Value, PathBuf) {
    let example = format!("{}/{name}.toml", examples(cluster));
    let directory = cluster.folder().join(name);
    let mut command = cluster::lab_command(&cluster.name, cluster.folder());
    command.args(["chaos", "run", &example, "--seed", "1", "--no-cluster-checks", "--report"]).arg(&directory);
    cluster::run(&mut command, LIMIT * 5).ok();
    let report: Value = serde_json::from_slice(&fs::read(directory.join("report.json")).unwrap()).unwrap();
    (report, directory)
}

pub(super) fn between_services(cluster: &mut Cluster) -> Outcome {
    let (report, _) = run_example(cluster, "http-faults");
    let faults = report["faults"].as_array().unwrap();
    assert_eq!(faults.len(), 3);
    for fault in faults {
        assert_eq!([&fault["effect"]["status"], &fault["undone"]["status"]], ["proven"; 2], "{fault}");
        let broken = fault["dependency"]["checks"].as_array().unwrap();
        assert_eq!(Vec::from_iter(broken.iter().map(|check| &check["name"])), ["front"], "{fault}");
        let caller = &fault["dependency"]["callers"][0];
        assert_eq!(caller["workload"]["name"], "chaos-front");
        // It makes six attempts.
        let ratio = |field: &str| caller[field].as_f64().unwrap();
        assert!(ratio("sentPerReceived") > 4.0 * ratio("usualSentPerReceived"), "{fault}");
    }

    let file = cluster.folder().join("no-calls.toml");
    let examples = examples(cluster);
    let text = format!(
        "manifests = ['{examples}/web.yaml', '{examples}/http-faults.yaml']\n\
         [[check]]\nhttp = 'http://chaos-web.default/index.html'\n\
         [[fault]]\nkind = 'reset'\nservice = 'chaos-web'\nfrom = 'app=chaos-front'\nduration = '2s'\n"
    );
    fs::write(&file, text).unwrap();
    let mut command = cluster::lab_command(&cluster.name, cluster.folder());
    command.args(["chaos", "run", "--no-cluster-checks", "--report"]).arg(file.with_extension("")).arg(&file);
    let ran = cluster::run(&mut command, LIMIT * 5);
    assert!(ran.code == 2 && ran.stdout.contains("no caller sent anything"), "{}{}", ran.stdout, ran.stderr);
    Outcome::Passed
}

pub(super) fn services_and_dns(cluster: &mut Cluster) -> Outcome {
    let (report, directory) = run_example(cluster, "service-faults");
    let csv = fs::read_to_string(directory.join("logs/requests.csv")).unwrap();
    let requests: Vec<Request> = csv.lines().skip(1).map(parse).collect();
    let during = |kind: &str| {
        let window = window(&report, kind);
        let found: Vec<&Request> = requests.iter().filter(|request| window.contains(&request.start)).collect();
        assert!(found.len() > 5, "{kind}: {found:?}");
        found
    };

    // A request takes two round trips.
    let delayed = during("delay");
    assert!(delayed.iter().all(|request| request.latency >= 0.4 && request.error.is_empty()), "{delayed:?}");
    let throttled = during("bandwidth");
    assert!(throttled.iter().all(|request| request.latency >= 0.1), "{throttled:?}");
    let lossy = during("loss");
    assert!(lossy.iter().any(|request| request.latency >= 0.2), "{lossy:?}");
    // Only one of the three Pods resets.
    let reset = during("reset");
    assert!(reset.iter().any(|request| request.error.contains("refused")), "{reset:?}");
    assert!(reset.iter().any(|request| request.error.is_empty()), "{reset:?}");
    let unresolved = during("dns-failure");
    assert!(unresolved.iter().all(|request| !request.error.is_empty() || request.latency > 1.0), "{unresolved:?}");
    assert!(requests.last().unwrap().error.is_empty());
    Outcome::Passed
}
