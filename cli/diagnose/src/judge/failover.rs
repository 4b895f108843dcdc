//! Explains the Pods of a failover, and warns of a healthy workload that would take a node's failure badly.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use trellis_model::failover::{self, Replica};
use trellis_model::k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod, Taint};
use trellis_model::resources::is_finished;
use trellis_model::taints::{Eviction, OUT_OF_SERVICE};
use trellis_model::{AnyObject, Resource, conditions, images, node_affinity, node_loss, storage, taints};

use super::{csi, node, pod_info};
use crate::context::Context;
use crate::object::{Named, Parts, items, template, text};
use crate::report::{Finding, Reason, Role};
use crate::text::quoted;

/// A replacement that became unready within this time of its creation has never worked.
const STARTUP_SECONDS: i64 = 60;
/// An original that takes longer to become Ready is examined like any other Pod.
const RETURN_SECONDS: i64 = 20;
/// Without a probe, a crashing replacement is Ready now and then. For this long, the failover may still be the cause.
const RECENT_SECONDS: i64 = 3600;
/// With the default toleration of 300 s or a longer one, a Pod also waits for Kubernetes' grace period.
const PATIENT_SECONDS: RangeInclusive<u64> = 300..=350;

/// For a lost replica: why it has no replacement yet, and what gives it one.
pub(super) fn waiting(cx: Context<'_>, pod: &Pod, node: &Node) -> Option<Finding> {
    if !is_stuck(pod) {
        return None;
    }
    let mut replica = Replica::of(pod.spec(), workload(cx, pod)?, &csi::volumes_of(cx, pod))?;
    let named = storage::claims_of(pod).filter(|(volume, _)| volume.ephemeral.is_none());
    let mut claims = named.filter_map(|(_, name)| cx.get::<PersistentVolumeClaim>(&name).object());
    replica.has_single_node_claim = claims.any(failover::is_single_node);
    let reason = replica.wait_reason()?;

    let without_data = if reason.is_about_data() { ", without that data," } else { "" };
    let when = match eviction(pod, node) {
        Eviction::Stay => "only".to_owned(),
        Eviction::AfterSeconds(seconds) => {
            let seconds = if PATIENT_SECONDS.contains(&seconds) { *PATIENT_SECONDS.end() } else { seconds };
            format!("{seconds} s after the node was lost, or")
        }
    };
    let name = node.name();
    let cause = format!("the Pod waits for node {name} and is not replaced yet, because {}", reason.explanation());
    let fix = format!(
        "start the node, or repair its network. Otherwise the Pod moves{without_data} {when} once you have made sure \
         that the node is off and run {}. A changed template helps only in the next failure. {}",
        declare_down(name),
        reason.advice()
    );
    Some(Finding::new(Reason::NodeLost, cause, fix))
}

/// For a lost Pod whose controller or toleration rules out an early replacement.
pub(super) fn staying(cx: Context<'_>, pod: &Pod, node: &Node) -> Option<Finding> {
    let name = node.name();
    let if_off = |command: String| format!("To move the Pod, make sure that the node is off and run {command}");
    let tolerates_loss = items(&node.spec().taints).any(taints::is_node_loss) && eviction(pod, node) == Eviction::Stay;
    let (reason, way_out) = match pod.controller().map(|owner| owner.kind.as_str()) {
        _ if !is_stuck(pod) => return None,
        None => (
            "it has no controller",
            "Its eviction deletes the Pod for good, so create it again, or run it in a Deployment".to_owned(),
        ),
        Some("DaemonSet") => return None,
        Some(_) if tolerates_loss => (
            "it tolerates the loss of its node without a time limit",
            if_off(cx.command(&format!("delete pod {} --force", pod.name()))),
        ),
        Some("StatefulSet") => ("a StatefulSet's Pod must be known to have stopped", if_off(declare_down(name))),
        Some("Job") => ("a Job's Pod must be evicted first", if_off(declare_down(name))),
        Some(_) => return None,
    };
    let cause = format!("the Pod stays on node {name} and is not replaced, because {reason}");
    let fix = format!("start the node, or repair its network. {way_out}");
    Some(Finding { role: Role::OnDownNode(name.to_owned()), ..Finding::new(Reason::NodeLost, cause, fix) })
}

/// Whether the Pod is lost, and neither has a replacement nor will get one by fencing.
fn is_stuck(pod: &Pod) -> bool {
    node_loss::is_lost(pod) && !node_loss::is_replaced(pod) && node_loss::fence_after(&pod.metadata).is_none()
}

