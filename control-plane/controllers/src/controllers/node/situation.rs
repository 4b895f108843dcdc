//! Reads the arguments of [`decide`] from the cache.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, ReplicationController, Taint};
use trellis_model::evacuation::{Evacuation, is_shutting_down};
use trellis_model::failover::{self, LocalData, Replica, WaitReason};
use trellis_model::storage::csi;
use trellis_model::{host_data, node_loss, taints, workload};

use super::decision::{Action, Cause, Decision, Elapsed, Successor, Workload, decide};
use super::{is_dead, ready_status};
use crate::controllers::{pods, volume};
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Item, Phase, PodSummary};
use crate::storage::{Volume, volume_of};
use crate::subject::Subject;

pub(super) fn loss_taint(node: &Node) -> Option<&Taint> {
    node.spec.as_ref()?.taints.as_ref()?.iter().find(|taint| taints::is_node_loss(taint))
}

pub(crate) fn cause(node: &Node) -> Option<Cause> {
    match Evacuation::of(node) {
        Some(Evacuation::DiskFailure) => Some(Cause::FailedDisk),
        Some(Evacuation::ShutdownPending) => Some(Cause::ShutdownPending),
        Some(_) => Some(Cause::ShuttingDown),
        None if ready_status(node) == Some("True") => None,
        None if is_dead(node) => Some(Cause::Dead),
        None => {
            let is_overdue = loss_taint(node).is_some() || node_loss::failover_pause(&node.metadata).is_some();
            is_overdue.then_some(Cause::NotReady)
        }
    }
}

impl<'a> Subject<'a> {
    /// The decision on traffic and connections, which no timer changes; `None` for an untroubled Pod.
    pub(crate) fn untimed_decision(self, node: &Node) -> Option<Decision> {
        // A mark can precede the grace period, and outlast the trouble.
        let cause = cause(node).or(self.pod.object.lost.then_some(Cause::NotReady))?;
        let has_successor = self.pod.object.replaced && cause == Cause::Dead;
        let successor = if has_successor { self.successor() } else { Successor::Impossible };
        Some(decide(cause, self.workload(), successor, Elapsed::Nothing))
    }

    /// Never [`Workload::Stopped`], which depends on the node.
    pub(super) fn workload(self) -> Workload {
        let pod = &self.pod.object;
        let has_fence = pod.awaits_detach || node_loss::fence_after(&pod.metadata).is_some();
        // Its node may start any other stopped Pod again before the control plane hears of that.
        let stays_stopped = pod.stopped_by_shutdown && (pod.start_allowed == Some(false) || self.pod.deleting());
        if self.replica_spec().is_none() {
            Workload::Other
        } else if pod.awaits_stop && (has_fence || workload::has_stable_identity(&pod.metadata)) {
            Workload::Fenced
        } else if self.is_exclusive() && !stays_stopped {
            Workload::Exclusive
        } else {
            Workload::Replica
        }
    }

    /// For a Pod whose replacement has been requested.
    pub(super) fn successor(self) -> Successor {
        let (Some(owner), Some(spec)) = (self.pod.controller(), self.replica_spec()) else {
            return Successor::Complete;
        };
        match self.cache.pod_counts(self.pod.namespace(), &owner.uid).ready {
            ready if ready >= spec.replicas => Successor::Complete,
            1.. => Successor::Ready,
            _ => self.siblings().iter().map(|sibling| progress(sibling)).max().unwrap_or(Successor::Impossible),
        }
    }

    /// The Pod that this one replaces, while that may still return.
    pub(super) fn original(self) -> Option<Arc<Item<PodSummary>>> {
        let name = trellis_model::node_loss::replaces(&self.pod.object.metadata)?;
        self.owned().into_iter().find(|other| other.name() == name && other.object.replaced && !other.deleting())
    }

    /// The Pods of the same owner, this one included.
    pub(super) fn owned(self) -> Vec<Arc<Item<PodSummary>>> {
        let Some(owner) = self.pod.controller() else { return Vec::new() };
        let mut owned = self.cache.owned_by::<PodSummary>(&owner.uid);
        owned.retain(|pod| pod.namespace() == self.pod.namespace());
        owned
    }

