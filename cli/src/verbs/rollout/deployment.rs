//! Rollouts of Deployments. Each revision is a ReplicaSet.

use serde_json::{Value, json};
use trellis_model::apply::LAST_APPLIED;

use super::Workload;
use crate::kinds::Kind;
use crate::session::identity;
use crate::verbs::edit::difference;
use crate::verbs::{condition, count};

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

pub struct Deployment;

impl Workload for Deployment {
    fn progress(&self, object: &Value) -> Result<(String, bool), String> {
        progress(object)
    }

    fn can_pause(&self) -> bool {
        true
    }

    fn revision_kind(&self) -> Kind {
        Kind::REPLICA_SET
    }

    fn revision_number(&self, revision: &Value) -> Option<u64> {
        revision["metadata"]["annotations"][REVISION].as_str()?.parse().ok()
    }

    fn template(&self, revision: &Value) -> Value {
        revision["spec"]["template"].clone()
    }

    fn rollback(&self, object: &Value, revision: &Value) -> Option<Value> {
        back_to(object, revision)
    }
}

fn progress(d: &Value) -> Result<(String, bool), String> {
    let name = identity(d).1;
    let status = &d["status"];
    if count(&d["metadata"]["generation"]) > count(&status["observedGeneration"]) {
        return Ok(("Waiting for deployment spec update to be observed...".to_owned(), false));
    }
    if condition(d, "Progressing").is_some_and(|c| c["reason"] == "ProgressDeadlineExceeded") {
        return Err(format!("deployment {name:?} exceeded its progress deadline"));
    }
    let wanted = d["spec"]["replicas"].as_i64().unwrap_or(1);
    let (updated, total, available) =
        (count(&status["updatedReplicas"]), count(&status["replicas"]), count(&status["availableReplicas"]));
    let waiting = format!("Waiting for deployment {name:?} rollout to finish:");
    Ok(if updated < wanted {
        (format!("{waiting} {updated} out of {wanted} new replicas have been updated..."), false)
    } else if total > updated {
        (format!("{waiting} {} old replicas are pending termination...", total - updated), false)
    } else if available < updated {
        (format!("{waiting} {available} of {updated} updated replicas are available..."), false)
    } else {
        (format!("deployment {name:?} successfully rolled out"), true)
    })
}

/// Restores a ReplicaSet's template, and the annotations of that time, which include the change cause.
fn back_to(deployment: &Value, set: &Value) -> Option<Value> {
    let mut template = set["spec"]["template"].clone();
    if let Some(l) = template["metadata"]["labels"].as_object_mut() {
        l.shift_remove("pod-template-hash");
    }
    if template == deployment["spec"]["template"] {
        return None;
    }
    let annotations = |o: &Value| {
        let mut all = o["metadata"]["annotations"].as_object().cloned().unwrap_or_default();
        all.retain(|k, _| !NOT_COPIED.contains(&k.as_str()));
        Value::Object(all)
    };
    let restored = difference(&annotations(deployment), &annotations(set)).unwrap_or_else(|| json!({}));
    Some(json!({
        "metadata": {"resourceVersion": deployment["metadata"]["resourceVersion"], "annotations": restored},
        "spec": {"template": difference(&deployment["spec"]["template"], &template)?},
    }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn words() {
        let d = |status: Value| json!({"metadata":{"name":"web","generation":2},"spec":{"replicas":3},"status":status});
        let say = |s: Value| progress(&d(s)).unwrap();
        assert!(!say(json!({"observedGeneration":1})).1);
        assert_eq!(
            say(json!({"observedGeneration":2,"updatedReplicas":1})).0,
            "Waiting for deployment \"web\" rollout to finish: 1 out of 3 new replicas have been updated..."
        );
        assert_eq!(
            say(json!({"observedGeneration":2,"updatedReplicas":3,"replicas":4})).0,
            "Waiting for deployment \"web\" rollout to finish: 1 old replicas are pending termination..."
        );
        assert_eq!(
            say(json!({"observedGeneration":2,"updatedReplicas":3,"replicas":3,"availableReplicas":2})).0,
            "Waiting for deployment \"web\" rollout to finish: 2 of 3 updated replicas are available..."
        );
        assert_eq!(
            say(json!({"observedGeneration":2,"updatedReplicas":3,"replicas":3,"availableReplicas":3})),
            ("deployment \"web\" successfully rolled out".to_owned(), true)
        );
        let late =
            json!({"observedGeneration":2,"conditions":[{"type":"Progressing","reason":"ProgressDeadlineExceeded"}]});
        assert!(progress(&d(late)).is_err());
    }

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
        let patch = back_to(&now, &set).unwrap();
        trellis_model::merge::rfc7386(&mut now, &patch);
        let annotations = json!({cause: "v1", "old": "y", REVISION: "2", LAST_APPLIED: "{}"});
        assert_eq!(now["metadata"]["annotations"], annotations);
        assert_eq!(now["spec"]["template"], template("v1"));
        assert_eq!(back_to(&now, &set), None, "it is there");
    }
}
