//! How long a Pod takes from `create` to the first packet answered, and 30 Pods at once.
//!
//! What is timed is what a client sees: a watch, opened before, tells when a Pod is bound and when
//! it is Running; nothing is polled until then. Only the first packet has to be tried for: the
//! program in the Pod listens some time after its start, which nobody is told of.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    thread,
    time::{Duration, Instant},
};

use futures::{TryStreamExt, future::try_join_all};
use serde_json::{Value, json};
use tokio::{runtime::Runtime, sync::mpsc};
use trellis_client::{Api, Connection, Event, Retry, key_of};
use trellis_model::Resource;

use crate::{
    Bench, Error, Result,
    api::{pods, writes::connections},
    backend::{Backend, Namespaces},
    load,
    report::{Aim, Figure, percentile},
    workload,
};

/// Pods started one after another: so many that p99 is not the slowest one.
const SINGLES: usize = 110;
/// Pods started at once …
const AT_ONCE: usize = 30;
/// … this often.
const ROUNDS: usize = 5;
/// Before what is timed: the first Pod of a node reads its image's layers from disk.
const UNTIMED: usize = 10;
pub(crate) const LIMIT: Duration = Duration::from_secs(300);
/// Between two tries to reach a Pod.
const TRY_AGAIN: Duration = Duration::from_micros(500);
/// Changes that nobody has taken from the watch yet.
const QUEUE: usize = 1024;

/// A change of a Pod, at the moment when the watch told it.
struct Sight {
    name: String,
    at: Instant,
    bound: bool,
    running: Option<IpAddr>,
}

/// Milliseconds since the create was sent.
pub(crate) struct Start {
    stored: f64,
    bound: f64,
    running: f64,
    /// The first packet came back.
    pub(crate) answered: f64,
}

/// A client of the bench: a connection, and the watch on it.
pub(crate) struct Client {
    runtime: Runtime,
    connection: Connection,
    sights: mpsc::Receiver<Sight>,
}

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    workload::provide(bench.lab.layout(), bench.lab.bin_dir())?;
    let mut client = Client::open(bench.lab)?;
    let from = bench.lab.topology().nodes[0].name.clone();
    for i in 0..UNTIMED {
        client.one(bench, &from, &format!("first{i}"))?;
    }
    let mut singles = Vec::new();
    for i in 0..SINGLES {
        bench.progress.now(&format!("Pod {} of {SINGLES}", i + 1));
        singles.push(client.one(bench, &from, &format!("one{i}"))?);
    }
    pods::remove_all(bench.api)?;
    let mut rounds = Vec::new();
    for round in 0..ROUNDS {
        bench.progress.now(&format!("{AT_ONCE} Pods at once, round {} of {ROUNDS}", round + 1));
        rounds.push(client.many(&format!("many{round}-"))?);
        pods::remove_all(bench.api)?;
    }
    tell(bench, &singles, rounds);
    Ok(())
}

fn tell(bench: &mut Bench<'_>, singles: &[Start], rounds: Vec<f64>) {
    let of = |share, what: fn(&Start) -> f64| percentile(&singles.iter().map(what).collect::<Vec<_>>(), share);
    bench.progress.done(&format!(
        "a Pod start, medians: stored after {:.1} ms, bound {:.1}, Running {:.1}, answered {:.1}",
        of(0.5, |s| s.stored),
        of(0.5, |s| s.bound),
        of(0.5, |s| s.running),
        of(0.5, |s| s.answered)
    ));
    let answered = || singles.iter().map(|s| s.answered).collect::<Vec<_>>();
    let report = &mut *bench.report;
    report.add(Figure::limit("Pod create to first answer, p50", "ms", answered(), Aim::AtMost(100.0)));
    report.add(Figure::limit("Pod create to first answer, p99", "ms", answered(), Aim::AtMost(400.0)).at(0.99));
    report.add(Figure::limit("30 Pods at once, all Running", "s", rounds, Aim::AtMost(1.0)));
}

impl Client {
    /// Connects and watches; returns when all that exists has been told.
    pub(crate) fn open(lab: &Namespaces) -> Result<Self> {
        let runtime = load::runtime()?;
        // One that bears silence: a machine that podman keeps busy is late, not dead, and the watch must not end.
        let connection = connections(lab, 1)?[0].for_bulk();
        let (tx, sights) = mpsc::channel(QUEUE);
        runtime.block_on(watch(connection.clone(), tx))?;
        Ok(Self { runtime, connection, sights })
    }

