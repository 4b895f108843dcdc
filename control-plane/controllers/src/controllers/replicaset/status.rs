//! ReplicaSet status.

use std::time::Duration;

use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus};
use trellis_model::AnyObject;
use trellis_model::node_loss::is_replaced;
use trellis_model::resources::is_finished;

use super::Input;
use crate::controllers::pods;
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Item, Now, Write};

/// Kubernetes' condition of a ReplicaSet that cannot make its Pods.
pub const FAILURE: &str = "ReplicaFailure";

/// The status of this moment, and when a ready Pod will become available by time alone.
pub fn compute(input: &Input<'_>, now: &Now) -> (ReplicaSetStatus, Option<Duration>) {
    let set = &input.set.object;
    let spec = set.spec.clone().unwrap_or_default();
    let template_labels = spec.template.and_then(|t| t.metadata).and_then(|m| m.labels).unwrap_or_default();
    let mut status = ReplicaSetStatus {
        conditions: set.status.as_ref().and_then(|s| s.conditions.clone()),
        observed_generation: set.metadata.generation,
        ..ReplicaSetStatus::default()
    };
    let (mut labelled, mut ready, mut available, mut terminating) = (0, 0, 0, 0);
    let mut again: Option<Duration> = None;
    for pod in input.owned.iter() {
        if pod.deleting() && !is_finished(&pod.object) && !is_replaced(&pod.object) {
            terminating += 1;
        }
        if !pods::active(pod) {
            continue;
        }
        status.replicas += 1;
        let labels = pod.object.metadata.labels.as_ref();
        labelled += i32::from(template_labels.iter().all(|(k, v)| labels.is_some_and(|l| l.get(k) == Some(v))));
        // What its agent said last is not true any more.
        if node_of(pod).is_some_and(|node| input.related.is_dead(node)) {
            continue;
        }
        ready += i32::from(pods::ready(&pod.object));
        match pods::availability(&pod.object, spec.min_ready_seconds.unwrap_or(0), now) {
            Ok(()) => available += 1,
            Err(Some(wait)) => again = Some(again.map_or(wait, |a| a.min(wait))),
            Err(None) => {}
        }
    }
    status.fully_labeled_replicas = some_unless_zero(labelled);
    status.ready_replicas = some_unless_zero(ready);
    status.available_replicas = some_unless_zero(available);
    status.terminating_replicas = some_unless_zero(terminating);
    (status, again)
}

/// The condition of a ReplicaSet whose Pods cannot be made.
pub fn failure(set: &Item<ReplicaSet>) -> Option<&ReplicaSetCondition> {
    let conditions = set.object.status.as_ref().and_then(|s| s.conditions.as_ref());
    conditions.into_iter().flatten().find(|c| c.type_ == FAILURE)
}

/// Whether the status says already that Pods cannot be made for this reason.
pub fn tells_failure(set: &Item<ReplicaSet>, message: &str) -> bool {
    failure(set).is_some_and(|c| c.message.as_deref() == Some(message))
}

/// Says why Pods cannot be made, or no longer that they cannot.
pub fn set_failure(status: &mut ReplicaSetStatus, message: Option<String>, now: &Now) {
    let mut list = status.conditions.take().unwrap_or_default();
    let told = |c: &ReplicaSetCondition| c.type_ == FAILURE && c.message == message;
    if message.is_none() || !list.iter().any(told) {
        list.retain(|c| c.type_ != FAILURE);
        list.extend(message.map(|message| ReplicaSetCondition {
            type_: FAILURE.to_owned(),
            status: "True".to_owned(),
            reason: Some("FailedCreate".to_owned()),
            message: Some(message),
            last_transition_time: Some(now.time()),
        }));
    }
    status.conditions = (!list.is_empty()).then_some(list);
}

fn some_unless_zero(n: i32) -> Option<i32> {
    (n != 0).then_some(n)
}

/// The update that brings the new status, if it differs.
pub fn write(set: &Item<ReplicaSet>, status: ReplicaSetStatus) -> Option<Write> {
    if set.object.status.as_ref() == Some(&status) {
        return None;
    }
    let mut object = set.object.clone();
    object.status = Some(status);
    Some(Write::Update { object: AnyObject::ReplicaSet(Box::new(object)), revision: set.revision })
}
