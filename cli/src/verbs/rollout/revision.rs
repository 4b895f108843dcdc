//! A Deployment's revisions are ReplicaSets, and those of other workloads ControllerRevisions.
//!
//! Templates stay JSON, because they are written back and may have fields of a newer release.

use serde_json::{Value, json};
use trellis_model::{apply::LAST_APPLIED, workload::revision_template};

use crate::kinds::Kind;
use crate::object::difference;

/// The annotation with a Deployment's or ReplicaSet's revision.
const REVISION: &str = "deployment.kubernetes.io/revision";
/// Annotations that the controller does not copy between a Deployment and its ReplicaSets.
const NOT_COPIED: [&str; 7] = [
    LAST_APPLIED,
    REVISION,
    "deployment.kubernetes.io/revision-history",
    "deployment.kubernetes.io/desired-replicas",
    "deployment.kubernetes.io/max-replicas",
    "deprecated.deployment.rollback.to",
    "trellis.dev/admitted-template-hash",
];

/// The kind of the owned objects that record a workload's revisions. They match its selector.
pub(crate) fn kind(workload: Kind) -> Kind {
    if workload == Kind::DEPLOYMENT { Kind::REPLICA_SET } else { Kind::CONTROLLER_REVISION }
}

/// A revision's number and Pod template. One that lacks either could not be shown or restored.
pub(crate) fn read(workload: Kind, revision: &Value) -> Option<(u64, Value)> {
    if workload != Kind::DEPLOYMENT {
        return Some((revision["revision"].as_u64()?, revision_template(&revision["data"])?));
    }
    Some((revision["metadata"]["annotations"][REVISION].as_str()?.parse().ok()?, revision["spec"]["template"].clone()))
}

/// The merge patch that restores a revision; `None` if the object already matches it. A Deployment also gets the
/// annotations of that time, which include the change cause.
pub(crate) fn rollback(workload: Kind, object: &Value, revision: &Value) -> Option<Value> {
    let (_, mut template) = read(workload, revision)?;
    let mut metadata = json!({"resourceVersion": object["metadata"]["resourceVersion"]});
    if workload == Kind::DEPLOYMENT {
        if let Some(labels) = template["metadata"]["labels"].as_object_mut() {
            labels.shift_remove("pod-template-hash");
        }
        let [now, then] = [object, revision].map(|one| {
            let mut all = one["metadata"]["annotations"].as_object().cloned().unwrap_or_default();
            all.retain(|key, _| !NOT_COPIED.contains(&key.as_str()));
            Value::Object(all)
        });
        metadata["annotations"] = difference(&now, &then).unwrap_or_else(|| json!({}));
    }
    Some(json!({"metadata": metadata, "spec": {"template": difference(&object["spec"]["template"], &template)?}}))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_annotations_go_back_with_the_template() {
        let cause = "kubernetes.io/change-cause";
        let template = |image: &str| json!({"metadata": {"labels": {"app": "web"}}, "spec": {"image": image}});
        let mut now = json!({
            "metadata": {"annotations": {cause: "v2", "new": "x", REVISION: "2", LAST_APPLIED: "{}"}},
            "spec": {"template": template("v2")},
        });
        let mut set = json!({
            "metadata": {"annotations": {cause: "v1", "old": "y", REVISION: "1", NOT_COPIED[3]: "3"}},
            "spec": {"template": template("v1")},
        });
        set["spec"]["template"]["metadata"]["labels"]["pod-template-hash"] = json!("abc");
        let patch = rollback(Kind::DEPLOYMENT, &now, &set).unwrap();
        trellis_model::merge::rfc7386(&mut now, &patch);
        let annotations = json!({cause: "v1", "old": "y", REVISION: "2", LAST_APPLIED: "{}"});
        assert_eq!(now["metadata"]["annotations"], annotations);
        assert_eq!(now["spec"]["template"], template("v1"));
        assert_eq!(rollback(Kind::DEPLOYMENT, &now, &set), None, "it is there");
    }

    #[test]
    fn a_rollback_replaces_the_whole_template() {
        let mut set =
            json!({"spec": {"template": {"metadata": {"annotations": {"a": "b"}}, "spec": {"hostname": "new"}}}});
        let revision =
            json!({"revision": 1, "data": {"spec": {"template": {"$patch": "replace", "spec": {"hostname": "old"}}}}});
        let patch = rollback(Kind::STATEFUL_SET, &set, &revision).unwrap();
        trellis_model::merge::rfc7386(&mut set, &patch);
        assert_eq!(set["spec"]["template"], json!({"spec": {"hostname": "old"}}));
        assert_eq!(rollback(Kind::STATEFUL_SET, &set, &revision), None);
    }
}
