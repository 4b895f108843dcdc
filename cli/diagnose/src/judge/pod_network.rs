//! Pairs of Ready nodes whose Pods cannot reach each other.
//!
//! Heartbeats and gossip use the nodes' own addresses, so they miss a network that drops only Pod traffic.
//! netd's probes find that; see [`paths`]. On a node that cannot probe, a Pod
//! connects to a port of the other node's Pod gateway that netd's rules always refuse. The refusal needs the
//! path in both directions, but no Pod at the other end, and no ingress policy applies to it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::Ipv4Network;
use trellis_model::forwarding::PROBES_FAILED;
use trellis_model::k8s_openapi::api::core::v1::{Node, Pod};
use trellis_model::k8s_openapi::api::networking::v1::NetworkPolicy;
use trellis_model::policy::{PodView, Policy};
use trellis_model::{AnyObject, conditions};
use trellis_proto::api::ProbeOutcome;
use trellis_proto::ports::DNS_SERVER;

use super::{families, node, paths, service};
use crate::context::Context;
use crate::gather::pods::Connects;
use crate::net::mesh::Proxy;
use crate::object::{Named, Parts, template, template_labels, text};
use crate::report::{Finding, Reason};
use crate::text::some_of;

const MAX_PEERS: usize = 16;
/// Of the nodes that run an application's Pods.
const MAX_SOURCES: usize = 4;

/// The nodes that should carry Pod traffic. The others have a finding of their own.
fn usable_nodes(cx: Context<'_>) -> Vec<&Node> {
    let mut nodes = cx.everywhere::<Node>().unwrap_or_default();
    nodes.retain(|node| {
        let unavailable = conditions::find(node.status().conditions.as_ref(), "NetworkUnavailable");
        node::is_ready(node) && unavailable.is_none_or(|it| it.status != "True" || text(&it.reason) == PROBES_FAILED)
    });
    nodes
}

fn gateway(node: &Node) -> Option<IpAddr> {
    Some(node.spec().pod_cidr.as_ref()?.parse::<Ipv4Network>().ok()?.nth(1)?.into())
}

