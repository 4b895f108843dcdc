//! Carries out what [`decide`] says about the Pods of a troubled node, and fences them.
//!
//! ```text
//! running ── node lost ──> marked ── its agent reports ──> running, or deleted (see `handback`)
//!                            ├── tolerationSeconds ──> evicted (see `evict`)
//!                            ├── its volumes' detach fences ──> evicted, then removed (see `disks`)
//!                            └── fence-after and the margin ──> removed
//! ```
//!
//! Marking adds the [`CONDITION`], which agents preserve, and overwrites Ready and `status.reason`, which they restore.
//! A marked Pod without that reason has therefore been reported by its agent since.
//!
//! On a node that holds its lease, marking only adds the condition: the Pod's status is current.
//!
//! Fencing is safe because an agent extends a Pod's deadline only from the start of a linearizable read that shows the
//! Pod unmarked. Every such read started before the mark, so the deadline is over `fence-after` after the mark.

use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{PodCondition, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_model::evacuation::{Evacuation, is_shutting_down, must_withdraw_stop};
use trellis_model::node_loss::{self, AGENT_SILENT, CONDITION, NODE_LOST, PAUSED, REPLACED, START_ALLOWED, WAITING};
use trellis_model::settings::{FENCE_MARGIN, NODE_FAILOVER_DELAY, NODE_NOT_READY_GRACE, Settings};
use trellis_model::{Resource, conditions};
use trellis_proto::patience::stretched;

use super::decision::{Action, Cause, Elapsed, Successor, Workload, decide};
use super::evict::toleration;
use super::release::{Order, remove_condition};
use super::situation;
use super::{COMPONENT, READY, evict};
use crate::controllers::{pods, volume};
use crate::nodes::NodeHealth;
use crate::reconcile::{Cache, EventRecord, Item, Now, Plan, PodSummary, pod_deletion};
use crate::scheduler::machine::Vacancies;
use crate::subject::Subject;

/// How often a decision is revisited that depends on other objects, or on the second of a timestamp.
pub(super) const RECHECK: Duration = Duration::from_secs(1);
/// How often a Pod without a successor looks for one.
pub(super) const RECHECK_SUCCESSOR: Duration = Duration::from_secs(5);
/// Kubernetes' default. With a shorter one, a Pod agrees to leave its data behind, or to overlap with its successor.
const DEFAULT_TOLERATION: Duration = Duration::from_secs(300);

/// Plans for one node.
pub struct Planner<'a> {
    /// The node and its Pods.
    pub input: &'a evict::Input<'a>,
    /// For the Pods' owners.
    pub cache: &'a Cache,
    /// The cluster settings.
    pub settings: &'a Settings,
    /// When the node's backoff ends, if it is flapping.
    pub held_until: Option<Instant>,
    /// When Kubernetes would taint the node; `None` while it would evict nothing.
    pub kubernetes_taints_at: Option<Instant>,
    /// When a Pod last left a node that is not Ready. Its successor takes a moment to claim its room.
    pub vacated_at: Option<Instant>,
    /// When this leader first saw a Pod's current mark.
    pub marked_at: &'a dyn Fn(&Item<PodSummary>) -> Option<Instant>,
    /// The current time.
    pub now: &'a Now,
}

/// How far a Pod's failover has come.
pub(super) struct Timer {
    cause: Cause,
    workload: Workload,
    pub elapsed: Elapsed,
}

impl<'a> Planner<'a> {
    /// Evicts the Pods that are due, and updates the marks of the others.
    pub fn plan(&self) -> Plan {
        let mut plan = Plan::default();
        let evictor = evict::Evictor::new(self.input, self.now);
        let mut vacancies = Vacancies::new(self.cache, self.now.mono);
        let departures = self.departures(&mut vacancies, &mut plan);
        // Those that are leaving already have the first claim on other nodes' room.
        let (leaving, staying): (Vec<_>, Vec<_>) = self.input.pods.iter().partition(|pod| pod.deleting());
        for pod in leaving.into_iter().chain(staying) {
            if plan.writes.len() >= evict::BURST {
                plan.requeue(self.now.mono);
                break;
            }
            if is_written(pod, &plan) {
                continue;
            }
            let departs = departures.contains(pod.uid());
            // The mark comes first: it tells the Pod's owner that the successor is a replacement.
            if departs && pod.object.lost && !pod.object.awaits_detach {
                self.evict_for_detach(pod, &mut plan);
                continue;
            }
            let action = if self.is_detached(pod) && self.lease_expired() {
                Action::Remove
            } else if departs {
                Action::Wait
            } else {
                self.action(pod, &mut vacancies, &mut plan)
            };
            let writes = plan.writes.len();
            evictor.plan(pod, action, &|| self.subject(pod).stays_listed(self.input.node, action), &mut plan);
            if plan.writes.len() > writes {
                continue;
            }
            if self.is_back() || (action != Action::Replace && self.is_mark_outdated(pod)) {
                self.release(pod, &mut plan);
            } else if (pod.object.is_finished() && !pod.object.awaits_stop) || self.fence(pod, &mut plan) {
                continue;
            } else if action == Action::Stop && !pod.deleting() {
                self.stop(pod, &mut plan);
            } else if self.may_hand_over(pod) {
                self.hand_over(pod, &mut vacancies, &mut plan);
            } else {
                self.mark(pod, action, &mut plan);
            }
        }
        self.approve_shutdown(&mut plan);
        plan
    }

