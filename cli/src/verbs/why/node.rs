//! Why a Node is not Ready or takes no Pods.

use serde_json::Value;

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
            "DiskPressure" => "free disk space on the node; `trellis image list` shows its images",
            "MemoryPressure" | "PIDPressure" => "move Pods away, or give them limits",
            "NetworkUnavailable" => "`trellis net tunnels` shows which node lacks its tunnel, and why",
            _ => continue,
        };
        let cause = format!("node {name} has the condition {}", text(&problem["type"]));
        findings.push(Finding::new(Reason::NodeUnhealthy, cause, fix).with(said(problem)));
    }
    if node["spec"]["unschedulable"] == true {
        let cause = format!("node {name} is cordoned, so it takes no new Pods");
        findings.push(Finding::new(Reason::Cordoned, cause, format!("run `trellis uncordon {name}`")));
    }
    Report::new(node, if is_ready(node) { "Ready" } else { "NotReady" }, findings)
}
