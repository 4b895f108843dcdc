//! The answer to a node that announces its shutdown.
//!
//! ```text
//! node:        NodeShutdownPending                          stops its Pods, reports each, powers off
//! controller:       └─> taint, replacements ─> NodeShuttingDown ─┘
//! ```
//!
//! The node limits its own wait for that answer.

use std::time::Duration;

use trellis_model::evacuation::Evacuation;
use trellis_proto::patience::stretched;

use super::decision::{Cause, Successor};
use super::lost_pods::Planner;
use super::situation::progress;
use super::{READY, set_condition};
use crate::reconcile::{Item, Plan, PodSummary};

/// How often a pending shutdown looks at the replacements, which are other nodes' Pods.
const RECHECK: Duration = Duration::from_millis(250);
/// A replacement that does not exist after this long has been refused.
const CREATION_TIMEOUT: Duration = Duration::from_secs(2);

impl Planner<'_> {
    /// Lets a pending shutdown stop its Pods, once that takes no workload's last ready replica needlessly.
    pub(super) fn approve_shutdown(&self, plan: &mut Plan) {
        if self.cause() != Some(Cause::ShutdownPending) {
            return;
        }
        let are_marked = self.loss_taint().is_some() && plan.writes.is_empty();
        if !self.input.suspended && (!are_marked || self.input.pods.iter().any(|pod| self.awaits_replacement(pod))) {
            plan.requeue(self.now.mono + RECHECK);
            return;
        }
        let mut node = self.input.node.object.clone();
        let reason = Evacuation::ShuttingDown.reason();
        set_condition(&mut node, READY, "False", reason, "the node is shutting down, and stops its Pods", self.now);
        plan.writes.push(self.input.node.update(node));
    }

    fn awaits_replacement(&self, pod: &Item<PodSummary>) -> bool {
        if !pod.object.replaced || pod.deleting() || !pod.object.serving {
            return false;
        }
        match self.subject(pod).siblings().iter().map(|sibling| progress(sibling)).max() {
            None => (self.marked_at)(pod).is_some_and(|at| self.now.mono < at + stretched(CREATION_TIMEOUT)),
            Some(successor) => matches!(successor, Successor::Possible | Successor::Running),
        }
    }
}
