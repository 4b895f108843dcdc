//! How long a death goes unrepaired: the leader's, and a node's with its Pods.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use trellis_model::Resource;

use super::{
    Bench,
    report::{Aim, Figure},
};
use crate::{
    Error, Result,
    backend::Backend,
    cluster::{Api, up},
    wait, workload,
};

const LIMIT: Duration = Duration::from_secs(120);
const NAME: &str = "survivor";
/// One a node.
const REPLICAS: usize = 5;

/// Kills the leader's node and writes until a write is acknowledged again.
pub(super) fn leader(bench: &mut Bench<'_>) -> Result<()> {
    disable_flap_backoff(bench)?;
    let mut seconds = Vec::new();
    for round in 0..bench.request.failovers {
        bench.progress.now(&format!("leader killed, {} of {}", round + 1, bench.request.failovers));
        let leader = leader_of(bench.api)?;
        let begin = Instant::now();
        bench.lab.kill(&leader)?;
        wait::until("a write after the leader's death", LIMIT, || {
            let name = format!("failover{round}");
            let map = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": name }, "data": {} });
            bench.api.apply(&map).map_err(|e| e.to_string())
        })?;
        seconds.push(begin.elapsed().as_secs_f64());
        revive(bench, &leader)?;
    }
    add(bench, "leader killed to next write", &seconds, 1.5);
    Ok(())
}

/// Kills a node that runs one of five Pods: every second time the leader's.
pub(super) fn node(bench: &mut Bench<'_>) -> Result<()> {
    disable_flap_backoff(bench)?;
    workload::provide(bench.lab.layout(), bench.lab.bin_dir())?;
    let (mut plain, mut leading) = (Vec::new(), Vec::new());
    for round in 0..bench.request.failovers {
        bench.progress.now(&format!("node killed, {} of {}", round + 1, bench.request.failovers));
        let leader = leader_of(bench.api)?;
        let on_leader = round % 2 == 0;
        let victim = if on_leader { leader } else { other(bench, &leader)? };
        if on_leader { &mut leading } else { &mut plain }.push(replacement_seconds(bench, &victim)?);
    }
    add(bench, "node killed to replacement Running", &plain, 3.0);
    add(bench, "leader's node killed to replacement Running", &leading, 2.0);
    Ok(())
}

/// Kills a node that runs a Pod, and restores the cluster afterwards.
pub(super) fn replacement_seconds(bench: &Bench<'_>, victim: &str) -> Result<f64> {
    bench.api.apply(&deployment())?;
    wait::until("a Pod runs on the victim", LIMIT, || {
        let nodes = running_nodes(bench.api)?;
        if nodes.len() >= REPLICAS && nodes.iter().any(|n| n == victim) {
            Ok(())
        } else {
            Err(format!("Pods on {nodes:?}"))
        }
    })?;
    let begin = Instant::now();
    bench.lab.kill(victim)?;
    wait::until("as many Pods run on the others", LIMIT, || {
        let nodes = running_nodes(bench.api)?;
        let elsewhere = nodes.iter().filter(|n| **n != victim).count();
        if elsewhere >= REPLICAS { Ok(()) } else { Err(format!("Pods on {nodes:?}")) }
    })?;
    let seconds = begin.elapsed().as_secs_f64();
    revive(bench, victim)?;
    bench.api.remove(Resource::Deployment, "default", NAME, Some(0))?;
    gone(bench.api)?;
    Ok(seconds)
}

/// Nodes that are killed in quick succession would be held back, and would get no Pod in the next round.
pub(super) fn disable_flap_backoff(bench: &Bench<'_>) -> Result<()> {
    bench.api.set_setting("node-flap-backoff", Some("0s"))
}

pub(super) fn add(bench: &mut Bench<'_>, name: &str, seconds: &[f64], aim_max: f64) {
    let figure = |name: String| Figure::limit(name, "s", seconds.to_vec(), Aim::AtMost(aim_max));
    bench.report.add(figure(format!("{name}, median of {}", seconds.len())));
    bench.report.add(figure(format!("{name}, max")).at(1.0));
}

pub(super) fn leader_of(api: &Api) -> Result<String> {
    wait::until("a leader", LIMIT, || {
        let status = api.status().map_err(|e| e.to_string())?;
        let leader = status.members.iter().find(|m| m.id == status.leader_id);
        leader.map(|m| m.name.clone()).ok_or_else(|| "no leader".to_owned())
    })
}

pub(super) fn other(bench: &Bench<'_>, leader: &str) -> Result<String> {
    let other = bench.lab.topology().nodes.iter().rev().find(|n| n.name != leader);
    other.map(|n| n.name.clone()).ok_or_else(|| Error::Topology("one node only".to_owned()))
}

/// Spread by the scheduler, one Pod a node: whichever node is killed, one Pod is lost.
fn deployment() -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": { "name": NAME, "namespace": "default" },
        "spec": {
            "replicas": REPLICAS,
            "selector": { "matchLabels": { "app": NAME } },
            "template": {
                "metadata": { "labels": { "app": NAME } },
                "spec": {
                    "terminationGracePeriodSeconds": 0,
                    "containers": [{ "name": "web", "image": workload::web::IMAGE, "imagePullPolicy": "IfNotPresent" }],
                },
            },
        },
    })
}

/// The nodes of the Deployment's Pods that run and are not on their way out, a name a Pod.
fn running_nodes(api: &Api) -> std::result::Result<Vec<String>, String> {
    let selected = api.objects(Resource::Pod, "default").labels(&format!("app={NAME}"));
    let pods = api.wait(selected.list()).map_err(|e| e.to_string())?.items;
    let live =
        pods.iter().filter(|p| p["status"]["phase"] == "Running" && p["metadata"]["deletionTimestamp"].is_null());
    Ok(live.filter_map(|p| p["spec"]["nodeName"].as_str().map(str::to_owned)).collect())
}

fn gone(api: &Api) -> Result<()> {
    wait::until("the Deployment's Pods are gone", LIMIT, || {
        let selected = api.objects(Resource::Pod, "default").labels(&format!("app={NAME}"));
        let pods = api.wait(selected.list()).map_err(|e| e.to_string())?.items;
        if pods.is_empty() { Ok(()) } else { Err(format!("{} are left", pods.len())) }
    })
}

/// Powers the node on and waits until the cluster is whole again.
pub(super) fn revive(bench: &Bench<'_>, node: &str) -> Result<()> {
    up::restart(bench.lab, bench.lab.layout(), node)?;
    let all: BTreeSet<String> = bench.lab.topology().nodes.iter().map(|n| n.name.clone()).collect();
    wait::until("all nodes Ready again", LIMIT, || {
        let ready: BTreeSet<String> = bench.api.ready_nodes().map_err(|e| e.to_string())?.into_iter().collect();
        let status = bench.api.status().map_err(|e| e.to_string())?;
        let caught_up = status.members.iter().all(|m| m.reachable());
        if ready == all && caught_up {
            Ok(())
        } else {
            Err(format!("Ready: {ready:?}, members caught up: {caught_up}"))
        }
    })?;
    thread::sleep(wait::PERIOD);
    Ok(())
}
