//! What follows from a Pod's owners, for the controllers, the scheduler and the matching of claims.

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use trellis_model::{Resource, Typed, failover};

use crate::reconcile::{Cache, Item, PodSummary};

/// A Pod, and the cache with its owners, claims and siblings.
#[derive(Clone, Copy)]
pub(crate) struct Subject<'a> {
    pub pod: &'a Item<PodSummary>,
    pub cache: &'a Cache,
}

impl<'a> Subject<'a> {
    /// Whether its ReplicaSet or Deployment has been deleted. The garbage collector may not have reached the Pod yet.
    pub(crate) fn has_lost_its_workload(self) -> bool {
        if self.pod.controller().is_none_or(|owner| owner.kind != Resource::ReplicaSet.name()) {
            return false;
        }
        let Some(set) = self.owner::<ReplicaSet>() else { return true };
        let had_deployment = set.controller().is_some_and(|owner| owner.kind == Resource::Deployment.name());
        set.deleting() || (had_deployment && self.deployment().is_none())
    }

    /// Whether it is the Pod of a deleted `Recreate` Deployment, and may still write to this claim.
    pub(crate) fn keeps_claim(self, claim: &str) -> bool {
        let pod = &self.pod.object;
        if !failover::exclusive_claims(&pod.metadata).any(|name| name == claim) {
            return false;
        }
        // Only finalizers keep a Pod whose grace period is 0.
        let is_removed = pod.metadata.deletion_grace_period_seconds == Some(0);
        let has_stopped = is_removed || pod.is_finished() || pod.stopped_by_shutdown || pod.replaced;
        !has_stopped && self.has_lost_its_workload()
    }

    /// The UID of the Pod's Deployment, if that has the `Recreate` strategy.
    pub(crate) fn recreated_by(self) -> Option<&'a str> {
        let deployment = self.deployment()?;
        if failover::is_recreated(deployment) { deployment.metadata.uid.as_deref() } else { None }
    }

    pub(crate) fn deployment(self) -> Option<&'a Deployment> {
        let owner = self.owner::<ReplicaSet>()?.controller().filter(|o| o.kind == Resource::Deployment.name())?;
        let deployment = self.cache.get::<Deployment>(self.pod.namespace(), &owner.name)?;
        (deployment.uid() == owner.uid && !deployment.deleting()).then_some(&deployment.object)
    }

    pub(crate) fn owner<T: Typed>(self) -> Option<&'a Item<T>> {
        let owner = self.pod.controller()?;
        let found = self.cache.get::<T>(self.pod.namespace(), &owner.name)?;
        (found.uid() == owner.uid).then_some(&**found)
    }
}

/// Whether it is no replica any more, but may still run: it is replaced on a lost node, or in its grace period.
pub(crate) fn is_leaving(pod: &Item<PodSummary>) -> bool {
    let is_stopping = pod.object.metadata.deletion_grace_period_seconds.is_some_and(|seconds| seconds > 0);
    (pod.object.replaced || is_stopping) && !pod.object.is_finished()
}