    pub(super) fn subject(&self, pod: &'a Item<PodSummary>) -> Subject<'a> {
        Subject { pod, cache: self.cache }
    }

    pub(super) fn cause(&self) -> Option<Cause> {
        match situation::cause(&self.input.node.object)? {
            // The condition outlasts the loss by one transaction.
            Cause::Dead if !self.lease_expired() => None,
            Cause::ShutdownPending if self.lease_expired() => Some(Cause::ShuttingDown),
            cause => Some(cause),
        }
    }

    pub(super) fn loss_taint(&self) -> Option<&Taint> {
        situation::loss_taint(&self.input.node.object)
    }

    pub(super) fn lease_expired(&self) -> bool {
        matches!(self.input.health, NodeHealth::Silent | NodeHealth::Dead)
    }

    fn is_back(&self) -> bool {
        !self.lease_expired() && self.loss_taint().is_none() && !is_shutting_down(&self.input.node.object)
    }

    /// Whether the mark says only that the Pod's state is unknown, although its agent is heard again.
    fn is_mark_outdated(&self, pod: &Item<PodSummary>) -> bool {
        let is_marked = (pod.object.lost && !pod.object.replaced) || pod.object.failover_paused;
        is_marked && pod.object.reported && !self.lease_expired() && !is_shutting_down(&self.input.node.object)
    }

    fn action(&self, pod: &'a Arc<Item<PodSummary>>, vacancies: &mut Vacancies<'_>, plan: &mut Plan) -> Action {
        let Some(Timer { cause, workload, elapsed }) = self.timer(pod, plan) else { return Action::Wait };
        if pod.object.is_finished() {
            // Its agent cannot remove its files and so never deletes it, but a StatefulSet needs its name.
            let is_stuck = cause == Cause::FailedDisk && pod.deleting() && !pod.object.awaits_stop;
            return if is_stuck { Action::Remove } else { Action::Wait };
        }
        let subject = self.subject(pod);
        // Also a Pod that is due for eviction is replaced first: only a replacement starts without its registry.
        let at_first = decide(cause, workload, Successor::Impossible, elapsed.min(Elapsed::FailoverDelay)).action;
        let action = |successor| decide(cause, workload, successor, elapsed).action;
        let is_given_up = workload == Workload::Exclusive && action(Successor::Impossible) == Action::Evict;
        if (at_first == Action::Replace || is_given_up) && !pod.object.replaced {
            return Action::Replace;
        }
        if action(Successor::Impossible) == action(Successor::Complete) {
            return action(Successor::Impossible);
        }
        plan.requeue(self.now.mono + RECHECK_SUCCESSOR);
        let is_settled = self.is_settled(plan);
        if pod.object.replaced {
            action(subject.successor())
        } else if is_settled && subject.is_rescheduled() && vacancies.reserve(pod) {
            action(Successor::Possible)
        } else {
            action(Successor::Impossible)
        }
    }

    /// `None` while the node is not lost, or failover is paused.
    pub(super) fn timer(&self, pod: &'a Item<PodSummary>, plan: &mut Plan) -> Option<Timer> {
        let (Some(cause), Some(taint), false) = (self.cause(), self.loss_taint(), self.input.suspended) else {
            return None;
        };
        let subject = self.subject(pod);
        let is_patient = toleration(pod, taint).is_none_or(|t| t >= DEFAULT_TOLERATION);
        let has_data = subject.has_local_data();
        let keeps_data = has_data && is_patient;
        let workload = match subject.workload() {
            Workload::Other if !keeps_data && self.is_known_stopped(pod) => Workload::Stopped,
            workload => workload,
        };
        let may_run = if pod.object.replaced { !pod.deleting() } else { workload == Workload::Exclusive };
        let outlasts_toleration = may_run && is_patient && cause != Cause::FailedDisk;
        // A further replacement would take the place that the original is about to get back.
        let gives_way = subject.is_exclusive() && subject.original().is_some_and(|first| self.has_ready_node(&first));
        let waits_for_node = (has_data || gives_way) && !pod.deleting() && !pod.object.replaced;
        let elapsed = match self.elapsed(pod, cause, taint, plan) {
            _ if workload == Workload::Stopped && pod.deleting() => Elapsed::Toleration,
            Elapsed::Toleration if waits_for_node && keeps_data && !self.has_kubernetes_evicted(plan) => {
                Elapsed::Nothing
            }
            Elapsed::Toleration if outlasts_toleration && !self.has_kubernetes_evicted(plan) => Elapsed::FailoverDelay,
            Elapsed::Toleration => Elapsed::Toleration,
            _ if waits_for_node => Elapsed::Nothing,
            elapsed => elapsed,
        };
        Some(Timer { cause, workload, elapsed })
    }

    /// Whether the successors of the Pods that have just left a lost node have had time to claim their room.
    pub(super) fn is_settled(&self, plan: &mut Plan) -> bool {
        self.vacated_at.is_none_or(|at| self.is_due(at + stretched(RECHECK), plan))
    }

    fn elapsed(&self, pod: &Item<PodSummary>, cause: Cause, taint: &Taint, plan: &mut Plan) -> Elapsed {
        let eviction = evict::due(pod, taint, self.input.first_seen, self.now);
        let failover = (self.input.first_seen)(taint) + self.settings.get(&NODE_FAILOVER_DELAY);
        // A Pod that tolerates the loss without a time limit has opted out.
        if eviction.is_none() && !pod.deleting() {
            Elapsed::Nothing
        } else if eviction.is_some_and(|at| self.is_due(at, plan)) {
            Elapsed::Toleration
        } else if cause == Cause::FailedDisk && self.is_due(failover + self.settings.get(&NODE_NOT_READY_GRACE), plan) {
            Elapsed::DiskGrace
        } else if is_shutting_down(&self.input.node.object) || self.is_due(failover, plan) {
            Elapsed::FailoverDelay
        } else {
            Elapsed::Nothing
        }
    }

    pub(super) fn ready_changed(&self) -> Option<&'a Time> {
        let conditions = self.input.node.object.status.as_ref()?.conditions.as_ref();
        conditions::find(conditions, READY)?.last_transition_time.as_ref()
    }

