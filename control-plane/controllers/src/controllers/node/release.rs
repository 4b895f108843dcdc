//! The marked Pods of a node that has returned. A released original counts as a replica again, and its ReplicaSet
//! deletes the Pod that it misses least, which is the replacement if both are ready.
//!
//! After a reboot the original is not ready. If it would improve the spread, it stays marked until its agent has started
//! it and it is available. That creates no Pod and never lowers readiness, so quotas and disruption budgets hold.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Taint};
use trellis_model::node_loss::{self, CONDITION};
use trellis_model::taints;

use super::decision::Successor;
use super::evict::toleration;
use super::lost_pods::{Planner, RECHECK, event};
use super::ready_status;
use super::situation::{Subject, loss_taint, progress};
use crate::controllers::pods;
use crate::nodes::NodeHealth;
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Item, Plan, PodSummary};
use crate::scheduler::rules::Rules;
use crate::scheduler::topology::HOSTNAME;

type Replica = Arc<Item<PodSummary>>;

impl Planner<'_> {
    /// `returning` has the replicas that this plan's earlier originals will take over from.
    pub(super) fn release(&self, pod: &Item<PodSummary>, returning: &mut Vec<Replica>, plan: &mut Plan) {
        if !(pod.object.lost || pod.object.failover_paused) || !pod.object.reported {
            return;
        }
        if pod.object.replaced && !pod.deleting() && !pod.object.is_finished() {
            let subject = self.subject(pod);
            // An unreliable replica is better than none.
            let is_covered = subject.successor() >= Successor::Ready;
            if is_covered
                && let Some(crowded) = self.crowded_sibling(subject, returning)
                && (!self.is_available(subject) || self.would_outlast_a_sibling(&crowded, subject))
            {
                returning.push(crowded);
                return self.hold(pod, is_covered, plan);
            }
            if is_superseded(subject) {
                return plan.writes.extend(pods::delete(pod, self.now));
            }
            let is_usable =
                self.input.health == NodeHealth::Healthy && ready_status(&self.input.node.object) == Some("True");
            if !is_usable || (self.held_until.is_some() && is_covered) {
                return self.hold(pod, is_covered, plan);
            }
        }
        let mut released = pod.object.decode();
        released.status.iter_mut().flat_map(|s| &mut s.conditions).for_each(|all| all.retain(|c| c.type_ != CONDITION));
        plan.writes.push(pod.update(released));
        plan.events.push(event(pod, "NodeReturned", format!("Node {} is back", self.input.node.name())));
    }

    fn is_available(&self, subject: Subject<'_>) -> bool {
        let needed = subject.replica_spec().and_then(|spec| u64::try_from(spec.min_ready_seconds).ok()).unwrap_or(0);
        let pod = &subject.pod.object;
        pod.serving && pod.ready_changed.as_ref().is_none_or(|since| self.now.since(since).as_secs() >= needed)
    }

    /// Whether the ReplicaSet would keep `crowded`, and delete a replica whose node is not Ready for the moment.
    fn would_outlast_a_sibling(&self, crowded: &Replica, subject: Subject<'_>) -> bool {
        let is_troubled = |replica: &Replica| {
            let node = node_of(replica).and_then(|name| self.cache.get::<Node>("", name));
            node.is_some_and(|node| ready_status(&node.object) != Some("True") && loss_taint(&node.object).is_none())
        };
        crowded.object.ready && !is_troubled(crowded) && subject.siblings().iter().any(is_troubled)
    }

    /// A replica whose node has at least two more than the original's, or its domain in one of the Pod's spread rules.
    fn crowded_sibling(&self, subject: Subject<'_>, returning: &[Replica]) -> Option<Replica> {
        if subject.is_exclusive() || subject.is_in_rollout() {
            return None;
        }
        let (here, siblings) = (self.input.node.name(), subject.siblings());
        let rules = Rules::of(&subject.pod.object.template);
        let apart = rules.preferred.iter().filter(|(weight, _)| *weight < 0).map(|(_, term)| term);
        let keys = rules.spread.iter().map(|spread| &spread.term).chain(apart).map(|term| term.topology_key.as_str());
        [HOSTNAME].into_iter().chain(keys).find_map(|key| {
            let domain_of = |replica: &Replica| {
                let is_returning = returning.iter().any(|other| Arc::ptr_eq(other, replica));
                self.cache.get::<Node>("", if is_returning { here } else { node_of(replica)? })?.label(key)
            };
            let mut domains: HashMap<&str, Vec<&Replica>> = HashMap::new();
            for (domain, replica) in siblings.iter().filter_map(|replica| Some((domain_of(replica)?, replica))) {
                domains.entry(domain).or_default().push(replica);
            }
            let own = domains.get(self.input.node.label(key)?).map_or(0, Vec::len);
            let fullest = domains.into_values().max_by_key(Vec::len).filter(|replicas| replicas.len() >= own + 2)?;
            fullest.first().copied().cloned()
        })
    }

    /// Keeps a replaced Pod marked. While another serves, that lasts no longer than it would on a lost node.
    fn hold(&self, pod: &Item<PodSummary>, is_covered: bool, plan: &mut Plan) {
        plan.requeue(self.now.mono + RECHECK);
        let lost = Taint { key: taints::UNREACHABLE.into(), effect: taints::NO_EXECUTE.into(), ..Taint::default() };
        if let (Some(toleration), Some(at), true) = (toleration(pod, &lost), (self.marked_at)(pod), is_covered)
            && self.now.mono >= at + toleration
        {
            plan.writes.extend(pods::delete(pod, self.now));
        }
    }
}

/// Whether a replaced Pod has returned unready, as after a reboot, and a replacement has taken over. Its agent
/// waits before it starts a marked Pod, so deleting it now keeps the two from running together.
fn is_superseded(subject: Subject<'_>) -> bool {
    let needed = if subject.is_exclusive() { Successor::Running } else { Successor::Ready };
    let has_taken_over = |replica: &Replica| {
        node_loss::replaces(&replica.object.metadata) == Some(subject.pod.name()) && progress(replica) >= needed
    };
    !subject.pod.object.serving
        && (subject.successor() == Successor::Complete || subject.siblings().iter().any(has_taken_over))
}