    /// The active Pods of the same owner, except on nodes that are dead or shut down.
    pub(super) fn siblings(self) -> Vec<Arc<Item<PodSummary>>> {
        let mut replicas = self.owned();
        replicas.retain(|replica| {
            let node = node_of(replica).and_then(|name| self.cache.get::<Node>("", name));
            let is_leaving = node.is_some_and(|node| is_shutting_down(&node.object) || is_dead(&node.object));
            pods::active(replica) && !is_leaving
        });
        replicas
    }

    /// Whether the owner has as many active Pods as it wants, ready or not.
    pub(super) fn has_all_replicas(self) -> bool {
        let (Some(owner), Some(spec)) = (self.pod.controller(), self.replica_spec()) else { return false };
        self.cache.pod_counts(self.pod.namespace(), &owner.uid).active >= spec.replicas
    }

    /// Whether its controller is a ReplicaSet, a ReplicationController or a StatefulSet.
    pub(super) fn is_replica(self) -> bool {
        self.replica_spec().is_some() || self.owner::<StatefulSet>().is_some()
    }

    /// Whether a controller would create it again, and leave the choice of its node to the scheduler.
    pub(super) fn is_rescheduled(self) -> bool {
        let of_set = || self.owner::<ReplicaSet>()?.object.spec.template.as_ref();
        let of_controller = || self.owner::<ReplicationController>()?.object.spec.as_ref()?.template.as_ref();
        let of_stateful_set = || Some(&self.owner::<StatefulSet>()?.object.spec.template);
        let of_job = || Some(&self.owner::<Job>()?.object.spec.as_ref()?.template);
        let template = of_set().or_else(of_controller).or_else(of_stateful_set).or_else(of_job);
        let node_name = template.and_then(|template| template.spec.as_ref()?.node_name.as_deref());
        self.pod.controller().is_some() && node_name.is_none_or(str::is_empty)
    }

    fn replica(self) -> Replica {
        let of_deployment = self.deployment().and_then(|deployment| deployment.spec.replicas);
        let replicas = of_deployment.or_else(|| Some(self.replica_spec()?.replicas));
        let has_host_volume = self.volumes().any(|volume| host_data::is_unpinned(&volume.object));
        Replica {
            // No other Pod is replaced early, so its `emptyDir` needs no protection.
            replicas: replicas.unwrap_or(i32::MAX),
            is_recreated: self.is_recreated(),
            has_single_node_claim: self.claims().any(|claim| claim.is_none_or(|c| failover::is_single_node(&c.object))),
            local_data: if has_host_volume { Some(LocalData::HostPath) } else { self.pod.object.local_data },
        }
    }

    pub(super) fn is_exclusive(self) -> bool {
        self.replica().is_exclusive()
    }

    /// Whether it waits for the node that has its data.
    pub(super) fn has_local_data(self) -> bool {
        self.replica().wait_reason().is_some_and(WaitReason::is_about_data)
    }

