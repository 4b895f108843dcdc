//! Why no node takes a Pod. Each node is checked again here, because the scheduler's message only counts them.

use std::collections::{BTreeMap, BTreeSet};

use trellis_model::capabilities::{Capabilities, is_outdated};
use trellis_model::evacuation::Evacuation;
use trellis_model::k8s_openapi::api::apps::v1::DaemonSet;
use trellis_model::k8s_openapi::api::core::v1::{Node, Pod, PodSpec};
use trellis_model::pod_resources::effective_spec;
use trellis_model::resources::is_finished;
use trellis_model::{Quantity, conditions, node_affinity, quota, resources, taints};

use super::placement::{Candidate, Obstacle};
use super::{devices, node, placement, pod_info, precautions};
use crate::context::Context;
use crate::object::{Named, Parts, items, map, text};
use crate::report::{Code, Finding, Reason};
use crate::text::{near_match, quoted, some_of};

const MAX_DETAILS: usize = 20;
const MAX_FIXES: usize = 3;

fn candidates(cx: Context<'_>) -> Option<Vec<Candidate<'_>>> {
    let nodes = cx.list::<Node>()?.into_iter();
    let mut by_name: BTreeMap<&str, Candidate<'_>> =
        nodes.map(|node| (node.name(), Candidate { node, pods: Vec::new() })).collect();
    for pod in cx.everywhere::<Pod>()?.into_iter().filter(|pod| !is_finished(pod)) {
        if let Some(candidate) = by_name.get_mut(text(&pod.spec().node_name)) {
            candidate.pods.push(pod);
        }
    }
    Some(by_name.into_values().collect())
}

pub(super) fn examine<'a>(cx: Context<'a>, pod: &'a Pod) -> Finding {
    let gates: Vec<&str> = items(&pod.spec().scheduling_gates).map(|gate| gate.name.as_str()).collect();
    if !gates.is_empty() {
        let cause = format!("the Pod has the scheduling gate {}", some_of(gates));
        return Finding::new(Reason::SchedulingGated, cause, "remove it from spec.schedulingGates");
    }
    let scheduled = conditions::find(pod.status().conditions.as_ref(), "PodScheduled");
    match (scheduled.and_then(|condition| condition.message.as_ref()), text(&pod.spec().scheduler_name)) {
        (Some(message), _) => no_node_fits(cx, pod, format!("no node fits: {message}")),
        (None, "" | "default-scheduler") => {
            Finding::new(Reason::Starting, "the scheduler has not seen the Pod yet", "check `trellis cluster status`")
        }
        (None, other) => Finding::new(
            Reason::Unschedulable,
            format!("the Pod waits for the scheduler {other:?}"),
            "run that scheduler, or remove spec.schedulerName",
        ),
    }
}

fn no_node_fits<'a>(cx: Context<'a>, pod: &'a Pod, cause: String) -> Finding {
    let all = candidates(cx).unwrap_or_default();
    let rules = placement::Rules::of(cx, pod, &all);
    let mut verdicts = Vec::new();
    for candidate in &all {
        let mut obstacles = Vec::from_iter(unselected(pod.spec(), candidate.node));
        let is_unselected = !obstacles.is_empty();
        if !is_unselected {
            obstacles.extend(tainted(pod.spec(), candidate.node));
            obstacles.extend(occupied(&effective_spec(pod).unwrap_or_default(), candidate));
            obstacles.extend(rules.obstacles(candidate.node));
        }
        verdicts.push(((is_unselected, obstacles.len()), candidate.node.name(), obstacles));
    }
    // The advice is for the nodes that the Pod asks for, and that it comes closest to fitting.
    let least = verdicts.iter().map(|(distance, ..)| *distance).min();
    let closest: Vec<&Obstacle<'_>> = verdicts
        .iter()
        .filter(|(distance, ..)| Some(*distance) == least)
        .flat_map(|(.., obstacles)| obstacles)
        .collect();
    let fixes: BTreeSet<&str> = closest.iter().map(|obstacle| obstacle.fix.as_str()).collect();
    let separator = if least.is_some_and(|(_, count)| count > 1) { "; and " } else { "; or " };
    let is_predecessor = |other: &&Pod| {
        other.namespace() == pod.namespace()
            && pod_info::controller_uid(other) != pod_info::controller_uid(pod)
            && pod_info::workload_name(other) == pod_info::workload_name(pod)
    };
    let finding = if closest.iter().any(|obstacle| obstacle.holders.iter().any(is_predecessor)) {
        let cause =
            format!("the rollout keeps the old Pods until a new one is Ready, but they are in its way, so {cause}");
        let fix = if precautions::would_share_files(cx, pod) {
            precautions::RECREATE
        } else {
            "set strategy.rollingUpdate.maxUnavailable to 1 and maxSurge to 0, or use the strategy Recreate"
        };
        Finding::new(Reason::Unschedulable, cause, fix).code(Code::RolloutDeadlock)
    } else if fixes.is_empty() {
        Finding::unknown(Reason::Unschedulable, cause)
    } else {
        Finding::new(
            Reason::Unschedulable,
            cause,
            fixes.into_iter().take(MAX_FIXES).collect::<Vec<_>>().join(separator),
        )
    };
    finding.with(by_fact(
        verdicts.iter().flat_map(|(_, node, obstacles)| obstacles.iter().map(move |obstacle| (*node, obstacle))),
    ))
}

