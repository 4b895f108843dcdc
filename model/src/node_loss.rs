//! How a Pod on a lost node is marked, replaced and fenced. The control plane, the node agent and clients share it.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::field::{FieldError, Path};
use crate::{conditions, settings};

/// The condition of a Pod on a lost node. Only the node controller adds and removes it.
pub const CONDITION: &str = "trellis.dev/NodeLost";
/// The condition's reason once the Pod's ReplicaSet no longer counts it.
pub const REPLACED: &str = "Replaced";
/// The condition's reason while the Pod's controller waits for it.
pub const WAITING: &str = "WaitingForNode";
/// The condition's reason, with the status `Unknown`, on a dead node while failover is paused.
pub const PAUSED: &str = "FailoverPaused";
/// The condition with which the node controller tells an agent whether to start a Pod that has, or is about to get, a
/// replacement. It is written from feature level 8.
pub const START_ALLOWED: &str = "trellis.dev/StartAllowed";
/// The reason of [`START_ALLOWED`] while the Pod starts beside its replacement, and its status in `trellis get pods`.
pub const RETURNING: &str = "Returning";
/// The annotation of a Node whose Pods stay because failover is paused. Its value explains why.
pub const FAILOVER_PAUSED: &str = "node.trellis.dev/failover-paused";
/// The reason of `Ready=False` for a Pod that was ready when its agent fell silent on a live machine.
pub const AGENT_SILENT: &str = "NodeAgentSilent";
/// The Pod's `status.reason`, until its node agent reports again.
pub const NODE_LOST: &str = "NodeLost";
/// The annotation of a replacement Pod, with the name of the original.
pub const REPLACES: &str = "trellis.dev/replaces";
/// The annotation that makes a node kill a Pod after this long without the control plane.
pub const FENCE_AFTER: &str = "trellis.dev/fence-after";
/// The annotation of the Namespace `kube-system` that holds [`settings::NODE_MONITOR_GRACE_PERIOD`] while it is not zero.
/// netd then keeps a node's routes and endpoints although gossip reports it dead.
///
/// On a Node, it replaces the setting for that node.
pub const MONITOR_GRACE_PERIOD: &str = "trellis.dev/node-monitor-grace-period";

/// The Pod's [`CONDITION`].
pub fn condition(pod: &Pod) -> Option<&PodCondition> {
    conditions::find(pod.status.as_ref()?.conditions.as_ref(), CONDITION).filter(|c| c.status == "True")
}

/// Whether the Pod is marked as lost. It then counts as unready, whatever its Ready condition says.
pub fn is_lost(pod: &Pod) -> bool {
    condition(pod).is_some()
}

/// Whether the Pod is lost and counts neither as a replica nor against a quota.
pub fn is_replaced(pod: &Pod) -> bool {
    condition(pod).is_some_and(|c| c.reason.as_deref() == Some(REPLACED))
}

/// The status of the Pod's [`START_ALLOWED`]; `None` if it has no such condition.
pub fn start_allowed(pod: &Pod) -> Option<bool> {
    let condition = conditions::find(pod.status.as_ref()?.conditions.as_ref(), START_ALLOWED)?;
    Some(condition.status == "True")
}

/// The Node's [`FAILOVER_PAUSED`].
pub fn failover_pause(node: &ObjectMeta) -> Option<&str> {
    node.annotations.as_ref()?.get(FAILOVER_PAUSED).map(String::as_str)
}

/// The name of the lost Pod that this one was created for.
pub fn replaces(pod: &ObjectMeta) -> Option<&str> {
    pod.annotations.as_ref()?.get(REPLACES).map(String::as_str)
}

/// The Pod's [`FENCE_AFTER`].
pub fn fence_after(pod: &ObjectMeta) -> Option<Duration> {
    parse(pod.annotations.as_ref()?.get(FENCE_AFTER)?).ok()
}

/// The Node's own [`MONITOR_GRACE_PERIOD`].
pub fn monitor_grace_period(node: &ObjectMeta) -> Option<Duration> {
    (settings::NODE_MONITOR_GRACE_PERIOD.parse)(node.annotations.as_ref()?.get(MONITOR_GRACE_PERIOD)?).ok()
}

pub(crate) fn validate_node(node: &ObjectMeta, out: &mut Vec<FieldError>) {
    if let Some(text) = node.annotations.as_ref().and_then(|all| all.get(MONITOR_GRACE_PERIOD))
        && let Err(why) = (settings::NODE_MONITOR_GRACE_PERIOD.parse)(text)
    {
        out.push(FieldError::invalid(
            &Path::new("metadata.annotations").key(MONITOR_GRACE_PERIOD),
            text.as_str(),
            &why,
        ));
    }
}

/// The minimum outlasts a leader election, which would otherwise kill the Pod.
fn parse(text: &str) -> Result<Duration, String> {
    settings::duration(text, 3..=3600)
}

pub(crate) fn validate(annotations: Option<&BTreeMap<String, String>>, path: &Path, out: &mut Vec<FieldError>) {
    if let Some(text) = annotations.and_then(|all| all.get(FENCE_AFTER))
        && let Err(why) = parse(text)
    {
        out.push(FieldError::invalid(&path.key(FENCE_AFTER), text.as_str(), &why));
    }
}

/// A node that is cut off would not see a change, so the control plane would rely on a deadline that the node lacks.
pub(crate) fn validate_update(old: &Pod, new: &Pod, out: &mut Vec<FieldError>) {
    if fence_after(&old.metadata) != fence_after(&new.metadata) {
        let path = Path::new("metadata.annotations").key(FENCE_AFTER);
        out.push(FieldError::forbidden(&path, "cannot be added, changed or removed; change the Pod template instead"));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn pod(fence: Option<&str>) -> Pod {
        let annotations = fence.map(|text| json!({FENCE_AFTER: text}));
        serde_json::from_value(json!({"metadata": {"annotations": annotations}, "spec": {"containers": []}})).unwrap()
    }

    #[test]
    fn fence_after_is_a_duration_from_three_seconds_to_an_hour() {
        for (text, seconds) in [("15s", Some(15)), ("1h", Some(3600)), ("2s", None), ("15", None), ("", None)] {
            let (pod, mut errors) = (pod(Some(text)), Vec::new());
            validate(pod.metadata.annotations.as_ref(), &Path::new("metadata.annotations"), &mut errors);
            assert_eq!(fence_after(&pod.metadata), seconds.map(Duration::from_secs), "{text}");
            assert_eq!(errors.is_empty(), seconds.is_some(), "{text}");
        }
    }

    #[test]
    fn fence_after_is_immutable_and_needs_a_capability() {
        let refused = |old, new| {
            let mut errors = Vec::new();
            validate_update(&pod(old), &pod(new), &mut errors);
            !errors.is_empty()
        };
        assert!(refused(None, Some("9s")) && refused(Some("9s"), None) && refused(Some("9s"), Some("8s")));
        assert!(!refused(Some("60s"), Some("1m")) && !refused(None, None));
    }
}
