//! Each kind of chaos fault takes effect and is undone.

mod moments;

use std::{
    fs,
    path::Path,
    process::{Child, Command, Stdio},
    thread,
};

use serde_json::{Value, json};
use trellis_lab_core::{
    base::{cgroup, wait},
    cluster::{api::condition, workload::web},
};

use crate::{
    cluster::{self, Cluster, LIMIT, Ran, SILENCE},
    harness::{Outcome, Scenario},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("chaos_faults_follow_a_command_and_remove_only_new_claims", command_target_and_claims),
    Scenario::new("chaos_faults_of_pods_are_proven", pods).long(),
    Scenario::new("chaos_faults_follow_a_replaced_pod", replaced_pod).long(),
    Scenario::new("chaos_faults_of_pressure_are_proven", pressure).long().quiet(),
    Scenario::new("chaos_faults_of_overload_are_proven", overload).long().quiet(),
    Scenario::new("chaos_faults_of_maintenance_are_proven", maintenance).long(),
    Scenario::new("chaos_faults_of_nodes_are_proven_while_they_overlap", nodes).long(),
    Scenario::new("chaos_faults_stall_an_established_connection", established_connection).long(),
    Scenario::new("chaos_faults_without_proof_or_support_exit_2", unproven).long(),
    Scenario::new("chaos_faults_end_after_the_test_is_killed", killed_test).long(),
    Scenario::new("chaos_faults_of_disks_and_clocks_reach_a_pod_and_end_with_the_test", disks_and_clocks).long(),
    Scenario::new("chaos_faults_of_partial_partitions_are_proven", partial_partitions).long(),
    Scenario::new("chaos_faults_end_while_another_waits_for_its_target", waiting_for_target).long(),
    Scenario::new("chaos_faults_start_on_events_and_undo_planned_work", moments::events_and_planned_work).long(),
];

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/chaos");

/// `chaos run` of a scenario with this text.
fn command(cluster: &Cluster, scenario: &str) -> Command {
    let path = cluster.folder().join("faults.toml");
    fs::write(&path, format!("settle = '0s'\n{scenario}")).unwrap();
    let mut command = cluster::lab_command(&cluster.name, cluster.folder());
    command.args(["chaos", "run", "--no-cluster-checks", "--seed", "7"]).arg(path);
    command.arg("--report").arg(cluster.folder().join("faults-report"));
    command
}

fn run(cluster: &Cluster, scenario: &str) -> Ran {
    cluster::run(&mut command(cluster, scenario), LIMIT * 8)
}

fn spawn(cluster: &Cluster, scenario: &str) -> Child {
    command(cluster, scenario).stdout(Stdio::null()).spawn().unwrap()
}

fn faults(cluster: &Cluster) -> Vec<Value> {
    let report = fs::read(cluster.folder().join("faults-report/report.json")).unwrap();
    serde_json::from_slice::<Value>(&report).unwrap()["faults"].as_array().unwrap().clone()
}

/// Runs a scenario that must pass with both proofs of every fault, and returns the faults.
#[track_caller]
fn proven(cluster: &Cluster, scenario: &str) -> Vec<Value> {
    let ran = run(cluster, scenario);
    assert_eq!(ran.code, 0, "{}{}", ran.stderr, ran.stdout);
    assert!(!ran.stderr.contains("cannot remove"), "{}", ran.stderr);
    let faults = faults(cluster);
    for fault in &faults {
        eprintln!("  {}: {} / {}", fault["label"], fault["effect"]["evidence"], fault["undone"]["evidence"]);
        assert_eq!([&fault["effect"]["status"], &fault["undone"]["status"]], ["proven"; 2], "{fault}");
    }
    faults
}

/// Runs a shipped scenario and returns the sorted kinds of its faults. Its limits are for a quiet machine.
#[track_caller]
fn example(cluster: &Cluster, name: &str) -> Vec<String> {
    fs::copy(Path::new(EXAMPLES).join("web.yaml"), cluster.folder().join("web.yaml")).unwrap();
    let text = fs::read_to_string(Path::new(EXAMPLES).join(name)).unwrap();
    let faults = proven(cluster, &format!("{}[expect]\nmax_outage = '1m'", text.split("[expect]").next().unwrap()));
    assert_eq!(cluster.api.list("Pod", "default", "app=chaos-web").unwrap(), Vec::<Value>::new());
    let mut kinds: Vec<String> = faults.iter().map(|fault| fault["kind"].as_str().unwrap().to_owned()).collect();
    kinds.sort();
    kinds
}

