//! ReplicaSet status.

use std::time::Duration;

use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus};
use trellis_model::selector::Labels as _;

use super::Input;
use crate::controllers::workload::nonzero;
use crate::reconcile::{Item, Now, Write};

/// Kubernetes' condition of a ReplicaSet that cannot make its Pods.
pub(crate) const FAILURE: &str = "ReplicaFailure";

/// The status of this moment, and when a ready Pod will become available by time alone.
pub(crate) fn compute(input: &Input<'_>, now: &Now) -> (ReplicaSetStatus, Option<Duration>) {
    let (set, counts) = (&input.set.object, input.counts);
    let spec = &set.spec;
    let template_labels = spec.template.as_ref().and_then(|template| template.metadata.as_ref()?.labels.as_ref());
    let labelled = counts.active_with(|labels| {
        template_labels.into_iter().flatten().all(|(key, value)| labels.label(key) == Some(value.as_str()))
    });
    let (available, again) = counts.available(spec.min_ready_seconds, now);
    let status = ReplicaSetStatus {
        conditions: set.status.as_ref().and_then(|s| s.conditions.clone()),
        observed_generation: set.metadata.generation,
        replicas: counts.active,
        fully_labeled_replicas: nonzero(labelled),
        ready_replicas: nonzero(counts.ready),
        available_replicas: nonzero(available),
        terminating_replicas: nonzero(counts.terminating),
    };
    (status, again)
}

/// The condition of a ReplicaSet whose Pods cannot be made.
pub fn failure(set: &Item<ReplicaSet>) -> Option<&ReplicaSetCondition> {
    let conditions = set.object.status.as_ref().and_then(|s| s.conditions.as_ref());
    conditions.into_iter().flatten().find(|c| c.type_.as_deref() == Some(FAILURE))
}

/// Whether the status says already that Pods cannot be made for this reason.
pub(crate) fn tells_failure(set: &Item<ReplicaSet>, message: &str) -> bool {
    failure(set).is_some_and(|c| c.message.as_deref() == Some(message))
}

/// Says why Pods cannot be made, or no longer that they cannot.
pub(crate) fn set_failure(status: &mut ReplicaSetStatus, message: Option<String>, now: &Now) {
    let mut list = status.conditions.take().unwrap_or_default();
    let told = |c: &ReplicaSetCondition| c.type_.as_deref() == Some(FAILURE) && c.message == message;
    if message.is_none() || !list.iter().any(told) {
        list.retain(|c| c.type_.as_deref() != Some(FAILURE));
        list.extend(message.map(|message| ReplicaSetCondition {
            type_: Some(FAILURE.to_owned()),
            status: Some("True".to_owned()),
            reason: Some("FailedCreate".to_owned()),
            message: Some(message),
            last_transition_time: Some(now.time()),
        }));
    }
    status.conditions = (!list.is_empty()).then_some(list);
}

/// The update that brings the new status, if it differs.
pub fn write(set: &Item<ReplicaSet>, status: ReplicaSetStatus) -> Option<Write> {
    if set.object.status.as_ref() == Some(&status) {
        return None;
    }
    Some(set.update(ReplicaSet { status: Some(status), ..set.object.clone() }))
}
