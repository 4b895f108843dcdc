//! What recording flows costs: Pods on two nodes that record, against Pods on two nodes that do not.

use super::{LENGTH, in_turn, traffic::Ends};
use crate::{
    Bench, Error, Result,
    api::pods,
    backend::Backend,
    cluster::up,
    network,
    report::{Aim, Figure},
    topology::Node,
};

const PEER: &str = "TRELLIS_FLOWS=off";

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let lab = bench.lab;
    // `pod_pair` uses the last two.
    let [.., one, other, _, _] = lab.topology().nodes.as_slice() else {
        return Err(Error::Topology("four nodes are needed".to_owned()));
    };
    let switch = |value| [one, other].into_iter().try_for_each(|node| restart_netd(lab, node, value));
    let measured = switch("off").and_then(|()| measure(bench, [one, other]));
    measured.and(switch("on")).and(pods::remove_all(bench.api))
}

fn restart_netd(lab: &dyn Backend, node: &Node, flows: &str) -> Result<()> {
    for mut daemon in up::daemons_of(node).into_iter().filter(|daemon| daemon.name == "netd") {
        daemon.env.insert("TRELLIS_FLOWS".to_owned(), flows.to_owned());
        lab.stop_daemon(&node.name, &daemon.name)?;
        lab.start_daemon(&node.name, daemon)?;
    }
    Ok(())
}

fn measure(bench: &mut Bench<'_>, [one, other]: [&Node; 2]) -> Result<()> {
    let recorded = network::pod_pair(bench)?;
    let (client, _) = network::start(bench, "plain-a", &one.name)?;
    let (server, address) = network::start(bench, "plain-b", &other.name)?;
    let plain = Ends { client, server, address, service: None };

    let what = "flow recording, throughput, 1 TCP stream";
    let (on, off) = in_turn(bench, what, recorded, plain, |ends| ends.throughput(1, LENGTH))?;
    bench.report.add(Figure::beside(what, "Gbit/s", on, PEER, off, Aim::RatioAtLeast(0.97)).paired());
    let what = "flow recording, new connections";
    let (on, off) = in_turn(bench, what, recorded, plain, |ends| ends.connections(LENGTH / 2))?;
    bench.report.add(Figure::beside(what, "/s", on, PEER, off, Aim::RatioAtLeast(0.9)).paired());
    Ok(())
}
