//! What several controllers ask about a Pod.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod, PodCondition, PodSpec};
use trellis_model::{AnyObject, conditions, node_loss};

pub use crate::reconcile::bound_since;
pub use crate::reconcile::pod_deletion::{delete, remove};
use crate::reconcile::{Item, Now, PodSummary, Write};

/// Whether it counts as a replica: neither finished, terminating, nor replaced on a lost node.
pub fn active(pod: &Item<PodSummary>) -> bool {
    pod.object.is_active()
}

/// Its phase; Pending before anybody said.
pub fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|s| s.phase.as_deref()).unwrap_or("Pending")
}

/// The containers that run as long as the Pod does: its main containers, then its sidecars.
pub(crate) fn lasting_containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    let sidecars = spec.init_containers.iter().flatten().filter(|c| c.restart_policy.as_deref() == Some("Always"));
    spec.containers.iter().chain(sidecars)
}

/// Its condition of that type.
pub fn condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    conditions::find(pod.status.as_ref().and_then(|s| s.conditions.as_ref()), type_)
}

/// Whether its Ready condition is True and it is not marked as lost.
pub fn ready(pod: &Pod) -> bool {
    condition(pod, "Ready").is_some_and(|c| c.status == "True") && !node_loss::is_lost(pod)
}

/// Whether a Pod counts as available, or how long until it will.
pub(crate) fn availability(pod: &PodSummary, min_ready_seconds: i32, now: &Now) -> Result<(), Option<Duration>> {
    if !pod.ready {
        return Err(None);
    }
    let needed = Duration::from_secs(u64::try_from(min_ready_seconds).unwrap_or(0));
    if needed.is_zero() {
        return Ok(());
    }
    let age = pod.ready_changed.as_ref().map_or(Duration::ZERO, |t| now.since(t));
    if age >= needed { Ok(()) } else { Err(Some(needed - age)) }
}

/// Adds the DisruptionTarget condition to a write that marks a Pod, so that a Job can tell that from a failure.
pub(crate) fn as_disruption(mut write: Write, reason: &str, message: &str, now: &Now) -> Write {
    if let Write::Update { object: AnyObject::Pod(pod), .. } = &mut write {
        let condition = conditions::disruption_target(reason, message);
        conditions::set(&mut pod.status.get_or_insert_default().conditions, condition, now.time());
    }
    write
}
