//! kubectl's status line of a rollout, and whether the rollout is complete.

use serde_json::Value;
use trellis_client::k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use trellis_client::object::{Named, Parts, text};
use trellis_model::conditions;

use crate::error::CliError;
use crate::kinds::Kind;
use crate::object::typed;

const ON_DELETE: &str = "rollout status is only available for RollingUpdate strategy type";

/// An error means that the rollout has failed, or cannot be followed.
pub(crate) fn of(kind: Kind, object: &Value) -> Result<(String, bool), CliError> {
    match kind.name() {
        "Deployment" => deployment(&typed(object)?),
        "StatefulSet" => stateful_set(&typed(object)?),
        _ => daemon_set(&typed(object)?),
    }
}

fn deployment(deployment: &Deployment) -> Result<(String, bool), CliError> {
    let (name, status, wanted) = (deployment.name(), deployment.status(), deployment.spec().replicas.unwrap_or(1));
    let [updated, total, available] =
        [status.updated_replicas, status.replicas, status.available_replicas].map(Option::unwrap_or_default);
    let progressing = conditions::find(status.conditions.as_ref(), "Progressing");
    let waiting = format!("Waiting for deployment {name:?} rollout to finish:");
    Ok(if status.observed_generation < deployment.metadata.generation {
        ("Waiting for deployment spec update to be observed...".to_owned(), false)
    } else if progressing.is_some_and(|condition| text(&condition.reason) == "ProgressDeadlineExceeded") {
        return Err(CliError::Local(format!("deployment {name:?} exceeded its progress deadline")));
    } else if updated < wanted {
        (format!("{waiting} {updated} out of {wanted} new replicas have been updated..."), false)
    } else if total > updated {
        (format!("{waiting} {} old replicas are pending termination...", total - updated), false)
    } else if available < updated {
        (format!("{waiting} {available} of {updated} updated replicas are available..."), false)
    } else {
        (format!("deployment {name:?} successfully rolled out"), true)
    })
}

fn stateful_set(set: &StatefulSet) -> Result<(String, bool), CliError> {
    let (status, strategy) = (set.status(), set.spec().update_strategy.clone().unwrap_or_default());
    let (wanted, revision) = (set.spec().replicas.unwrap_or(1), text(&status.update_revision));
    let [ready, updated] = [status.ready_replicas, status.updated_replicas].map(Option::unwrap_or_default);
    Ok(if text(&strategy.type_) == "OnDelete" {
        return Err(CliError::local(ON_DELETE));
    } else if status.observed_generation < set.metadata.generation {
        ("Waiting for statefulset spec update to be observed...".to_owned(), false)
    } else if ready < wanted {
        (format!("Waiting for {} pods to be ready...", wanted - ready), false)
    } else if let Some(partition) = strategy.rolling_update.and_then(|update| update.partition) {
        let target = wanted - partition;
        let waiting = "Waiting for partitioned roll out to finish";
        match updated < target {
            true => (format!("{waiting}: {updated} out of {target} new pods have been updated..."), false),
            false => (format!("partitioned roll out complete: {updated} new pods have been updated..."), true),
        }
    } else if status.current_revision.as_deref() != Some(revision) {
        (format!("waiting for statefulset rolling update to complete {updated} pods at revision {revision}..."), false)
    } else {
        (format!("statefulset rolling update complete {updated} pods at revision {revision}..."), true)
    })
}

fn daemon_set(set: &DaemonSet) -> Result<(String, bool), CliError> {
    let (name, status, wanted) = (set.name(), set.status(), set.status().desired_number_scheduled);
    let [updated, available] =
        [status.updated_number_scheduled, status.number_available].map(Option::unwrap_or_default);
    let waiting = format!("Waiting for daemon set {name:?} rollout to finish:");
    Ok(if set.spec().update_strategy.as_ref().is_some_and(|strategy| text(&strategy.type_) == "OnDelete") {
        return Err(CliError::local(ON_DELETE));
    } else if status.observed_generation < set.metadata.generation {
        ("Waiting for daemon set spec update to be observed...".to_owned(), false)
    } else if updated < wanted {
        (format!("{waiting} {updated} out of {wanted} new pods have been updated..."), false)
    } else if available < wanted {
        (format!("{waiting} {available} of {wanted} updated pods are available..."), false)
    } else {
        (format!("daemon set {name:?} successfully rolled out"), true)
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn words() {
        let d = |status: Value| json!({"metadata":{"name":"web","generation":2},"spec":{"replicas":3},"status":status});
        let say = |s: Value| of(Kind::DEPLOYMENT, &d(s)).unwrap();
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
        assert!(of(Kind::DEPLOYMENT, &d(late)).is_err());
    }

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
            assert_eq!(of(Kind::STATEFUL_SET, &set).unwrap().1, done, "{set}");
            set["metadata"]["generation"] = json!(3);
            assert!(!of(Kind::STATEFUL_SET, &set).unwrap().1);
        }
        assert!(of(Kind::STATEFUL_SET, &object(json!({"type": "OnDelete"}), json!({}))).is_err());
    }

    #[test]
    fn a_daemon_set_is_done_when_updated_and_available_everywhere() {
        for (updated, available, done) in [(1, 2, false), (2, 1, false), (2, 2, true)] {
            let status =
                json!({"desiredNumberScheduled": 2, "updatedNumberScheduled": updated, "numberAvailable": available});
            assert_eq!(of(Kind::DAEMON_SET, &object(json!({}), status)).unwrap().1, done);
        }
    }
}
