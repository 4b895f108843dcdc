//! The anonymous memory of one node's agent and netd while Pods come and go. A leak shows as a slope that stays.

use std::{
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use crate::{
    Bench, Result,
    backend::Namespaces,
    cluster::Api,
    memory, pods,
    report::{Aim, Figure},
    starts::Client,
    workload::{self, web},
};

/// A node has 253 addresses and reuses one after a minute, so it cannot sustain much more than this.
const BATCH: usize = 15;
const BATCH_PERIOD: Duration = Duration::from_secs(4);
const BATCHES_PER_SAMPLE: usize = 5;
/// Until the agent has written its Events, ended its idle threads and returned its free heap.
const SETTLE: Duration = Duration::from_secs(6);
const SERVICE: &str = "churn";
const MAX_KILOBYTES_PER_1000_PODS: f64 = 100.0;
/// Each with the kernel's name of its process.
const DAEMONS: [(&str, &str); 2] = [("the agent", memory::AGENT), ("netd", memory::NETD)];

/// Taken while the node has no Pods.
#[derive(Clone, Copy, Debug)]
struct Sample {
    /// How many have come and gone.
    pods: usize,
    /// For each of [`DAEMONS`].
    megabytes: [f64; 2],
}

pub(super) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let samples =
        memory::with_new_cluster(&bench.request.name, bench.exe, bench.programs, (1, 0), |lab| churn(bench, lab))?;
    let second_half = &samples[(samples.len() - 1) / 2..];
    for (index, (daemon, _)) in DAEMONS.into_iter().enumerate() {
        for sample in [samples.first(), second_half.first(), samples.last()].into_iter().flatten() {
            let name = format!("anonymous memory of {daemon} after {} Pods", sample.pods);
            bench.report.add(Figure::plain(name, "MB", vec![sample.megabytes[index]]));
        }
        let points: Vec<_> = second_half.iter().map(|sample| (sample.pods as f64, sample.megabytes[index])).collect();
        let growth = slope(&points).map(|megabytes_per_pod| megabytes_per_pod * 1024.0 * 1000.0);
        let name = format!("growth of {daemon} per 1,000 Pods, second half");
        bench.report.add(Figure::limit(name, "kB", Vec::from_iter(growth), Aim::AtMost(MAX_KILOBYTES_PER_1000_PODS)));
    }
    Ok(())
}

/// Returns at least one sample.
fn churn(bench: &Bench<'_>, lab: &Namespaces) -> Result<Vec<Sample>> {
    workload::provide(lab.layout(), lab.bin_dir())?;
    let (api, mut service) = (Api::open(&lab.layout().contexts())?, web::service(SERVICE));
    service["spec"]["selector"] = json!({"app": "bench"});
    api.apply(&service)?;
    // By pid, so that a restart is an error and not a drop in memory.
    let [agent, netd] = DAEMONS.map(|(_, process)| memory::pid_of(lab, process));
    let pids = [agent?, netd?];
    let (mut client, mut samples) = (Client::open(lab)?, Vec::new());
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
        }
        thread::sleep(SETTLE);
        let (agent, netd) = (memory::anonymous_of(&pids[0])?, memory::anonymous_of(&pids[1])?);
        bench.progress.done(&format!("after {pods:>6} Pods: agent {agent:.2} MB, netd {netd:.2} MB"));
        samples.push(Sample { pods, megabytes: [agent, netd] });
        if begin.elapsed() >= bench.request.churn_duration {
            return Ok(samples);
        }
    }
}

/// With the demo's probe, limits and environment.
fn pod(number: usize) -> Value {
    let mut pod = pods::pod(&format!("churn{number}"), &json!({}));
    pod["spec"]["containers"] = web::deployment(SERVICE, 1)["spec"]["template"]["spec"]["containers"].take();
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
