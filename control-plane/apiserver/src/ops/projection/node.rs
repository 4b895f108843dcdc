//! The network projection of Nodes. Most changes of a Node are to fields that netd does not read.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use trellis_model::backup::MISSED_RESTORE;
use trellis_model::evacuation::Evacuation;

#[derive(Serialize, Deserialize)]
struct NodeView<'a> {
    #[serde(rename = "apiVersion")]
    api_version: &'a str,
    kind: &'a str,
    #[serde(borrow)]
    metadata: MetadataView<'a>,
    #[serde(borrow, default)]
    spec: SpecView<'a>,
    #[serde(borrow, default)]
    status: StatusView<'a>,
}

#[derive(Serialize, Deserialize)]
struct MetadataView<'a> {
    #[serde(borrow)]
    name: &'a RawValue,
    #[serde(borrow, default)]
    annotations: AnnotationsView<'a>,
    #[serde(borrow, default, skip_serializing_if = "LabelsView::is_empty")]
    labels: LabelsView<'a>,
}

#[derive(Default, Serialize, Deserialize)]
struct LabelsView<'a> {
    #[serde(rename = "node.kubernetes.io/exclude-from-external-load-balancers", borrow)]
    excluded: Option<&'a RawValue>,
}

impl LabelsView<'_> {
    fn is_empty(&self) -> bool {
        self.excluded.is_none()
    }
}

#[derive(Default, Serialize, Deserialize)]
struct AnnotationsView<'a> {
    #[serde(rename = "trellis.dev/tunnel", borrow, skip_serializing_if = "Option::is_none")]
    tunnel: Option<&'a RawValue>,
    #[serde(rename = "trellis.dev/forwarding", borrow, skip_serializing_if = "Option::is_none")]
    forwarding: Option<&'a RawValue>,
    #[serde(rename = "trellis.dev/node-monitor-grace-period", borrow, skip_serializing_if = "Option::is_none")]
    grace_period: Option<&'a RawValue>,
    #[serde(rename = "node.trellis.dev/lost-pods", borrow, skip_serializing_if = "Option::is_none")]
    lost_pods: Option<&'a RawValue>,
}

#[derive(Default, Serialize, Deserialize)]
struct SpecView<'a> {
    #[serde(rename = "podCIDR", borrow, skip_serializing_if = "Option::is_none")]
    pod_cidr: Option<&'a RawValue>,
    #[serde(rename = "podCIDRs", borrow, skip_serializing_if = "Option::is_none")]
    pod_cidrs: Option<&'a RawValue>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    taints: Vec<TaintView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unschedulable: Option<bool>,
}

#[derive(Serialize, Deserialize)]
struct TaintView {
    key: String,
    effect: String,
}

#[derive(Default, Serialize, Deserialize)]
struct StatusView<'a> {
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    addresses: Option<&'a RawValue>,
    #[serde(default)]
    conditions: Vec<ConditionView>,
}

#[derive(Serialize, Deserialize)]
struct ConditionView {
    #[serde(rename = "type")]
    type_: String,
    status: String,
    /// Only that of a shutdown, so that other reasons wake no netd.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

pub(super) fn project(json: &[u8]) -> serde_json::Result<Vec<u8>> {
    let mut view: NodeView<'_> = serde_json::from_slice(json)?;
    view.status.conditions.retain(|condition| condition.type_ == "Ready");
    let shutdown = [Evacuation::ShutdownPending, Evacuation::ShuttingDown].map(Evacuation::reason);
    for ready in &mut view.status.conditions {
        ready.reason.take_if(|reason| !shutdown.contains(&reason.as_str()));
    }
    view.spec.taints.retain(|taint| taint.key == MISSED_RESTORE);
    serde_json::to_vec(&view)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn netd_sees_the_annotations_that_it_acts_on() -> serde_json::Result<()> {
        use trellis_model::{lost_pods::ANNOTATION, node_loss::MONITOR_GRACE_PERIOD};
        let metadata =
            json!({"name": "n1", "annotations": {ANNOTATION: "{}", MONITOR_GRACE_PERIOD: "9s", "other": ""}});
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata});
        let seen: Value = serde_json::from_slice(&project(node.to_string().as_bytes())?)?;
        assert_eq!(seen["metadata"]["annotations"], json!({ANNOTATION: "{}", MONITOR_GRACE_PERIOD: "9s"}));
        Ok(())
    }

    #[test]
    fn netd_sees_only_the_taint_of_a_missed_restore() -> serde_json::Result<()> {
        let taints = ["other", MISSED_RESTORE].map(|key| json!({"key": key, "effect": "NoSchedule"}));
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"}, "spec": {"taints": taints}});
        let seen: Value = serde_json::from_slice(&project(node.to_string().as_bytes())?)?;
        assert_eq!(seen["spec"]["taints"], json!([taints[1]]));
        Ok(())
    }
}
