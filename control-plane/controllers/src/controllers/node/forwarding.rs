//! Marks a node whose own probes fail, unless those of most nodes do. A broken pair blames neither end.
//!
//! A filter may drop the probes alone, so the scheduler and load balancers only prefer other nodes.

use k8s_openapi::api::core::v1::Node;
use trellis_model::forwarding::Forwarding;

use super::reach::{self, Finding};
use crate::reconcile::{Cache, Change, Context, Item};

fn state(node: &Item<Node>) -> Option<Forwarding> {
    Forwarding::of(&node.object.metadata)
}

/// Each node's state counts towards the majority that decides about the failing ones.
pub(super) fn observe(change: &Change, cx: &mut Context<'_>) {
    let [old, new] = [change.before::<Node>(), change.after::<Node>()].map(|node| state(node?));
    if old != new {
        let failing = cx.cache.all::<Node>().filter(|node| state(node).is_some_and(|own| own != Forwarding::Working));
        failing.for_each(|node| cx.enqueue(node.key()));
    }
}

/// Missing routes take precedence, because they explain the failing probes.
pub(super) fn refine(routes: Finding, node: &Item<Node>, cache: &Cache) -> Finding {
    // The annotation outlives a leader, and the report of routes does not.
    let routes =
        if routes == Finding::Unknown && reach::has_failed_probes(&node.object) { Finding::Routed } else { routes };
    let symptom = match state(node) {
        Some(Forwarding::Blocked) => "drops the packets between its own Pods",
        Some(Forwarding::Isolated) => "does not reach the Pods of most other nodes",
        _ => return routes,
    };
    let all = cache.all::<Node>().filter_map(|node| state(node));
    if matches!(routes, Finding::CutOff(_)) || Forwarding::most_fail(all) {
        return routes;
    }
    Finding::ProbesFail(format!("The node {symptom}. `trellis why node/{}` shows the cause.", node.name()))
}
