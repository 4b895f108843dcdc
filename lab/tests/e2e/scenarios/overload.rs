//! API load never looks like a failure, and hides none.

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use trellis_lab_core::{
    backend::Backend,
    base::wait,
    client::flood::{Account, Flood},
    cluster::{api::condition, contexts, workload::web},
};
use trellis_proto::{patience, ports};

use crate::{
    cluster::{Cluster, LIMIT},
    harness::{Outcome, Scenario},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("a_saturated_api_changes_no_health_and_a_dead_node_is_detected", |c| saturated(c, 60)).quiet(),
    Scenario::new("a_saturated_api_still_starts_300_pods", |c| saturated(c, 300)).long().quiet(),
];

/// The flood lasts two of these, with the kill between them.
const HALF: Duration = Duration::from_secs(15);
const VICTIM: &str = "n5";

/// Each Node's Ready condition. Its transition time reveals a change that has been reverted.
fn health(cluster: &Cluster) -> BTreeMap<String, Value> {
    let of = |node: &Value| {
        let mut conditions = node["status"]["conditions"].as_array().unwrap().iter();
        let ready = conditions.find(|condition| condition["type"] == "Ready").unwrap();
        (node["metadata"]["name"].as_str().unwrap().to_owned(), json!([ready["status"], ready["lastTransitionTime"]]))
    };
    cluster.api.list("Node", "", "").unwrap().iter().map(of).collect()
}

fn metric(cluster: &Cluster, member: &str, series: &str) -> f64 {
    let address = (Ipv4Addr::LOCALHOST, ports::CONTROL_PLANE_METRICS).into();
    let metrics = cluster.lab.http_get(member, address, "/metrics", LIMIT).unwrap().body;
    let value = metrics.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    value.unwrap_or_else(|| panic!("{member} has no {series}")).parse().unwrap()
}

#[track_caller]
fn wait_running(cluster: &Cluster, count: u32) {
    let running = wait::until(&format!("{count} running Pods"), LIMIT * 2, || {
        let deployment = cluster.api.get("Deployment", "default", "many").unwrap().unwrap();
        if deployment["status"]["readyReplicas"].as_u64() >= Some(count.into()) {
            return Ok(());
        }
        thread::sleep(Duration::from_millis(500));
        Err(deployment["status"].to_string())
    });
    running.unwrap_or_else(|error| panic!("{error}"));
}

/// Pods that cost little once they run.
fn sleepers(name: &str, replicas: u32) -> Value {
    let mut deployment = web::deployment(name, replicas);
    deployment["spec"]["template"]["spec"]["containers"] =
        json!([{"name": "sleep", "image": web::IMAGE, "command": ["sleep", "3600"]}]);
    deployment
}

/// Lets the flood run until `end`, and checks that every member still both serves and sheds it.
fn saturate_until(flood: &Flood, end: Instant) {
    let now = Instant::now();
    thread::sleep(end.saturating_duration_since(now) * 2 / 3);
    let before = flood.tallies();
    thread::sleep(end.saturating_duration_since(Instant::now()));
    let saturated = wait::until("every member to serve and to shed", LIMIT, || {
        let after = flood.tallies();
        let grew = after.iter().all(|(name, now)| now.served > before[name].served && now.shed > before[name].shed);
        if grew { Ok(()) } else { Err(format!("{after:?}")) }
    });
    saturated.unwrap_or_else(|error| panic!("{error}"));
}

fn saturated(cluster: &mut Cluster, pods: u32) -> Outcome {
    if patience::factor() > 1 {
        eprintln!("  TRELLIS_PATIENCE is set, so this does not test the default timeouts");
    }
    cluster.wait_all_nodes_ready();
    cluster.import_web_image();
    let mut fenced = sleepers("fenced", 1);
    fenced["spec"]["template"]["metadata"]["annotations"] = json!({"trellis.dev/fence-after": "4s"});
    fenced["spec"]["template"]["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "n4"});
    cluster.api.apply(&fenced).unwrap();
    let fenced = cluster.wait_ready("default", "app=fenced", 1).remove(0);
    cluster.trellis(&["exec", &fenced.name, "--", "touch", "/tmp/original"]).ok();

    let members = || cluster.lab.topology().control_planes().map(|member| member.name.clone());
    let terms = || members().map(|member| metric(cluster, &member, "trellis_raft_term")).collect::<Vec<_>>();
    let (terms_before, mut health_before) = (terms(), health(cluster));
    let context = contexts::read(&cluster.lab.layout().contexts()).unwrap();
    let endpoints = members().map(|member| (member.clone(), cluster.lab.api_endpoint(&member))).collect();
    let flood = Flood::start(&context, &Account::create(&cluster.api).unwrap(), endpoints).unwrap();
    let started = Instant::now();
    cluster.api.apply(&sleepers("many", pods)).unwrap();
    saturate_until(&flood, started + HALF);
    assert_eq!(health(cluster), health_before, "load changed a Node's health");

    let killed = Instant::now();
    cluster.lab.kill(VICTIM).unwrap();
    let is_dead = || condition(&cluster.api.get("Node", "", VICTIM).unwrap().unwrap(), "Ready") == Some("Unknown");
    wait::until_true("the dead node's detection", LIMIT, is_dead).unwrap_or_else(|error| panic!("{error}"));
    eprintln!("  {VICTIM} was seen Unknown {:.1} s after its power cut", killed.elapsed().as_secs_f64());
    saturate_until(&flood, killed + HALF);
    // The flood does not starve the nodes.
    wait_running(cluster, pods / 3);
    for (member, tally) in flood.tallies() {
        let busy = |class| metric(cluster, &member, &format!("trellis_api_busy_seconds_total{{class=\"{class}\"}}"));
        eprintln!("  {member} {tally}, in {:.1} s; the nodes' requests took {:.1} s", busy("users"), busy("nodes"));
    }
    drop(flood);

    wait_running(cluster, pods);
    eprintln!("  {pods} Pods ran {:.1} s after the flood began", started.elapsed().as_secs_f64());

    let mut health_after = health(cluster);
    assert_ne!(health_after.remove(VICTIM), health_before.remove(VICTIM));
    assert_eq!(health_after, health_before, "load changed a Node's health");
    assert_eq!(terms(), terms_before, "load caused an election");
    // A restarted container would have a new root file system.
    cluster.trellis(&["exec", &fenced.name, "--", "ls", "/tmp/original"]).ok();
    assert_eq!(cluster.ready_pods("default", "app=fenced"), [fenced]);
    Account::delete(&cluster.api).unwrap();
    Outcome::Passed
}
