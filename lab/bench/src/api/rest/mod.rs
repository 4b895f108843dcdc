//! The REST API compared with kube-apiserver and etcd: the same client, three members each, taking turns.

pub(crate) mod kubernetes;

use std::time::{Duration, Instant};

use hyper::Method;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;

use super::pods;
pub(crate) use crate::http::rest as client;
use crate::{
    Bench, Error, Result,
    backend::Backend,
    cluster::{Api, contexts, up},
    failover, load, memory,
    progress::Progress,
    report::{Aim, Figure},
    wait, with_members,
};
use client::Client;
use kubernetes::Kubernetes;

pub(crate) const PEER: &str = "kube-apiserver and etcd, 3 members";
/// Created in each round. `TRELLIS_BENCH_PODS` overrides it.
const PODS: usize = 5_000;
const CREATE_ROUNDS: usize = 3;
const LIST_ROUNDS: usize = 9;
pub(crate) const CLIENTS: usize = 64;
const CONNECTIONS: usize = 6;
pub(crate) const START_LIMIT: Duration = Duration::from_secs(300);
pub(crate) const PATH: &str = "/api/v1/namespaces/default/pods";

pub(crate) fn failed(why: String) -> Error {
    Error::Format { what: "a REST request".to_owned(), why }
}

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let invalid = || Error::format("TRELLIS_BENCH_PODS", "expected a number from 1 to 100000");
    let count = match std::env::var("TRELLIS_BENCH_PODS") {
        Ok(text) => text.parse().ok().filter(|count| (1..=100_000).contains(count)).ok_or_else(invalid)?,
        Err(_) => PODS,
    };
    let runtime = load::runtime()?;
    bench.progress.now("starting kube-apiserver");
    let kubernetes = Kubernetes::start(bench.lab, bench.exe, &kubernetes::find()?)?;
    let rounds = bench.rounds(CREATE_ROUNDS);
    let [ours, theirs] = connect_both(bench, &runtime, &kubernetes)?;
    let clients = [&ours, &theirs];
    let add_memory = |bench: &mut Bench<'_>, when: &str| {
        let (name, members) = (format!("REST, PSS of a member, {when}"), memory::of_members(bench.lab));
        bench.report.add(Figure::beside(name, "MB", members, PEER, kubernetes.memory(), Aim::RatioAtMost(0.1)));
    };
    let idle = memory::of_members(bench.lab);
    bench.report.add(Figure::limit("REST, PSS of an idle member", "MB", idle, Aim::AtMost(50.0)));
    add_memory(bench, "idle");

    let (mut rates, mut millis) = ([Vec::new(), Vec::new()], [Vec::new(), Vec::new()]);
    for round in 0..rounds {
        bench.progress.now(&format!("{count} Pods, round {} of {rounds}", round + 1));
        for (client, rates) in clients.into_iter().zip(&mut rates) {
            rates.push(runtime.block_on(create(client, round * count..(round + 1) * count))?);
        }
        if round == 0 {
            for n in 0..LIST_ROUNDS {
                for (client, millis) in clients.into_iter().zip(&mut millis) {
                    millis.push(runtime.block_on(list(client, n, count)).map_err(failed)?);
                }
            }
            add_memory(bench, &format!("{count} Pods"));
        }
    }
    for (name, unit, [ours, theirs], aim) in [
        (format!("REST, Pod creates, {CLIENTS} clients"), "/s", rates, Aim::RatioAtLeast(6.5)),
        (format!("REST, list of {count} Pods"), "ms", millis, Aim::RatioAtMost(0.333)),
    ] {
        bench.report.add(Figure::beside(name, unit, ours, PEER, theirs, aim));
    }
    drop(kubernetes);
    let ours = &ours;
    let delete =
        |n| async move { ours.send(n, Method::DELETE, &format!("{PATH}/rest{n}"), String::new()).await.map(drop) };
    runtime.block_on(load::each(0..rounds * count, CLIENTS, delete))
}