/// A timed `[[fault]]`. `fields` are separated by semicolons.
fn timed(kind: &str, at: &str, duration: &str, fields: &str) -> String {
    format!("[[fault]]\nkind = '{kind}'\nat = '{at}'\nduration = '{duration}'\n{}\n", fields.replace("; ", "\n"))
}

fn start_pod(cluster: &Cluster, name: &str, node: &str, script: Option<&str>) -> String {
    let mut container = json!({"name": "main", "image": web::IMAGE});
    container["resources"] = json!({"limits": {"cpu": "200m", "memory": "48Mi"}});
    if let Some(script) = script {
        container["command"] = json!(["sh", "-c", script]);
    }
    let spec = json!({"nodeName": node, "terminationGracePeriodSeconds": 1, "containers": [container]});
    cluster.api.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})).unwrap();
    let pod = cluster.wait_pod(name, "to run", |pod| pod["status"]["phase"] == "Running");
    pod["status"]["podIP"].as_str().unwrap().to_owned()
}

fn partial_partitions(cluster: &mut Cluster) -> Outcome {
    assert_eq!(example(cluster, "partial-partitions.toml"), ["loss", "partition", "partition", "partition"]);
    Outcome::Passed
}

/// A frozen Pod cannot be frozen again, so the second fault can start only after the first.
fn waiting_for_target(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    start_pod(cluster, "db", "n1", None);
    let ran = run(cluster, &["0s", "1s"].map(|at| timed("freeze-pod", at, "2s", "pod = 'db'")).concat());
    assert_eq!(ran.code, 2, "{}{}", ran.stderr, ran.stdout);
    assert!(ran.stdout.contains("did not overlap"), "{}{}", ran.stderr, ran.stdout);
    let undone: Vec<Value> = faults(cluster).iter().map(|fault| fault["undone"]["status"].clone()).collect();
    assert_eq!(undone, ["proven"; 2]);
    Outcome::Passed
}

fn disks_and_clocks(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    let container = json!({"name": "main", "image": web::IMAGE, "volumeMounts": [{"name": "data", "mountPath": "/d"}]});
    let spec = json!({"containers": [container], "volumes": [{"name": "data", "emptyDir": {}}]});
    cluster.api.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db"}, "spec": spec})).unwrap();
    cluster.wait_pod("db", "to run", |pod| pod["status"]["phase"] == "Running");
    let exec = |script: &str| cluster.trellis(&["exec", "db", "--", "sh", "-c", script]);
    let can_write = || exec("echo abcdef > /d/log").code == 0;
    let is_ahead = || {
        let time: u64 = exec("busybox date +%s").ok().trim().parse().unwrap();
        time > std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 1800
    };
    let overlapping = |duration| {
        let faults = [("disk-error", ""), ("disk-slow", "delay = '1s'"), ("clock-jump", "offset = '1h'")];
        faults.map(|(kind, fields)| timed(kind, "0s", duration, &format!("pod = 'db'; {fields}"))).concat()
    };
    let mut test = spawn(cluster, &overlapping("9m"));
    let injected = wait::until_true("the faults", LIMIT * 2, || is_ahead() && !can_write());
    test.kill().unwrap();
    test.wait().unwrap();
    injected.unwrap();
    wait::until_true("the faults to end by themselves", LIMIT, || !is_ahead() && can_write()).unwrap();

    proven(cluster, &(overlapping("1s") + &timed("corrupt", "2s", "0s", "pod = 'db'; mode = 'truncate'; bytes = 4")));
    assert_eq!(exec("cat /d/log").ok(), "abc");

    let mistyped = run(cluster, &timed("disk-error", "0s", "1s", "pod = 'db'; file = '*.typo'"));
    assert_eq!(mistyped.code, 2, "{}", mistyped.stdout);
    assert!(mistyped.stdout.contains("*.typo"), "{}", mistyped.stdout);
    Outcome::Passed
}

fn overload(cluster: &mut Cluster) -> Outcome {
    assert_eq!(example(cluster, "overload.toml"), ["kill", "overload"]);
    let left = cluster.trellis(&["get", "serviceaccounts,configmaps,clusterroles,clusterrolebindings", "-A"]).ok();
    assert!(left.contains("cluster-admin") && !left.contains("overload"), "{left}");
    Outcome::Passed
}

