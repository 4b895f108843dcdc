//! The death of the only node that runs a Deployment with a large image, while its registry is dead or silent.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use serde_json::json;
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
    let mut victim = deploy(bench, &image)?;
    let rounds = bench.request.failovers.min(MAX_ROUNDS);
    for (outage, label) in [(Outage::Dead, "no registry"), (Outage::Silent, "silent registry")] {
        let mut seconds = Vec::new();
        for round in 1..=rounds {
            bench.progress.now(&format!("node killed, {label}, {round} of {rounds}"));
            wait::until("a spare copy, which needs a disk that is less than 80% full", LIMIT, || {
                let holders = holders(bench.api, &image).map_err(|error| error.to_string())?;
                if holders.iter().any(|node| *node != victim) { Ok(()) } else { Err(format!("it is on {holders:?}")) }
            })?;
            sync(directory)?;
            std::thread::sleep(SETTLE);
            let (successor, elapsed) = fail_over(bench, &victim, outage)?;
            seconds.push(elapsed.as_secs_f64());
            victim = successor;
        }
        let name = format!("node killed to replacement Ready, image of {} MB, {label}", image.megabytes());
        failover::add(bench, &name, &seconds, AIM_SECONDS);
    }
    Ok(())
}

/// Kills and revives `victim`. Returns the replacement's node, and the time until it was Ready.
fn fail_over(bench: &mut Bench<'_>, victim: &str, outage: Outage) -> Result<(String, Duration)> {
    let silent = bench.lab.topology().nodes.iter().filter(|node| outage == Outage::Silent && node.name != victim);
    let _listeners: Vec<_> =
        silent.map(|node| registry::listen(bench.lab.init_of(&node.name)?.pid)).collect::<Result<_>>()?;
    let begin = Instant::now();
    bench.lab.kill(victim)?;
    let replaced = ready_on(bench.api, Some(victim)).map(|node| (node, begin.elapsed()));
    failover::revive(bench, victim)?;
    let replaced = replaced?;
    wait::until_true("the replaced Pod to be removed", LIMIT, || {
        bench
            .api
            .wait(bench.api.objects(Resource::Pod, "default").labels(&format!("app={NAME}")).list())
            .is_ok_and(|pods| pods.items.len() == 1)
    })?;
    Ok(replaced)
}

/// Returns the node that runs the Deployment's Pod. The registry is stopped afterwards.
fn deploy(bench: &Bench<'_>, image: &LargeImage) -> Result<String> {
    let nodes = bench.lab.topology().nodes.iter();
    let _registries: Vec<Registry> =
        nodes.map(|node| Registry::start(bench.lab.init_of(&node.name)?.pid, image)).collect::<Result<_>>()?;
    let mut deployment = web::deployment(NAME, 1);
    let container = &mut deployment["spec"]["template"]["spec"]["containers"][0];
    container["image"] = json!(image.name);
    // So that every replacement asks the registry, also on the node that pulled the image.
    container["imagePullPolicy"] = json!("Always");
    bench.api.apply(&deployment)?;
    ready_on(bench.api, None)
}

/// Waits for a Ready Pod on any node but `dead`, and returns that node.
fn ready_on(api: &Api, dead: Option<&str>) -> Result<String> {
    wait::until("a Ready Pod", LIMIT, || {
        let selected = api.objects(Resource::Pod, "default").labels(&format!("app={NAME}"));
        let pods = api.wait(selected.list()).map_err(|error| error.to_string())?.items;
        let ready = pods.iter().filter(|pod| condition(pod, "Ready") == Some("True"));
        let node = ready.filter_map(|pod| pod["spec"]["nodeName"].as_str()).find(|node| Some(*node) != dead);
        node.map(str::to_owned).ok_or_else(|| {
            let states: Vec<_> = pods.iter().map(|pod| &pod["status"]["containerStatuses"][0]["state"]).collect();
            json!(states).to_string()
        })
    })
}
