//! A member's anonymous memory while Pods come and go on simulated nodes, until every bounded history is full.

use std::time::Instant;

use hyper::Method;
use serde::{Deserialize, de::IgnoredAny};

use super::{
    CREATES_AT_ONCE, Client, POLL_PERIOD, Run, node,
    workload::{DEPLOYMENTS, Variant, Workload},
};
use crate::{
    Bench, Error, Figure, Result, api::rest, backend::Namespaces, cluster::contexts, load, memory, workloads::churn,
};

const PODS: usize = 100_000;
const BATCH: Workload = Workload { nodes: 50, pods_per_node: 20, replicas: 50, variant: Variant::Plain };
const BATCHES_PER_LINE: usize = 5;
const REPLICA_SETS: &str = "/apis/apps/v1/namespaces/default/replicasets";

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let begin = Instant::now();
    let samples = memory::with_new_cluster(&bench.request.name, bench.exe, bench.programs, (1, 0), |lab| {
        sample_memory(bench, lab)
    })?;
    let rate = PODS as f64 / begin.elapsed().as_secs_f64();
    bench.report.add(Figure::plain("simulated Pods started and deleted", "/s", vec![rate]));
    let (first_half, second_half) = samples.split_at(samples.len() / 2);
    for (half, pods) in [(first_half, PODS / 2), (second_half, PODS)] {
        let megabytes = half.iter().map(|(_, megabytes)| *megabytes).collect();
        bench.report.add(Figure::plain(format!("memory of the member, up to {pods} simulated Pods"), "MB", megabytes));
    }
    bench.report.add(churn::growth("growth of the member per 1,000 simulated Pods, second half", second_half));
    Ok(())
}

/// After each batch, the number of Pods that have come and gone, and the member's megabytes.
fn sample_memory(bench: &Bench<'_>, lab: &Namespaces) -> Result<Vec<(f64, f64)>> {
    let run = Run::new(bench.progress, BATCH, bench.request.deadline)?;
    let context = contexts::read(&lab.layout().contexts())?;
    let client = run.connect(&context)?;
    let heartbeats = load::runtime()?;
    let admin = context.connect("bench").map_err(|error| Error::format("the context", error))?;
    let cluster = node::Cluster { admin, context, heartbeats: heartbeats.handle().clone() };
    run.join(|number| node::start(&cluster, number, &run.fleet))?;
    // By pid, so that a restart is an error and not a drop in memory.
    let member = memory::pid_of(lab, memory::MEMBER)?;
    let mut samples = Vec::new();
    for batch in 1..=PODS / BATCH.pods() {
        let pods = batch * BATCH.pods();
        run.step("creating Deployments", create(&client, batch))?;
        run.step("starting Pods", run.until(|| run.fleet.finished(pods).is_some()))?;
        run.step("deleting Pods", delete_all(&client))?;
        let megabytes = memory::anonymous_of(&member)?;
        samples.push((pods as f64, megabytes));
        if batch.is_multiple_of(BATCHES_PER_LINE) {
            bench.progress.done(&format!("{megabytes:.2} MB of memory after {pods:>6} Pods"));
        }
    }
    Ok(samples)
}

/// No name is used twice, so that whatever is kept by name grows.
async fn create(client: &Client, batch: usize) -> Result<()> {
    let send = |number: usize| {
        let deployment = BATCH.deployment(&format!("batch{batch}-{number}"), BATCH.replicas);
        async move { client.send(number, Method::POST, DEPLOYMENTS, deployment.to_string()).await.map(drop) }
    };
    load::each(0..BATCH.pods() / BATCH.replicas, CREATES_AT_ONCE, send).await
}

/// Owners go first, so that nothing is replaced. A simulated node confirms no deletion, so there is no grace period.
async fn delete_all(client: &Client) -> Result<()> {
    for collection in [DEPLOYMENTS, REPLICA_SETS, rest::PATH] {
        let path = format!("{collection}?gracePeriodSeconds=0");
        loop {
            client.send(0, Method::DELETE, &path, String::new()).await.map_err(rest::failed)?;
            if is_empty(client, collection).await? {
                break;
            }
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }
    Ok(())
}

async fn is_empty(client: &Client, collection: &str) -> Result<bool> {
    #[derive(Deserialize)]
    struct List {
        items: Vec<IgnoredAny>,
    }
    let path = format!("{collection}?limit=1");
    let body = client.send(0, Method::GET, &path, String::new()).await.map_err(rest::failed)?;
    let list: List = serde_json::from_slice(&body).map_err(|error| Error::format(collection, error))?;
    Ok(list.items.is_empty())
}
