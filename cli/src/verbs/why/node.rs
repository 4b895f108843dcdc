//! Why a Node is not Ready or takes no Pods.

use jiff::Timestamp;
use serde_json::Value;

use super::certificates;
use super::lookup::{items, text};
use super::report::{Finding, Reason, Report};
use crate::session::identity;
use crate::verbs::condition;

pub fn is_ready(node: &Value) -> bool {
    condition(node, "Ready").is_some_and(|ready| ready["status"] == "True")
}

pub fn examine(node: &Value) -> Report {
    let name = identity(node).1;
    let ready = condition(node, "Ready").unwrap_or(&Value::Null);
    let said = |condition: &Value| {
        [format!("since {}: {}", text(&condition["lastTransitionTime"]), text(&condition["message"]))]
    };
    let mut findings = Vec::new();
    match text(&ready["status"]) {
        "True" => {}
        "False" => {
            let fix =
                format!("on {name}, run `trellis node check` and `journalctl -u trellis-node-agent -u trellis-netd`");
            findings
                .push(Finding::new(Reason::NodeUnhealthy, format!("node {name} is not Ready"), fix).with(said(ready)));
        }
        _ => {
            let fix = format!(
                "start the machine, or repair its network. If it is off for good, `trellis delete node {name}` \
                 lets its StatefulSet Pods be replaced too"
            );
            let cause = format!("node {name} is lost: it is down or cut off from the control plane");
            findings.push(Finding::new(Reason::NodeLost, cause, fix).with(said(ready)));
        }
    }
    for problem in items(&node["status"]["conditions"]).filter(|c| c["type"] != "Ready" && c["status"] == "True") {
        let fix = match text(&problem["type"]) {
            "DiskPressure" => {
                "free space on the node: delete claims that are no longer needed (eviction keeps their data) and \
                 images (`trellis image list`), or enlarge the disk. Until then it starts only critical Pods"
            }
            "MemoryPressure" => {
                "find the largest users with `trellis top pods -A`, and give them memory requests and limits or move \
                 them. Until then the node starts no BestEffort Pods"
            }
            "PIDPressure" => {
                "stop the Pod that leaks processes or threads, or raise kernel.pid_max on the node. Until then it \
                 starts only critical Pods"
            }
            "NetworkUnavailable" => "`trellis net tunnels` shows which node lacks its tunnel, and why",
            _ => continue,
        };
        let cause = format!("node {name} has the condition {}", text(&problem["type"]));
        findings.push(Finding::new(Reason::NodeUnhealthy, cause, fix).with(said(problem)));
    }
    findings.extend(certificates::of_node(node, Timestamp::now()));
    if node["spec"]["unschedulable"] == true {
        let cause = format!("node {name} is cordoned, so it takes no new Pods");
        findings.push(Finding::new(Reason::Cordoned, cause, format!("run `trellis uncordon {name}`")));
    }
    Report::new(node, if is_ready(node) { "Ready" } else { "NotReady" }, findings)
}

/// What to do about a Pod that its node has stopped with this message.
pub(super) fn eviction_fix(message: &str, node: &str) -> String {
    let was_low_on = |resource| message.starts_with(&format!("The node was low on resource: {resource}."));
    let advice = if message.starts_with("Pod was rejected: The node had condition") {
        "wait until the node's pressure ends, or use another node"
    } else if was_low_on("memory") {
        "set resources.requests.memory to what the Pod needs: Pods above their request are evicted first"
    } else if was_low_on("pids") {
        "find out why the Pod starts so many processes or threads"
    } else if message.contains(" Its claim ") {
        "the claim's data is intact and still takes the space: enlarge the disk, or move or delete the claim. A \
         StorageClass with enforceSize keeps a volume within its claim"
    } else if was_low_on("inodes") {
        "make the Pod create fewer files, or give the node's file system more inodes"
    } else if was_low_on("ephemeral-storage") {
        "make the Pod write less, or set resources.requests.ephemeral-storage to what it needs"
    } else {
        return "raise the limit or the request that the message names, then recreate the Pod".to_owned();
    };
    format!("{advice}. Then recreate the Pod; `trellis why node/{node}` shows whether the pressure lasts")
}

#[cfg(test)]
mod eviction_tests {
    use super::eviction_fix;

    #[test]
    fn the_advice_for_an_evicted_pod_follows_the_shortage() {
        for (message, advice) in [
            ("The node was low on resource: memory. Threshold", "resources.requests.memory"),
            ("The node was low on resource: pids. Threshold", "processes or threads"),
            ("The node was low on resource: inodes. Threshold", "fewer files"),
            ("The node was low on resource: ephemeral-storage. Threshold", "requests.ephemeral-storage"),
            ("The node was low on resource: ephemeral-storage. Its claim \"d\" was using", "data is intact"),
            ("Pod was rejected: The node had condition: [DiskPressure].", "trellis why node/n1"),
            ("Usage of EmptyDir volume \"v\" exceeds the limit \"9Mi\".", "raise the limit"),
        ] {
            let fix = eviction_fix(message, "n1");
            assert!(fix.contains(advice), "{message}: {fix}");
        }
    }
}
