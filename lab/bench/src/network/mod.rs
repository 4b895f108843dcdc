//! The pod network: throughput and round trip between Pods of two nodes, against a routed veth
//! path of as many hops with nothing in its way (see [`super::network::netpath`]). What the difference is
//! made of: docs/decisions/0014.

pub(crate) mod dns;
pub(crate) mod dual_stack;
pub(crate) mod flows;
pub(crate) mod netpath;
pub(crate) mod podns;
pub(crate) mod services;
pub(crate) mod traffic;

use std::{net::IpAddr, time::Duration};

use serde_json::{Value, json};
use trellis_model::Resource;

use self::{
    netpath::{Path, Reference},
    traffic::Ends,
};
use super::{
    Bench,
    api::pods,
    report::{Aim, Figure},
};
use crate::{Error, Result, backend::Backend, wait, workload};

/// Many short ones: a shared machine's speed changes by a quarter from one second to the next, and a twentieth is to be
/// told. Odd, so that the median is a round's.
const ROUNDS: usize = 151;
/// Each of ours and of the peer's, every round: thousands of round trips.
pub(super) const LENGTH: Duration = Duration::from_millis(100);
/// Connections at once: one, and more than the machine has cores.
const STREAMS: [usize; 2] = [1, 4];
const LIMIT: Duration = Duration::from_secs(60);
/// Nine tenths and a half of what the plain path carries; for a round trip the other way round.
const SHARE: f64 = 0.95;
const PEER: &str = "routed veth, no rules";

/// Starts a Pod on each of two nodes.
pub(super) fn pod_pair(bench: &Bench<'_>) -> Result<Ends> {
    workload::provide(bench.lab.layout(), bench.lab.bin_dir())?;
    let nodes = &bench.lab.topology().nodes;
    let [.., one, other] = nodes.as_slice() else {
        return Err(Error::Topology("two nodes are needed".to_owned()));
    };
    let (one, other) = (one.name.clone(), other.name.clone());
    let (client, _) = start(bench, "net-a", &one)?;
    let (server, address) = start(bench, "net-b", &other)?;
    Ok(Ends { client, server, address, service: None })
}

pub(super) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let ours = pod_pair(bench)?;
    let reference = Reference::build(bench.lab.underlay()?, bench.lab.topology().subnet, Path::Direct)?;
    let theirs = reference.ends();
    for streams in STREAMS {
        let what = format!("throughput, {streams} TCP {}", if streams == 1 { "stream" } else { "streams" });
        let (a, b) = in_turn(bench, &what, ours, theirs, |ends| ends.throughput(streams, LENGTH))?;
        let aim = Aim::RatioAtLeast(SHARE);
        bench
            .report
            .add(Figure::beside(format!("Pod to Pod across nodes, {what}"), "Gbit/s", a, PEER, b, aim).paired());
    }
    let (a, b) = in_turn(bench, "round trip", ours, theirs, |ends| ends.round_trip(LENGTH))?;
    let aim = Aim::RatioAtMost(1.0 / SHARE);
    bench.report.add(Figure::beside("Pod to Pod across nodes, round trip", "µs", a, PEER, b, aim).paired());
    drop(reference);
    pods::remove_all(bench.api)
}

/// The same with VXLAN forced, against a bare VXLAN path.
pub(super) fn vxlan(bench: &mut Bench<'_>) -> Result<()> {
    bench.api.set_setting("pod-network", Some("vxlan"))?;
    let measured = measure_vxlan(bench);
    bench.api.set_setting("pod-network", None)?;
    measured.and(await_devices(bench, false))
}

fn await_devices(bench: &Bench<'_>, present: bool) -> Result<()> {
    wait::until("the change of every node's tunnel", LIMIT, || {
        let nodes = bench.api.wait(bench.api.objects(Resource::Node, "").list()).map_err(|e| e.to_string())?.items;
        let has = |node: &Value| node["metadata"]["annotations"]["trellis.dev/tunnel"].to_string().contains("vxlan");
        nodes.iter().find(|node| has(node) != present).map_or(Ok(()), |node| Err(node["metadata"]["name"].to_string()))
    })
}

fn measure_vxlan(bench: &mut Bench<'_>) -> Result<()> {
    await_devices(bench, true)?;
    let ours = pod_pair(bench)?;
    let reference = Reference::build(bench.lab.underlay()?, bench.lab.topology().subnet, Path::Vxlan)?;
    let (a, b) = in_turn(bench, "VXLAN throughput", ours, reference.ends(), |ends| ends.throughput(1, LENGTH))?;
    let name = "Pod to Pod over VXLAN, throughput, 1 TCP stream";
    bench.report.add(Figure::beside(name, "Gbit/s", a, "VXLAN, no rules", b, Aim::RatioAtLeast(0.9)).paired());
    drop(reference);
    pods::remove_all(bench.api)
}

/// Who goes first changes every round: the first finds caches as the other left them.
pub(super) fn in_turn<T: Copy>(
    bench: &Bench<'_>,
    what: &str,
    ours: T,
    theirs: T,
    measure: impl Fn(T) -> Result<f64>,
) -> Result<(Vec<f64>, Vec<f64>)> {
    let (mut a, mut b) = (Vec::new(), Vec::new());
    let rounds = bench.rounds(ROUNDS);
    for round in 0..rounds {
        bench.progress.now(&format!("{what}, round {} of {rounds}", round + 1));
        if round % 2 == 0 {
            a.push(measure(ours)?);
            b.push(measure(theirs)?);
        } else {
            b.push(measure(theirs)?);
            a.push(measure(ours)?);
        }
    }
    Ok((a, b))
}

/// A Pod on that node: a process in its namespace, and its address.
pub(super) fn start(bench: &Bench<'_>, name: &str, node: &str) -> Result<(i32, IpAddr)> {
    let mut pod: Value = pods::pod(name, &json!({}));
    pod["spec"]["nodeName"] = json!(node);
    bench.api.apply(&pod)?;
    let address = wait::until(&format!("Pod {name} runs"), LIMIT, || {
        let pods = bench.api.objects(Resource::Pod, "default");
        let pod = bench.api.wait(pods.get_opt(name)).map_err(|e| e.to_string())?.unwrap_or_default();
        let running = pod["status"]["phase"] == "Running";
        let ip = pod["status"]["podIP"].as_str().and_then(|ip| ip.parse().ok());
        ip.filter(|_| running).ok_or_else(|| format!("phase {}", pod["status"]["phase"]))
    })?;
    Ok((podns::process_of(bench.lab.init_of(node)?.pid, address)?, address))
}