fn command_target_and_claims(cluster: &mut Cluster) -> Outcome {
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    let older =
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data-kv-0"}, "spec": claim});
    cluster.api.apply(&older).unwrap();
    let set = |name: &str, replicas: u32, when_deleted: &str| {
        let mount = json!({"name": "data", "mountPath": "/data"});
        json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name}, "spec": {
            "replicas": replicas, "podManagementPolicy": "Parallel", "selector": {"matchLabels": {"app": name}},
            "persistentVolumeClaimRetentionPolicy": {"whenDeleted": when_deleted},
            "template": {"metadata": {"labels": {"app": name}},
                "spec": {"containers": [{"name": "web", "image": web::IMAGE, "volumeMounts": [mount]}]}},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}]}})
    };
    let manifest = format!("{}\n---\n{}", set("kv", 2, "Delete"), set("db", 1, "Retain"));
    fs::write(cluster.folder().join("sets.yaml"), manifest).unwrap();
    let address = "pod = { command = ['trellis', 'get', 'pod', 'kv-1', '-o', 'jsonpath={.status.podIP}'] }";
    let scenario = [timed("freeze-pod", "0s", "300ms", address), timed("kill-pod", "0s", "0s", "pod = 'db-0'")];
    let faults = proven(cluster, &format!("manifests = ['sets.yaml']\n{}", scenario.concat()));
    assert_eq!([&faults[0]["pods"], &faults[1]["pods"]], [&json!(["default/kv-1"]), &json!(["default/db-0"])]);

    let mut claims = cluster.api.list("PersistentVolumeClaim", "default", "").unwrap();
    // An earlier scenario in this lab may have left others.
    claims
        .retain(|claim| ["data-kv-0", "data-kv-1", "data-db-0"].iter().any(|name| claim["metadata"]["name"] == *name));
    let [claim] = &claims[..] else { panic!("{claims:?}") };
    assert!(claim["metadata"]["name"] == "data-kv-0" && claim["metadata"]["deletionTimestamp"].is_null(), "{claim}");
    let volumes = cluster.api.list("PersistentVolume", "", "").unwrap();
    let is_new =
        |volume: &Value| ["data-kv-1", "data-db-0"].iter().any(|name| volume["spec"]["claimRef"]["name"] == *name);
    assert!(!volumes.iter().any(is_new), "{volumes:?}");
    cluster.api.delete("PersistentVolumeClaim", "default", "data-kv-0", None).unwrap();
    Outcome::Passed
}

fn pods(cluster: &mut Cluster) -> Outcome {
    assert_eq!(example(cluster, "pod-faults.toml"), ["freeze-pod", "kill-container", "kill-pod", "partition-pod"]);
    assert_eq!(example(cluster, "command.toml"), ["command"]);

    // A failed liveness probe ends a frozen container while the fault lasts.
    let probe = json!({"httpGet": {"port": web::PORT}, "periodSeconds": 1, "timeoutSeconds": 2});
    let container = json!({"name": "web", "image": web::IMAGE, "livenessProbe": probe});
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [container]});
    cluster.api.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "hung"}, "spec": spec})).unwrap();
    cluster.wait_pod("hung", "to be Ready", |pod| condition(pod, "Ready") == Some("True"));
    let mut test = spawn(cluster, &timed("freeze-pod", "0s", "9m", "pod = 'hung'"));
    let restarted = wait::until_true("a restart", LIMIT, || {
        let pod = cluster.api.get("Pod", "default", "hung").unwrap().unwrap();
        pod["status"]["containerStatuses"][0]["restartCount"] == 1
    });
    test.kill().unwrap();
    test.wait().unwrap();
    restarted.unwrap();
    Outcome::Passed
}

