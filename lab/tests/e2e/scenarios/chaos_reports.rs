//! The verdict and report of a chaos test, and `replay` and `shrink`.

use std::{
    fs,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};
use trellis_lab_core::{
    base::{layout::Layout, remains},
    cluster::workload::web,
};

use crate::{
    cluster::{self, Cluster, LIMIT, Ran},
    harness::{Outcome, Scenario},
    images,
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("chaos_report_has_checks_output_and_logs", checks).long().faults(),
    Scenario::new("chaos_report_of_kill_nodes_is_replayed", replay).long(),
    Scenario::new("chaos_report_of_sentinel_shrinks_to_two_faults", shrink).long(),
    Scenario::new("chaos_explore_finds_the_lost_writes_of_sentinel", explore).long(),
    Scenario::new("chaos_report_of_fresh_labs_leaves_no_lab", fresh).long(),
];

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/chaos");

/// `line` is split at spaces. Its paths are relative to the cluster's folder.
fn command(cluster: &Cluster, line: &str) -> Command {
    let mut command = cluster::lab_command(&cluster.name, cluster.folder());
    command.current_dir(cluster.folder()).arg("chaos").args(line.split(' '));
    command
}

#[track_caller]
fn chaos(cluster: &Cluster, line: &str, code: i32) -> Ran {
    let ran = cluster::run(&mut command(cluster, line), LIMIT * 30);
    assert_eq!(ran.code, code, "{line}\n{}{}", ran.stderr, ran.stdout);
    ran
}

fn write(cluster: &Cluster, name: &str, text: &str) {
    fs::write(cluster.folder().join(name), text).unwrap();
}

fn report(cluster: &Cluster, directory: &str) -> Value {
    serde_json::from_slice(&fs::read(cluster.folder().join(directory).join("report.json")).unwrap()).unwrap()
}

/// One field of each item of a list.
fn column(list: &Value, field: &str) -> Vec<Value> {
    list.as_array().unwrap().iter().map(|item| item[field].clone()).collect()
}

/// Keeps the last POST body in its Pod, and logs it.
const NOTES: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: notes}
spec: {selector: {app: notes}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: notes}
spec:
  selector: {matchLabels: {app: notes}}
  template:
    metadata: {labels: {app: notes}}
    spec:
      terminationGracePeriodSeconds: 0
      nodeSelector: {kubernetes.io/hostname: n4}
      volumes: [{name: site, emptyDir: {}}]
      containers:
      - name: web
        image: trellis.local/demo/web:1
        volumeMounts: [{name: site, mountPath: /site}]
        command:
        - sh
        - -c
        - |
          mkdir -p /site/cgi-bin; echo none >/site/note; echo up >/site/index.html
          printf '#!/bin/sh\nhead -c $CONTENT_LENGTH >/site/note\necho "$REQUEST_METHOD $(cat /site/note)" >/proc/1/fd/1\necho\necho saved\n' >/site/cgi-bin/save
          chmod +x /site/cgi-bin/save; exec httpd -f -p 8080 -h /site
"#;

const CHECKS: &str = r#"
manifests = ["notes.yaml"]
settle = "200ms"
shuffle = false

[[check]]
name = "save"
http = "http://notes/cgi-bin/save"
body = "remember me"
when = "before"

[[check]]
name = "kept"
http = "http://notes/note"
contains = "remember me"
when = "after"
max_outage = "1s"

[[check]]
name = "same Pod"
command = ["sh", "-c", """
pod=$(trellis get pods -l app=notes -o name); [ -s first-pod ] || echo "$pod" >first-pod
echo "found $pod"; [ "$pod" = "$(cat first-pod)" ]"""]
invariant = true
timeout = "30s"

[[check]]
name = "kubeconfig"
command = ["sh", "-c", "grep -q control-plane.trellis $KUBECONFIG && { ! command -v kubectl || kubectl get --raw /version; }"]
when = "after"

[[fault]]
kind = "loss"
node = "n5"
percent = 50
duration = "200ms"

[[fault]]
kind = "kill-pod"
pod = "app=notes"
duration = "1s"
"#;

fn checks(cluster: &mut Cluster) -> Outcome {
    write(cluster, "notes.yaml", NOTES);
    write(cluster, "checks.toml", CHECKS);
    let ran = chaos(cluster, "run checks.toml --no-cluster-checks --report checks", 1);
    let report = report(cluster, "checks");
    assert_eq!(column(&report["application"], "status"), ["passed", "failed", "failed", "passed"], "{}", ran.stdout);
    for text in [
        "Your application\n",
        "application data: not checked",
        "Trellis itself\n",
        "The invariant failed after kill",
        "| found ",
        "Deployment default/notes has no PersistentVolumeClaim",
        "1 of 2 faults touched none of the application's Pods: 50% loss on n5",
        "pass    Faults took effect and were undone",
    ] {
        assert!(ran.stdout.contains(text), "{text}\n{}", ran.stdout);
    }
    let logs = report["podLogs"].as_array().unwrap();
    let deleted = logs.iter().find(|log| log["deleted"] == true).unwrap_or_else(|| panic!("{logs:?}"));
    let log = fs::read_to_string(cluster.folder().join("checks").join(deleted["file"].as_str().unwrap())).unwrap();
    assert!(log.contains("POST remember me"), "{log}");
    let objects = column(&report["events"], "object");
    assert!(objects.iter().any(|object| object.as_str().unwrap().starts_with("Pod default/notes-")), "{objects:?}");
    Outcome::Passed
}

