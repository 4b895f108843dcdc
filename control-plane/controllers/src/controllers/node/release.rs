//! The marked Pods of a node that has returned: reads the [`Facts`] about each replaced one, and carries out the [`Step`].
//!
//! An original stays marked while it starts, and one transaction restores it and deletes its replacement. That creates
//! no Pod and never lowers readiness, so quotas and disruption budgets hold.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Node, Pod, PodCondition, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_model::capabilities::{Capabilities, Capability};
use trellis_model::node_loss::{self, CONDITION, RETURNING, START_ALLOWED};
use trellis_model::{conditions, taints};

use super::decision::{Cause, Successor};
use super::evict::toleration;
use super::handback::{Facts, Original, Protection, Replacement, Step, decide};
use super::lost_pods::{Planner, RECHECK, event, is_written};
use super::protection::Swap;
use super::ready_status;
use super::situation::cause;
use crate::controllers::pods;
use crate::controllers::replicaset::replacement::{Chains, NEXT_TO_START};
use crate::nodes::NodeHealth;
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Item, Phase, Plan, PodSummary, pod_deletion};
use crate::subject::Subject;

/// A container without a probe is Ready before it listens or crashes, so it must first run for this long.
const UNPROBED_UPTIME: Duration = Duration::from_secs(20);

type Replica = Arc<Item<PodSummary>>;

/// What [`START_ALLOWED`] tells an agent.
#[derive(Clone, Copy)]
pub(super) enum Order {
    Start,
    Hold,
    /// Its owner creates no further replacement.
    HoldAsNext,
}

