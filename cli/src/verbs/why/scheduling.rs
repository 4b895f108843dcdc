//! Why no node takes a Pod. The scheduler's message counts nodes by reason; this names each node's reason.

use std::collections::BTreeMap;

use serde_json::Value;
use trellis_model::capabilities::Capabilities;
use trellis_model::k8s_openapi::api::core::v1::{Node, Pod, PodSpec};
use trellis_model::resources::{self, Amounts};
use trellis_model::{node_affinity, taints};

use super::lookup::{Lookup, items, some_of, text};
use super::report::{Finding, Reason};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::Query;
use crate::verbs::condition;
use crate::verbs::net::policies::typed;

/// What to do about each phrase of the scheduler's message.
const FIXES: [(&str, &str); 10] = [
    ("Insufficient", "lower the Pod's requests, or add capacity"),
    ("Too many pods", "add a node"),
    ("node affinity/selector", "label a node, or correct nodeSelector and the node affinity"),
    ("untolerated taint", "add a toleration, or remove the taint"),
    ("were unschedulable", "run `trellis uncordon NODE`"),
    ("free ports", "drop the hostPort, or run at most one such Pod for each node"),
    ("anti-affinity", "add a node, run fewer replicas, or make the anti-affinity preferred"),
    ("pod affinity", "start the Pods that it must be near"),
    ("topology spread", "label the nodes, raise maxSkew, or use ScheduleAnyway"),
    ("must be upgraded", "upgrade the nodes"),
];

pub async fn examine(lookup: Lookup<'_>, pod: &Value) -> Result<Finding, CliError> {
    let gates: Vec<&str> = items(&pod["spec"]["schedulingGates"]).map(|gate| text(&gate["name"])).collect();
    if !gates.is_empty() {
        let cause = format!("the Pod has the scheduling gate {}", some_of(gates));
        return Ok(Finding::new(Reason::SchedulingGated, cause, "remove it from spec.schedulingGates"));
    }
    let Some(said) = condition(pod, "PodScheduled").and_then(|scheduled| scheduled["message"].as_str()) else {
        return Ok(match text(&pod["spec"]["schedulerName"]) {
            "" | "default-scheduler" => Finding::new(
                Reason::Starting,
                "the scheduler has not seen the Pod yet",
                "check `trellis cluster status`",
            ),
            other => Finding::new(
                Reason::Unschedulable,
                format!("the Pod waits for the scheduler {other:?}"),
                "run that scheduler, or remove spec.schedulerName",
            ),
        });
    };
    let fixes: Vec<&str> = FIXES.iter().filter(|(phrase, _)| said.contains(phrase)).map(|(_, fix)| *fix).collect();
    let fix = if fixes.is_empty() { "add a node that can run the Pod".to_owned() } else { fixes.join("; or ") };
    let finding = Finding::new(Reason::Unschedulable, format!("no node fits: {said}"), fix);
    let Some(nodes) = lookup.cache().node_usage.get_or_try_init(|| node_usage(lookup)).await? else {
        return Ok(finding);
    };
    let spec = typed::<Pod>(pod)?.spec.unwrap_or_default();
    let mut by_refusal: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for usage in nodes {
        let name = usage.node.metadata.name.as_deref().unwrap_or_default();
        let why = refusal(&spec, usage);
        let other = || "has room, but Pod affinity, anti-affinity, topology spread or a volume excludes it".to_owned();
        by_refusal.entry(why.unwrap_or_else(other)).or_default().push(name);
    }
    Ok(finding.with(by_refusal.into_iter().take(20).map(|(why, nodes)| format!("{}: {why}", some_of(nodes)))))
}

/// A node, and what its Pods have taken.
pub struct NodeUsage {
    node: Node,
    used: Amounts,
    /// The Pod that holds each port and protocol.
    host_ports: BTreeMap<(i32, String), String>,
}

