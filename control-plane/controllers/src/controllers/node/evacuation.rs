//! The answer to a node that announces its shutdown.
//!
//! ```text
//! node:        NodeShutdownPending                          stops its Pods, reports each, powers off
//! controller:       └─> taint, replacements ─> NodeShuttingDown ─┘
//! ```
//!
//! The node limits its own wait for that answer.
//!
//! An exclusive Pod that another node can run is *handed over*: it gets `StartAllowed=False`, which its node saves before
//! it reports the stop. Any other may start again after the boot, and so waits for its toleration.

use std::sync::Arc;
use std::time::Duration;

use trellis_model::evacuation::{Evacuation, is_shutting_down};
use trellis_model::node_loss::START_ALLOWED;
use trellis_proto::patience::stretched;

use super::decision::{Cause, Successor, Workload};
use super::evict::toleration;
use super::lost_pods::Planner;
use super::release::{Order, remove_condition};
use super::situation::progress;
use super::{READY, set_condition};
use crate::controllers::pods;
use crate::reconcile::{Item, Plan, PodSummary};
use crate::scheduler::machine::Vacancies;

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

    /// Whether the Pod is exclusive, and a shutdown is about to stop it.
    pub(super) fn may_hand_over(&self, pod: &Item<PodSummary>) -> bool {
        let is_stopping = is_shutting_down(&self.input.node.object) && !self.lease_expired();
        let is_replica = pods::active(pod) && self.subject(pod).workload() == Workload::Exclusive;
        is_stopping && is_replica && !pod.object.stopped_by_shutdown && self.agent_obeys()
    }

    pub(super) fn hand_over(&self, pod: &Arc<Item<PodSummary>>, vacancies: &mut Vacancies<'_>, plan: &mut Plan) {
        // The other nodes may begin to shut down too.
        plan.requeue(self.now.mono + RECHECK);
        let subject = self.subject(pod);
        let fails_over =
            !self.input.suspended && self.loss_taint().is_some_and(|taint| toleration(pod, taint).is_some());
        let may_move = fails_over && !subject.has_local_data() && subject.is_rescheduled();
        // A replacement's original may start again while this node is off.
        if subject.original().is_some() || (may_move && vacancies.reserve(pod)) {
            self.tell(pod, Order::Hold, plan);
        } else if pod.object.start_allowed.is_some() {
            let mut kept = pod.object.decode();
            remove_condition(&mut kept, START_ALLOWED);
            plan.writes.push(pod.update(kept));
        }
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