    fn has_kubernetes_evicted(&self, plan: &mut Plan) -> bool {
        self.kubernetes_taints_at.is_some_and(|at| self.is_due(at + DEFAULT_TOLERATION, plan))
    }

    fn is_known_stopped(&self, pod: &Item<PodSummary>) -> bool {
        pod.object.stopped_by_shutdown
            && must_withdraw_stop(&pod.object.metadata)
            && self.agent_obeys()
            && !volume::holds_attachment(pod, self.input.node, self.cache)
    }

    fn is_due(&self, at: Instant, plan: &mut Plan) -> bool {
        if at > self.now.mono {
            plan.requeue(at);
        }
        at <= self.now.mono
    }

    /// The reason that the Pod's [`CONDITION`] should have.
    fn wanted_mark(&self, pod: &'a Item<PodSummary>, action: Action) -> Option<&'static str> {
        let (cause, node) = (self.cause(), &self.input.node.object);
        let is_unknown = self.lease_expired() && self.loss_taint().is_some() && cause != Some(Cause::FailedDisk);
        let is_unconfirmed = self.lease_expired() || (is_shutting_down(node) && pod.object.stopped_by_shutdown);
        if pod.object.replaced || action == Action::Replace {
            Some(REPLACED)
        } else if pod.object.lost {
            Some(WAITING)
        } else if self.input.suspended {
            (cause == Some(Cause::Dead) && node_loss::failover_pause(&node.metadata).is_some()).then_some(PAUSED)
        } else {
            (is_unknown || (is_unconfirmed && self.fence_after(pod).is_some())).then_some(WAITING)
        }
    }

    fn mark(&self, pod: &'a Item<PodSummary>, action: Action, plan: &mut Plan) {
        let Some(reason) = self.wanted_mark(pod, action) else { return };
        let is_marked = match reason {
            REPLACED => pod.object.replaced,
            PAUSED => pod.object.failover_paused,
            _ => pod.object.lost,
        };
        let may_serve = self.input.health != NodeHealth::Dead && !is_shutting_down(&self.input.node.object);
        let is_stale = self.lease_expired() && (pod.object.reported || (pod.object.serving && !may_serve));
        if is_marked && !is_stale {
            return;
        }
        let mut marked = pod.object.decode();
        // An agent repeats its status only if the condition differs from the one that it has answered.
        if is_marked && pods::condition(&marked, CONDITION).is_some_and(|c| c.last_probe_time == Some(self.now.time()))
        {
            plan.requeue(self.now.mono + RECHECK);
            return;
        }
        let node = self.input.node.name();
        let message = match (self.cause(), node_loss::failover_pause(&self.input.node.object.metadata)) {
            (_, Some(why)) if reason == PAUSED => format!("Node {node} is lost, and failover is paused: {why}"),
            (Some(Cause::FailedDisk), _) => format!("The disk of node {node} has failed"),
            (Some(Cause::ShutdownPending | Cause::ShuttingDown), _) => format!("Node {node} is shutting down"),
            _ => format!("Node {node} is lost, and the Pod may still be running there"),
        };
        let condition = |type_: &str, status: &str, reason: &str| PodCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.clone()),
            last_probe_time: Some(self.now.time()),
            ..PodCondition::default()
        };
        let status = marked.status.get_or_insert_default();
        if self.lease_expired() {
            let why = if pod.object.serving && may_serve { AGENT_SILENT } else { NODE_LOST };
            status.reason = Some(NODE_LOST.to_owned());
            status.message = Some(message.clone());
            conditions::set(&mut status.conditions, condition("Ready", "False", why), self.now.time());
        }
        // Only "True" starts the fencing clock.
        let is_lost = if reason == PAUSED { "Unknown" } else { "True" };
        conditions::set(&mut status.conditions, condition(CONDITION, is_lost, reason), self.now.time());
        if reason == REPLACED && self.subject(pod).is_exclusive() {
            self.set_order(&mut marked, Order::Hold);
        } else if pod.object.start_allowed == Some(true) {
            remove_condition(&mut marked, START_ALLOWED);
        }
        plan.writes.push(pod.update(marked));
        if !pod.object.lost {
            plan.events.push(event(pod, NODE_LOST, message).warning());
            plan.events.extend(self.undeclared_driver(pod));
        }
    }

    fn stop(&self, pod: &Item<PodSummary>, plan: &mut Plan) {
        let message = format!("Evicting the Pod: the disk of node {} has failed", self.input.node.name());
        // This reason makes its ReplicaSet wait until it has stopped.
        let reason = Evacuation::DiskFailure.reason();
        let deletion = pod_deletion::delete_once_stopped(pod, self.now);
        plan.writes.extend(deletion.map(|write| pods::as_disruption(write, reason, &message, self.now)));
        plan.events.push(event(pod, reason, message).warning());
    }

    /// The Pod's `fence-after`, if its node enforces it.
    pub(super) fn fence_after(&self, pod: &Item<PodSummary>) -> Option<Duration> {
        if self.agent_obeys() { node_loss::fence_after(&pod.object.metadata) } else { None }
    }

    /// Whether the Pod has `fence-after`, and would run elsewhere. Its node restarts any other when it returns.
    pub(super) fn is_removed_by_timer(&self, pod: &Item<PodSummary>) -> bool {
        let is_movable = pod.controller().is_some_and(|owner| owner.kind != Resource::DaemonSet.name());
        self.fence_after(pod).is_some() && (is_movable || pod.deleting())
    }

    /// Removes a Pod that its node has killed by now. Returns whether that is due.
    fn fence(&self, pod: &'a Item<PodSummary>, plan: &mut Plan) -> bool {
        let (Some(after), Some(marked_at)) = (self.fence_after(pod), (self.marked_at)(pod)) else { return false };
        let due = marked_at + after + stretched(self.settings.get(&FENCE_MARGIN));
        if self.input.suspended || !self.is_removed_by_timer(pod) || !self.is_due(due, plan) {
            return false;
        }
        if !pod.deleting() && !pod.object.is_finished() && !self.can_volumes_follow(pod) {
            plan.requeue(self.now.mono + RECHECK_SUCCESSOR);
            return false;
        }
        if let Some(write) = pods::remove(pod, self.now) {
            let (node, seconds) = (self.input.node.name(), after.as_secs());
            let message = format!("Removing the Pod: node {node} has killed it after {seconds}s out of contact");
            plan.writes.push(pods::as_disruption(write, "Fenced", &message, self.now));
            plan.events.push(event(pod, "Fenced", message).warning());
        }
        true
    }
}

/// A transaction can change a Pod only once, and an original's plan may delete its replacement.
pub(super) fn is_written(pod: &Item<PodSummary>, plan: &Plan) -> bool {
    plan.writes.iter().any(|write| write.key() == pod.key())
}

pub(super) fn event(pod: &Item<PodSummary>, reason: &'static str, message: String) -> EventRecord {
    EventRecord::new(Resource::Pod, &pod.object.metadata, COMPONENT, reason, message)
}
