//! `trellis-lab bench-scale`: the real control plane with many simulated nodes, compared with Kubernetes'.
//!
//! Every run gets a new cluster of three members. By default each Deployment has as many replicas as there are nodes,
//! so with anti-affinity it needs every node once.

mod fleet;
mod kubelet;
mod node;
mod readiness;
pub(crate) mod turnover;
mod workload;

use std::{
    num::NonZeroUsize,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use hyper::Method;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::Runtime;
use trellis_proto::client::ClusterContext;

use self::{fleet::Fleet, workload::Workload};
pub use self::{node::simulate_node, workload::Variant};
use super::{
    api::rest::{self, client::Client, kubernetes::Kubernetes},
    load, memory,
    report::{Aim, Figure, Report, output, percentile},
    with_members,
};
use crate::{
    Error, Result,
    backend::Namespaces,
    cluster::{Api, contexts, up},
    programs::Programs,
    progress::Progress,
    report::provenance::Provenance,
};

const PEER: &str = "Kubernetes, 3 API servers";
/// Nodes that register at the same time.
const JOINS_AT_ONCE: usize = 32;
const CREATES_AT_ONCE: usize = 64;
const TRELLIS_RUNS: usize = 5;
/// Up to this size a run of Kubernetes takes a minute or two, and is repeated by default.
const SMALL_CLUSTER: usize = 100;
const SMALL_KUBERNETES_RUNS: usize = 3;
const WHY_SECONDS_PER_1000_PODS: f64 = 3.0;
const POLL_PERIOD: Duration = Duration::from_millis(100);

/// A control plane to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum System {
    /// Three members
    Trellis,
    /// Three API servers with etcd, a controller manager and a scheduler
    Kubernetes,
}

impl System {
    fn default_runs(self, nodes: usize) -> usize {
        match self {
            Self::Trellis => TRELLIS_RUNS,
            Self::Kubernetes if nodes <= SMALL_CLUSTER => SMALL_KUBERNETES_RUNS,
            Self::Kubernetes => 1,
        }
    }
}

/// What `bench-scale` is asked for.
#[derive(Clone, Debug)]
pub struct Request {
    /// The lab's name.
    pub name: String,
    /// The cluster sizes.
    pub nodes: Vec<usize>,
    /// On average.
    pub pods_per_node: usize,
    /// Of each Deployment; by default the number of nodes.
    pub replicas: Option<NonZeroUsize>,
    /// How often each measurement is taken; by default that depends on the system and the size.
    pub runs: Option<usize>,
    /// Each size is measured once for each of these.
    pub workloads: Vec<Variant>,
    /// Each workload is measured on each of these.
    pub systems: Vec<System>,
    /// The limit for one run, from the start of its control plane.
    pub deadline: Duration,
    /// Where the JSON goes.
    pub output: PathBuf,
}

#[derive(Clone, Copy, Debug, Default)]
struct Measured {
    /// Until every node is registered and untainted.
    join_seconds: f64,
    /// From the first object's creation until every node has seen its Pods.
    bound_seconds: f64,
    /// From then until the last Pod's status says Running.
    running_seconds: f64,
    /// Of replication, until the last Event is stored. Members before 0.8 do not count them.
    rounds: Option<f64>,
    /// Nodes that stopped being Ready at any time.
    not_ready: usize,
    /// Of all control-plane processes, once every Pod is Running.
    megabytes: f64,
    /// Only for Trellis: the leader's changes, and the members' CPU seconds until every Pod is Running.
    members: Option<(u64, f64)>,
    /// `trellis why -A`. Not with Services, because simulated nodes cannot probe their ports.
    why_seconds: Option<f64>,
}

