//! Pods with single-node CSI volumes on a lost node. If the driver's detach fences, they leave together:
//!
//! ```text
//! marked as lost ──> evicted, `awaits_detach` ──> the attach controller detaches ──> removed, and created elsewhere
//! ```
//!
//! The eviction comes first because it cannot be undone: a node that returns at any point stops the Pod, and so never
//! restarts it on a mount that has lost its disk. The Pod keeps its name and its place until the detach is complete.

use std::collections::HashSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use trellis_model::node_loss;
use trellis_model::storage::detach::{self, Fencing};

use super::decision::{Cause, Elapsed};
use super::lost_pods::{Planner, RECHECK_SUCCESSOR, event};
use crate::controllers::pods;
use crate::controllers::replicaset::replacement::Chains;
use crate::controllers::volume::Disk;
use crate::reconcile::builtin::node_of;
use crate::reconcile::{EventRecord, Item, Plan, PodSummary, pod_deletion};
use crate::scheduler::machine::Vacancies;
use crate::storage::{Host, is_reachable, volume_of};

type Pod = Arc<Item<PodSummary>>;

impl<'a> Planner<'a> {
    /// The UIDs of the Pods that are to leave with their volumes now. Reserves room for them.
    pub(super) fn departures(&self, vacancies: &mut Vacancies<'_>, plan: &mut Plan) -> HashSet<&'a str> {
        let mut leaving = HashSet::new();
        if self.cause() != Some(Cause::Dead) {
            return leaving;
        }
        for group in self.groups() {
            let is_on_node = group.iter().flat_map(|pod| self.disks(pod)).any(|disk| disk.is_on(self.input.node));
            // A Pod with `fence-after` leaves by that timer.
            let evicted: Vec<&Pod> = group.iter().copied().filter(|pod| self.fence_after(pod).is_none()).collect();
            if !is_on_node || evicted.is_empty() || !group.iter().all(|pod| self.may_leave(pod, plan)) {
                continue;
            }
            plan.requeue(self.now.mono + RECHECK_SUCCESSOR);
            let homeless: Vec<&Pod> = group.iter().copied().filter(|pod| !self.has_bound_replacement(pod)).collect();
            let has_begun = group.iter().any(|pod| pod.object.awaits_detach);
            let has_room = self.is_settled(plan) && vacancies.reserve_together(&homeless);
            if has_begun || has_room {
                leaving.extend(evicted.into_iter().map(|pod| pod.uid()));
            }
        }
        leaving
    }

    /// The Pods that have single-node volumes, divided so that no volume is used in two groups.
    fn groups(&self) -> Vec<Vec<&'a Pod>> {
        let mut groups: Vec<Vec<&Pod>> = Vec::new();
        for pod in self.unfinished().filter(|pod| self.disks(pod).next().is_some()) {
            let shares_a_volume = |other: &&Pod| self.disks(pod).any(|disk| disk.is_used_by(other));
            let joined = groups.extract_if(.., |group| group.iter().any(shares_a_volume));
            let group = joined.flatten().chain([pod]).collect();
            groups.push(group);
        }
        groups
    }

