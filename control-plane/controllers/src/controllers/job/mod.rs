//! The Job controller.
//!
//! Every Pod is created with a finalizer. One transaction counts a finished Pod in the Job's status and removes that
//! finalizer, so each Pod is counted exactly once, whichever leader does it.
//!
//! Cost of a plan: O(Pods of the Job). A change in a Pod's readiness needs none.

mod controller;
mod members;
mod policy;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub(crate) use controller::JobController;
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::PodTemplate;
use trellis_model::batch::{self, BUILT_IN_CONTROLLER, Indexes};
use trellis_model::{AnyObject, Resource, conditions};

use self::members::{Failures, State};
use self::policy::{Action, Verdict};
use super::pods;
use crate::reconcile::builtin::node_of;
use crate::reconcile::{EventRecord, Item, Now, Phase, Plan, PodSummary, TRANSACTION_BYTES, Write};

const COMPONENT: &str = "job-controller";
/// Pods that one transaction counts, and that it creates or deletes.
const BURST: usize = 100;
/// Longer timers are split, which also corrects them after a step of the wall clock.
const MAX_TIMER: Duration = Duration::from_secs(600);
/// No backoff limit stops a Job whose Pods are evicted at once and whose policy ignores that. This paces it.
const MIN_IGNORED_AGE: Duration = Duration::from_secs(2);

/// What a plan is made from.
#[derive(Debug)]
pub struct Input<'a> {
    /// The Job.
    pub job: &'a Item<Job>,
    /// The Pods that it controls.
    pub pods: &'a [Arc<Item<PodSummary>>],
    /// How many Pods the plan may create.
    pub max_creates: usize,
}

/// Plans one transaction, which must not be split.
pub fn plan(input: &Input<'_>, now: &Now, random: &mut dyn FnMut() -> u64) -> Plan {
    let job = input.job;
    let Some(spec) = &job.object.spec else { return Plan::default() };
    if job.deleting() || batch::finished(&job.object).is_some() {
        return clean_up(input, spec, now);
    }
    if !is_built_in(spec) {
        return Plan::default();
    }
    let mut planner = Planner::new(input, spec, now);
    planner.run(random);
    planner.finish()
}

fn is_built_in(spec: &JobSpec) -> bool {
    spec.managed_by.as_deref().is_none_or(|manager| manager == BUILT_IN_CONTROLLER)
}

/// Releases the Pods of a finished or deleted Job, and applies `ttlSecondsAfterFinished`.
fn clean_up(input: &Input<'_>, spec: &JobSpec, now: &Now) -> Plan {
    let tracked = input.pods.iter().filter(|pod| members::is_tracked(pod));
    let mut plan = Plan::new(tracked.take(BURST).map(|pod| members::release(pod))).splittable();
    let finished = batch::finished(&input.job.object).and_then(|c| c.last_transition_time.as_ref());
    if let (Some(at), Some(ttl), false) = (finished, spec.ttl_seconds_after_finished, input.job.deleting()) {
        match seconds(ttl.into()).saturating_sub(now.since(at)) {
            Duration::ZERO => plan.writes.push(input.job.delete()),
            left => plan.requeue(now.mono + left.min(MAX_TIMER)),
        }
    }
    plan
}

fn seconds(count: i64) -> Duration {
    Duration::from_secs(count.try_into().unwrap_or(0))
}

fn count(length: usize) -> i32 {
    length.try_into().unwrap_or(i32::MAX)
}

fn event(job: &Item<Job>, reason: &'static str, message: String) -> EventRecord {
    EventRecord::new(Resource::Job, &job.object.metadata, COMPONENT, reason, message)
}

/// The Job as the transaction leaves it.
struct Planner<'a> {
    input: &'a Input<'a>,
    spec: &'a JobSpec,
    now: &'a Now,
    status: JobStatus,
    completed: Indexes,
    failed_indexes: Indexes,
    active: Vec<&'a Item<PodSummary>>,
    terminating: Vec<&'a Item<PodSummary>>,
    /// With `backoffLimitPerIndex`, the last failed Pod of an index carries its failure count. It keeps its finalizer
    /// until the transaction that creates its replacement.
    retries: BTreeMap<i32, &'a Item<PodSummary>>,
    /// The message of a matching FailJob rule.
    fatal: Option<String>,
    created: usize,
    /// [`BURST`], or fewer if the Pods are large.
    burst: usize,
    plan: Plan,
}