/// Measures every size, prints the table and writes the JSON.
pub fn run(exe: &Path, programs: &Programs, request: &Request) -> Result<()> {
    if let (Some(replicas), Some(&nodes)) = (request.replicas, request.nodes.iter().min())
        && replicas.get() > nodes
        && request.workloads.contains(&Variant::AntiAffinity)
    {
        let how = "lower --replicas, or select other --workloads";
        return Err(Error::lacking(format!("{replicas} replicas with anti-affinity do not fit on {nodes} nodes"), how));
    }
    output::check(&request.output)?;
    // Each simulated node has its own connections.
    let most = getrlimit(Resource::Nofile).maximum;
    let raised = setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most });
    raised.map_err(|errno| Error::io("raise the limit of open files")(errno.into()))?;
    let options = serde_json::json!({"nodes": request.nodes, "pods-per-node": request.pods_per_node,
        "replicas": request.replicas, "runs": request.runs, "systems": request.systems});
    let (progress, mut report) = (Progress::new(), Report::new(Provenance::collect(programs, options)?));
    for &variant in &request.workloads {
        report.begin_group(variant.group());
        let mut smallest: Option<(Workload, Vec<Measured>)> = None;
        for &nodes in &request.nodes {
            let replicas = request.replicas.map_or(nodes, NonZeroUsize::get).min(nodes * request.pods_per_node);
            let workload = Workload { nodes, pods_per_node: request.pods_per_node, replicas, variant };
            progress.done(&format!("measuring {}", workload.name()));
            let [ours, theirs] = measure(exe, programs, request, workload, &progress, &mut report);
            add_figures(&mut report, workload, &ours, &theirs);
            match &smallest {
                _ if ours.is_empty() => {}
                Some((small, before)) => growth(&mut report, (*small, before), (workload, &ours)),
                None => smallest = Some((workload, ours)),
            }
            output::write(&request.output, &report)?;
        }
    }
    progress.finish();
    report.finish();
    print!("{}", report.table());
    output::write(&request.output, &report)?;
    report.outcome()
}

/// The runs of Trellis and of Kubernetes, which take turns. A system that has failed is not tried again.
fn measure(
    exe: &Path,
    programs: &Programs,
    request: &Request,
    workload: Workload,
    progress: &Progress,
    report: &mut Report,
) -> [Vec<Measured>; 2] {
    let mut measured = [Vec::new(), Vec::new()];
    for round in 0..request.runs.unwrap_or(TRELLIS_RUNS) {
        for (system, runs) in [System::Trellis, System::Kubernetes].into_iter().zip(&mut measured) {
            let wanted = request.runs.unwrap_or(system.default_runs(workload.nodes));
            if !request.systems.contains(&system) || round >= wanted || runs.len() < round {
                continue;
            }
            let mut peer_too_slow = false;
            let result = with_members(exe, programs, &request.name, |lab| {
                let run = Run::new(progress, workload, request.deadline)?;
                match system {
                    System::Trellis => run.trellis(lab),
                    // A peer that has bound no Pod may be broken instead of slow.
                    System::Kubernetes => run.kubernetes(lab, exe).inspect_err(|_| {
                        peer_too_slow = run.begin.elapsed() >= run.deadline && run.fleet.bound() > 0;
                    }),
                }
            });
            progress.done(&format!("{system:?}: {}", outcome(&result)));
            let name = format!("{}, {system:?}", workload.name());
            match result {
                Ok(run) => runs.push(run),
                Err(error) if peer_too_slow => report.peer_timed_out(&name, &error.to_string()),
                Err(error) => report.failed(&name, &error),
            }
        }
    }
    measured
}

/// A large run takes minutes, so its result is shown at once.
fn outcome(result: &Result<Measured>) -> String {
    match result {
        Ok(Measured { running_seconds, megabytes, not_ready, .. }) => {
            format!("all Pods Running after {running_seconds:.1} s, {megabytes:.0} MB, {not_ready} nodes went NotReady")
        }
        Err(error) => error.to_string(),
    }
}

fn add_figures(report: &mut Report, workload: Workload, ours: &[Measured], theirs: &[Measured]) {
    let values = |run: &Measured| {
        let [running, bound] = [run.running_seconds, run.bound_seconds].map(|time| workload.pods() as f64 / time);
        [running, bound, run.megabytes, run.not_ready as f64, run.join_seconds]
    };
    let (median, worst) = (0.5, 1.0);
    let rows = [
        ("Pods Running", "/s", Aim::RatioAtLeast(30.0), median),
        ("Pods bound", "/s", Aim::None, median),
        ("control plane PSS", "MB", Aim::RatioAtMost(0.2), median),
        ("nodes that went NotReady", "", Aim::AtMost(0.0), worst),
        ("all nodes joined", "s", Aim::None, median),
    ];
    let name = |what: &str| format!("{}, {what}", workload.name());
    for (index, (what, unit, aim, share)) in rows.into_iter().enumerate() {
        let [ours, theirs] = [ours, theirs].map(|runs| runs.iter().map(|run| values(run)[index]).collect::<Vec<_>>());
        let figure = match (ours.is_empty(), theirs.is_empty()) {
            (false, false) => Figure::beside(name(what), unit, ours, PEER, theirs, aim),
            (false, true) => Figure::limit(name(what), unit, ours, aim),
            (true, _) => Figure::plain(format!("{}, Kubernetes", name(what)), unit, theirs),
        };
        report.add(figure.at(share));
    }
    if workload.variant != Variant::Services {
        let aim = Aim::AtMost(WHY_SECONDS_PER_1000_PODS * (workload.pods() as f64 / 1e3).max(1.0));
        let incomplete = Error::format("the survey", "it failed, or left objects unexamined");
        match ours.iter().map(|run| run.why_seconds).collect() {
            Some(seconds) => report.add(Figure::limit(name("why -A"), "s", seconds, aim)),
            None => report.failed(&name("why -A"), &incomplete),
        }
    }
    let members = ours.iter().filter_map(|run| run.members);
    let (elections, cpu_millis) =
        members.map(|(elections, cpu)| (elections as f64, cpu * 1e3 / workload.pods() as f64)).unzip();
    report.add(Figure::limit(name("elections"), "", elections, Aim::AtMost(0.0)).at(worst));
    report.add(Figure::plain(name("members' CPU per Pod"), "ms", cpu_millis));
    let rounds = ours.iter().filter_map(|run| Some(run.rounds? / workload.pods() as f64));
    report.add(Figure::plain(name("rounds of replication per Pod"), "", rounds.collect()));
}