    /// One Pod, until it answers a machine.
    pub(crate) fn one(&mut self, bench: &Bench<'_>, from: &str, name: &str) -> Result<Start> {
        let begin = Instant::now();
        let millis = |at: Instant| at.duration_since(begin).as_secs_f64() * 1e3;
        self.runtime.block_on(create(&self.connection, &pods::pod(name, &json!({}))))?;
        let stored = millis(Instant::now());
        let mut bound = None;
        let (running, address) = loop {
            let sight = self.next(begin)?;
            if sight.name != name {
                continue;
            }
            if sight.bound {
                bound.get_or_insert(millis(sight.at));
            }
            if let Some(address) = sight.running {
                break (millis(sight.at), address);
            }
        };
        let address = SocketAddr::new(address, workload::web::PORT);
        while bench.lab.http_get(from, address, "/", Duration::from_secs(1)).is_err() {
            if begin.elapsed() > LIMIT {
                return Err(late(&format!("{name} did not answer")));
            }
            thread::sleep(TRY_AGAIN);
        }
        Ok(Start { stored, bound: bound.unwrap_or(running), running, answered: millis(Instant::now()) })
    }

    /// Seconds until all are Running.
    pub(crate) fn many(&mut self, prefix: &str) -> Result<f64> {
        let pods: Vec<_> = (0..AT_ONCE).map(|i| pods::pod(&format!("{prefix}{i}"), &json!({}))).collect();
        self.start_pods(&pods)
    }

    /// Creates the Pods concurrently, and returns the seconds until the watch has shown all of them Running.
    pub(crate) fn start_pods(&mut self, pods: &[Value]) -> Result<f64> {
        let mut waiting: BTreeSet<&str> = pods.iter().map(name_of).collect();
        let begin = Instant::now();
        self.runtime.block_on(try_join_all(pods.iter().map(|pod| create(&self.connection, pod))))?;
        let mut last = begin;
        while !waiting.is_empty() {
            let sight = self.next(begin)?;
            if sight.running.is_some() && waiting.remove(sight.name.as_str()) {
                last = sight.at;
            }
        }
        Ok(last.duration_since(begin).as_secs_f64())
    }

    fn next(&mut self, begin: Instant) -> Result<Sight> {
        let left = LIMIT.saturating_sub(begin.elapsed());
        let next = self.runtime.block_on(async { tokio::time::timeout(left, self.sights.recv()).await });
        next.map_err(|_| late("not Running"))?.ok_or_else(|| late("the watch ended"))
    }
}

fn late(why: &str) -> Error {
    let why = format!("{why} (at most {} s)", LIMIT.as_secs());
    Error::Format { what: "starting the bench's Pods".to_owned(), why }
}

async fn create(connection: &Connection, pod: &Value) -> Result<()> {
    let pods = Api::<Value>::dynamic(connection, key_of(Resource::Pod, "default", ""));
    let created = pods.create(pod).await.map_err(tonic::Status::from);
    created.map(drop).map_err(Error::api(format!("create Pod {}", name_of(pod))))
}

/// Returns with the initial list's end; goes on telling changes beside.
async fn watch(connection: Connection, tx: mpsc::Sender<Sight>) -> Result<()> {
    let pods = Api::dynamic(&connection, key_of(Resource::Pod, "default", "")).labels("app=bench");
    let mut events = pods.watch(Retry::Briefly);
    let failed = |error: trellis_client::Error| Error::api("watch Pods")(error.into());
    while !matches!(events.try_next().await.map_err(failed)?, Some(Event::Synced) | None) {}
    tokio::spawn(async move {
        while let Ok(Some(event)) = events.try_next().await {
            if let Event::Present(pod) = event
                && let Some(sight) = sight(&pod, Instant::now())
                && tx.send(sight).await.is_err()
            {
                return;
            }
        }
    });
    Ok(())
}

fn sight(pod: &Value, at: Instant) -> Option<Sight> {
    Some(Sight {
        name: pod["metadata"]["name"].as_str()?.to_owned(),
        at,
        bound: pod["spec"]["nodeName"].is_string(),
        running: running_address(pod),
    })
}

pub(crate) fn name_of(pod: &Value) -> &str {
    pod["metadata"]["name"].as_str().unwrap_or_default()
}

pub(crate) fn running_address(pod: &Value) -> Option<IpAddr> {
    pod["status"]["podIP"].as_str().filter(|_| pod["status"]["phase"] == "Running")?.parse().ok()
}