/// `None` if the user may not list all nodes and Pods.
async fn node_usage(lookup: Lookup<'_>) -> Result<Option<Vec<NodeUsage>>, CliError> {
    let everywhere = Query::default();
    let (Some(nodes), Some(pods)) = tokio::try_join!(
        lookup.list_if_allowed(Kind::NODE, &everywhere),
        lookup.list_if_allowed(Kind::POD, &everywhere)
    )?
    else {
        return Ok(None);
    };
    let mut by_name = BTreeMap::new();
    for node in &nodes {
        let usage = NodeUsage { node: typed(node)?, used: Amounts::default(), host_ports: BTreeMap::new() };
        by_name.insert(text(&node["metadata"]["name"]), usage);
    }
    for pod in pods.iter().filter(|pod| !super::pod::is_finished(pod)) {
        let Some(usage) = by_name.get_mut(text(&pod["spec"]["nodeName"])) else { continue };
        let spec = typed::<Pod>(pod)?.spec.unwrap_or_default();
        usage.used.add(&resources::pod_requests(&spec));
        for (port, protocol) in host_ports(&spec) {
            usage.host_ports.insert((port, protocol.to_owned()), text(&pod["metadata"]["name"]).to_owned());
        }
    }
    Ok(Some(by_name.into_values().collect()))
}

/// The first check that fails, in the scheduler's order, among those that concern only this node.
fn refusal(spec: &PodSpec, usage: &NodeUsage) -> Option<String> {
    let node = &usage.node;
    let (name, labels) = (node.metadata.name.as_deref()?, node.metadata.labels.clone().unwrap_or_default());
    let node_spec = node.spec.clone().unwrap_or_default();
    let (node_taints, tolerations) =
        (node_spec.taints.unwrap_or_default(), spec.tolerations.as_deref().unwrap_or_default());
    if let Some(taint) = taints::first_untolerated(&node_taints, tolerations, &[taints::NO_SCHEDULE]) {
        let value = taint.value.as_deref().filter(|value| !value.is_empty()).map_or(String::new(), |v| format!("={v}"));
        return Some(match taint.key == taints::UNSCHEDULABLE {
            true => "is cordoned".to_owned(),
            false => format!("has the taint {}{value}:{}", taint.key, taint.effect),
        });
    }
    if let Some((key, value)) = spec.node_selector.iter().flatten().find(|(key, value)| labels.get(*key) != Some(value))
    {
        return Some(format!("lacks the label {key}={value}"));
    }
    if !node_affinity::matches(spec, name, &labels) {
        return Some("does not match the required node affinity".to_owned());
    }
    if let Some(capability) = Capabilities::of_node(node).missing(Capabilities::required_by(spec)).next() {
        return Some(format!("must be upgraded to support {capability}"));
    }
    for (port, protocol) in host_ports(spec) {
        if let Some(other) = usage.host_ports.get(&(port, protocol.to_owned())) {
            return Some(format!("host port {port} is taken by {other}"));
        }
    }
    shortage(&resources::pod_requests(spec), &resources::node_allocatable(node), &usage.used)
}

fn host_ports(spec: &PodSpec) -> impl Iterator<Item = (i32, &str)> {
    let ports = spec.containers.iter().flat_map(|container| container.ports.iter().flatten());
    ports.filter_map(|port| Some((port.host_port.filter(|n| *n > 0)?, port.protocol.as_deref().unwrap_or("TCP"))))
}

fn shortage(wanted: &Amounts, offered: &Amounts, used: &Amounts) -> Option<String> {
    let short = |name: &str, of: &dyn Fn(&Amounts) -> i64, (scale, unit): (i64, &str)| {
        let (want, free) = (of(wanted), of(offered).saturating_sub(of(used)).max(0));
        (want > free)
            .then(|| format!("{name}: the Pod requests {}{unit}, and {}{unit} is free", want / scale, free / scale))
    };
    let mut all = vec![short("cpu", &|a| a.cpu_milli, (1, "m")), short("memory", &|a| a.memory_bytes, (1 << 20, "Mi"))];
    if offered.ephemeral_storage_bytes > 0 {
        all.push(short("ephemeral-storage", &|a| a.ephemeral_storage_bytes, (1 << 20, "Mi")));
    }
    all.extend(wanted.other.keys().map(|name| short(name, &|a| a.other.get(name).copied().unwrap_or(0), (1, ""))));
    let all: Vec<String> = all.into_iter().flatten().collect();
    (!all.is_empty()).then(|| all.join("; "))
}
