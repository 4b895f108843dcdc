//! Node lifecycle: what the control plane writes into a Node, from its health.
//!
//! ```text
//! health     Ready             NetworkUnavailable   taints
//! Healthy    the agent's word  False, or by `reach`  not-ready:NoSchedule while not Ready
//! Cut        the agent's word  True                 network-unavailable:NoSchedule
//! Silent     False             Unknown if was Cut   not-ready:NoSchedule, after 40 s :NoExecute
//! Dead       Unknown           Unknown if was True  unreachable:NoSchedule and :NoExecute
//! ```
//!
//! A NoExecute taint makes the node lost: `decision` says what happens to its Pods, and `lost_pods` does it. A node that
//! shuts down or has a failed disk gets `not-ready:NoExecute` at once.
//!
//! While failover is paused after a mass failure, a node gets an annotation instead of that taint; see `absences`.
//!
//! The agent owns the Ready condition. When it is overruled, what it said stands in an
//! annotation, and is restored once its lease lives again.
//!
//! Cost of a plan: O(conditions + taints).

mod absences;
pub mod cidr;
mod controller;
pub(crate) mod decision;
mod disks;
mod dual_stack;
mod evacuation;
pub mod evict;
mod exclusive;
#[cfg(test)]
mod failover_tests;
mod flapping;
mod forwarding;
mod handback;
mod lost_pods;
mod protection;
pub mod reach;
mod release;
pub(crate) mod situation;
pub mod taints;
#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

pub(crate) use controller::{NodeController, PodRanges};
pub(crate) use exclusive::ExclusivePodController;
use k8s_openapi::api::core::v1::{Node, NodeCondition};
use trellis_model::Typed as _;
use trellis_model::evacuation::{Evacuation, is_shutting_down};
use trellis_model::{AnyObject, Resource, conditions, node_loss};

use crate::nodes::NodeHealth;
pub use crate::reconcile::builtin::{is_dead, ready_status};
use crate::reconcile::{EventRecord, Item, Now, Plan, Write};

/// The default of the setting `node-not-ready-grace`: Kubernetes' node-monitor grace period, since an agent that is
/// only being upgraded is back sooner.
pub(crate) const NOT_READY_GRACE: Duration = Duration::from_secs(40);
/// Holds the agent's own word while it is overruled.
pub(crate) const AGENT_READY: &str = "node.trellis.dev/agent-ready";

pub(crate) const READY: &str = "Ready";
pub(crate) const NETWORK_UNAVAILABLE: &str = "NetworkUnavailable";
const COMPONENT: &str = "node-controller";
const DEAD_REASON: &str = "NodeStatusUnknown";
/// With [`DEAD_REASON`], the only record that the shutdown was announced.
const SHUT_DOWN_MESSAGE: &str = "The node has shut down.";
const SILENT_REASON: &str = "AgentLeaseExpired";
const RESTORED_REASON: &str = "AgentLeaseRenewed";
const CUT_REASON: &str = "GossipUnreachable";
const JOINED_REASON: &str = "GossipReachable";

/// What a plan is made from.
#[derive(Debug, Clone)]
pub struct Input<'a> {
    /// The Node.
    pub node: &'a Item<Node>,
    /// Its health.
    pub health: NodeHealth,
    /// How long this leader has seen it not Ready; `None`: it is Ready.
    pub not_ready_for: Option<Duration>,
    /// Nothing is to be evicted now.
    pub suspended: bool,
    /// The Pod CIDRs that it should have; if empty, it keeps its own.
    pub pod_cidrs: &'a [String],
    /// Whether routes lead from it to all others.
    pub reach: &'a reach::Finding,
}

/// What the cluster settings mean for one node.
#[derive(Debug, Clone, Copy)]
struct Timing {
    not_ready_grace: Duration,
    /// When its backoff ends, if it is flapping.
    held_until: Option<Instant>,
    /// Why failover is paused for it, if that is to be published.
    pause: Option<&'static str>,
}

/// Plans the one update that makes the Node say what is held of it, with the default settings.
pub fn plan(input: &Input<'_>, now: &Now) -> Plan {
    plan_with(input, Timing { not_ready_grace: NOT_READY_GRACE, held_until: None, pause: None }, now)
}