    fn unfinished(&self) -> impl Iterator<Item = &'a Pod> {
        // Only finalizers keep a Pod whose grace period is 0.
        let is_over =
            |pod: &Pod| pod.object.is_finished() || pod.object.metadata.deletion_grace_period_seconds == Some(0);
        self.input.pods.iter().filter(move |pod| !is_over(pod))
    }

    fn disks(&self, pod: &'a Item<PodSummary>) -> impl Iterator<Item = Disk<'a>> + use<'a> {
        Disk::all_of(pod, self.cache)
    }

    fn may_leave(&self, pod: &'a Pod, plan: &mut Plan) -> bool {
        let subject = self.subject(pod);
        if !subject.is_replica() || !subject.is_rescheduled() || !self.is_cut_off_by_detach(pod) {
            return false;
        }
        self.timer(pod, plan).is_some_and(|timer| timer.elapsed >= Elapsed::FailoverDelay)
    }

    /// Whether detaching frees every volume that a successor needs, and leaves the Pod none that it could write to.
    fn is_cut_off_by_detach(&self, pod: &'a Item<PodSummary>) -> bool {
        let describe =
            |disk: Disk<'a>| detach::Disk { claim: disk.claim, driver: disk.driver(), fencing: disk.fencing() };
        let disks = Vec::from_iter(self.disks(pod).map(describe));
        let spec = pod.object.decode().spec.unwrap_or_default();
        detach::obstacle(&spec, &disks).is_none()
    }

    fn has_bound_replacement(&self, pod: &'a Item<PodSummary>) -> bool {
        let owned = if pod.object.replaced { self.subject(pod).owned() } else { Vec::new() };
        let replacements = Chains::new(&owned).replacements(pod);
        replacements.iter().any(|other| pods::active(other) && self.has_ready_node(other))
    }

    pub(super) fn evict_for_detach(&self, pod: &Item<PodSummary>, plan: &mut Plan) {
        let node = self.input.node.name();
        let message = format!("Evicting the Pod: node {node} is dead, and its volumes are being detached");
        let deletion = pod_deletion::delete_once_stopped(pod, self.now);
        let write = deletion.unwrap_or_else(|| pod.update(pod.object.decode()));
        plan.writes.push(pods::as_disruption(write, detach::DISRUPTION_REASON, &message, self.now));
        plan.events.push(event(pod, detach::DISRUPTION_REASON, message).warning());
    }

    /// Whether the Pod has lost its volumes by a detach, which counts as its stop.
    pub(super) fn is_detached(&self, pod: &'a Item<PodSummary>) -> bool {
        pod.object.awaits_detach && self.disks(pod).all(|disk| disk.is_detached_from(self.input.node))
    }

    /// Whether a successor would get the volumes of a Pod that is removed for `fence-after`.
    pub(super) fn can_volumes_follow(&self, pod: &'a Item<PodSummary>) -> bool {
        let leaves = |other: &Pod| other.object.awaits_detach || self.is_removed_by_timer(other);
        let can_follow = |disk: Disk<'a>| {
            let mut users = self.unfinished().filter(|other| disk.is_used_by(other));
            disk.is_released_by(self.input.node) || (disk.fencing().allows_timer() && users.all(leaves))
        };
        self.disks(pod).all(can_follow) && !self.has_pinned_volume(pod)
    }

    /// Whether one of its volumes is on this node's own disk, or otherwise out of every other node's reach.
    fn has_pinned_volume(&self, pod: &Item<PodSummary>) -> bool {
        let lasting = pod.object.claims.iter().filter(|claim| !claim.ephemeral);
        let mut volumes =
            lasting.filter_map(|claim| volume_of(self.cache, self.cache.get(pod.namespace(), &claim.name)?));
        let others = || self.cache.all::<Node>().filter(|node| Some(node.name()) != node_of(pod));
        volumes.any(|volume| !others().any(|node| is_reachable(volume, Host::of(node))))
    }

    /// A warning for a lost Pod whose driver is the reason that it cannot fail over.
    pub(super) fn undeclared_driver(&self, pod: &'a Item<PodSummary>) -> Option<EventRecord> {
        let would_move = self.subject(pod).is_replica() || node_loss::fence_after(&pod.object.metadata).is_some();
        let stays = |disk: &Disk<'_>| disk.fencing() == Fencing::None && !disk.is_released_by(self.input.node);
        let disk = self.disks(pod).find(stays)?;
        let message = format!(
            "The volume of claim {} stays on node {}, which may still write to it. {}",
            disk.claim,
            self.input.node.name(),
            detach::advice(disk.driver())
        );
        (would_move && self.lease_expired()).then(|| event(pod, "VolumeCannotMove", message).warning())
    }
}
