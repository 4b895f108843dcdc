//! What netd's probes find on the paths between a node's Pods and the others.

use trellis_model::forwarding::Forwarding;
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_proto::api::{PathResult, TestPathsReply};
use trellis_proto::ports::PATH_PROBES;

use crate::context::Context;
use crate::gather::node::TestPaths;
use crate::object::Named;
use crate::report::{Finding, Reason};
use crate::text::some_of;

pub(super) const UNDERLAY_FIX: &str = "over a VPN or a network that drops Pod addresses, run \
    `trellis cluster settings set pod-network=vxlan`. If `trellis net tunnels` shows a tunnel already, allow its UDP port \
    between these nodes, also on a hub that routes between them";

/// `None` if the node cannot probe.
pub(super) fn examine(cx: Context<'_>, node: &Node) -> Option<Vec<Finding>> {
    Forwarding::of(&node.metadata)?;
    let own = node.name();
    let outbound = cx.ask(TestPaths { node: own.into(), peer: String::new() })?;
    if let Some(finding) = blocked(own, outbound) {
        return Some(vec![finding]);
    }
    // The other end knows its own firewall, and shows whether this node admits the traffic of node ports.
    let worst = outbound.peers.iter().min_by_key(|path| (path.largest_packet, path.masqueraded));
    let Some(worst) = worst else { return Some(Vec::new()) };
    // A netd that has just stopped answers no probes either.
    let inbound = cx.ask(TestPaths { node: worst.node.clone(), peer: own.into() })?;
    let mut obstacles = obstacles_of(own, [worst]);
    obstacles.extend(obstacles_of(&worst.node, &inbound.peers));
    let finding = blocked(&worst.node, inbound)
        .or_else(|| broken(own, outbound, &obstacles))
        .or_else(|| broken(&worst.node, inbound, &obstacles));
    Some(finding.into_iter().collect())
}

struct Obstacle<'a> {
    node: &'a str,
    text: &'a str,
}

fn obstacles_of<'a>(node: &'a str, paths: impl IntoIterator<Item = &'a PathResult>) -> Vec<Obstacle<'a>> {
    paths.into_iter().flat_map(|path| &path.obstacles).map(|text| Obstacle { node, text }).collect()
}

fn host_fix(node: &str) -> String {
    format!(
        "allow the Pod range, as source and as destination, and any tunnel's port in the firewall and the routing \
         rules of {node}. For a firewall, `sudo trellis node check` there prints the commands"
    )
}

fn explained(cause: String, obstacles: &[Obstacle<'_>], other_fix: String) -> Finding {
    let fix = obstacles.first().map_or(other_fix, |obstacle| host_fix(obstacle.node));
    let details = obstacles.iter().map(|Obstacle { node, text }| format!("on {node}, {text}"));
    Finding::new(Reason::PodNetworkBroken, cause, fix).with(details)
}

/// A lost probe does not prove that other packets are lost.
fn filtered_port() -> String {
    format!(
        "if the Pods' own traffic works, a filter drops only the probes: allow {PATH_PROBES}/udp to the Pod range, or \
         run `trellis cluster settings set path-probes=false`"
    )
}

fn blocked(node: &str, reply: &TestPathsReply) -> Option<Finding> {
    let local = reply.local.as_ref().filter(|local| local.largest_packet == 0)?;
    let cause = format!("node {node} does not forward the probes that stand in for the packets of its Pods");
    Some(explained(cause, &obstacles_of(node, [local]), host_fix(node)).with([filtered_port()]))
}

/// The most severe problem of the paths from `node`.
fn broken(node: &str, reply: &TestPathsReply, obstacles: &[Obstacle<'_>]) -> Option<Finding> {
    let peers = |is_affected: &dyn Fn(&PathResult) -> bool| {
        let names: Vec<_> = reply.peers.iter().filter(|path| is_affected(path)).map(|path| &path.node).collect();
        (!names.is_empty()).then(|| some_of(names))
    };
    if let Some(unreached) = peers(&|path| path.largest_packet == 0) {
        let cause = format!("Pods on node {node} cannot reach the Pods on {unreached}, although the nodes are Ready");
        let working = peers(&|path| path.largest_packet > 0).map(|names| format!("they reach the Pods on {names}"));
        return Some(explained(cause, obstacles, UNDERLAY_FIX.into()).with(working).with([filtered_port()]));
    }
    if let Some(unreached) = peers(&|path| !path.masqueraded) {
        let cause = format!("the node ports and load balancers of node {node} cannot reach the Pods on {unreached}");
        return Some(explained(cause, obstacles, host_fix(&unreached)).with([filtered_port()]));
    }
    let narrow = peers(&|path| path.largest_packet < reply.mtu)?;
    let largest = reply.peers.iter().map(|path| path.largest_packet).min()?;
    let cause = format!("the network drops large packets between the Pods on node {node} and those on {narrow}");
    let excess = reply.mtu - largest;
    let fix = format!(
        "lower the MTU of the nodes' network interfaces by {excess}, or raise that of the network between them"
    );
    let sizes = format!("packets of {largest} bytes arrive, but the Pods' MTU is {}", reply.mtu);
    Some(Finding::new(Reason::PodNetworkBroken, cause, fix).with([sizes]))
}