fn by_fact<'o>(obstacles: impl Iterator<Item = (&'o str, &'o Obstacle<'o>)>) -> Vec<String> {
    let mut nodes: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    obstacles.for_each(|(node, obstacle)| nodes.entry(&obstacle.fact).or_default().push(node));
    nodes.into_iter().take(MAX_DETAILS).map(|(fact, nodes)| format!("{}: {fact}", some_of(nodes))).collect()
}

/// A DaemonSet creates no Pod for a node that it does not fit, so nothing is Pending.
pub(super) fn skipped_nodes(cx: Context<'_>, set: &DaemonSet) -> Option<Finding> {
    let (spec, has_none) = (set.spec().template.spec.as_ref()?, set.status().desired_number_scheduled == 0);
    if !has_none && (cx.is_survey() || cx.is_dependency) {
        return None;
    }
    let mut obstacles = Vec::new();
    let pods = cx.owned_by::<Pod>(set.uid())?;
    for node in
        cx.all::<Node>().into_iter().filter(|node| node::is_ready(node) && node.spec().unschedulable != Some(true))
    {
        let obstacle = match unselected(spec, node) {
            Some(obstacle) => has_none.then_some(obstacle),
            None => tainted(spec, node).filter(|_| pods.iter().all(|pod| text(&pod.spec().node_name) != node.name())),
        };
        obstacles.extend(obstacle.map(|obstacle| (node.name(), obstacle)));
    }
    let details = by_fact(obstacles.iter().map(|(node, obstacle)| (*node, obstacle)));
    let finding = if has_none {
        Finding::new(
            Reason::Suspended,
            "no node matches its node selector, affinity and tolerations",
            "label a node, or correct those fields",
        )
    } else {
        let fix = format!("if it should run there, {}", obstacles.first()?.1.fix);
        Finding::new(Reason::Unschedulable, "it has no Pod on nodes whose taints it does not tolerate", fix).likely()
    };
    Some(finding.with(details))
}

fn unselected(spec: &PodSpec, node: &Node) -> Option<Obstacle<'static>> {
    let labels = node.labels();
    if let Some((key, value)) = map(&spec.node_selector).iter().find(|(key, value)| labels.get(*key) != Some(value)) {
        let near_key = if labels.contains_key(key) {
            Some(key.as_str())
        } else {
            near_match(key, labels.keys().map(String::as_str))
        };
        let instead =
            near_key.and_then(|key| labels.get_key_value(key)).filter(|(key, _)| *key != "kubernetes.io/hostname");
        let instead = instead.map(|(key, value)| format!(", and has {key}={value}")).unwrap_or_default();
        let fix = match key.starts_with("kubernetes.io/") || key.starts_with("beta.kubernetes.io/") {
            true => match labels.get(key) {
                Some(actual) => format!("set {key} in nodeSelector to {actual}"),
                None => format!("correct {key} in nodeSelector"),
            },
            false => {
                format!("correct nodeSelector, or run `trellis label node NODE {}={}`", quoted(key), quoted(value))
            }
        };
        return Some(Obstacle::new(format!("lacks the label {key}={value}{instead}"), fix));
    }
    let required = node_affinity::required(spec).filter(|_| !node_affinity::matches(spec, node.name(), labels))?;
    let fact = format!("does not match the required node affinity {}", placement::describe(required));
    Some(Obstacle::new(fact, "correct the node affinity, or label a node"))
}