fn replay(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    cluster.api.apply(&web::service("replayed")).unwrap();
    cluster.api.apply(&web::deployment("replayed", 3)).unwrap();
    let flags = "--rounds 3 --timeout 3s --max-outage 20s --no-cluster-checks";
    chaos(cluster, &format!("kill-nodes --url http://replayed.default/ {flags} --report original"), 0);
    let ran = chaos(cluster, "replay original", 0);
    assert!(ran.stdout.contains("does not carry over"), "{}", ran.stdout);
    let (original, replayed) = (report(cluster, "original"), report(cluster, "original/replay"));
    for field in ["kind", "nodes", "planned"] {
        assert_eq!(column(&replayed["faults"], field), column(&original["faults"], field));
    }
    assert_eq!(column(&replayed["application"], "name"), ["http://replayed.default/"]);
    assert_eq!(replayed["cluster"].as_array().unwrap().len(), 1);
    assert!(chaos(cluster, "shrink original", 2).stderr.contains("only a failed run can be shrunk"));
    cluster.api.delete("Service", "default", "replayed", None).unwrap();
    Outcome::Passed
}

fn explore(cluster: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&images::REDIS) {
        return Outcome::Skipped(why);
    }
    images::import(cluster, &[images::redis("redis:7.0")]);
    let application = "manifests = ['redis-sentinel.yaml']\n[[data]]\npreset = 'redis'\nservice = 'chaos-redis'\n";
    write(cluster, "app.toml", &format!("directory = {}\n{application}", json!(EXAMPLES)));
    chaos(cluster, "explore app.toml --no-cluster-checks --seed 1 --budget 5m --report explored", 1);
    assert_eq!(report(cluster, "explored")["verdict"], "failed");
    chaos(cluster, "run explored/shrunk.toml --report found", 1);
    let found = report(cluster, "found");
    assert_eq!(column(&found["faults"], "kind"), ["partition"]);
    assert!(found["data"][0]["lost"].as_u64().unwrap() > 0, "{}", found["data"]);
    Outcome::Passed
}

fn shrink(cluster: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&images::REDIS) {
        return Outcome::Skipped(why);
    }
    images::import(cluster, &[images::redis("redis:7.0")]);
    let example = fs::read_to_string(Path::new(EXAMPLES).join("redis-sentinel-random.toml")).unwrap();
    write(cluster, "ten.toml", &format!("directory = {}\n{example}", json!(EXAMPLES)));
    chaos(cluster, "run ten.toml --no-cluster-checks --seed 1 --report ten", 1);
    assert_eq!(report(cluster, "ten")["faults"].as_array().unwrap().len(), 10);

    let ran = chaos(cluster, "shrink ten --runs 1", 0);
    eprint!("{}", ran.stdout);
    assert!(ran.stdout.contains("\"orders: lost writes\" in 1 of 1 further runs"), "{}{}", ran.stderr, ran.stdout);
    chaos(cluster, "run ten/shrunk.toml --report shrunk", 1);
    let shrunk = report(cluster, "shrunk");
    assert!(shrunk["faults"].as_array().unwrap().len() <= 2, "{}", shrunk["faults"]);
    assert!(shrunk["data"][0]["lost"].as_u64().unwrap() > 0, "{}", shrunk["data"]);
    Outcome::Passed
}

#[track_caller]
fn assert_removed(lab: &Value) {
    let name = lab.as_str().unwrap();
    assert!(name.starts_with("chaos-") && !Layout::of(name).root.exists(), "{name}");
    assert_eq!(remains::of(name).unwrap(), Vec::<String>::new());
}

fn fresh(cluster: &mut Cluster) -> Outcome {
    let scenario =
        |duration: &str| format!("settle = '0s'\n[[fault]]\nkind = 'pause'\nnode = 'n2'\nduration = '{duration}'");
    let contexts: PathBuf = cluster.folder().join("contexts.json");
    let contexts_before = fs::read(&contexts).ok();
    let run = "run fresh.toml --fresh --control-planes 1 --workers 1 --no-cluster-checks";
    write(cluster, "fresh.toml", &scenario("200ms..900ms"));
    let ran = chaos(cluster, &format!("{run} --seeds 2 --seed 5 --report seeds"), 0);
    assert!(ran.stdout.contains("PASSED: fresh, 0 of 2 seeds failed"), "{}", ran.stdout);
    let reports = ["seeds/seed-5", "seeds/seed-6"].map(|directory| report(cluster, directory));
    assert_ne!(reports[0]["faults"][0]["planned"], reports[1]["faults"][0]["planned"]);
    reports.iter().for_each(|report| assert_removed(&report["lab"]));

    write(cluster, "fresh.toml", &scenario("9m"));
    let mut command = command(cluster, &format!("{run} --seeds 2 --report interrupted"));
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    // Setup has deadlines of its own, so the stream ends if the fault never starts.
    let mut progress = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
    assert!(progress.any(|line| line.contains("[1/1] pause n2")));
    kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGTERM).unwrap();
    assert_eq!(cluster::wait_for(&mut child, LIMIT * 2), 2);
    assert_removed(&report(cluster, "interrupted/seed-1")["lab"]);
    assert!(!cluster.folder().join("interrupted/seed-2").exists());
    assert_eq!(fs::read(&contexts).ok(), contexts_before);
    Outcome::Passed
}