fn plan_with(input: &Input<'_>, timing: Timing, now: &Now) -> Plan {
    let mut plan = Plan::default();
    let before = &input.node.object;
    let mut node = before.clone();
    assign_cidrs(&mut node, input.pod_cidrs);
    ready_condition(&mut node, input.health, now);
    network_condition(&mut node, input, now);
    let wanted = taints::wanted(&node, input, timing);
    taints::apply(&mut node, wanted, now);
    publish_pause(&mut node, input, timing);
    if let Some(age) = input.not_ready_for
        && age < timing.not_ready_grace
    {
        plan.requeue(now.mono + (timing.not_ready_grace - age));
    }
    if let Some(until) = timing.held_until {
        plan.requeue(until);
        if !taints::is_flapping(before) {
            let seconds = until.saturating_duration_since(now.mono).as_secs_f64().ceil();
            let message = format!("Node {} failed repeatedly and is held back for {seconds}s", input.node.name());
            plan.events
                .push(EventRecord::new(Resource::Node, before.meta(), COMPONENT, "NodeFlapping", message).warning());
        }
    }
    if node != *before {
        record_events(before, &node, &mut plan);
        plan.writes.push(Write::Update { object: AnyObject::Node(Box::new(node)), revision: input.node.revision });
    }
    plan
}

/// What an earlier leader wrote into its object.
pub(crate) fn prior_health(node: &Node) -> NodeHealth {
    let list = node.status.as_ref().and_then(|s| s.conditions.as_ref());
    match conditions::find(list, READY).and_then(|c| c.reason.as_deref()) {
        Some(DEAD_REASON) => NodeHealth::Dead,
        Some(SILENT_REASON) => NodeHealth::Silent,
        _ => NodeHealth::Healthy,
    }
}

/// Annotates a node that would be tainted as lost but for the pause.
fn publish_pause(node: &mut Node, input: &Input<'_>, timing: Timing) {
    let is_withheld = || {
        let unpaused = taints::wanted(node, &Input { suspended: false, ..input.clone() }, timing);
        !is_shutting_down(node) && unpaused.iter().any(|(_, effect)| *effect == trellis_model::taints::NO_EXECUTE)
    };
    let pause = timing.pause.filter(|_| is_withheld());
    let annotations = node.metadata.annotations.get_or_insert_default();
    match pause {
        Some(why) => annotations.insert(node_loss::FAILOVER_PAUSED.to_owned(), why.to_owned()),
        None => annotations.remove(node_loss::FAILOVER_PAUSED),
    };
    node.metadata.annotations.take_if(|annotations| annotations.is_empty());
}

fn assign_cidrs(node: &mut Node, cidrs: &[String]) {
    let spec = node.spec.get_or_insert_default();
    if let Some(first) = cidrs.first() {
        spec.pod_cidr = Some(first.clone());
        spec.pod_cidrs = Some(cidrs.to_vec());
    }
}

fn ready_condition(node: &mut Node, health: NodeHealth, now: &Now) {
    let current = {
        let list = node.status.as_ref().and_then(|s| s.conditions.as_ref());
        conditions::find(list, READY).cloned()
    };
    let reason = current.as_ref().and_then(|c| c.reason.as_deref()).unwrap_or_default();
    let ours = reason == DEAD_REASON || reason == SILENT_REASON;
    let overrule = match health {
        NodeHealth::Dead if reason == DEAD_REASON && is_dead(node) => return,
        NodeHealth::Dead if is_shutting_down(node) => Some(("Unknown", DEAD_REASON, SHUT_DOWN_MESSAGE)),
        NodeHealth::Dead => {
            Some(("Unknown", DEAD_REASON, "The agent's lease expired and gossip declares the node dead."))
        }
        // The agent's own reason explains its silence.
        NodeHealth::Silent if Evacuation::of(node).is_some() => None,
        NodeHealth::Silent => Some(("False", SILENT_REASON, "The agent stopped renewing its lease.")),
        NodeHealth::Healthy | NodeHealth::Cut => None,
    };
    let Some((status, reason, message)) = overrule else {
        restore_ready(node, ours, now);
        return;
    };
    if !ours {
        let word = current.map_or_else(|| "False".to_owned(), |c| c.status);
        node.metadata.annotations.get_or_insert_default().insert(AGENT_READY.to_owned(), word);
    }
    set_condition(node, READY, status, reason, message, now);
}