/// The first of the Pods on the node whose connections no policy restricts and no proxy intercepts.
fn prober<'a>(cx: Context<'a>, pods: &[&'a Pod], node: &str) -> Option<&'a Pod> {
    pods.iter()
        .copied()
        .filter(|pod| text(&pod.spec().node_name) == node && text(&pod.status().phase) == "Running")
        .filter(|pod| Proxy::of(pod).is_none())
        .find(|pod| {
            let view = PodView::from_pod(pod);
            let restricts = |policy: &&NetworkPolicy| {
                Policy::from_k8s(policy).ok().is_none_or(|policy| policy.egress.is_some() && policy.selects(&view))
            };
            let policies = || cx.in_namespace(pod.namespace()).list::<NetworkPolicy>();
            !view.host_network && !pod.is_deleted() && policies().is_some_and(|all| !all.iter().any(restricts))
        })
}

/// Whether the Pod reaches the node's Pod network; `None` if that cannot be told.
fn reaches(cx: Context<'_>, pod: &Pod, node: &Node) -> Option<bool> {
    let (namespace, name) = (pod.namespace().to_owned(), pod.name().to_owned());
    let outcome = cx.try_ask(Connects { namespace, pod: name, address: gateway(node)?, port: DNS_SERVER })?;
    match outcome.ok()? {
        ProbeOutcome::Refused => Some(true),
        ProbeOutcome::TimedOut | ProbeOutcome::Unreachable => Some(false),
        // A sidecar's proxy has intercepted the connection.
        ProbeOutcome::Answered | ProbeOutcome::Unspecified => None,
    }
}

/// Tests the paths from `own` to other nodes. Returns whether any could be tested.
fn examine_paths(cx: Context<'_>, pod: &Pod, own: &Node, nodes: &[&Node], findings: &mut Vec<Finding>) -> bool {
    // Starting after its own place spreads the tests of a large cluster.
    let position = nodes.iter().position(|node| node.name() == own.name()).unwrap_or_default();
    let peers = nodes[position..].iter().chain(&nodes[..position]).skip(1).take(MAX_PEERS);
    let results: Vec<(&str, bool)> = peers.filter_map(|peer| Some((peer.name(), reaches(cx, pod, peer)?))).collect();
    let (reached, unreached): (Vec<_>, Vec<_>) = results.iter().partition(|(_, reaches)| *reaches);
    let names = |results: &[&(&str, bool)]| some_of(results.iter().map(|(name, _)| name));
    // A Pod that cannot even reach its own node says nothing about the others.
    if !unreached.is_empty() && reaches(cx, pod, own) == Some(true) {
        let cause = format!(
            "Pods on node {} cannot reach the Pods on {}, although the nodes are Ready",
            own.name(),
            names(&unreached)
        );
        let tested = format!("Pod {}/{} got no answer from their Pod gateways", pod.namespace(), pod.name());
        let working = (!reached.is_empty()).then(|| format!("it reaches the Pod network of {}", names(&reached)));
        findings.push(Finding::new(Reason::PodNetworkBroken, cause, paths::UNDERLAY_FIX).with([tested]).with(working));
    }
    !results.is_empty()
}

fn note_untested(cx: Context<'_>, nodes: &[&Node]) {
    if nodes.len() > MAX_PEERS + 1 {
        cx.skipped(format!("the Pod traffic from a node to more than {MAX_PEERS} others"));
    }
}

pub(super) fn of_node<'a>(cx: Context<'a>, own: &'a Node) -> Vec<Finding> {
    families::warn_of_node(cx, own);
    let (nodes, mut findings) = (usable_nodes(cx), Vec::new());
    if nodes.iter().all(|node| node.name() != own.name()) {
        return findings;
    }
    if cx.is_survey() && nodes.len() > MAX_PEERS + 1 {
        cx.skipped("the Pod traffic between nodes, in a cluster of this size; name a node to test its paths");
        return findings;
    }
    note_untested(cx, &nodes);
    let probed = paths::examine(cx, own);
    if nodes.len() < 2 {
        return probed.unwrap_or_default();
    }
    let is_tested = probed.is_some() || {
        let pods = cx.everywhere::<Pod>().unwrap_or_default();
        prober(cx, &pods, own.name()).is_some_and(|pod| examine_paths(cx, pod, own, &nodes, &mut findings))
    };
    findings.extend(probed.unwrap_or_default());
    if is_tested {
        cx.checked("its Pods reach the Pod network of other nodes");
    } else if !cx.is_survey() {
        cx.skipped(
            "its Pod traffic to other nodes: that needs a running Pod without an egress policy or a sidecar proxy, \
             in which you may exec",
        );
    }
    findings
}

/// For a Pod, a workload or a Service: the paths from the nodes of its Pods.
pub(super) fn of_application<'a>(cx: Context<'a>, object: &'a AnyObject) -> Vec<Finding> {
    let pods = match object {
        AnyObject::Pod(_) => object.downcast_ref().map(|pod| vec![pod]),
        AnyObject::Service(service) => service::pods_of(cx, service),
        _ => template(object).and_then(|template| cx.selected_by(template_labels(template))),
    };
    let (pods, mut findings) = (pods.unwrap_or_default(), Vec::new());
    if !matches!(object, AnyObject::Service(_)) {
        families::warn_of_pods(cx, &pods);
    }
    let used: BTreeSet<&str> = pods
        .iter()
        .filter(|pod| pod.spec().host_network != Some(true))
        .map(|pod| text(&pod.spec().node_name))
        .collect();
    let nodes = if used.is_empty() { Vec::new() } else { usable_nodes(cx) };
    for own in nodes.iter().filter(|node| used.contains(node.name())).take(MAX_SOURCES) {
        note_untested(cx, &nodes);
        if let Some(probed) = paths::examine(cx, own) {
            findings.extend(probed);
        } else if let Some(pod) = prober(cx, &pods, own.name()) {
            examine_paths(cx, pod, own, &nodes, &mut findings);
        } else if nodes.len() > 1 && pods.iter().any(|pod| Proxy::of(pod).is_some()) {
            cx.skipped("the Pod traffic between nodes: a sidecar proxy would intercept the test; ask about a node");
        }
    }
    // Both ends of a path report the same fault.
    let mut fixes = BTreeSet::new();
    findings.retain(|finding| fixes.insert(finding.fix.clone()));
    findings
}
