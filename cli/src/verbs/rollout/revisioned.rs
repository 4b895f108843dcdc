//! Rollouts of StatefulSets and DaemonSets. Each revision is a ControllerRevision.

use serde_json::{Value, json};
use trellis_model::workload::revision_template;

use super::Workload;
use crate::kinds::Kind;
use crate::session::identity;
use crate::verbs::{count, edit::difference};

/// The kinds differ only in how they report progress.
pub struct Revisioned(fn(&Value) -> (String, bool));

pub static STATEFUL_SET: Revisioned = Revisioned(stateful_set_progress);
pub static DAEMON_SET: Revisioned = Revisioned(daemon_set_progress);

impl Workload for Revisioned {
    fn progress(&self, object: &Value) -> Result<(String, bool), String> {
        match object["spec"]["updateStrategy"]["type"] == "OnDelete" {
            true => Err("rollout status is only available for RollingUpdate strategy type".to_owned()),
            false => Ok((self.0)(object)),
        }
    }

    fn can_pause(&self) -> bool {
        false
    }

    fn revision_kind(&self) -> Kind {
        Kind::CONTROLLER_REVISION
    }

    fn revision_number(&self, revision: &Value) -> Option<u64> {
        // A revision without a template could not be shown or restored.
        revision["revision"].as_u64().filter(|_| revision_template(&revision["data"]).is_some())
    }

    fn template(&self, revision: &Value) -> Value {
        revision_template(&revision["data"]).unwrap_or_default()
    }

    fn rollback(&self, object: &Value, revision: &Value) -> Option<Value> {
        Some(json!({
            "metadata": {"resourceVersion": object["metadata"]["resourceVersion"]},
            "spec": {"template": difference(&object["spec"]["template"], &self.template(revision))?},
        }))
    }
}

fn is_observed(object: &Value) -> bool {
    count(&object["status"]["observedGeneration"]) >= count(&object["metadata"]["generation"])
}

fn stateful_set_progress(set: &Value) -> (String, bool) {
    let (spec, status) = (&set["spec"], &set["status"]);
    let (wanted, ready, updated) =
        (spec["replicas"].as_i64().unwrap_or(1), count(&status["readyReplicas"]), count(&status["updatedReplicas"]));
    let revision = status["updateRevision"].as_str().unwrap_or_default();
    if !is_observed(set) {
        ("Waiting for statefulset spec update to be observed...".to_owned(), false)
    } else if ready < wanted {
        (format!("Waiting for {} pods to be ready...", wanted - ready), false)
    } else if let Some(partition) = spec["updateStrategy"]["rollingUpdate"]["partition"].as_i64() {
        let target = wanted - partition;
        let waiting = "Waiting for partitioned roll out to finish";
        match updated < target {
            true => (format!("{waiting}: {updated} out of {target} new pods have been updated..."), false),
            false => (format!("partitioned roll out complete: {updated} new pods have been updated..."), true),
        }
    } else if status["currentRevision"] != revision {
        (format!("waiting for statefulset rolling update to complete {updated} pods at revision {revision}..."), false)
    } else {
        (format!("statefulset rolling update complete {updated} pods at revision {revision}..."), true)
    }
}

fn daemon_set_progress(set: &Value) -> (String, bool) {
    let name = identity(set).1;
    let [wanted, updated, available] =
        ["desiredNumberScheduled", "updatedNumberScheduled", "numberAvailable"].map(|f| count(&set["status"][f]));
    let waiting = format!("Waiting for daemon set {name:?} rollout to finish:");
    if !is_observed(set) {
        ("Waiting for daemon set spec update to be observed...".to_owned(), false)
    } else if updated < wanted {
        (format!("{waiting} {updated} out of {wanted} new pods have been updated..."), false)
    } else if available < wanted {
        (format!("{waiting} {available} of {wanted} updated pods are available..."), false)
    } else {
        (format!("daemon set {name:?} successfully rolled out"), true)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    fn object(strategy: Value, mut status: Value) -> Value {
        status["observedGeneration"] = json!(2);
        json!({"metadata": {"name": "x", "generation": 2}, "spec": {"replicas": 3, "updateStrategy": strategy}, "status": status})
    }

    #[test]
    fn a_stateful_set_is_done_when_ready_and_updated_down_to_its_partition() {
        let partition = |n: i64| json!({"rollingUpdate": {"partition": n}});
        for (strategy, ready, updated, current, done) in [
            (partition(0), 2, 3, "a", false),
            (partition(0), 3, 2, "a", false),
            (partition(1), 3, 2, "a", true),
            (json!({}), 3, 2, "a", false),
            (json!({}), 3, 3, "b", true),
        ] {
            let status = json!({"readyReplicas": ready, "updatedReplicas": updated, "currentRevision": current, "updateRevision": "b"});
            let mut set = object(strategy, status);
            assert_eq!(STATEFUL_SET.progress(&set).unwrap().1, done, "{set}");
            set["metadata"]["generation"] = json!(3);
            assert!(!STATEFUL_SET.progress(&set).unwrap().1);
        }
        assert!(STATEFUL_SET.progress(&object(json!({"type": "OnDelete"}), json!({}))).is_err());
    }

    #[test]
    fn a_daemon_set_is_done_when_updated_and_available_everywhere() {
        for (updated, available, done) in [(1, 2, false), (2, 1, false), (2, 2, true)] {
            let status =
                json!({"desiredNumberScheduled": 2, "updatedNumberScheduled": updated, "numberAvailable": available});
            assert_eq!(DAEMON_SET.progress(&object(json!({}), status)).unwrap().1, done);
        }
    }

    #[test]
    fn a_rollback_replaces_the_whole_template() {
        let mut set =
            json!({"spec": {"template": {"metadata": {"annotations": {"a": "b"}}, "spec": {"hostname": "new"}}}});
        let revision = json!({"data": {"spec": {"template": {"$patch": "replace", "spec": {"hostname": "old"}}}}});
        let patch = STATEFUL_SET.rollback(&set, &revision).unwrap();
        trellis_model::merge::rfc7386(&mut set, &patch);
        assert_eq!(set["spec"]["template"], json!({"spec": {"hostname": "old"}}));
        assert_eq!(STATEFUL_SET.rollback(&set, &revision), None);
    }
}