/// The memory of the members of a new cluster, after the Pods were created and listed.
pub(crate) fn leader_memory(bench: &mut Bench<'_>) -> Result<()> {
    with_members(bench.exe, bench.programs, &format!("{}-new", bench.lab.layout().name), |lab| {
        up::bring_up(lab, lab.layout(), &Progress::quiet())?;
        let (runtime, context) = (load::runtime()?, contexts::read(&lab.layout().contexts())?);
        let client = wait::until("the REST API", START_LIMIT, || runtime.block_on(ready(&context)))?;
        runtime.block_on(create(&client, 0..PODS))?;
        for n in 0..LIST_ROUNDS {
            runtime.block_on(list(&client, n, PODS)).map_err(failed)?;
        }
        let leader = failover::leader_of(&Api::open(&lab.layout().contexts())?)?;
        let followers = lab.topology().nodes.iter().filter(|node| node.name != leader);
        let followers = followers.flat_map(|node| memory::of_member(lab, &node.name)).collect();
        let name = |role: &str| format!("PSS of {role}, {PODS} Pods");
        bench.report.add(Figure::limit(name("the leader"), "MB", memory::of_member(lab, &leader), Aim::AtMost(60.0)));
        bench.report.add(Figure::plain(name("a follower"), "MB", followers));
        Ok(())
    })
}

/// Clients of Trellis and of the peer. Fails unless admission adds the same to a Pod on both.
pub(crate) fn connect_both(
    bench: &Bench<'_>,
    runtime: &tokio::runtime::Runtime,
    peer: &Kubernetes,
) -> Result<[Client; 2]> {
    let theirs = wait::until("kube-apiserver is ready", START_LIMIT, || runtime.block_on(ready(&peer.context)))?;
    runtime.block_on(kubernetes::create_default_account(&theirs))?;
    let ours = runtime.block_on(ready(&contexts::read(&bench.lab.layout().contexts())?)).map_err(failed)?;
    let added = [runtime.block_on(added_by_admission(&ours))?, runtime.block_on(added_by_admission(&theirs))?];
    if added[0] != added[1] {
        let why = format!("Trellis adds {:?} to a Pod, and kube-apiserver {:?}", added[0], added[1]);
        return Err(Error::Format { what: "the workloads differ".to_owned(), why });
    }
    Ok([ours, theirs])
}

/// The lengths of the lists that admission fills.
async fn added_by_admission(client: &Client) -> Result<[(&'static str, usize); 4]> {
    let body =
        client.send(0, Method::POST, &format!("{PATH}?dryRun=All"), pods::gated("probe")).await.map_err(failed)?;
    let pod: Value = serde_json::from_slice(&body).map_err(|error| failed(error.to_string()))?;
    let lists = ["/volumes", "/volumes/0/projected/sources", "/containers/0/volumeMounts", "/tolerations"];
    Ok(lists.map(|list| (list, pod["spec"].pointer(list).and_then(Value::as_array).map_or(0, Vec::len))))
}

/// A client whose every member is ready and has the default Namespace.
pub(crate) async fn ready(context: &trellis_proto::client::ClusterContext) -> std::result::Result<Client, String> {
    let client = Client::connect(context, CONNECTIONS).await?;
    for n in 0..CONNECTIONS {
        for path in ["/readyz", "/api/v1/namespaces/default"] {
            client.send(n, Method::GET, path, String::new()).await?;
        }
    }
    Ok(client)
}

/// Pods per second.
async fn create(client: &Client, numbers: std::ops::Range<usize>) -> Result<f64> {
    let (count, begin) = (numbers.len(), Instant::now());
    let create =
        |n| async move { client.send(n, Method::POST, PATH, pods::gated(&format!("rest{n}"))).await.map(drop) };
    load::each(numbers, CLIENTS, create).await?;
    Ok(count as f64 / begin.elapsed().as_secs_f64())
}

/// Milliseconds until the last byte of a consistent, unpaged list, which must have `count` Pods.
async fn list(client: &Client, n: usize, count: usize) -> std::result::Result<f64, String> {
    #[derive(Deserialize)]
    struct List {
        items: Vec<IgnoredAny>,
    }
    let begin = Instant::now();
    let body = client.send(n, Method::GET, PATH, String::new()).await?;
    let millis = begin.elapsed().as_secs_f64() * 1e3;
    match serde_json::from_slice::<List>(&body).map_err(|error| error.to_string())?.items.len() {
        found if found == count => Ok(millis),
        found => Err(format!("the list has {found} Pods instead of {count}")),
    }
}