/// When the loss of its node evicts the Pod.
fn eviction(pod: &Pod, node: &Node) -> Eviction {
    let lost: Vec<Taint> = items(&node.spec().taints).filter(|taint| taints::is_node_loss(taint)).cloned().collect();
    taints::eviction(&lost, items(&pod.spec().tolerations).as_slice())
}

/// The command that says that a node is off.
pub(super) fn declare_down(node: &str) -> String {
    format!("`trellis taint node {} {OUT_OF_SERVICE}=nodeshutdown:NoExecute`", quoted(node))
}

/// The Pod's Deployment, or else its ReplicaSet or ReplicationController.
fn workload<'a>(cx: Context<'a>, pod: &Pod) -> Option<&'a AnyObject> {
    let owner = pod.controller()?;
    let kind = [Resource::ReplicaSet, Resource::ReplicationController].into_iter().find(|k| k.name() == owner.kind)?;
    let set = cx.get_any(kind, &owner.name).object()?;
    match items(&set.meta().owner_references).find(|owner| owner.kind == Resource::Deployment.name()) {
        Some(deployment) => cx.get_any(Resource::Deployment, &deployment.name).object(),
        None => Some(set),
    }
}

/// A replaced Pod whose node is back, unless it fails for a reason of its own.
pub(super) fn returning(cx: Context<'_>, pod: &Pod) -> Option<Finding> {
    if !node_loss::is_replaced(pod) || pod_info::is_ready(pod) || pod.is_deleted() || is_finished(pod) {
        return None;
    }
    let replaced = format!("it was replaced while node {} was away", text(&pod.spec().node_name));
    if node_loss::start_allowed(pod) == Some(false) {
        let cause = format!("{replaced}, and must not run beside its replacement");
        let fix = "wait: it starts again unless the replacement becomes Ready. To start it now, delete the replacement";
        return Some(Finding::new(Reason::Starting, cause, fix));
    }
    let order = conditions::find(pod.status().conditions.as_ref(), node_loss::START_ALLOWED);
    let told_at = order.and_then(|condition| condition.last_transition_time.as_ref());
    let is_late = told_at.is_some_and(|time| cx.now().duration_since(time.0).as_secs() > RETURN_SECONDS);
    let cause = format!("{replaced}, and is starting there again");
    let fix = "wait: it takes over from its replacement once it is available";
    (!is_late).then(|| Finding::new(Reason::Starting, cause, fix))
}

/// Whether the Pod is an original that starts on its returned node, or a replacement that gives way.
pub(super) fn is_moving_back(cx: Context<'_>, pod: &Pod) -> bool {
    let is_stopping = pod.is_deleted() && node_loss::replaces(&pod.metadata).is_some();
    let is_reachable = || cx.get::<Node>(text(&pod.spec().node_name)).object().is_none_or(node::is_ready);
    (is_stopping || returning(cx, pod).is_some()) && is_reachable()
}

/// Names the failover that created a Pod, if the Pod has not worked since.
pub(super) fn add_to(cx: Context<'_>, pod: &Pod, finding: &mut Finding) {
    let (Some(name), Some(created)) = (node_loss::replaces(&pod.metadata), &pod.metadata.creation_timestamp) else {
        return;
    };
    let ready = conditions::find(pod.status().conditions.as_ref(), "Ready");
    let unready_since = ready.and_then(|condition| condition.last_transition_time.as_ref()).unwrap_or(created);
    let has_never_worked = unready_since.0.duration_since(created.0).as_secs() <= STARTUP_SECONDS;
    let is_recent = cx.now().duration_since(created.0).as_secs() <= RECENT_SECONDS;
    if pod.is_deleted() || node_loss::is_lost(pod) || !(has_never_worked || is_recent) {
        return;
    }
    let original = cx.get::<Pod>(name).object().filter(|original| node_loss::is_replaced(original));
    let place = original.map_or("another node".to_owned(), |pod| format!("node {}", text(&pod.spec().node_name)));
    let outcome = if has_never_worked { ", and it has not worked since" } else { "" };
    let time = created.0;
    finding.details.push(format!("a failover at {time} created this Pod in place of {name} on {place}{outcome}"));
    let may_return = original.is_some_and(|original| !original.is_deleted());
    if may_return && finding.reason == Reason::Unschedulable && pod.spec().priority.unwrap_or(0) > 0 {
        finding.details.push(format!("it preempts no Pod until the toleration of {name} ends"));
    }
}

