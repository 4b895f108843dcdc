//! A Job of trivial Pods, compared with podman running the same number of pods at the same parallelism.

use std::time::{Duration, Instant};

use serde_json::json;
use trellis_model::Resource;

use super::podman::Podman;
use crate::{
    Bench, Result,
    api::pods,
    report::{Aim, Figure},
    wait, workload,
};

const COMPLETIONS: usize = 200;
const PARALLELISM: usize = 20;
const ROUNDS: usize = 3;
const LIMIT: Duration = Duration::from_secs(600);

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    workload::provide(bench.lab.layout(), bench.lab.bin_dir())?;
    let podman = Podman::start(bench.lab, bench.exe.to_path_buf())?;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    let rounds = bench.rounds(ROUNDS);
    for round in 1..=rounds {
        bench.progress.now(&format!("a Job of {COMPLETIONS} Pods, round {round} of {rounds}"));
        ours.push(job(bench, &format!("job{round}"))?);
        theirs.push(podman.batch(COMPLETIONS, PARALLELISM)?);
    }
    let name = format!("Job of {COMPLETIONS} Pods, {PARALLELISM} at a time");
    bench.report.add(Figure::beside(name, "s", ours, "podman run in a pod", theirs, Aim::RatioAtMost(0.2)));
    Ok(())
}

/// Seconds from creating the Job to its Complete condition.
fn job(bench: &Bench<'_>, name: &str) -> Result<f64> {
    let mut pod = pods::pod(name, &json!({}));
    pod["spec"]["restartPolicy"] = json!("Never");
    pod["spec"]["containers"][0]["command"] = json!(["echo"]);
    let template = json!({ "metadata": { "labels": pod["metadata"]["labels"] }, "spec": pod["spec"] });
    let start = Instant::now();
    bench.api.apply(&json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": { "name": name },
        "spec": { "completions": COMPLETIONS, "parallelism": PARALLELISM, "template": template },
    }))?;
    let completed = wait::until(&format!("Job {name} to complete"), LIMIT, || {
        let jobs = bench.api.objects(Resource::Job, "default");
        let job = bench.api.wait(jobs.get_opt(name)).map_err(|e| e.to_string())?.unwrap_or_default();
        if job["status"]["completionTime"].is_string() { Ok(start.elapsed()) } else { Err(job["status"].to_string()) }
    });
    bench.api.remove(Resource::Job, "default", name, None)?;
    pods::remove_all(bench.api)?;
    Ok(completed?.as_secs_f64())
}
