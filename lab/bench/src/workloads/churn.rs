//! The anonymous memory and the files of one node's daemons while Pods come and go. A leak shows as a slope that stays.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use trellis_lab_core::base::error::if_exists;

use crate::{
    Bench, Error, Result,
    api::pods,
    backend::Namespaces,
    cluster::Api,
    memory,
    report::{Aim, Figure},
    workload::{self, web},
    workloads::starts::Client,
};

const BATCH: usize = 45;
/// The others use the host's network: a node has 253 addresses, and reuses one after a minute.
const WITH_ADDRESS: usize = 15;
const BATCH_PERIOD: Duration = Duration::from_secs(4);
const BATCHES_PER_SAMPLE: usize = 10;
/// Until the agent has written its Events, ended its idle threads and returned its free heap.
const SETTLE: Duration = Duration::from_secs(6);
const SERVICE: &str = "churn";
const MAX_KILOBYTES_PER_1000_PODS: f64 = 100.0;

struct Daemon {
    name: &'static str,
    /// As the kernel names it.
    process: &'static str,
    /// In `/var/lib/trellis`.
    directory: &'static str,
}

const DAEMONS: [Daemon; 3] = [
    Daemon { name: "the agent", process: memory::AGENT, directory: "node-agent" },
    Daemon { name: "netd", process: memory::NETD, directory: "netd" },
    Daemon { name: "the member", process: memory::MEMBER, directory: "control-plane" },
];

/// Of one daemon, in megabytes, while the node has no Pods.
#[derive(Clone, Copy, Debug)]
struct Sample {
    /// How many have come and gone.
    pods: usize,
    memory: f64,
    disk: f64,
}

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let samples =
        memory::with_new_cluster(&bench.request.name, bench.exe, bench.programs, (1, 0), |lab| churn(bench, lab))?;
    for (Daemon { name: daemon, .. }, samples) in DAEMONS.into_iter().zip(samples) {
        let middle = (samples.len() - 1) / 2;
        for half in [&samples[..=middle], &samples[middle..]] {
            let pods = half.last().map_or(0, |sample| sample.pods);
            let (memory, disk) = half.iter().map(|sample| (sample.memory, sample.disk)).unzip();
            bench.report.add(Figure::plain(format!("memory of {daemon}, up to {pods} Pods"), "MB", memory));
            bench.report.add(Figure::plain(format!("files of {daemon}, up to {pods} Pods"), "MB", disk));
        }
        let points: Vec<_> = samples[middle..].iter().map(|sample| (sample.pods as f64, sample.memory)).collect();
        bench.report.add(growth(&format!("growth of {daemon} per 1,000 Pods, second half"), &points));
    }
    Ok(())
}

/// The growth per 1,000 Pods. Each point is a number of Pods, and the megabytes after them.
pub(crate) fn growth(name: &str, points: &[(f64, f64)]) -> Figure {
    let kilobytes = slope(points).map(|megabytes_per_pod| megabytes_per_pod * 1024.0 * 1000.0);
    Figure::limit(name, "kB", Vec::from_iter(kilobytes), Aim::AtMost(MAX_KILOBYTES_PER_1000_PODS))
}

/// Returns at least one sample for each of [`DAEMONS`].
fn churn(bench: &Bench<'_>, lab: &Namespaces) -> Result<[Vec<Sample>; 3]> {
    workload::provide(lab.layout(), lab.bin_dir())?;
    let (api, mut service) = (Api::open(&lab.layout().contexts())?, web::service(SERVICE));
    service["spec"]["selector"] = json!({"app": "bench"});
    api.apply(&service)?;
    // By pid, so that a restart is an error and not a drop in memory.
    let pids = DAEMONS.iter().map(|daemon| memory::pid_of(lab, daemon.process)).collect::<Result<Vec<_>>>()?;
    let (mut client, mut samples) = (Client::open(lab)?, DAEMONS.map(|_| Vec::new()));
    let (begin, mut pods) = (Instant::now(), 0);
    loop {
        let mut next_batch = Instant::now();
        for _ in 0..BATCHES_PER_SAMPLE {
            thread::sleep(next_batch.saturating_duration_since(Instant::now()));
            next_batch = Instant::now() + BATCH_PERIOD;
            let batch: Vec<Value> = (pods..pods + BATCH).map(pod).collect();
            client.start_pods(&batch)?;
            pods::stop_all(lab, &api)?;
            pods += BATCH;
            if begin.elapsed() >= bench.request.churn_duration {
                break;
            }
        }
        thread::sleep(SETTLE);
        let mut figures = Vec::new();
        for ((daemon, pid), samples) in DAEMONS.iter().zip(&pids).zip(&mut samples) {
            let directory = format!("/proc/{pid}/root/var/lib/trellis/{}", daemon.directory);
            let disk = disk_megabytes(Path::new(&directory)).map_err(Error::io(directory))?;
            let memory = memory::anonymous_of(pid)?;
            figures.push(format!("{} {memory:.2} and {disk:.2}", daemon.name));
            samples.push(Sample { pods, memory, disk });
        }
        bench.progress.done(&format!("MB of memory and files after {pods:>6} Pods: {}", figures.join(", ")));
        if begin.elapsed() >= bench.request.churn_duration {
            return Ok(samples);
        }
    }
}

/// The space allocated to a file or a directory tree, which a daemon may be changing.
fn disk_megabytes(path: &Path) -> io::Result<f64> {
    let metadata = fs::symlink_metadata(path)?;
    let mut total = metadata.blocks() as f64 / 2048.0;
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            total += if_exists(disk_megabytes(&entry?.path()))?.unwrap_or(0.0);
        }
    }
    Ok(total)
}

/// One with an address has the demo's probe, limits and environment.
fn pod(number: usize) -> Value {
    let mut pod = pods::pod(&format!("churn{number}"), &json!({}));
    if number % BATCH < WITH_ADDRESS {
        pod["spec"]["containers"] = web::deployment(SERVICE, 1)["spec"]["template"]["spec"]["containers"].take();
    } else {
        pod["spec"]["hostNetwork"] = json!(true);
        pod["spec"]["containers"][0]["command"] = json!(["sh", "-c", "trap exit TERM; sleep 600 & wait"]);
    }
    pod
}

/// Of the least-squares line; `None` without two different values of x.
fn slope(points: &[(f64, f64)]) -> Option<f64> {
    let mean_x = points.iter().map(|(x, _)| x).sum::<f64>() / points.len() as f64;
    let covariance: f64 = points.iter().map(|(x, y)| (x - mean_x) * y).sum();
    let variance: f64 = points.iter().map(|(x, _)| (x - mean_x).powi(2)).sum();
    (variance > 0.0).then(|| covariance / variance)
}

#[cfg(test)]
mod tests {
    use super::slope;

    #[test]
    fn the_slope_tells_a_leak_from_noise() {
        assert_eq!(slope(&[(0.0, 5.0), (10.0, 7.0), (20.0, 9.0)]), Some(0.2));
        assert_eq!(slope(&[(0.0, 5.0), (10.0, 9.0), (20.0, 5.0)]), Some(0.0));
        assert_eq!(slope(&[(10.0, 5.0)]), None);
    }
}