fn replaced_pod(cluster: &mut Cluster) -> Outcome {
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [{"name": "web", "image": web::IMAGE}]});
    let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "held"}, "spec": {
        "replicas": 4, "podManagementPolicy": "Parallel", "selector": {"matchLabels": {"app": "held"}},
        "template": {"metadata": {"labels": {"app": "held"}}, "spec": spec}}});
    fs::write(cluster.folder().join("held.yaml"), set.to_string()).unwrap();
    // Faults end in their planned order, so the others last until the replacements are Ready.
    let replace = "trellis delete pod held-0 held-1 held-2 held-3 && touch replaced\n\
        until trellis wait --for=condition=Ready pod held-0 held-1 held-2 held-3\ndo sleep 1\ndone";
    let commands =
        format!("command = ['sh', '-c', {replace:?}]; verify = ['ls', 'replaced']; undo = ['rm', 'replaced']");
    let scenario = [
        timed("partition-pod", "0s", "6s", "pod = 'held-0'"),
        timed("freeze-pod", "0s", "6s", "pod = 'held-1'"),
        timed("reset", "0s", "6s", "pod = 'held-2'; port = 8080"),
        timed("memory-pressure", "0s", "6s", "pod = 'held-3'; size = '4Mi'"),
        timed("command", "1s", "4s", &commands),
    ];
    let faults = proven(cluster, &format!("manifests = ['held.yaml']\n{}", scenario.concat()));
    for fault in &faults[..4] {
        let last = fault["gaps"].as_array().unwrap().last();
        assert!(last.is_some_and(|gap| gap["reason"] == "restarted"), "{fault}");
    }
    Outcome::Passed
}

fn pressure(cluster: &mut Cluster) -> Outcome {
    assert_eq!(example(cluster, "pressure.toml"), ["cpu-pressure", "io-pressure", "memory-pressure"]);
    // The worker is subject to the Pod's limit.
    start_pod(cluster, "small", "n4", None);
    let faults = proven(cluster, &timed("memory-pressure", "0s", "1s", "pod = 'small'; size = '256Mi'"));
    assert!(faults[0]["effect"]["evidence"].as_str().unwrap().contains("was killed"), "{}", faults[0]);
    Outcome::Passed
}

fn maintenance(cluster: &mut Cluster) -> Outcome {
    let boots = || ["n1", "n2", "n3", "n4", "n5"].map(|node| cluster.lab.init_of(node).unwrap());
    let before = boots();
    assert_eq!(example(cluster, "maintenance.toml"), [&["drain"][..], &["rolling-restart"; 6]].concat());
    assert!(before.iter().zip(boots()).all(|(before, after)| *before != after));
    assert!(cluster.api.list("Node", "", "").unwrap().iter().all(|node| node["spec"]["unschedulable"] != true));
    Outcome::Passed
}

fn nodes(cluster: &mut Cluster) -> Outcome {
    let scenario = [
        timed("loss", "0s", "2s", "node = 'n5'; percent = 0.5"),
        timed("delay", "0s", "2s", "node = 'n5'; delay = '20ms'"),
        timed("partition", "0s", "2s", "node = 'n4'; one_way = true"),
        timed("crash", "0s", "1s", "node = 'n3'; daemon = 'netd'"),
        timed("partition", "3s", "2s", "groups = [['n4'], ['n5']]"),
        timed("pause", "4s", "2s", "node = 'n4'"),
        timed("disk-full", "6s", "1s", "node = 'n5'"),
        timed("kill", "8s", "1s", "node = 'n4'"),
        timed("wipe", "8s", "1s", "node = 'n5'"),
    ];
    let records = proven(cluster, &scenario.concat());
    assert_eq!(records.len(), scenario.len());
    // n4 was frozen when the partition ended, and must be probed all the same.
    assert!(records[4]["undone"]["evidence"].as_str().unwrap().contains("probes from n4"), "{}", records[4]);
    cluster.import_web_image();

    let hidden = timed("kill", "0s", "2s", "node = 'n5'") + &timed("partition", "500ms", "500ms", "node = 'n5'");
    run(cluster, &hidden).ok();
    assert_eq!(faults(cluster)[1]["effect"]["status"], "masked");
    Outcome::Passed
}

/// The Pods share a node, and exchange enough packets for netd to put them on its fast path.
fn established_connection(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    let server = start_pod(cluster, "sink", "n4", Some("sleep 9999 | nc -l -p 9000 >/dev/null"));
    start_pod(cluster, "source", "n4", Some(&format!("until nc {server} 9000 </dev/zero; do sleep 1; done")));
    let segments = || -> u64 {
        let counters = cluster.trellis(&["exec", "sink", "--", "grep", "^Tcp:", "/proc/net/snmp"]).ok();
        let rows: Vec<Vec<&str>> = counters.lines().map(|line| line.split(' ').collect()).collect();
        rows[1][rows[0].iter().position(|name| *name == "InSegs").unwrap()].parse().unwrap()
    };
    let flows = || {
        let before = segments();
        thread::sleep(SILENCE);
        segments() > before
    };
    wait::until_true("traffic", LIMIT, || segments() > 20_000).unwrap();
    let mut test = spawn(cluster, &timed("partition-pod", "4s", "8s", "pod = 'source'"));
    let stalled = wait::until_true("the connection to stall", LIMIT, || !flows());
    assert_eq!(cluster::wait_for(&mut test, LIMIT), 0);
    stalled.unwrap();
    wait::until_true("the connection to resume", LIMIT, flows).unwrap();
    Outcome::Passed
}

