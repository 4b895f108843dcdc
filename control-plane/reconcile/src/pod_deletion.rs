//! Deleting a Pod from a controller or the scheduler.

use k8s_openapi::api::core::v1::Pod;
use trellis_apiserver::ops::delete::own_grace;
use trellis_model::AnyObject;

use super::builtin::node_of;
use super::{Item, Now, PodSummary, Write};

/// The write that deletes a Pod as the API would: at once when no agent has anything to stop,
/// else marked with its grace period. `None`: it is marked already.
pub fn delete(pod: &Item<PodSummary>, now: &Now) -> Option<Write> {
    if pod.deleting() {
        return None;
    }
    if node_of(pod).is_none() || (pod.object.is_finished() && !pod.object.awaits_stop) {
        return remove(pod, now);
    }
    Some(mark(pod, own_grace, now))
}

/// Like [`delete`] for a running Pod, with a grace period of at least a second: one of 0 would remove it unconfirmed.
pub fn delete_once_stopped(pod: &Item<PodSummary>, now: &Now) -> Option<Write> {
    (!pod.deleting()).then(|| mark(pod, |pod| own_grace(pod).max(1), now))
}

/// The write that marks it as terminating, with so many seconds from now.
fn mark(pod: &Item<PodSummary>, grace: fn(&Pod) -> i64, now: &Now) -> Write {
    let mut marked = pod.object.decode();
    let grace = grace(&marked);
    let at = now.wall.checked_add(k8s_openapi::jiff::SignedDuration::from_secs(grace)).unwrap_or(now.wall);
    let deadline = Now { wall: at, ..*now };
    marked.metadata.deletion_timestamp = Some(deadline.time());
    marked.metadata.deletion_grace_period_seconds = Some(grace);
    Write::Update { object: AnyObject::Pod(Box::new(marked)), revision: pod.revision }
}

/// The write that removes a Pod whatever its agent thinks: the node is dead or gone, or nothing
/// runs. Only this version of it: a Pod that was bound a moment ago is looked at again. One that
/// finalizers hold is marked with a grace period of 0 instead, and goes with the last of them;
/// `None`: it is marked so already.
pub fn remove(pod: &Item<PodSummary>, now: &Now) -> Option<Write> {
    let meta = &pod.object.metadata;
    if meta.finalizers.as_ref().is_none_or(Vec::is_empty) {
        let uid = meta.uid.clone().unwrap_or_default();
        return Some(Write::Delete { key: pod.key(), uid, revision: Some(pod.revision) });
    }
    let marked = pod.deleting() && meta.deletion_grace_period_seconds == Some(0);
    (!marked).then(|| mark(pod, |_| 0, now))
}
