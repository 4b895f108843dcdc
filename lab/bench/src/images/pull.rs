//! From a Pod's creation until it runs, with a large image that its node must first get.
//!
//! Every round has a new image, and nothing is deleted in between: ext4 without a journal creates files slowly next to
//! those that it has just deleted.

use std::{fs, path::Path, process::Command, thread, time::Instant};

use serde_json::{Value, json};

use super::{LIMIT, generated::LargeImage, holders, registry::Registry, sync};
use crate::{
    Bench, Error, Result,
    api::pods,
    backend::Backend,
    memory,
    report::{Aim, Figure},
    run_command, wait,
    workloads::{
        kubelet::{self, Kubelet},
        starts::Client,
    },
};

const ROUNDS: usize = 3;

/// Seconds, one for each round.
#[derive(Default)]
struct Times {
    pull: Vec<f64>,
    from_node: Vec<f64>,
    kubelet: Vec<f64>,
    tar: Vec<f64>,
}

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    super::with_directory(bench, measure)
}

fn measure(bench: &mut Bench<'_>, directory: &Path) -> Result<()> {
    let [.., sampled, copier, puller] = bench.lab.topology().nodes.as_slice() else {
        return Err(Error::Topology("three nodes are needed".to_owned()));
    };
    bench.progress.now("starting the kubelet");
    let kubelet = Kubelet::start(bench.lab, bench.exe);
    let kubelet = kubelet.inspect_err(|error| bench.report.failed("a pull by the kubelet", error)).ok();
    let mut client = Client::open(bench.lab)?;
    let (mut times, mut extra_megabytes, mut size) = (Times::default(), Vec::new(), String::new());
    let rounds = bench.rounds(ROUNDS);
    for round in 1..=rounds {
        bench.progress.now(&format!("pulling a large image, round {round} of {rounds}"));
        let image = LargeImage::generate(directory, bench.request.image_megabytes, round as u64)?;
        size = format!("{} MB, {} files", image.megabytes(), image.files);
        // A Pod without a controller gets no spare copies of its image.
        let pod_on = |node: &str| pod(&format!("pull{round}-{node}"), &json!({"kubernetes.io/hostname": node}), &image);
        // A node reports an image when it has finished its work on it.
        let settle = |node: &String| {
            let is_reported = || holders(bench.api, &image).is_ok_and(|holders| holders.contains(node));
            wait::until_true(&format!("{node} to report the image"), LIMIT, is_reported)?;
            sync(directory)
        };

        let registry = Registry::start(bench.lab.init_of(&puller.name)?.pid, &image)?;
        sync(directory)?;
        times.pull.push(client.start_pods(&[pod_on(&puller.name)])?);
        drop(registry);
        settle(&puller.name)?;
        times.tar.push(unpack_with_tar(&image, &directory.join(format!("tar{round}")))?);
        if let Some(kubelet) = &kubelet {
            let _registry = Registry::start(kubelet.pid()?, &image)?;
            times.kubelet.push(kubelet.start_pods(&[pod(&format!("pull{round}"), &json!({}), &image)])?);
            kubelet.remove_pods()?;
            sync(directory)?;
        }
        // Sampling costs CPU, so this copy is not timed. It is the first, so no buffer has been allocated yet.
        if round == 1 {
            extra_megabytes.push(peak_growth(bench, || client.start_pods(&[pod_on(&sampled.name)]))?);
            settle(&sampled.name)?;
        }
        times.from_node.push(client.start_pods(&[pod_on(&copier.name)])?);
        settle(&copier.name)?;
        pods::remove_all(bench.api)?;
    }

    let Times { pull, from_node, kubelet, tar } = times;
    let (name, no_slower) = (format!("pull to Running, {size}"), Aim::RatioAtMost(1.0));
    if !kubelet.is_empty() {
        bench.report.add(Figure::beside(&name, "s", pull.clone(), kubelet::PEER, kubelet, no_slower).paired());
    }
    bench.report.add(Figure::beside(name, "s", pull.clone(), "parallel tar xzf, sync", tar, no_slower).paired());
    let name = "the same image from another node";
    bench.report.add(Figure::beside(name, "s", from_node, "the pull", pull, no_slower).paired());
    let name = "extra PSS of all members and agents in that copy";
    bench.report.add(Figure::limit(name, "MB", extra_megabytes, Aim::AtMost(50.0)));
    Ok(())
}

fn pod(name: &str, node_selector: &Value, image: &LargeImage) -> Value {
    let mut pod = pods::pod(name, node_selector);
    pod["spec"]["containers"][0]["image"] = json!(image.name);
    pod
}

/// One `tar` for each layer, all at once. It neither downloads nor verifies anything.
fn unpack_with_tar(image: &LargeImage, target: &Path) -> Result<f64> {
    let unpack = |(number, layer): (usize, &Path)| {
        let directory = target.join(number.to_string());
        fs::create_dir_all(&directory).map_err(Error::io(directory.display().to_string()))?;
        run_command(Command::new("tar").arg("xzf").arg(layer).arg("-C").arg(directory))
    };
    let begin = Instant::now();
    thread::scope(|scope| {
        let layers = image.layers.iter().map(AsRef::as_ref).enumerate();
        let running: Vec<_> = layers.map(|layer| scope.spawn(move || unpack(layer))).collect();
        running.into_iter().try_for_each(|tar| tar.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    sync(target)?;
    Ok(begin.elapsed().as_secs_f64())
}

/// The most that the members and agents grow while `work` runs, in megabytes.
fn peak_growth(bench: &Bench<'_>, work: impl FnOnce() -> Result<f64> + Send) -> Result<f64> {
    let before = memory::baseline(bench.lab)?;
    thread::scope(|scope| {
        let (working, mut peak) = (scope.spawn(work), before);
        while !working.is_finished() {
            peak = peak.max(memory::of_daemons(bench.lab));
            thread::sleep(wait::PERIOD);
        }
        working.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok(peak - before)
    })
}
