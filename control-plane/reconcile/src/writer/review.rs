//! Which of the controllers' writes go through admission policies and webhooks.
//!
//! These are all creations, and the deletions that follow from deleting an owner or a Namespace. Updates, bindings,
//! evictions and Events never do, so failover and the reasons that it reports do not depend on a webhook.

use futures::{StreamExt as _, stream};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{self as meta, OwnerReference};
use k8s_openapi::jiff::Timestamp;
use serde_json::Value;
use trellis_apiserver::admission::Operation;
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::encode::{decode, key_of};
use trellis_apiserver::ops::{ApiError, Denial, Ops, Prepared};
use trellis_model::selector::LabelSelector;
use trellis_model::{AnyObject, Resource};

use super::WriteError;
use crate::{Write, controller_of};

/// Writes of one transaction that are reviewed at the same time.
const CONCURRENT_REVIEWS: usize = 32;
const CASCADING: [&str; 2] = ["garbage-collector", "namespace-controller"];
/// It creates a local volume only as part of a binding, and all Pods share its few transactions.
const SCHEDULER: &str = "default-scheduler";

fn operation(controller: &str, write: &Write) -> Option<(Operation, Resource)> {
    let deleted = match write {
        Write::Create(object) => return (controller != SCHEDULER).then(|| (Operation::Create, object.kind())),
        Write::Delete { key, .. } | Write::Terminate { key, .. } => key.kind,
        // This is how a Pod gets its grace period.
        Write::Update { object: AnyObject::Pod(pod), .. } if pod.metadata.deletion_timestamp.is_some() => Resource::Pod,
        _ => return None,
    };
    (CASCADING.contains(&controller) && deleted != Resource::Event).then_some((Operation::Delete, deleted))
}

/// The indexes of the writes that a rule of a policy or webhook can match.
pub(super) fn select(ops: &Ops, controller: &'static str, writes: &[Write]) -> Vec<usize> {
    let caller = Caller::System(controller);
    // Writes of one kind follow each other.
    let mut last = None;
    let mut is_reviewed = |request: (Operation, Resource)| match last {
        Some((same, known)) if same == request => known,
        _ => last.insert((request, ops.is_reviewed(&caller, request.0, request.1))).1,
    };
    (0..writes.len()).filter(|index| operation(controller, &writes[*index]).is_some_and(&mut is_reviewed)).collect()
}

/// Reviews the selected writes. Returns the admitted objects of creations by index, or the first refusal.
pub(super) async fn run(
    ops: &Ops,
    controller: &'static str,
    writes: &[Write],
    selected: Vec<usize>,
    now: Timestamp,
) -> Result<Vec<Option<Prepared>>, WriteError> {
    let caller = &Caller::System(controller);
    let mut reviews = stream::iter(selected)
        .map(|index| async move { (index, review(ops, caller, &writes[index], now).await) })
        .buffered(CONCURRENT_REVIEWS);
    let mut admitted: Vec<Option<Prepared>> = writes.iter().map(|_| None).collect();
    while let Some((index, result)) = reviews.next().await {
        admitted[index] = result.map_err(|source| WriteError::Refused { key: writes[index].key(), source })?;
    }
    Ok(admitted)
}

async fn review(ops: &Ops, caller: &Caller, write: &Write, now: Timestamp) -> Result<Option<Prepared>, ApiError> {
    if let Write::Create(object) = write {
        let admitted = ops.review_create(caller, object.clone(), now).await?;
        check_still_selected(ops, object, &admitted.object)?;
        return Ok(Some(admitted));
    }
    let key = write.key();
    ops.review_deletion(caller, &key_of(key.kind, &key.namespace, &key.name)).await.map(|()| None)
}

/// Refuses a Pod that admission has taken out of its controller's selector. The controller would release it and create
/// another, without end.
fn check_still_selected(ops: &Ops, planned: &AnyObject, admitted: &AnyObject) -> Result<(), ApiError> {
    let (before, after) = (&planned.meta().labels, &admitted.meta().labels);
    if planned.kind() != Resource::Pod || before == after {
        return Ok(());
    }
    let Some(owner) = controller_of(planned.meta()) else { return Ok(()) };
    let Some(selector) = pod_selector(ops, planned.namespace(), owner) else { return Ok(()) };
    if selector.matches(after) || !selector.matches(before) {
        return Ok(());
    }
    let message = format!(
        "a mutating webhook or policy changed the Pod's labels so that the selector {selector} of its {} does not match",
        owner.kind
    );
    Err(Denial { code: 403, reason: "Forbidden".to_owned(), message, details: Value::Null }.into())
}

fn pod_selector(ops: &Ops, namespace: &str, owner: &OwnerReference) -> Option<LabelSelector> {
    let kind = Resource::ALL.into_iter().find(|kind| kind.name() == owner.kind)?;
    let stored = ops.store().get(&key_of(kind, namespace, &owner.name))?;
    let selector = match decode(&stored, ops.admission().sealer()).ok()? {
        AnyObject::DaemonSet(set) => set.spec.selector,
        AnyObject::Job(job) => job.spec?.selector?,
        AnyObject::ReplicaSet(set) => set.spec.selector,
        AnyObject::StatefulSet(set) => set.spec.selector,
        AnyObject::ReplicationController(controller) => {
            meta::LabelSelector { match_labels: controller.spec?.selector, match_expressions: None }
        }
        _ => return None,
    };
    LabelSelector::from_k8s(&selector).ok()
}