/// `None` unless the survey has examined everything.
fn why_seconds(lab: &Namespaces) -> Option<f64> {
    let mut command = lab.layout().cli_command(&lab.bin_dir().join("trellis"));
    command.args(["why", "-A", "-o", "json"]);
    let begin = Instant::now();
    let output = command.output().ok()?;
    let seconds = begin.elapsed().as_secs_f64();
    let survey: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
    (survey["unexamined"] == 0).then_some(seconds)
}

/// Ten times the objects may cost twelve times as much.
fn growth(report: &mut Report, (small, before): (Workload, &[Measured]), (large, after): (Workload, &[Measured])) {
    let aim = Aim::AtMost(1.2 * large.nodes as f64 / small.nodes as f64);
    let factors = |value: fn(&Measured) -> f64| {
        let small_median = percentile(&before.iter().map(value).collect::<Vec<_>>(), 0.5);
        after.iter().map(|run| value(run) / small_median).collect()
    };
    for (what, factors) in [("time", factors(|run| run.running_seconds)), ("memory", factors(|run| run.megabytes))] {
        let name = format!("{}, {what} relative to {} nodes", large.name(), small.nodes);
        report.add(Figure::limit(name, "x", factors, aim));
    }
}

/// One workload on one system. Dropping it stops the simulated nodes.
struct Run<'a> {
    progress: &'a Progress,
    workload: Workload,
    runtime: Runtime,
    fleet: Arc<Fleet>,
    begin: Instant,
    deadline: Duration,
}

impl<'a> Run<'a> {
    fn new(progress: &'a Progress, workload: Workload, deadline: Duration) -> Result<Self> {
        let (runtime, fleet) = (load::runtime()?, Arc::default());
        Ok(Self { progress, workload, runtime, fleet, begin: Instant::now(), deadline })
    }

    fn trellis(&self, lab: &Namespaces) -> Result<Measured> {
        up::bring_up(lab, lab.layout(), self.progress)?;
        let (api, context) = (Api::open(&lab.layout().contexts())?, contexts::read(&lab.layout().contexts())?);
        let (client, term) = (self.connect(&context)?, api.status()?.term);
        // A real node's heartbeats do not wait for the watches of a thousand other nodes.
        let heartbeats = load::runtime()?;
        let admin = context.connect("bench").map_err(|error| Error::format("the context", error))?;
        let cluster = node::Cluster { admin, context, heartbeats: heartbeats.handle().clone() };
        let join_seconds = self.join(|number| node::start(&cluster, number, &self.fleet))?;
        let (rounds_before, cpu_before) = (self.rounds(&client), memory::cpu_seconds_of_members(lab));
        let [bound_seconds, running_seconds] = self.schedule(&client)?;
        let cpu_seconds = memory::cpu_seconds_of_members(lab) - cpu_before;
        Ok(Measured {
            join_seconds,
            bound_seconds,
            running_seconds,
            rounds: self.rounds(&client).zip(rounds_before).map(|(after, before)| after - before),
            megabytes: memory::of_members(lab).iter().sum(),
            members: Some((api.status()?.term.saturating_sub(term), cpu_seconds)),
            not_ready: self.fleet.not_ready(),
            why_seconds: (self.workload.variant != Variant::Services).then(|| why_seconds(lab)).flatten(),
        })
    }

