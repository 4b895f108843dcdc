//! What Trellis runs, but Kubernetes refuses or treats differently. Where only the node can tell, the agent records a
//! `NotPortable` Event instead.

use serde_json::Value;

use super::items;
use crate::linux_capabilities;

/// The warning for a field that works here and would not on Kubernetes. `outcome` completes "Kubernetes ...".
pub(crate) fn not_portable(path: &str, outcome: &str) -> String {
    format!("{path}: works in Trellis, but Kubernetes {outcome}")
}

pub(super) fn pod_spec(spec: &Value, path: &str, out: &mut Vec<String>) {
    let lacks = |field: &str| spec[field].as_str().is_none_or(str::is_empty);
    if spec["overhead"].as_object().is_some_and(|amounts| !amounts.is_empty()) && lacks("runtimeClassName") {
        out.push(not_portable(&format!("{path}.overhead"), "refuses it without a runtimeClassName"));
    }
    if spec["priority"].as_i64().is_some_and(|priority| priority != 0) && lacks("priorityClassName") {
        out.push(not_portable(&format!("{path}.priority"), "refuses it without a priorityClassName"));
    }
    let context = &spec["securityContext"];
    if context["runAsGroup"].is_number() && context.get("runAsUser").is_none() {
        let outcome = "with containerd cannot start the Pod unless runAsUser is set beside it";
        out.push(not_portable(&format!("{path}.securityContext.runAsGroup"), outcome));
    }
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for (i, container) in items(&spec[list]) {
            let path = format!("{path}.{list}[{i}].securityContext.capabilities");
            capabilities(&container["securityContext"]["capabilities"], &path, out);
        }
    }
}

fn capabilities(lists: &Value, path: &str, out: &mut Vec<String>) {
    for side in ["add", "drop"] {
        for (i, name) in items(&lists[side]) {
            let Some(name) = name.as_str().filter(|name| !name.eq_ignore_ascii_case("ALL")) else { continue };
            let path = format!("{path}.{side}[{i}]");
            match linux_capabilities::lookup(name) {
                None => out.push(format!("{path}: unknown capability {name:?} is ignored")),
                Some(short) if !short.eq_ignore_ascii_case(name) => {
                    out.push(not_portable(&path, &format!("with containerd ignores {name:?}; write {short:?}")));
                }
                Some(_) => {}
            }
        }
    }
}