fn unproven(cluster: &mut Cluster) -> Outcome {
    let marker = cluster.folder().join("marker");
    let fault = |inject: &str, undo: &str| {
        let fields = format!("command = {inject}; undo = {undo}; verify = ['test', '-e', 'marker']");
        timed("command", "0s", "0s", &fields) + "[expect]\nconverge_within = '15s'"
    };
    for (scenario, proof, message) in [
        (fault("['true']", "['true']"), "effect", "did not take effect"),
        (fault("['touch', 'marker']", "['true']"), "undone", "was not undone"),
    ] {
        let ran = run(cluster, &scenario);
        assert!(ran.code == 2 && ran.stdout.contains(message), "{ran:?}");
        assert_eq!(faults(cluster)[0][proof]["status"], "failed");
    }
    fs::remove_file(marker).unwrap();

    // The last fault matches nothing, so nothing is injected even if one of the others is wrongly accepted.
    for (fault, message) in [
        (timed("clock-jump", "0s", "1s", "node = 'n1'; offset = '1s'"), "share this machine's clock"),
        (timed("memory-pressure", "0s", "1s", &format!("size = '64Gi'; pods = {:?}", ["a"; 32])), "half of what"),
        (timed("rolling-restart", "0s", "1s", "workload = 'deployment/missing'"), "default/missing: not found"),
        (timed("kill", "0s", "1s", "node = { command = ['./missing'] }"), "run `missing`"),
    ] {
        let ran = run(cluster, &(fault + &timed("kill-pod", "0s", "1s", "pod = 'missing'")));
        assert!(ran.code == 2 && ran.stderr.contains("faults.toml:2: ") && ran.stderr.contains(message), "{ran:?}");
    }
    Outcome::Passed
}

fn killed_test(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    let addresses = ["frozen", "isolated"].map(|name| start_pod(cluster, name, "n4", None));
    let answers = |address: &String| cluster.ask("n4", address, web::PORT).is_ok();
    let node_cgroups = cluster.lab.cgroups_of("n4").unwrap();
    let is_loaded = || !cgroup::processes(&cgroup::of_node(&node_cgroups, "chaos-memory")).is_empty();
    let is_cordoned = || cluster.api.get("Node", "", "n5").unwrap().unwrap()["spec"]["unschedulable"] == true;
    let marker = cluster.folder().join("marker");
    let commands = "command = ['touch', 'marker']; undo = ['rm', 'marker']; verify = ['test', '-e', 'marker']";
    let scenario = [
        timed("freeze-pod", "0s", "9m", "pod = 'frozen'"),
        timed("partition-pod", "0s", "9m", "pod = 'isolated'"),
        timed("memory-pressure", "0s", "9m", "node = 'n4'; size = '16Mi'"),
        timed("drain", "0s", "9m", "node = 'n5'"),
        timed("command", "0s", "9m", commands),
    ];
    wait::until_true("the Pods' servers", LIMIT, || addresses.iter().all(answers)).unwrap();
    let mut test = spawn(cluster, &scenario.concat());
    let injected = wait::until_true("the faults", LIMIT * 2, || marker.exists() && is_cordoned());
    let in_effect = is_loaded() && !addresses.iter().any(answers);
    test.kill().unwrap();
    test.wait().unwrap();
    assert!(injected.is_ok() && in_effect);

    wait::until_true("the faults to end by themselves", LIMIT, || !is_loaded() && addresses.iter().all(answers))
        .unwrap();
    assert!(marker.exists() && is_cordoned());
    proven(cluster, &timed("freeze-pod", "0s", "0s", "pod = 'frozen'"));
    assert!(!marker.exists() && !is_cordoned());
    Outcome::Passed
}