fn restore_ready(node: &mut Node, ours: bool, now: &Now) {
    let word = node.metadata.annotations.as_mut().and_then(|a| a.remove(AGENT_READY));
    if node.metadata.annotations.as_ref().is_some_and(|a| a.is_empty()) {
        node.metadata.annotations = None;
    }
    if ours {
        let word = word.unwrap_or_else(|| "False".to_owned());
        let message = "The agent is renewing its lease again; this is its last reported status.";
        set_condition(node, READY, &word, RESTORED_REASON, message, now);
    }
}

fn network_condition(node: &mut Node, input: &Input<'_>, now: &Now) {
    if input.health == NodeHealth::Cut {
        let message = "Gossip reports the node dead, but its agent renews its lease: the pod network cannot reach it.";
        set_condition(node, NETWORK_UNAVAILABLE, "True", CUT_REASON, message, now);
        return;
    }
    let list = node.status.as_ref().and_then(|s| s.conditions.as_ref());
    let reason = conditions::find(list, NETWORK_UNAVAILABLE).and_then(|c| c.reason.as_deref());
    let ours = matches!(reason, Some(CUT_REASON | DEAD_REASON));
    if input.health != NodeHealth::Healthy {
        // A node that loses power is Cut until its lease expires too. That must not remain as the cause.
        if reason == Some(CUT_REASON) || (input.health == NodeHealth::Dead && reach::is_cut_off(node)) {
            set_condition(node, NETWORK_UNAVAILABLE, "Unknown", DEAD_REASON, "The node has stopped reporting.", now);
        }
        return;
    }
    if let Some((status, reason, message)) = reach::condition(node, input.reach) {
        set_condition(node, NETWORK_UNAVAILABLE, status, reason, message, now);
    } else if ours {
        set_condition(node, NETWORK_UNAVAILABLE, "False", JOINED_REASON, "Gossip reaches the node.", now);
    }
}

fn set_condition(node: &mut Node, type_: &str, status: &str, reason: &str, message: &str, now: &Now) {
    let list = &mut node.status.get_or_insert_default().conditions;
    let same = conditions::find(list.as_ref(), type_).is_some_and(|c| {
        c.status == status && c.reason.as_deref() == Some(reason) && c.message.as_deref() == Some(message)
    });
    if same {
        return;
    }
    let new = NodeCondition {
        type_: type_.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_heartbeat_time: Some(now.time()),
        last_transition_time: None,
    };
    conditions::set(list, new, now.time());
}

fn record_events(before: &Node, after: &Node, plan: &mut Plan) {
    let name = after.meta().name.clone().unwrap_or_default();
    let event = |reason: &'static str| {
        EventRecord::new(
            Resource::Node,
            after.meta(),
            COMPONENT,
            reason,
            format!("Node {name} status is now: {reason}"),
        )
    };
    match (ready_status(before), ready_status(after)) {
        (Some("True"), Some("True")) => {}
        (Some("True"), _) => plan.events.push(event("NodeNotReady").warning()),
        (_, Some("True")) => plan.events.push(event("NodeReady")),
        _ => {}
    }
    if let Some((warning, reason, message)) = reach::news(before, after) {
        let event = EventRecord::new(Resource::Node, after.meta(), COMPONENT, reason, message);
        plan.events.push(if warning { event.warning() } else { event });
    }
    let cidrs = |n: &Node| n.spec.as_ref().and_then(|s| s.pod_cidrs.clone());
    if cidrs(before) != cidrs(after) {
        let message = format!("Node {name} was given the pod CIDRs {}", cidrs(after).unwrap_or_default().join(", "));
        plan.events.push(EventRecord::new(Resource::Node, after.meta(), COMPONENT, "PodCIDRAllocated", message));
    }
}