/// Warns if all replicas of a Deployment are on one node, although another could run them.
pub(super) fn stacked(cx: Context<'_>, workload: &AnyObject, pods: &[&Pod]) -> Option<String> {
    let spec = template(workload).filter(|_| matches!(workload, AnyObject::Deployment(_)))?.spec.as_ref()?;
    let replicas: Vec<_> = pods.iter().filter(|pod| pod_info::is_ready(pod)).collect();
    let [first, _, ..] = replicas[..] else { return None };
    let host = text(&first.spec().node_name);
    let is_tied = spec.node_name.is_some()
        || spec.affinity.as_ref().is_some_and(|affinity| affinity.pod_affinity.is_some())
        || trellis_model::storage::claims_of(first).next().is_some()
        || trellis_model::host_data::volumes(spec).next().is_some();
    if is_tied || cx.is_dependency || replicas.iter().any(|pod| text(&pod.spec().node_name) != host) {
        return None;
    }
    let could_run = |other: &&Node| {
        let is_tolerated = |taint| items(&spec.tolerations).any(|toleration| taints::tolerates(toleration, taint));
        other.name() != host
            && node::is_ready(other)
            && items(&other.spec().taints).all(is_tolerated)
            && node_affinity::matches(spec, other.name(), &other.metadata.labels.clone().unwrap_or_default())
    };
    cx.everywhere::<Node>().unwrap_or_default().iter().any(could_run).then(|| {
        let command = cx.command(&format!("rollout restart deployment/{}", workload.name()));
        format!(
            "all {} replicas are on node {host}, and would fail together; to spread them, run {command}",
            replicas.len()
        )
    })
}

/// One warning for each image of the Ready Pods that no second node has.
pub(super) fn warnings(cx: Context<'_>, pods: &[&Pod]) -> Vec<String> {
    let ready = || pods.iter().filter(|pod| pod_info::is_ready(pod));
    // A Pod with a claim is usually tied to its node.
    let movable = ready().filter(|pod| trellis_model::storage::claims_of(pod).next().is_none());
    let names: BTreeSet<String> = movable.flat_map(|pod| images::of_pod(pod.spec())).collect();
    let hosts: BTreeSet<&str> = ready().map(|pod| text(&pod.spec().node_name)).collect();
    if names.is_empty() || hosts.len() > 1 || cx.is_dependency {
        return Vec::new();
    }
    let nodes = cx.everywhere::<Node>().unwrap_or_default();
    if nodes.len() < 2 {
        return Vec::new();
    }
    names.iter().filter_map(|name| warning(name, &nodes, &hosts)).collect()
}

fn warning(name: &str, nodes: &[&Node], hosts: &BTreeSet<&str>) -> Option<String> {
    let mut holders = nodes.iter().filter(|node| images::names_on(node).any(|other| other == name));
    let only = holders.next().filter(|node| hosts.contains(node.name()) && holders.next().is_none())?;
    let listing = |annotation| nodes.iter().find(|node| images::listed(node, annotation).contains(name));
    let advice = match (listing(images::SPARE_IMAGES), listing(images::DECLINED_IMAGES)) {
        (Some(node), _) => format!("node {} is to get a spare copy", node.name()),
        (None, Some(node)) => format!("node {} has no room for a spare copy", node.name()),
        (None, None) => "check the setting spare-images, and that another node can run the Pod".to_owned(),
    };
    Some(format!("only node {} has the image {name}, so a replacement would need a registry; {advice}", only.name()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trellis_model::Typed as _;

    use super::*;

    #[test]
    fn an_image_on_one_node_gets_a_warning() {
        let node = |name: &str, has: &str, spare: &str| {
            let metadata = json!({"name": name, "annotations": {images::SPARE_IMAGES: spare}});
            Node::from_json(
                json!({"metadata": metadata, "status": {"images": [{"names": [has]}]}}).to_string().as_bytes(),
            )
            .expect("a Node")
        };
        let (host, hosts) = (node("n1", "app", ""), BTreeSet::from(["n1"]));
        let with = |other: Node| warning("app", &[&host, &other], &hosts).unwrap_or_default();
        assert!(with(node("n2", "db", "")).starts_with("only node n1 has the image app"));
        assert!(with(node("n2", "db", "app")).ends_with("node n2 is to get a spare copy"));
        assert_eq!(with(node("n2", "app", "")), "");
        assert_eq!(warning("db", &[&host], &hosts), None, "nodes of older releases list no images");
    }
}
