//! A live node that asks for its Pods to be moved. It says so with the reason of `Ready=False`.

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::{conditions, workload};

/// Why a node's Pods should run elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Evacuation {
    /// The machine is about to shut down, and waits for the node controller before it stops its Pods.
    ShutdownPending,
    /// The node controller's answer: the Pods may stop.
    ShuttingDown,
    /// The disk of the agent's data directory is read-only, failing or hanging.
    DiskFailure,
}

/// The waiting reason of a container that a shutdown has stopped.
pub const STOPPED_BY_SHUTDOWN: &str = "NodeShutdown";

impl Evacuation {
    /// What the Node's Ready condition says.
    pub fn of(node: &Node) -> Option<Self> {
        let ready = conditions::find(node.status.as_ref()?.conditions.as_ref(), "Ready")?;
        let reason = ready.reason.as_deref().filter(|_| ready.status == "False")?;
        [Self::ShutdownPending, Self::ShuttingDown, Self::DiskFailure].into_iter().find(|one| one.reason() == reason)
    }

    /// The reason of the Ready condition.
    pub fn reason(self) -> &'static str {
        match self {
            Self::ShutdownPending => "NodeShutdownPending",
            Self::ShuttingDown => "NodeShuttingDown",
            Self::DiskFailure => "DiskFailure",
        }
    }
}

/// Whether the node has announced its shutdown, and is neither off nor back yet.
pub fn is_shutting_down(node: &Node) -> bool {
    matches!(Evacuation::of(node), Some(Evacuation::ShutdownPending | Evacuation::ShuttingDown))
}

/// Whether a shutdown has reported the Pod as stopped. It reports all containers in one write, after the last has exited.
pub fn is_stopped(pod: &Pod) -> bool {
    let containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let mut reasons = containers.filter_map(|container| container.state.as_ref()?.waiting.as_ref()?.reason.as_ref());
    reasons.any(|reason| reason == STOPPED_BY_SHUTDOWN)
}

/// Whether a node with the capability `StopWithdrawal` starts this Pod again only after it has withdrawn the report of
/// [`is_stopped`] by a conditional write. Such a report is never stale, so the Pod can be removed.
pub fn must_withdraw_stop(pod: &ObjectMeta) -> bool {
    workload::has_stable_identity(pod) || pod.owner_references.iter().flatten().any(|owner| owner.kind == "Job")
}
