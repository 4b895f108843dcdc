//! `trellis-lab bench-scale`: the real control plane with many simulated nodes, compared with Kubernetes'.
//!
//! Every run gets a new cluster of three members. Each Deployment has as many replicas as there are nodes, so with
//! anti-affinity it needs every node once.

mod fleet;
mod kubelet;
mod node;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use hyper::Method;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};

use self::fleet::Fleet;
use super::{
    load, memory,
    report::{Aim, Figure, Report},
    rest::{self, kubernetes::Kubernetes},
};
use crate::{
    Error, Result,
    backend::{Backend, Namespaces},
    cluster::{Api, contexts, up},
    layout::Layout,
    programs::Programs,
    progress::Progress,
    topology::{Options, Topology},
    wait,
};

const PEER: &str = "Kubernetes, 3 API servers";
/// Room for 8,192 nodes.
const POD_CIDR: &str = "10.128.0.0/11";
const START_LIMIT: Duration = Duration::from_secs(300);
const RUN_LIMIT: Duration = Duration::from_secs(3600);
/// Nodes that register at the same time.
const JOINS_AT_ONCE: usize = 8;

/// What `bench-scale` is asked for.
#[derive(Clone, Debug)]
pub struct Request {
    /// The lab's name.
    pub name: String,
    /// The cluster sizes.
    pub nodes: Vec<usize>,
    /// Also the number of Deployments.
    pub pods_per_node: usize,
    /// The workloads: each size is measured once for each value.
    pub anti_affinity: Vec<bool>,
    /// Whether every netd watches every Pod, as it does in a cluster with a NetworkPolicy.
    pub all_pods: bool,
    /// Where the JSON goes.
    pub output: PathBuf,
}

#[derive(Clone, Copy, Debug)]
struct Workload {
    nodes: usize,
    deployments: usize,
    anti_affinity: bool,
}

#[derive(Clone, Copy, Debug)]
struct Measured {
    /// From the first Deployment's creation until every node has seen its Pods.
    bound_seconds: f64,
    /// Of all control-plane processes, once every Pod is Running.
    megabytes: f64,
}

/// Measures every size, prints the table and writes the JSON.
pub fn run(exe: &Path, programs: &Programs, request: &Request) -> Result<()> {
    // Each simulated node has its own connections.
    let most = getrlimit(Resource::Nofile).maximum;
    let raised = setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most });
    raised.map_err(|errno| Error::io("raise the limit of open files")(errno.into()))?;
    let (progress, mut report) = (Progress::new(), Report::default());
    for &anti_affinity in &request.anti_affinity {
        let mut smallest: Option<(Workload, Measured)> = None;
        for &nodes in &request.nodes {
            let workload = Workload { nodes, deployments: request.pods_per_node, anti_affinity };
            progress.done(&format!("measuring {}", workload.name()));
            let ours = in_lab(exe, programs, request, |lab| trellis(lab, &progress, workload, request.all_pods));
            progress.done(&outcome("Trellis", &ours));
            let theirs = in_lab(exe, programs, request, |lab| kubernetes(lab, exe, &progress, workload));
            progress.done(&outcome("Kubernetes", &theirs));
            match (&ours, theirs) {
                (Ok(ours), Ok(theirs)) => compare(&mut report, workload, *ours, theirs),
                (Ok(ours), Err(error)) => {
                    let rate = workload.pods() as f64 / ours.bound_seconds;
                    for (what, unit, value) in [("Pods bound", "/s", rate), ("control plane PSS", "MB", ours.megabytes)]
                    {
                        let name = format!("{}, {what}", workload.name());
                        report.add(Figure::limit(name, unit, vec![value], Aim::AtLeast(0.0)));
                    }
                    report.missing(&format!("{}, Kubernetes", workload.name()), &error.to_string());
                }
                (Err(error), _) => report.missing(&workload.name(), &error.to_string()),
            }
            match (ours, smallest) {
                (Ok(ours), Some(small)) => growth(&mut report, small, (workload, ours)),
                (Ok(ours), None) => smallest = Some((workload, ours)),
                (Err(_), _) => {}
            }
        }
    }
    progress.finish();
    print!("{}", report.table());
    super::write(&request.output, &report)
}

/// A large run takes many minutes, so its result is shown at once.
fn outcome(system: &str, result: &Result<Measured>) -> String {
    match result {
        Ok(run) => format!("{system}: all Pods bound after {:.1} s, {:.0} MB", run.bound_seconds, run.megabytes),
        Err(error) => format!("{system}: {error}"),
    }
}

fn compare(report: &mut Report, workload: Workload, ours: Measured, theirs: Measured) {
    let rate = |measured: Measured| vec![workload.pods() as f64 / measured.bound_seconds];
    let name = workload.name();
    report.add(Figure::beside(
        format!("{name}, Pods bound"),
        "/s",
        rate(ours),
        PEER,
        rate(theirs),
        Aim::RatioAtLeast(10.0),
    ));
    let (ours, theirs) = (vec![ours.megabytes], vec![theirs.megabytes]);
    report.add(Figure::beside(format!("{name}, control plane PSS"), "MB", ours, PEER, theirs, Aim::RatioAtMost(0.2)));
}

