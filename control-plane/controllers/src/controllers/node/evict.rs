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

use k8s_openapi::api::core::v1::{Node, Taint, Toleration};
use trellis_model::Resource;
use trellis_model::taints::{self, Eviction};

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
    plan_keeping(input, &|_| false, now)
}

/// Like [`plan`]. Pods for which `keep` holds stay listed on a dead node, as StatefulSet Pods do.
pub(super) fn plan_keeping(input: &Input<'_>, keep: &dyn Fn(&Item<PodSummary>) -> bool, now: &Now) -> Plan {
    let mut plan = Plan::default();
    let silence = |t: &Taint| t.key == taints::UNREACHABLE || t.key == taints::NOT_READY;
    let spec = input.node.object.spec.as_ref();
    let active: Vec<&Taint> = spec
        .and_then(|s| s.taints.as_ref())
        .into_iter()
        .flatten()
        .filter(|t| t.effect == taints::NO_EXECUTE && !(input.suspended && silence(t)))
        .collect();
    let dead = input.health == NodeHealth::Dead && !input.suspended;
    let out_of_service = ready_status(&input.node.object) != Some("True")
        && spec.and_then(|s| s.taints.as_ref()).into_iter().flatten().any(|t| t.key == taints::OUT_OF_SERVICE);
    if active.is_empty() && !dead && !out_of_service {
        return plan;
    }
    for pod in input.pods {
        if plan.writes.len() == BURST {
            plan.requeue(now.mono);
            break;
        }
        let kept = !pod.object.is_finished() && keep(pod);
        if kept && dead && pod.deleting() {
            plan.requeue(now.mono + RECHECK_KEPT);
        }
        let force = out_of_service || (dead && !kept && !pod.object.awaits_stop);
        if force && pod.deleting() {
            // Somebody wants it gone already, and nobody is left to confirm it.
            plan.writes.extend(pods::remove(pod, now));
            continue;
        }
        if pod.object.is_finished() {
            continue;
        }
        match due(pod, &active, input.first_seen, now) {
            None => {}
            Some(at) if at > now.mono => plan.requeue(at),
            Some(_) if force => evict(pod, Deletion::Forced, now, &mut plan),
            Some(_) if kept => evict(pod, Deletion::Confirmed, now, &mut plan),
            Some(_) => evict(pod, Deletion::Graceful, now, &mut plan),
        }
    }
    plan
}

fn due(
    pod: &Item<PodSummary>,
    active: &[&Taint],
    first_seen: &dyn Fn(&Taint) -> Instant,
    now: &Now,
) -> Option<Instant> {
    let none: Vec<Toleration> = Vec::new();
    let tolerations = pod.object.spec().and_then(|s| s.tolerations.as_ref()).unwrap_or(&none);
    let came = pod.object.bound_since.as_ref().and_then(|t| now.mono.checked_sub(now.since(t)));
    let since = |t: &Taint| came.map_or(first_seen(t), |came| came.max(first_seen(t)));
    let one = |t: &&Taint| match taints::eviction(std::slice::from_ref(*t), tolerations) {
        Eviction::Stay => None,
        Eviction::AfterSeconds(s) => Some(since(t) + Duration::from_secs(s.min(u64::from(u32::MAX)))),
    };
    active.iter().filter_map(one).min()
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
