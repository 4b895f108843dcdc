//! The death of the only node that runs a Deployment with a large image, while no registry has that image.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use serde_json::json;

use super::{LIMIT, generated::LargeImage, holders, registry::Registry, sync};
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

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let measured = super::with_directory(bench, measure);
    measured.and(bench.api.delete("Deployment", "default", NAME, Some(0)))
}

fn measure(bench: &mut Bench<'_>, directory: &Path) -> Result<()> {
    failover::disable_flap_backoff(bench)?;
    bench.progress.now("starting a Deployment with a large image");
    let image = LargeImage::generate(directory, bench.request.image_megabytes, SEED)?;
    let mut victim = deploy(bench, &image)?;
    let (mut seconds, rounds) = (Vec::new(), bench.request.failovers.min(MAX_ROUNDS));
    for round in 1..=rounds {
        bench.progress.now(&format!("node killed without the registry, {round} of {rounds}"));
        wait::until("a spare copy, which needs a disk that is less than 80% full", LIMIT, || {
            let holders = holders(bench.api, &image).map_err(|error| error.to_string())?;
            if holders.iter().any(|node| *node != victim) { Ok(()) } else { Err(format!("it is on {holders:?}")) }
        })?;
        sync(directory)?;
        std::thread::sleep(SETTLE);

        let begin = Instant::now();
        bench.lab.kill(&victim)?;
        let replaced = ready_on(bench.api, Some(&victim)).map(|node| (node, begin.elapsed()));
        failover::revive(bench, &victim)?;
        let (successor, elapsed) = replaced?;
        seconds.push(elapsed.as_secs_f64());
        wait::until_true("the replaced Pod to be removed", LIMIT, || {
            bench.api.list("Pod", "default", &format!("app={NAME}")).is_ok_and(|pods| pods.len() == 1)
        })?;
        victim = successor;
    }
    let name = format!("node killed to replacement Ready, image of {} MB, no registry", image.megabytes());
    failover::add(bench, &name, &seconds, 2.0);
    Ok(())
}

/// Returns the node that runs the Deployment's Pod. The registry is stopped afterwards.
fn deploy(bench: &Bench<'_>, image: &LargeImage) -> Result<String> {
    let nodes = bench.lab.topology().nodes.iter();
    let _registries: Vec<Registry> =
        nodes.map(|node| Registry::start(bench.lab.init_of(&node.name)?.pid, image)).collect::<Result<_>>()?;
    let mut deployment = web::deployment(NAME, 1);
    deployment["spec"]["template"]["spec"]["containers"][0]["image"] = json!(image.name);
    bench.api.apply(&deployment)?;
    ready_on(bench.api, None)
}

/// Waits for a Ready Pod on any node but `dead`, and returns that node.
fn ready_on(api: &Api, dead: Option<&str>) -> Result<String> {
    wait::until("a Ready Pod", LIMIT, || {
        let pods = api.list("Pod", "default", &format!("app={NAME}")).map_err(|error| error.to_string())?;
        let ready = pods.iter().filter(|pod| condition(pod, "Ready") == Some("True"));
        let node = ready.filter_map(|pod| pod["spec"]["nodeName"].as_str()).find(|node| Some(*node) != dead);
        node.map(str::to_owned).ok_or_else(|| {
            let states: Vec<_> = pods.iter().map(|pod| &pod["status"]["containerStatuses"][0]["state"]).collect();
            json!(states).to_string()
        })
    })
}
