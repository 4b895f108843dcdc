//! Eviction by NoExecute taints, honouring tolerationSeconds.
//!
//! Durations are counted from when this leader first saw the taint, not from its wall-clock
//! timeAdded: after a change of leader a toleration may last longer, never shorter. A Pod that came
//! after the taint has its time from then on: else it, and each replacement, would leave at once.
//!
//! A Pod is evicted by deleting it with its grace period. On a dead node no agent would confirm that, so the Pod is
//! removed at once; if the node returns, its agent finds the Pod gone and cleans up.
//!
//! A dead node may be merely cut off. A Pod that must not run unlisted therefore stays, as terminating, until its agent
//! confirms the stop or the node is not Ready and has the out-of-service taint.
//!
//! Cost: O(Pods on the node · its NoExecute taints · tolerations).

use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Taint};
use trellis_model::Resource;
use trellis_model::taints::{self, Eviction};

use super::decision::Action;
use super::ready_status;
use crate::controllers::pods;
use crate::nodes::NodeHealth;
use crate::reconcile::{EventRecord, Item, Now, Plan, PodSummary, pod_deletion};

/// Pods evicted in one transaction.
pub(super) const BURST: usize = 250;
/// How often a terminating Pod that is kept is checked again, since its owner may be deleted.
const RECHECK_KEPT: Duration = Duration::from_secs(5);
const COMPONENT: &str = "taint-eviction-controller";

/// What a plan is made from.
pub struct Input<'a> {
    /// The Node.
    pub node: &'a Item<Node>,
    /// Its health.
    pub health: NodeHealth,
    /// Nothing is to be evicted for a node's silence now.
    pub suspended: bool,
    /// The Pods bound to it.
    pub pods: &'a [Arc<Item<PodSummary>>],
    /// When this leader first saw a taint (key, effect) of this Node.
    pub first_seen: &'a dyn Fn(&Taint) -> Instant,
}

/// Plans the evictions that are due, and says when the next one is.
pub fn plan(input: &Input<'_>, now: &Now) -> Plan {
    let (evictor, mut plan) = (Evictor::new(input, now), Plan::default());
    for pod in input.pods {
        if plan.writes.len() == BURST {
            plan.requeue(now.mono);
            break;
        }
        evictor.plan(pod, Action::Evict, &|| false, &mut plan);
    }
    plan
}

pub(super) struct Evictor<'a> {
    input: &'a Input<'a>,
    now: &'a Now,
    taints: Vec<&'a Taint>,
    is_dead: bool,
    is_out_of_service: bool,
}

impl<'a> Evictor<'a> {
    pub fn new(input: &'a Input<'a>, now: &'a Now) -> Self {
        let node = &input.node.object;
        let all = || node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        let evicts = |t: &&Taint| t.effect == taints::NO_EXECUTE && !(input.suspended && taints::is_node_loss(t));
        Self {
            input,
            now,
            taints: all().filter(evicts).collect(),
            is_dead: input.health == NodeHealth::Dead && !input.suspended,
            is_out_of_service: ready_status(node) != Some("True") && all().any(|t| t.key == taints::OUT_OF_SERVICE),
        }
    }

    /// The taints of a lost node evict only if `action` says so. A Pod that `stays_listed` does so on a dead node too.
    pub fn plan(&self, pod: &Item<PodSummary>, action: Action, stays_listed: &dyn Fn() -> bool, plan: &mut Plan) {
        if self.taints.is_empty() && !self.is_dead && !self.is_out_of_service {
            return;
        }
        let now = self.now;
        let kept = !pod.object.is_finished() && stays_listed();
        if kept && self.is_dead && pod.deleting() {
            plan.requeue(now.mono + RECHECK_KEPT);
        }
        let has_stopped = self.is_out_of_service || action == Action::Remove;
        let force = has_stopped || (self.is_dead && !kept && !pod.object.awaits_stop);
        if force && pod.deleting() {
            // Somebody wants it gone already, and nobody is left to confirm it.
            return plan.writes.extend(pods::remove(pod, now));
        }
        if pod.object.is_finished() {
            return;
        }
        let is_given_up = matches!(action, Action::Evict | Action::Remove);
        let active = self.taints.iter().filter(|taint| is_given_up || !taints::is_node_loss(taint));
        match active.filter_map(|taint| due(pod, taint, self.input.first_seen, now)).min() {
            None => {}
            Some(at) if at > now.mono => plan.requeue(at),
            Some(_) if force => evict(pod, Deletion::Forced, now, plan),
            Some(_) if kept => evict(pod, Deletion::Confirmed, now, plan),
            Some(_) => evict(pod, Deletion::Graceful, now, plan),
        }
    }
}

/// When the Pod's toleration of the taint ends.
pub(super) fn due(
    pod: &Item<PodSummary>,
    taint: &Taint,
    first_seen: &dyn Fn(&Taint) -> Instant,
    now: &Now,
) -> Option<Instant> {
    let came = pod.object.bound_since.as_ref().and_then(|t| now.mono.checked_sub(now.since(t)));
    let since = came.map_or(first_seen(taint), |came| came.max(first_seen(taint)));
    Some(since + toleration(pod, taint)?)
}

/// `None` if it has no limit.
pub(super) fn toleration(pod: &Item<PodSummary>, taint: &Taint) -> Option<Duration> {
    let tolerations = pod.object.spec().and_then(|spec| spec.tolerations.as_deref());
    match taints::eviction(std::slice::from_ref(taint), tolerations.unwrap_or_default()) {
        Eviction::Stay => None,
        Eviction::AfterSeconds(seconds) => Some(Duration::from_secs(seconds.min(u64::from(u32::MAX)))),
    }
}

#[derive(Clone, Copy)]
enum Deletion {
    Forced,
    Graceful,
    /// Waits for the agent even if the Pod has no grace period.
    Confirmed,
}

fn evict(pod: &Item<PodSummary>, deletion: Deletion, now: &Now, plan: &mut Plan) {
    let write = match deletion {
        Deletion::Forced => pods::remove(pod, now),
        Deletion::Graceful => pods::delete(pod, now),
        Deletion::Confirmed => pod_deletion::delete_once_stopped(pod, now),
    };
    let Some(write) = write else { return };
    plan.writes.push(pods::as_disruption(write, "DeletionByTaintManager", "evicted by a NoExecute taint", now));
    let message = match deletion {
        Deletion::Forced => format!("Removing Pod {}/{}: its node is dead", pod.namespace(), pod.name()),
        _ => format!("Marking for deletion Pod {}/{}", pod.namespace(), pod.name()),
    };
    plan.events.push(EventRecord::new(Resource::Pod, &pod.object.metadata, COMPONENT, "TaintManagerEviction", message));
}
