//! Why a Node is not Ready or takes no Pods.

use jiff::Timestamp;
use trellis_model::evacuation::{Evacuation, is_shutting_down};
use trellis_model::k8s_openapi::api::core::v1::{Node, NodeCondition};
use trellis_model::taints::OUT_OF_SERVICE;
use trellis_model::{conditions, node_loss};

use super::certificates;
use crate::object::{Named, Parts, items, text};
use crate::report::{Finding, Reason, Report};

pub(super) fn is_ready(node: &Node) -> bool {
    conditions::is_true(node.status().conditions.as_ref(), "Ready")
}

/// Whether Pods stay on it, and may look Ready, although it has failed.
pub(super) fn strands_pods(node: &Node) -> bool {
    Evacuation::of(node) == Some(Evacuation::DiskFailure) || node_loss::failover_pause(&node.metadata).is_some()
}

pub(crate) fn examine(node: &Node, now: Timestamp) -> Report {
    let name = node.name();
    let ready = conditions::find(node.status().conditions.as_ref(), "Ready");
    let said = |condition: &NodeCondition| match &condition.last_transition_time {
        Some(time) => format!("since {}: {}", time.0, text(&condition.message)),
        None => text(&condition.message).to_owned(),
    };
    let mut findings = Vec::new();
    match ready.map_or("", |ready| &ready.status) {
        "True" => {}
        "False" if Evacuation::of(node) == Some(Evacuation::DiskFailure) => {
            let fault = ready.map_or("", |ready| text(&ready.message));
            let fix = format!(
                "on {name}, find the error with `dmesg`. Copy the volumes' data off the disk before you repair its \
                 file system or replace it. The node becomes Ready by itself when writes succeed again"
            );
            let cause = format!("node {name} cannot start Pods: {fault}");
            findings.push(Finding::new(Reason::NodeUnhealthy, cause, fix));
        }
        "False" if is_shutting_down(node) => {
            let fix = format!(
                "wait until it has booted again. If the shutdown was cancelled, run \
                 `systemctl start trellis.target` on {name}"
            );
            let cause = format!("node {name} is shutting down");
            findings.push(Finding::new(Reason::NodeUnhealthy, cause, fix).with(ready.map(said)));
        }
        "False"
            if node.spec().pod_cidr.is_none()
                && ready.is_some_and(|ready| text(&ready.message).contains("no pod CIDR")) =>
        {
            let cause = format!("the cluster's Pod range has no free subnet for node {name}");
            let fix = "wait if it has just joined; otherwise delete an unused Node, or use a larger Pod range";
            findings.push(Finding::new(Reason::NodeUnhealthy, cause, fix).likely().with(ready.map(said)));
        }
        "False" => {
            let fix =
                format!("on {name}, run `trellis node check` and `journalctl -u trellis-node-agent -u trellis-netd`");
            findings.push(
                Finding::new(Reason::NodeUnhealthy, format!("node {name} is not Ready"), fix).with(ready.map(said)),
            );
        }
        _ => {
            let fix = format!(
                "start the machine, or repair its network. If it is off for good, `trellis delete node {name}` \
                 lets its StatefulSet Pods be replaced too"
            );
            let cause = format!("node {name} is lost: it is down or cut off from the control plane");
            findings.push(Finding::new(Reason::NodeLost, cause, fix).with(ready.map(said)));
        }
    }
    if let (Some(finding), Some(why)) = (findings.first_mut(), node_loss::failover_pause(&node.metadata)) {
        finding.cause += &format!(". Failover is paused: {why}");
    }
    for problem in items(&node.status().conditions).filter(|condition| condition.status == "True") {
        let fix = match problem.type_.as_str() {
            "DiskPressure" => {
                "free space on the node: delete claims that are no longer needed (eviction keeps their data) and \
                 images (`trellis image list`), or enlarge the disk. Until then it starts only critical Pods"
            }
            "MemoryPressure" => {
                "find the largest users with `trellis top pods -A`, and give them memory requests and limits or move \
                 them. Until then only Pods that tolerate its taint are scheduled there"
            }
            "PIDPressure" => {
                "stop the Pod that leaks processes or threads, or raise kernel.pid_max on the node. Until then it \
                 starts only critical Pods"
            }
            "NetworkUnavailable" if text(&problem.reason) == trellis_model::forwarding::PROBES_FAILED => {
                "repair its Pod traffic, or allow the probes' port 7947/udp; the condition then ends by itself. Until \
                 then other nodes are preferred"
            }
            "NetworkUnavailable" => "`trellis net tunnels` shows which node lacks its tunnel, and why",
            _ => continue,
        };
        let cause = format!("node {name} has the condition {}", problem.type_);
        findings.push(Finding::new(Reason::NodeUnhealthy, cause, fix).with([said(problem)]));
    }
    findings.extend(certificates::of_node(node, now));
    if node.spec().unschedulable == Some(true) {
        let cause = format!("node {name} is cordoned, so it takes no new Pods");
        findings.push(Finding::new(Reason::Cordoned, cause, format!("run `trellis uncordon {name}`")));
    }
    if is_ready(node) && items(&node.spec().taints).any(|taint| taint.key == OUT_OF_SERVICE) {
        let cause = format!("node {name} is Ready, but has the taint {OUT_OF_SERVICE}, so it takes no new Pods");
        let fix = format!("run `trellis taint node {name} {OUT_OF_SERVICE}-`");
        findings.push(Finding::new(Reason::Cordoned, cause, fix));
    }
    Report::new(node, if is_ready(node) { "Ready" } else { "NotReady" }, findings)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trellis_model::Typed as _;

    use super::*;

    #[test]
    fn a_failed_disk_and_a_shutdown_are_named() {
        for (evacuation, cause) in [
            (Evacuation::DiskFailure, "node n1 cannot start Pods: the disk is read-only"),
            (Evacuation::ShuttingDown, "node n1 is shutting down"),
        ] {
            let ready = json!({"type": "Ready", "status": "False", "reason": evacuation.reason(),
                "message": "the disk is read-only"});
            let node = json!({"metadata": {"name": "n1"}, "status": {"conditions": [ready]}});
            let node = Node::from_json(node.to_string().as_bytes()).expect("a Node");
            assert_eq!(examine(&node, Timestamp::UNIX_EPOCH).findings[0].cause, cause);
        }
    }

    #[test]
    fn a_returned_node_names_its_out_of_service_taint() {
        let node = json!({"metadata": {"name": "n1"}, "status": {"conditions": [{"type": "Ready", "status": "True"}]},
            "spec": {"taints": [{"key": OUT_OF_SERVICE, "effect": "NoExecute"}]}});
        let node = Node::from_json(node.to_string().as_bytes()).expect("a Node");
        let fix = "run `trellis taint node n1 node.kubernetes.io/out-of-service-`";
        assert_eq!(examine(&node, Timestamp::UNIX_EPOCH).findings[0].fix, fix);
    }
}
