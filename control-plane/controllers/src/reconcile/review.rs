//! Which of the controllers' writes go through admission policies and webhooks.
//!
//! These are all creations, and the deletions that follow from deleting an owner or a Namespace. Updates, bindings,
//! evictions and Events never do, so failover and the reasons that it reports do not depend on a webhook.

use futures::{StreamExt as _, stream};
use k8s_openapi::jiff::Timestamp;
use trellis_apiserver::admission::Operation;
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::encode::key_of;
use trellis_apiserver::ops::{ApiError, Ops, Prepared};
use trellis_model::{AnyObject, Resource};

use super::{Write, WriteError};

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
        return ops.review_create(caller, object.clone(), now).await.map(Some);
    }
    let key = write.key();
    ops.review_deletion(caller, &key_of(key.kind, &key.namespace, &key.name)).await.map(|()| None)
}