    /// The names for [`failover::EXCLUSIVE_CLAIMS`].
    pub(super) fn recreated_claims(self) -> Vec<&'a str> {
        if !self.is_recreated() {
            return Vec::new();
        }
        self.claims()
            .flatten()
            .filter(|claim| failover::is_single_node(&claim.object))
            .map(|claim| claim.name())
            .collect()
    }

    /// Whether it has a single-node claim on shared storage, where nothing would keep a second node out.
    fn has_unguarded_claim(self) -> bool {
        let is_shared = |volume: &Volume| match csi::source(&volume.object) {
            Some(_) => !csi::is_single_node(&volume.object),
            None => volume.object.spec.as_ref().is_some_and(|spec| spec.nfs.is_some()),
        };
        let single_node = self.claims().flatten().filter(|claim| failover::is_single_node(&claim.object));
        single_node.filter_map(|claim| volume_of(self.cache, claim)).any(is_shared)
    }

    /// Whether removing the Pod could start a successor that must not overlap with it, or strand its volume.
    pub(super) fn stays_listed(self, node: &Item<Node>, action: Action) -> bool {
        // A terminating Namespace starts no successor, and deletes a workload only after its Pods.
        if self.cache.active_namespace(self.pod.namespace()).is_none() {
            return false;
        }
        // Longhorn detaches a dead node's volumes only for Pods that it sees terminating.
        if volume::holds_attachment(self.pod, node, self.cache) {
            return true;
        }
        if action != Action::Evict && self.has_unguarded_claim() {
            return true;
        }
        // Whatever created a Pod without a controller may create it again as soon as its name is free.
        self.pod.controller().is_none() || self.is_recreated() || self.is_awaited_by_job()
    }

    /// Of the Pod's ReplicaSet or ReplicationController; `None` if it has neither.
    pub(super) fn replica_spec(self) -> Option<ReplicaSpec> {
        let of_set =
            || self.owner::<ReplicaSet>().map(|set| (set.object.spec.replicas, set.object.spec.min_ready_seconds));
        let of_controller =
            || self.owner::<ReplicationController>()?.object.spec.as_ref().map(|s| (s.replicas, s.min_ready_seconds));
        let (replicas, min_ready_seconds) = of_set().or_else(of_controller)?;
        Some(ReplicaSpec { replicas: replicas.unwrap_or(1), min_ready_seconds: min_ready_seconds.unwrap_or(0) })
    }

    fn is_recreated(self) -> bool {
        self.recreated_by().is_some()
    }

    /// Whether its clients may know it by its node's address.
    pub(super) fn serves_on_node_address(self) -> bool {
        let Some(spec) = self.pod.object.spec() else { return false };
        let mut ports = pods::lasting_containers(spec).flat_map(|container| container.ports.iter().flatten());
        spec.host_network == Some(true) || ports.any(|port| port.host_port.is_some_and(|number| number > 0))
    }

    /// Whether the Pod's Job replaces it only after it has stopped.
    fn is_awaited_by_job(self) -> bool {
        let spec = self.owner::<Job>().filter(|job| !job.deleting()).and_then(|job| job.object.spec.as_ref());
        spec.is_some_and(|spec| spec.pod_replacement_policy.as_deref() == Some("Failed") && !ignores_disruptions(spec))
    }

    /// The volumes of [`Self::claims`].
    pub(super) fn volumes(self) -> impl Iterator<Item = &'a Volume> {
        self.claims().filter_map(move |claim| volume_of(self.cache, claim?))
    }

    /// Those that outlive the Pod; `None` for one that does not exist.
    fn claims(self) -> impl Iterator<Item = Option<&'a Arc<Item<PersistentVolumeClaim>>>> {
        let lasting = self.pod.object.claims.iter().filter(|claim| !claim.ephemeral);
        lasting.map(move |claim| self.cache.get(self.pod.namespace(), &claim.name))
    }
}

pub(super) struct ReplicaSpec {
    pub replicas: i32,
    pub min_ready_seconds: i32,
}

/// How far one replica is from serving.
pub(super) fn progress(replica: &Item<PodSummary>) -> Successor {
    let is_refused = || pods::condition(&replica.object.decode(), "PodScheduled").is_some_and(|c| c.status == "False");
    if replica.object.ready {
        Successor::Ready
    } else if replica.object.phase == Phase::Running {
        Successor::Running
    } else if node_of(replica).is_none() && is_refused() {
        Successor::Impossible
    } else {
        Successor::Possible
    }
}

/// This rule is how a Job asks to be retried after a node's loss, although a failure policy forces `podReplacementPolicy: Failed`.
fn ignores_disruptions(job: &JobSpec) -> bool {
    let rules = job.pod_failure_policy.iter().flat_map(|policy| &policy.rules);
    let mut ignored = rules.filter(|rule| rule.action == "Ignore").flat_map(|rule| &rule.on_pod_conditions).flatten();
    ignored
        .any(|pattern| pattern.type_ == "DisruptionTarget" && matches!(pattern.status.as_deref(), None | Some("True")))
}