impl<'a> Planner<'a> {
    fn new(input: &'a Input<'a>, spec: &'a JobSpec, now: &'a Now) -> Self {
        let status = input.job.object.status.clone().unwrap_or_default();
        let [completed, failed_indexes] = [&status.completed_indexes, &status.failed_indexes].map(|text| {
            let mut set: Indexes = text.as_deref().unwrap_or_default().parse().unwrap_or_default();
            set.truncate(spec.completions.unwrap_or(0));
            set
        });
        let template = PodTemplate { template: Some(spec.template.clone()), ..PodTemplate::default() };
        let pod_bytes = AnyObject::from(template).encode().len() + 4096;
        let in_state = |state: State| -> Vec<&'a Item<PodSummary>> {
            input.pods.iter().map(|pod| &**pod).filter(|pod| members::state(pod) == state).collect()
        };
        Self {
            input,
            spec,
            now,
            status,
            completed,
            failed_indexes,
            active: in_state(State::Active),
            terminating: in_state(State::Terminating),
            retries: BTreeMap::new(),
            fatal: None,
            created: 0,
            // A transaction counts, creates and releases up to this many each.
            burst: (TRANSACTION_BYTES / 3 / pod_bytes).clamp(1, BURST),
            plan: Plan::default(),
        }
    }

    fn run(&mut self, random: &mut dyn FnMut() -> u64) {
        let all_counted = self.count_finished();
        if self.verdict().is_none() {
            self.follow_suspension();
        }
        if let Some(verdict) = self.verdict().or_else(|| self.decide()) {
            self.wind_down(&verdict, all_counted);
        } else if all_counted {
            self.scale(random);
        }
        let old_refusals = members::old_refusals(self.input.pods).take(self.burst);
        self.plan.writes.extend(old_refusals.filter_map(|pod| pods::delete(pod, self.now)));
    }

    fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    fn waits_for_termination(&self) -> bool {
        self.spec.pod_replacement_policy.as_deref() == Some("Failed")
    }

    /// The Pod's index, if the Job is Indexed and still has it.
    fn index(&self, pod: &Item<PodSummary>) -> Option<i32> {
        let end = self.spec.completions.filter(|_| batch::is_indexed(self.spec))?;
        members::index(pod).filter(|index| (0..end).contains(index))
    }

    fn is_decided(&self, index: i32) -> bool {
        self.completed.contains(index) || self.failed_indexes.contains(index)
    }

    fn succeeded(&self) -> i32 {
        if batch::is_indexed(self.spec) { self.completed.count() } else { self.status.succeeded.unwrap_or(0) }
    }

    fn wake_in(&mut self, time: Duration) {
        self.plan.requeue(self.now.mono + time.min(MAX_TIMER));
    }

    /// Counts and releases the Pods that have finished. Returns false if some must wait for the next transaction.
    fn count_finished(&mut self) -> bool {
        let all = self.input.pods;
        for pod in all.iter().filter(|pod| members::is_tracked(pod)) {
            match members::state(pod) {
                State::Active => {}
                State::Terminating if self.waits_for_termination() => {}
                _ if self.plan.writes.len() >= self.burst => return false,
                State::Succeeded => self.on_success(pod),
                State::Failed | State::Terminating => self.on_failure(pod),
            }
        }
        true
    }

    fn on_success(&mut self, pod: &Item<PodSummary>) {
        if let Some(index) = self.index(pod).filter(|index| !self.failed_indexes.contains(*index)) {
            self.completed.insert(index);
        }
        self.status.succeeded = Some(self.status.succeeded.unwrap_or(0).saturating_add(1));
        self.plan.writes.push(members::release(pod));
    }

    fn on_failure(&mut self, pod: &'a Item<PodSummary>) {
        let action = policy::action(self.spec, pod);
        let age = pod.object.metadata.creation_timestamp.as_ref().map_or(Duration::MAX, |at| self.now.since(at));
        if action == Action::Ignore && pod.deleting() && age < MIN_IGNORED_AGE {
            if !self.terminating.iter().any(|listed| std::ptr::eq(*listed, pod)) {
                self.terminating.push(pod);
            }
            return self.wake_in(MIN_IGNORED_AGE - age);
        }
        if let Action::FailJob(message) = &action {
            self.fatal.get_or_insert_with(|| message.clone());
        }
        let open = self.index(pod).filter(|index| !self.is_decided(*index));
        let (Some(index), Some(limit)) = (open, self.spec.backoff_limit_per_index) else {
            return self.count_failure(pod);
        };
        if action == Action::FailIndex || self.failures_after(pod).counted > limit {
            self.failed_indexes.insert(index);
            self.count_failure(pod);
        } else if self.retries.get(&index).is_some_and(|other| Failures::of(other) >= Failures::of(pod)) {
            self.count_failure(pod);
        } else if let Some(earlier) = self.retries.insert(index, pod) {
            self.count_failure(earlier);
        }
    }

    /// The failures of a failed Pod's index, its own included.
    fn failures_after(&self, pod: &Item<PodSummary>) -> Failures {
        Failures::of(pod).plus_one(policy::action(self.spec, pod) == Action::Ignore)
    }

    fn count_failure(&mut self, pod: &Item<PodSummary>) {
        if policy::action(self.spec, pod) != Action::Ignore {
            self.add_failed();
        }
        self.plan.writes.push(members::release(pod));
    }

    fn add_failed(&mut self) {
        self.status.failed = Some(self.status.failed.unwrap_or(0).saturating_add(1));
    }

    fn set_condition(&mut self, type_: &str, status: &str, reason: &str, message: &str) {
        let condition = JobCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_probe_time: Some(self.now.time()),
            last_transition_time: None,
        };
        conditions::set(&mut self.status.conditions, condition, self.now.time());
    }

    /// Maintains the Suspended condition and the start time, from which the deadline counts.
    fn follow_suspension(&mut self) {
        let job = self.input.job;
        match (self.is_suspended(), conditions::is_true(self.status.conditions.as_ref(), "Suspended")) {
            (true, false) => {
                self.set_condition("Suspended", "True", "JobSuspended", "Job suspended");
                self.plan.events.push(event(job, "Suspended", "Job suspended".to_owned()));
                self.status.start_time = None;
            }
            (false, true) => {
                self.set_condition("Suspended", "False", "JobResumed", "Job resumed");
                self.plan.events.push(event(job, "Resumed", "Job resumed".to_owned()));
                self.status.start_time = Some(self.now.time());
            }
            (false, false) if self.status.start_time.is_none() => self.status.start_time = Some(self.now.time()),
            _ => {}
        }
    }

    /// Stops the remaining Pods, and ends the Job once they are gone.
    fn wind_down(&mut self, verdict: &Verdict, all_counted: bool) {
        if self.verdict().is_none() {
            self.set_condition(verdict.interim_condition(), "True", &verdict.reason, &verdict.message);
        }
        let idle = all_counted && self.active.is_empty() && self.terminating.is_empty() && self.retries.is_empty();
        for pod in std::mem::take(&mut self.retries).into_values().take(self.burst) {
            self.count_failure(pod);
        }
        for pod in self.active.clone().into_iter().take(self.burst) {
            if !verdict.succeeded && members::is_tracked(pod) {
                self.add_failed();
            }
            self.stop(pod);
        }
        if !idle {
            return;
        }
        let job = self.input.job;
        if verdict.succeeded {
            self.set_condition("Complete", "True", &verdict.reason, &verdict.message);
            self.status.completion_time = Some(self.now.time());
            self.plan.events.push(event(job, "Completed", "Job completed".to_owned()));
        } else {
            self.set_condition("Failed", "True", &verdict.reason, &verdict.message);
            self.plan.events.push(event(job, verdict.event_reason(), verdict.message.clone()).warning());
        }
    }

    /// Deletes an active Pod without its finalizer, so that it is not counted later.
    fn stop(&mut self, pod: &'a Item<PodSummary>) {
        self.active.retain(|other| !std::ptr::eq(*other, pod));
        self.terminating.push(pod);
        self.plan.writes.extend(pods::delete(&members::untracked(pod), self.now));
        self.plan.events.push(event(self.input.job, "SuccessfulDelete", format!("Deleted pod: {}", pod.name())));
    }

    fn wanted(&self) -> usize {
        let parallelism = self.spec.parallelism.unwrap_or(1);
        let wanted = match self.spec.completions {
            _ if self.is_suspended() => 0,
            Some(all) => parallelism.min(all - self.succeeded() - self.failed_indexes.count()),
            // In a work queue, one success means that the queue is empty.
            None if self.succeeded() > 0 => parallelism.min(count(self.active.len())),
            None => parallelism,
        };
        wanted.try_into().unwrap_or(0)
    }

    fn scale(&mut self, random: &mut dyn FnMut() -> u64) {
        // The Pods that have made the most progress come first, and stay.
        let mut ranked = self.active.clone();
        ranked.sort_by_key(|pod| {
            let created = pod.object.metadata.creation_timestamp.clone();
            (node_of(pod).is_none(), pod.object.phase != Phase::Running, !pod.object.ready, created)
        });
        let (indexed, wanted, mut taken) = (batch::is_indexed(self.spec), self.wanted(), BTreeSet::new());
        let (useful, useless): (Vec<_>, Vec<_>) = ranked.into_iter().partition(|pod| {
            !indexed || self.index(pod).is_some_and(|index| !self.is_decided(index) && taken.insert(index))
        });
        if !useless.is_empty() || useful.len() > wanted {
            let surplus = useless.into_iter().chain(useful.into_iter().skip(wanted));
            return surplus.take(self.burst).for_each(|pod| self.stop(pod));
        }
        let needless = self.retries.keys().copied().filter(|index| self.is_decided(*index) || taken.contains(index));
        let needless: Vec<i32> = needless.take(self.burst).collect();
        needless.into_iter().for_each(|index| self.end_retry(index));
        let mut missing = wanted - useful.len();
        if self.waits_for_termination() {
            missing = missing.saturating_sub(self.terminating.len());
            taken.extend(self.terminating.iter().filter_map(|pod| members::index(pod)));
        }
        let missing = missing.min(self.burst).min(self.input.max_creates);
        if missing == 0 {
            return;
        }
        if self.spec.backoff_limit_per_index.is_none() {
            let delay = members::remaining_backoff(self.input.pods, self.now);
            if !delay.is_zero() {
                return self.wake_in(delay);
            }
        }
        if indexed {
            self.create_indexed(missing, &taken, random);
        } else {
            (0..missing).for_each(|_| self.create(None, Failures::default(), random()));
        }
    }

    fn end_retry(&mut self, index: i32) {
        if let Some(pod) = self.retries.remove(&index) {
            self.count_failure(pod);
        }
    }

    fn create_indexed(&mut self, missing: usize, taken: &BTreeSet<i32>, random: &mut dyn FnMut() -> u64) {
        let mut next = 0;
        while self.created < missing {
            let index = self.completed.next_absent(next);
            if index >= self.spec.completions.unwrap_or(0) {
                return;
            }
            next = index + 1;
            if taken.contains(&index) || self.failed_indexes.contains(index) {
                continue;
            }
            let failed = self.retries.get(&index).copied();
            let failures = failed.map(|pod| self.failures_after(pod)).unwrap_or_default();
            match failed.map_or(Duration::ZERO, |pod| members::backoff_after(pod, failures.total(), self.now)) {
                Duration::ZERO => {
                    self.end_retry(index);
                    self.create(Some(index), failures, random());
                }
                delay => self.wake_in(delay),
            }
        }
    }

    fn create(&mut self, index: Option<i32>, failures: Failures, random: u64) {
        let pod = members::new_pod(self.input.job, self.spec, index, failures, random);
        let message = format!("Created pod: {}", pod.metadata.name.as_deref().unwrap_or_default());
        self.plan.events.push(event(self.input.job, "SuccessfulCreate", message));
        self.plan.writes.push(Write::Create(pod.into()));
        self.created += 1;
    }

    fn finish(self) -> Plan {
        let succeeded = self.succeeded();
        let Self { input, spec, mut status, mut plan, .. } = self;
        let positive = |n: i32| Some(n).filter(|n| *n > 0);
        status.succeeded = positive(succeeded);
        status.active = positive(count(self.active.len() + self.created));
        status.ready = Some(count(self.active.iter().filter(|pod| pod.object.ready).count()));
        status.terminating = Some(count(self.terminating.len()));
        status.completed_indexes = Some(self.completed.to_string()).filter(|text| !text.is_empty());
        status.failed_indexes = spec.backoff_limit_per_index.map(|_| self.failed_indexes.to_string());
        status.uncounted_terminated_pods = Some(Default::default());
        let job = input.job;
        if job.object.status.as_ref() == Some(&status) {
            plan.writes.insert(0, job.check());
        } else {
            plan.writes.insert(0, job.update(Job { status: Some(status), ..job.object.clone() }));
        }
        plan
    }
}