    fn kubernetes(&self, lab: &Namespaces, exe: &Path) -> Result<Measured> {
        let program = rest::kubernetes::find()?;
        let mut cluster = Kubernetes::start(lab, exe, &program)?;
        let client = self.connect(&cluster.context)?;
        self.step("creating a ServiceAccount", rest::kubernetes::create_default_account(&client))?;
        cluster.start_controllers(lab, exe, &program)?;
        let heartbeats = load::runtime()?;
        let join_seconds =
            self.join(|number| kubelet::start(&cluster.context, heartbeats.handle(), number, &self.fleet))?;
        let [bound_seconds, running_seconds] = self.schedule(&client)?;
        let megabytes = cluster.memory().iter().sum::<f64>() + cluster.controller_memory();
        let not_ready = self.fleet.not_ready();
        Ok(Measured { join_seconds, bound_seconds, running_seconds, megabytes, not_ready, ..Measured::default() })
    }

    /// The sum over the three members, to which the client's first connections go.
    fn rounds(&self, client: &Client) -> Option<f64> {
        let of_member = |member| {
            let metrics = self.runtime.block_on(client.send(member, Method::GET, "/metrics", String::new())).ok()?;
            let mut lines = std::str::from_utf8(&metrics).ok()?.lines();
            lines.find_map(|line| line.strip_prefix("trellis_raft_rounds_total "))?.parse::<f64>().ok()
        };
        (0..3).map(of_member).sum()
    }

    /// Waits for the API, and starts following the Nodes.
    fn connect(&self, context: &ClusterContext) -> Result<Client> {
        let client = self.step("waiting for the API", async {
            loop {
                match rest::ready(context).await {
                    Ok(client) => return Ok(client),
                    Err(_) => tokio::time::sleep(POLL_PERIOD).await,
                }
            }
        })?;
        self.runtime.spawn(readiness::follow(client.clone(), Arc::clone(&self.fleet)));
        Ok(client)
    }

    /// Returns the seconds until every node was usable.
    fn join<F: Future<Output = std::result::Result<(), String>>>(&self, start: impl Fn(usize) -> F) -> Result<f64> {
        let (begin, nodes) = (Instant::now(), self.workload.nodes);
        self.step("joining nodes", load::each(0..nodes, JOINS_AT_ONCE, start))?;
        self.step("waiting for untainted nodes", self.until(|| self.fleet.usable() == nodes))?;
        self.progress.done(&format!("{nodes} simulated nodes joined"));
        Ok(begin.elapsed().as_secs_f64())
    }

    /// The same requests for both systems. Returns the seconds until every Pod was bound, and Running.
    fn schedule(&self, client: &Client) -> Result<[f64; 2]> {
        let (begin, objects) = (Instant::now(), self.workload.objects());
        let create = |number: usize| {
            let (path, object) = &objects[number];
            async move { client.send(number, Method::POST, path, object.to_string()).await.map(drop) }
        };
        self.step("creating the workload", load::each(0..objects.len(), CREATES_AT_ONCE, create))?;
        let finished = || self.fleet.finished(self.workload.pods());
        self.step("starting Pods", self.until(|| finished().is_some()))?;
        Ok(finished().unwrap_or([begin; 2]).map(|last| (last - begin).as_secs_f64()))
    }

    async fn until(&self, done: impl Fn() -> bool) -> Result<()> {
        while !done() {
            if let Some(why) = self.fleet.failure() {
                return Err(Error::Format { what: "a simulated node".to_owned(), why });
            }
            self.progress.now(&self.state());
            tokio::time::sleep(POLL_PERIOD).await;
        }
        Ok(())
    }

    /// Runs one step within the run's deadline. Its error says how far the run had come.
    fn step<T>(&self, doing: &str, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.progress.now(doing);
        let (begin, end) = (Instant::now(), self.begin + self.deadline);
        let why = match self.runtime.block_on(async { tokio::time::timeout_at(end.into(), work).await }) {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("the deadline of {} s passed", self.deadline.as_secs()),
        };
        let what = format!("{doing} for {:.0} s", begin.elapsed().as_secs_f64());
        Err(Error::Format { what, why: format!("{why} ({})", self.state()) })
    }

    fn state(&self) -> String {
        let (fleet, Workload { nodes, .. }) = (&self.fleet, self.workload);
        let nodes = format!("{} of {nodes} nodes usable, {} went NotReady", fleet.usable(), fleet.not_ready());
        format!("{nodes}; {} of {} Pods bound, {} Running", fleet.bound(), self.workload.pods(), fleet.running())
    }
}