fn tainted(spec: &PodSpec, node: &Node) -> Option<Obstacle<'static>> {
    let tolerations = items(&spec.tolerations).as_slice();
    let taint = taints::first_untolerated(
        items(&node.spec().taints).as_slice(),
        tolerations,
        &[taints::NO_SCHEDULE, taints::NO_EXECUTE],
    )?;
    let value =
        taint.value.as_deref().filter(|value| !value.is_empty()).map(|value| format!("={value}")).unwrap_or_default();
    let (name, written) = (node.name(), format!("{}{value}:{}", taint.key, taint.effect));
    let fix = if taint.key == taints::UNSCHEDULABLE {
        return Some(Obstacle::new("is cordoned", format!("run `trellis uncordon {name}`")));
    } else if taint.key == taints::NOT_READY && Evacuation::of(node) == Some(Evacuation::DiskFailure) {
        return Some(Obstacle::new("has a failed disk", format!("repair it; see `trellis why node/{name}`")));
    } else if taint.key == taints::OUT_OF_SERVICE {
        format!("once the node is back, run `trellis taint node {name} {}-`", taint.key)
    } else if taint.key.starts_with("node.kubernetes.io/") {
        format!("repair the node; see `trellis why node/{name}`")
    } else if tolerations.iter().any(|toleration| text(&toleration.key) == taint.key) {
        format!("give the Pod's toleration the value and effect of the taint {written}")
    } else {
        format!("add a toleration for {written}, or remove the taint")
    };
    Some(Obstacle::new(format!("has the taint {written}"), fix))
}

fn host_ports(spec: &PodSpec) -> impl Iterator<Item = (i32, &str)> {
    let ports = spec.containers.iter().flat_map(|container| items(&container.ports));
    ports.filter_map(|port| Some((port.host_port.filter(|n| *n > 0)?, port.protocol.as_deref().unwrap_or("TCP"))))
}

fn occupied<'a>(spec: &PodSpec, candidate: &Candidate<'a>) -> Vec<Obstacle<'a>> {
    let mut obstacles = shortages(spec, candidate);
    if is_outdated(candidate.node) {
        obstacles.push(Obstacle::new("must be upgraded".to_owned(), "upgrade the nodes"));
    } else if let Some(capability) =
        Capabilities::of_node(candidate.node).missing(Capabilities::required_by(spec)).next()
    {
        let lack = format!("must support {}", capability.names().join(", "));
        obstacles.push(Obstacle::new(lack, "see the log of the node's agent"));
    }
    for port in host_ports(spec) {
        if let Some(other) = candidate.pods.iter().find(|other| host_ports(other.spec()).any(|taken| taken == port)) {
            let field = if spec.host_network == Some(true) { "hostNetwork" } else { "the hostPort" };
            let fix = format!("use a Service instead of {field}, or run at most one such Pod for each node");
            obstacles.push(Obstacle {
                fact: format!("host port {} is taken by {}", port.0, other.name()),
                fix,
                holders: vec![other],
            });
        }
    }
    obstacles
}

fn shortages<'a>(spec: &PodSpec, candidate: &Candidate<'a>) -> Vec<Obstacle<'a>> {
    let requests = |spec: &PodSpec| {
        let mut usage = quota::amounts(&resources::pod_requests(spec));
        usage.insert("pods".to_owned(), Quantity::from_units(1));
        usage
    };
    let offered = quota::parsed(candidate.node.status().allocatable.as_ref());
    let used: Vec<(&Pod, quota::Usage)> =
        candidate.pods.iter().map(|pod| (*pod, requests(&effective_spec(pod).unwrap_or_default()))).collect();
    let shortage = |(name, wanted): (String, Quantity)| {
        let of = |usage: &quota::Usage| usage.get(&name).copied().unwrap_or_default();
        let total = of(&offered);
        let free = used.iter().fold(total, |free, (_, usage)| free.minus(of(usage))).max(Quantity::default());
        let show = |amount: Quantity| match name.as_str() {
            "cpu" => format!("{}m", amount.milli()),
            "memory" | "ephemeral-storage" => format!("{}Mi", amount.bytes() >> 20),
            _ => amount.to_string(),
        };
        let fix = match name.as_str() {
            _ if wanted <= free => return None,
            "ephemeral-storage" if total.is_zero() => return None,
            "pods" => "add a node".to_owned(),
            _ if total.is_zero() => format!("remove the request for {name}, or add a node that offers it"),
            "cpu" if wanted.value() >= 50 => {
                format!("lower the Pod's cpu requests: {0} is whole cores, and {0}m may be meant", wanted.value())
            }
            _ => format!("lower the Pod's {name} requests, which default to its limits, or add capacity"),
        };
        let holders = used.iter().filter(|(_, usage)| wanted <= free + of(usage)).map(|(pod, _)| *pod).collect();
        let fact = format!("{name}: the Pod requests {}, and {} is free", show(wanted), show(free));
        let (fact, fix) = devices::shortage(candidate, &name, wanted.value()).unwrap_or((fact, fix));
        Some(Obstacle { fact, fix, holders })
    };
    requests(spec).into_iter().filter_map(shortage).collect()
}