impl Planner<'_> {
    pub(super) fn release(&self, pod: &Item<PodSummary>, plan: &mut Plan) {
        let is_marked = pod.object.lost || pod.object.failover_paused || pod.object.start_allowed.is_some();
        if !is_marked || !pod.object.reported {
            return;
        }
        if !pod.object.replaced || pod.deleting() || pod.object.is_finished() {
            return self.unmark(pod, plan);
        }
        let subject = self.subject(pod);
        let owned = subject.owned();
        let chains = Chains::new(&owned);
        let candidates = chains.replacements(pod).into_iter().map(|other| (self.progress(other), other));
        let best = candidates.max_by_key(|(progress, _)| *progress);
        let replacement = best.map(|(_, other)| other).filter(|other| pods::active(other));
        plan.requeue(self.now.mono + RECHECK);
        if replacement.is_some_and(|other| is_written(other, plan)) {
            return;
        }
        let facts = self.facts(subject, best, &chains);
        // Deleting the middle of a chain would leave its original without a replacement to take over from.
        let links_original = !facts.is_exclusive && subject.original().is_some();
        match decide(facts) {
            Step::KeepReplacement(_) if links_original => {}
            Step::Wait if facts.is_exclusive && facts.may_take_over => self.tell(pod, Order::HoldAsNext, plan),
            Step::Wait if facts.is_exclusive => self.tell(pod, Order::Hold, plan),
            Step::Wait => {}
            Step::StartOriginal => self.tell(pod, Order::Start, plan),
            Step::StopReplacement => {
                self.tell(pod, Order::HoldAsNext, plan);
                self.dismiss(replacement, subject, plan);
            }
            Step::Restore => {
                self.unmark(pod, plan);
                self.dismiss(replacement, subject, plan);
            }
            Step::KeepReplacement(why) => {
                plan.writes.extend(pods::delete(pod, self.now));
                let message = format!("Stays in place of Pod {} on node {}: {why}", pod.name(), self.input.node.name());
                plan.events.extend(replacement.map(|other| event(other, "ReplacementKept", message)));
            }
        }
    }

    fn facts(&self, subject: Subject<'_>, best: Option<(Replacement, &Replica)>, chains: &Chains<'_>) -> Facts {
        let (original, is_exclusive) = (self.original(subject), subject.is_exclusive());
        let protection = match best.filter(|(progress, _)| *progress > Replacement::Unscheduled) {
            None => Protection::None,
            Some((Replacement::Failing | Replacement::Starting, replacement)) => {
                Swap { original: subject, replacement }.own_affinity()
            }
            Some((_, replacement)) => {
                let swap = Swap { original: subject, replacement };
                let affinity = if original == Original::Available { swap.affinity() } else { Protection::None };
                swap.protection().max(affinity)
            }
        };
        let successor = subject.successor();
        let is_usable = self.input.health == NodeHealth::Healthy && self.has_ready_node(subject.pod);
        let must_be_alone = is_exclusive && original == Original::Stopped;
        // An unreliable replica is better than none.
        let is_held_back = self.held_until.is_some() && successor >= Successor::Ready;
        // In a chain, the first original wins.
        let is_back = |earlier: &&Replica| earlier.object.reported && self.has_ready_node(earlier);
        let defers = must_be_alone && chains.originals(subject.pod).iter().any(is_back);
        let has_enough = successor == Successor::Complete || (must_be_alone && subject.has_all_replicas());
        let still_serves = |pod: &&Replica| pod.object.replaced && pod.object.serving && !pod.deleting();
        let is_best_ready = best.is_some_and(|(_, pod)| pod.object.ready);
        Facts {
            original,
            replacement: best.map_or(Replacement::Missing, |(progress, _)| progress),
            is_replacement_ready: is_best_ready || chains.replacements(subject.pod).iter().any(still_serves),
            protection,
            is_exclusive,
            serves_on_node_address: subject.serves_on_node_address(),
            agent_obeys: self.agent_obeys(),
            may_take_over: is_usable && !is_held_back && !defers,
            is_overdue: !defers && !is_held_back && self.is_overdue(subject),
            is_full: has_enough && subject.pod.controller().is_some(),
        }
    }

    fn original(&self, subject: Subject<'_>) -> Original {
        let pod = subject.pod;
        if !pod.object.serving {
            return if has_sandbox(pod) { Original::Started } else { Original::Stopped };
        }
        if self.is_available(subject) { Original::Available } else { Original::Ready }
    }

    fn progress(&self, pod: &Item<PodSummary>) -> Replacement {
        let has_restarted = pod.object.restarts > 0;
        if !pods::active(pod) {
            if self.may_run(pod) { Replacement::Stopping } else { Replacement::Missing }
        } else if node_of(pod).is_none() {
            Replacement::Unscheduled
        } else if !self.has_ready_node(pod) {
            Replacement::Failing
        } else if pod.object.ready && self.is_available(Subject { pod, cache: self.cache }) {
            Replacement::Available
        } else if pod.object.ready && (!has_restarted || self.has_proven_itself(pod)) {
            Replacement::Ready
        } else if pod.object.phase == Phase::Running && !has_restarted && pod.object.last_exit.is_none() {
            Replacement::Starting
        } else {
            Replacement::Failing
        }
    }

    /// For a Pod that its agent reports as Ready.
    fn is_available(&self, subject: Subject<'_>) -> bool {
        let needed = subject.replica_spec().and_then(|spec| u64::try_from(spec.min_ready_seconds).ok()).unwrap_or(0);
        let ready_since = subject.pod.object.ready_changed.as_ref();
        ready_since.is_none_or(|since| self.now.since(since).as_secs() >= needed) && self.has_proven_itself(subject.pod)
    }

    /// Whether each container has a probe, has run for [`UNPROBED_UPTIME`], or has run throughout its node's absence.
    fn has_proven_itself(&self, pod: &Item<PodSummary>) -> bool {
        let pod = pod.object.decode();
        let lost_at = node_loss::condition(&pod).and_then(|condition| condition.last_transition_time.as_ref());
        let is_old = |started: &Time| Some(started) < lost_at || self.now.since(started) >= UNPROBED_UPTIME;
        let is_unprobed =
            |container: &&Container| container.readiness_probe.is_none() && container.startup_probe.is_none();
        let mut unprobed = pod.spec.iter().flat_map(|spec| &spec.containers).filter(is_unprobed);
        unprobed.all(|container| started_at(&pod, &container.name).is_none_or(is_old))
    }

    /// Whether a Pod that is no replica may still have a process. One that a failover has given up does not count.
    fn may_run(&self, pod: &Item<PodSummary>) -> bool {
        let Some(node) = self.host(pod) else { return false };
        let is_lost = matches!(cause(node), Some(Cause::Dead | Cause::NotReady));
        let has_stopped = pod.object.is_finished() || pod.object.stopped_by_shutdown;
        if (is_lost && pod.object.replaced) || has_stopped {
            return false;
        }
        pod.deleting() || (pod.object.reported && has_sandbox(pod))
    }

    fn host(&self, pod: &Item<PodSummary>) -> Option<&Node> {
        Some(&self.cache.get::<Node>("", node_of(pod)?)?.object)
    }

    pub(super) fn has_ready_node(&self, pod: &Item<PodSummary>) -> bool {
        self.host(pod).and_then(ready_status) == Some("True")
    }

    /// An exclusive replacement has until the original's toleration ends. An original has as long from its node's return.
    fn is_overdue(&self, subject: Subject<'_>) -> bool {
        let lost = Taint { key: taints::UNREACHABLE.into(), effect: taints::NO_EXECUTE.into(), ..Taint::default() };
        let (Some(toleration), Some(marked_at)) = (toleration(subject.pod, &lost), (self.marked_at)(subject.pod))
        else {
            return false;
        };
        let returned = self.ready_changed();
        let has_had_time = subject.is_exclusive() || returned.is_none_or(|at| self.now.since(at) >= toleration);
        has_had_time && self.now.mono >= marked_at + toleration
    }

    /// An outdated agent, or a node without one, may neither fence a Pod nor keep it stopped.
    pub(super) fn agent_obeys(&self) -> bool {
        Capabilities::of_node(&self.input.node.object).contains(Capability::Baseline)
    }

    pub(super) fn tell(&self, pod: &Item<PodSummary>, order: Order, plan: &mut Plan) {
        let mut told = pod.object.decode();
        if self.set_order(&mut told, order) {
            plan.writes.push(pod.update(told));
        }
    }

    /// Returns whether that has changed the Pod.
    pub(super) fn set_order(&self, pod: &mut Pod, order: Order) -> bool {
        let (status, reason, message) = match order {
            Order::Start => ("True", RETURNING, "The Pod starts again, to take over from its replacement"),
            Order::Hold => ("False", "ReplacementMayRun", "The Pod must not run beside its replacement"),
            Order::HoldAsNext => ("False", NEXT_TO_START, "The Pod starts if its replacement stops"),
        };
        let condition = PodCondition {
            type_: START_ALLOWED.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            ..PodCondition::default()
        };
        self.agent_obeys()
            && conditions::set(&mut pod.status.get_or_insert_default().conditions, condition, self.now.time())
    }

    fn unmark(&self, pod: &Item<PodSummary>, plan: &mut Plan) {
        let mut released = pod.object.decode();
        remove_condition(&mut released, CONDITION);
        remove_condition(&mut released, START_ALLOWED);
        plan.writes.push(pod.update(released));
        plan.events.push(event(pod, "NodeReturned", format!("Node {} is back", self.input.node.name())));
    }

    fn dismiss(&self, replacement: Option<&Replica>, original: Subject<'_>, plan: &mut Plan) {
        let Some(pod) = replacement else { return };
        let must_confirm = original.is_exclusive() && node_of(pod).is_some();
        let deletion =
            if must_confirm { pod_deletion::delete_once_stopped(pod, self.now) } else { pods::delete(pod, self.now) };
        plan.writes.extend(deletion);
        let message = format!("Gives way to Pod {}: node {} is back", original.pod.name(), self.input.node.name());
        plan.events.push(event(pod, "OriginalReturned", message));
    }
}

pub(super) fn remove_condition(pod: &mut Pod, type_: &str) {
    if let Some(all) = pod.status.as_mut().and_then(|status| status.conditions.as_mut()) {
        all.retain(|condition| condition.type_ != type_);
    }
}

/// An agent restarts the containers of such a Pod without asking.
fn has_sandbox(pod: &Item<PodSummary>) -> bool {
    let decoded = pod.object.decode();
    let condition = pods::condition(&decoded, "PodReadyToStartContainers");
    !pod.object.stopped_by_shutdown && condition.is_some_and(|condition| condition.status == "True")
}

fn started_at<'a>(pod: &'a Pod, container: &str) -> Option<&'a Time> {
    let statuses = pod.status.as_ref()?.container_statuses.as_ref()?;
    let status = statuses.iter().find(|status| status.name == container)?;
    status.state.as_ref()?.running.as_ref()?.started_at.as_ref()
}