/// Ten times the objects may cost twelve times as much.
fn growth(report: &mut Report, (small, before): (Workload, Measured), (large, after): (Workload, Measured)) {
    let aim = Aim::AtMost(1.2 * large.nodes as f64 / small.nodes as f64);
    for (what, factor) in
        [("time", after.bound_seconds / before.bound_seconds), ("memory", after.megabytes / before.megabytes)]
    {
        report.add(Figure::limit(
            format!("{}, {what} relative to {} nodes", large.name(), small.nodes),
            "x",
            vec![factor],
            aim,
        ));
    }
}

fn in_lab(
    exe: &Path,
    programs: &Programs,
    request: &Request,
    measure: impl FnOnce(&Namespaces) -> Result<Measured>,
) -> Result<Measured> {
    let options = Options { name: Some(request.name.clone()), workers: Some(0), ..Options::default() };
    let topology = Topology { pod_cidr: POD_CIDR.parse().ok(), ..Topology::load(None, &options)? };
    let lab = Namespaces::new(topology, programs.bin_dir(&Layout::of(&request.name)), exe.to_owned())?;
    lab.create()?;
    let measured = programs.gather(lab.bin_dir()).and_then(|()| measure(&lab));
    lab.destroy().and(contexts::remove_from_users(&request.name)).and(measured)
}

fn trellis(lab: &Namespaces, progress: &Progress, workload: Workload, all_pods: bool) -> Result<Measured> {
    up::bring_up(lab, lab.layout(), progress)?;
    let (api, context) = (Api::open(&lab.layout().contexts())?, contexts::read(&lab.layout().contexts())?);
    let (runtime, fleet) = (load::runtime()?, Arc::new(Fleet::default()));
    progress.now(&format!("joining {} nodes", workload.nodes));
    runtime.block_on(load::each(0..workload.nodes, JOINS_AT_ONCE, |n| {
        node::start(api.connection(), &context, n, all_pods, &fleet)
    }))?;
    let client = wait::until("the REST API", START_LIMIT, || runtime.block_on(rest::ready(&context)))?;
    let bound_seconds = schedule(&runtime, &client, &fleet, progress, workload)?;
    Ok(Measured { bound_seconds, megabytes: memory::of_members(lab).iter().sum() })
}

fn kubernetes(lab: &Namespaces, exe: &Path, progress: &Progress, workload: Workload) -> Result<Measured> {
    progress.now("starting Kubernetes");
    let program = rest::kubernetes::find()?;
    let mut cluster = Kubernetes::start(lab, exe, &program)?;
    let (runtime, fleet) = (load::runtime()?, Arc::new(Fleet::default()));
    let client =
        wait::until("kube-apiserver is ready", START_LIMIT, || runtime.block_on(rest::ready(&cluster.context)))?;
    cluster.start_controllers(lab, exe, &program)?;
    progress.now(&format!("registering {} nodes", workload.nodes));
    runtime.block_on(load::each(0..workload.nodes, JOINS_AT_ONCE, |n| kubelet::start(&cluster.context, n, &fleet)))?;
    let bound_seconds = schedule(&runtime, &client, &fleet, progress, workload)?;
    Ok(Measured { bound_seconds, megabytes: cluster.memory().iter().sum::<f64>() + cluster.controller_memory() })
}

/// The same requests for both systems. Returns the seconds until every Pod was bound.
fn schedule(
    runtime: &tokio::runtime::Runtime,
    client: &rest::client::Client,
    fleet: &Fleet,
    progress: &Progress,
    workload: Workload,
) -> Result<f64> {
    wait::until("untainted nodes", START_LIMIT, || {
        let body =
            runtime.block_on(client.send(0, Method::GET, "/api/v1/nodes?labelSelector=simulated", String::new()))?;
        let list: Value = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
        let usable =
            list["items"].as_array().into_iter().flatten().filter(|node| node["spec"]["taints"][0].is_null()).count();
        if usable == workload.nodes { Ok(()) } else { Err(format!("{usable} are usable")) }
    })?;
    let begin = Instant::now();
    let path = "/apis/apps/v1/namespaces/default/deployments";
    let create =
        |n| async move { client.send(n, Method::POST, path, workload.deployment(n).to_string()).await.map(drop) };
    runtime.block_on(load::each(0..workload.deployments, workload.deployments, create))?;
    loop {
        let (bound, running) = (fleet.bound(), fleet.running());
        progress.now(&format!("{bound} of {} Pods bound, {running} Running", workload.pods()));
        let problem =
            fleet.failure().or((begin.elapsed() > RUN_LIMIT).then(|| format!("only {running} Pods run after an hour")));
        if let Some(why) = problem {
            return Err(Error::Format { what: "the simulated nodes".to_owned(), why });
        }
        if let Some(last) = fleet.last_bound().filter(|_| running >= workload.pods()) {
            return Ok((last - begin).as_secs_f64());
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

impl Workload {
    fn pods(self) -> usize {
        self.nodes * self.deployments
    }

    fn name(self) -> String {
        format!("{} nodes, {} Pods{}", self.nodes, self.pods(), if self.anti_affinity { ", anti-affinity" } else { "" })
    }

    fn deployment(self, number: usize) -> Value {
        let labels = json!({"app": format!("app{number}")});
        let container = json!({"name": "c", "image": "example.invalid/app:1", "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}});
        let mut spec = json!({"nodeSelector": {"simulated": "true"}, "automountServiceAccountToken": false, "containers": [container]});
        if self.anti_affinity {
            let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": labels}});
            spec["affinity"] = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
        }
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": labels["app"]},
            "spec": {"replicas": self.nodes, "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}, "spec": spec}}})
    }
}
