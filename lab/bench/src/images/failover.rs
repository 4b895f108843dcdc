//! The death of the only node that runs a Deployment with a large image, while its registry is dead or silent.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use trellis_model::Resource;

use super::{
    LIMIT,
    generated::LargeImage,
    holders,
    registry::{self, Registry},
    sync,
};
use crate::{
    Bench, Result,
    backend::Backend,
    cluster::{Api, api::condition},
    failover, wait,
    workload::web,
};

const NAME: &str = "large";
const MAX_ROUNDS: usize = 10;
/// Apart from those of the pulls, whose images stay on some nodes.
const SEED: u64 = 100;
/// Each kill should meet a cluster that has recovered from the last.
const SETTLE: Duration = Duration::from_secs(2);
const AIM_SECONDS: f64 = 2.5;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outage {
    /// Connections are refused.
    Dead,
    /// Connections get no answer.
    Silent,
}

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let measured = super::with_directory(bench, measure);
    measured.and(bench.api.remove(Resource::Deployment, "default", NAME, Some(0)))
}

fn measure(bench: &mut Bench<'_>, directory: &Path) -> Result<()> {
    failover::disable_flap_backoff(bench)?;
    bench.progress.now("starting a Deployment with a large image");
    let image = LargeImage::generate(directory, bench.request.image_megabytes, SEED)?;
    deploy(bench, &image)?;
    let rounds = bench.request.failovers.min(MAX_ROUNDS);
    for (outage, label) in [(Outage::Dead, "no registry"), (Outage::Silent, "silent registry")] {
        let mut seconds = Vec::new();
        for round in 1..=rounds {
            bench.progress.now(&format!("node killed, {label}, {round} of {rounds}"));
            let victim = settled_node(bench.api)?;
            wait::until("a spare copy, which needs a disk that is less than 80% full", LIMIT, || {
                let holders = holders(bench.api, &image).map_err(|error| error.to_string())?;
                if holders.iter().any(|node| *node != victim) { Ok(()) } else { Err(format!("it is on {holders:?}")) }
            })?;
            sync(directory)?;
            std::thread::sleep(SETTLE);
            seconds.push(fail_over(bench, &victim, outage)?.as_secs_f64());
        }
        let name = format!("node killed to replacement Ready, image of {} MB, {label}", image.megabytes());
        failover::add(bench, &name, &seconds, AIM_SECONDS);
    }
    Ok(())
}

/// Kills and revives `victim`. Returns the time until the replacement was Ready.
fn fail_over(bench: &mut Bench<'_>, victim: &str, outage: Outage) -> Result<Duration> {
    let silent = bench.lab.topology().nodes.iter().filter(|node| outage == Outage::Silent && node.name != victim);
    let _listeners: Vec<_> =
        silent.map(|node| registry::listen(bench.lab.init_of(&node.name)?.pid)).collect::<Result<_>>()?;
    let begin = Instant::now();
    bench.lab.kill(victim)?;
    let replaced = wait_for_replacement(bench.api, victim).map(|()| begin.elapsed());
    failover::revive(bench, victim)?;
    replaced
}

/// Returns once the Deployment's Pod is Ready. The registry is stopped afterwards.
fn deploy(bench: &Bench<'_>, image: &LargeImage) -> Result<()> {
    let nodes = bench.lab.topology().nodes.iter();
    let _registries: Vec<Registry> =
        nodes.map(|node| Registry::start(bench.lab.init_of(&node.name)?.pid, image)).collect::<Result<_>>()?;
    let mut deployment = web::deployment(NAME, 1);
    let container = &mut deployment["spec"]["template"]["spec"]["containers"][0];
    container["image"] = json!(image.name);
    // So that every replacement asks the registry, also on the node that pulled the image.
    container["imagePullPolicy"] = json!("Always");
    bench.api.apply(&deployment)?;
    settled_node(bench.api).map(drop)
}

/// Waits until the Deployment has only one Pod, and returns its node. After a failover, either the original or its
/// replacement can be the one that stays.
fn settled_node(api: &Api) -> Result<String> {
    wait_for_pods(api, "a single Ready Pod", |pods| node_of_only_pod(pods).map(str::to_owned))
}

fn wait_for_replacement(api: &Api, dead: &str) -> Result<()> {
    wait_for_pods(api, "a Ready replacement", |pods| {
        pods.iter().filter_map(node_if_ready).any(|node| node != dead).then_some(())
    })
}

fn wait_for_pods<T>(api: &Api, what: &str, find: impl Fn(&[Value]) -> Option<T>) -> Result<T> {
    wait::until(what, LIMIT, || {
        let selected = api.objects(Resource::Pod, "default").labels(&format!("app={NAME}"));
        let pods = api.wait(selected.list()).map_err(|error| error.to_string())?.items;
        find(&pods).ok_or_else(|| {
            let states: Vec<_> = pods.iter().map(|pod| &pod["status"]["containerStatuses"][0]["state"]).collect();
            json!(states).to_string()
        })
    })
}

fn node_of_only_pod(pods: &[Value]) -> Option<&str> {
    match pods {
        [pod] => node_if_ready(pod),
        _ => None,
    }
}

fn node_if_ready(pod: &Value) -> Option<&str> {
    if condition(pod, "Ready") != Some("True") {
        return None;
    }
    pod["spec"]["nodeName"].as_str()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(node: &str, ready: &str) -> Value {
        json!({"spec": {"nodeName": node}, "status": {"conditions": [{"type": "Ready", "status": ready}]}})
    }

    #[test]
    fn the_next_victim_is_the_node_of_the_pod_that_stays() {
        assert_eq!(node_of_only_pod(&[pod("n1", "False"), pod("n2", "True")]), None);
        assert_eq!(node_of_only_pod(&[pod("n1", "True"), pod("n2", "True")]), None);
        assert_eq!(node_of_only_pod(&[pod("n1", "False")]), None);
        assert_eq!(node_of_only_pod(&[pod("n1", "True")]), Some("n1"));
    }
}
