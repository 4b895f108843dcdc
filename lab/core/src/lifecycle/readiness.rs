//! Waiting for a cluster whose nodes have just been started. Until its agents report, it still shows the Nodes and
//! Pods as they were before the stop.

use std::{collections::BTreeSet, time::Duration};

use jiff::Timestamp;
use serde_json::Value;
use trellis_model::Resource;
use trellis_proto::{api::StatusReply, patience::stretched};

use crate::{
    Error, Result,
    backend::Lifecycle,
    base::{progress::Progress, topology::Node, wait},
    client::Api,
    cluster::up,
    faults::state::Wires,
};

pub(super) const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// A Pod that takes longer has a problem of its own, which does not fail the start.
const POD_TIMEOUT: Duration = Duration::from_secs(20);

/// The nodes that are about to be powered on, and when.
pub(super) struct Boot {
    nodes: BTreeSet<String>,
    unix_seconds: i64,
}

impl Boot {
    pub(super) fn of(nodes: &[&Node]) -> Self {
        Self { nodes: nodes.iter().map(|node| node.name.clone()).collect(), unix_seconds: Timestamp::now().as_second() }
    }

    /// Whether a container of the Pod ran before the boot, and is expected to run again but does not yet.
    fn is_awaited(&self, pod: &Value) -> bool {
        let is_on_booted_node = pod["spec"]["nodeName"].as_str().is_some_and(|node| self.nodes.contains(node));
        let is_active = matches!(pod["status"]["phase"].as_str(), Some("Running" | "Pending"));
        let mut containers = pod["status"]["containerStatuses"].as_array().into_iter().flatten();
        let restarts = pod["spec"]["restartPolicy"] == "Always";
        is_on_booted_node
            && is_active
            && pod["metadata"]["deletionTimestamp"].is_null()
            && containers.any(|container| self.is_container_awaited(container, restarts))
    }

    fn is_container_awaited(&self, container: &Value, restarts: bool) -> bool {
        let is_before_boot = |time: &Value| {
            let time = time.as_str().and_then(|text| text.parse::<Timestamp>().ok());
            time.is_some_and(|time| time.as_second() < self.unix_seconds)
        };
        let state = &container["state"];
        if state["running"].is_object() {
            return is_before_boot(&state["running"]["startedAt"]);
        }
        if state["terminated"].is_object() {
            return restarts && is_before_boot(&state["terminated"]["startedAt"]);
        }
        let is_starting = matches!(state["waiting"]["reason"].as_str(), Some("ContainerCreating" | "PodInitializing"));
        is_starting && container["lastState"]["terminated"].is_object()
    }
}

pub(super) fn wait_for_leader(api: &Api, limit: Duration) -> Result<StatusReply> {
    wait::until("a leader of the control plane", stretched(limit), || match api.status() {
        Ok(status) if status.leader_id != 0 => Ok(status),
        Ok(status) => Err(status.note),
        Err(error) => Err(error.to_string()),
    })
}

/// Returns false at once if network faults may keep the cluster from forming.
pub(super) fn wait_for_cluster(lab: &dyn Lifecycle, boot: &Boot, progress: &Progress) -> Result<bool> {
    let layout = lab.lab_layout();
    if Wires::load(&layout.root.join("wires.json"))?.is_faulty() {
        let heal = format!("{} heal", lab.command());
        progress
            .done(&format!("not waiting for the cluster, because network faults are in effect; `{heal}` ends them"));
        return Ok(false);
    }
    let api = Api::open(&layout.contexts())?;
    progress.now("waiting for the control plane");
    wait_for_leader(&api, ELECTION_TIMEOUT * 2)?;
    progress.done("the control plane has a leader");
    up::wait_for_agents(&api, lab.topology())?;
    up::wait_ready(&api, lab.topology(), &Progress::quiet())?;
    progress.done("all nodes are Ready");
    progress.now("waiting for the Pods to restart");
    match wait::until("the Pods to restart", stretched(POD_TIMEOUT), || awaited_pod(&api, boot)) {
        Err(Error::Deadline { last, .. }) => progress.done(&format!("Warning: {last}")),
        restarted => restarted?,
    }
    Ok(true)
}

fn awaited_pod(api: &Api, boot: &Boot) -> Result<(), String> {
    let pods = api.wait(api.objects(Resource::Pod, "").list()).map_err(|error| error.to_string())?.items;
    let Some(pod) = pods.iter().find(|pod| boot.is_awaited(pod)) else { return Ok(()) };
    let field = |name: &str| pod["metadata"][name].as_str().unwrap_or_default();
    Err(format!("Pod {}/{} has not restarted yet", field("namespace"), field("name")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_containers_that_the_boot_interrupted_are_awaited() {
        let boot = Boot { nodes: ["n1".to_owned()].into(), unix_seconds: 60 };
        let awaited = |node: &str, container: Value| {
            let status = json!({"phase": "Running", "containerStatuses": [container]});
            boot.is_awaited(&json!({"spec": {"nodeName": node, "restartPolicy": "Always"}, "status": status}))
        };
        let running = |time: &str| json!({"state": {"running": {"startedAt": time}}});
        let waiting = |reason: &str, last: Value| json!({"state": {"waiting": {"reason": reason}}, "lastState": last});
        assert!(awaited("n1", running("1970-01-01T00:00:59Z")));
        assert!(!awaited("n1", running("1970-01-01T00:01:00Z")));
        assert!(!awaited("n2", running("1970-01-01T00:00:59Z")));
        assert!(awaited("n1", waiting("ContainerCreating", json!({"terminated": {}}))));
        assert!(!awaited("n1", waiting("ContainerCreating", json!({}))));
        assert!(!awaited("n1", waiting("CrashLoopBackOff", json!({"terminated": {}}))));
    }
}
