//! The CronJob controller.
//!
//! One transaction creates a Job and advances `status.lastScheduleTime`, so a change of leader neither doubles nor
//! drops a run.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use trellis_model::Resource;
use trellis_model::batch::{self, Schedule};

use crate::reconcile::{
    Cache, Context, Controller, EventRecord, Item, Now, ObjectKey, Plan, Watch, Write, Written, controller_ref,
};

const COMPONENT: &str = "cronjob-controller";
const SCHEDULED_TIMESTAMP: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// Timers are monotonic and schedules follow the wall clock; this bounds the error after a step of the latter.
const MAX_TIMER: Duration = Duration::from_secs(60);
/// A time further ahead came from a wrong clock. Waiting for a nearer one keeps a slow leader from repeating a run.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_hours(1);
/// Old Jobs deleted in one transaction.
const BURST: usize = 100;

/// Creates Jobs on schedule and deletes old ones.
#[derive(Debug, Default)]
pub(crate) struct CronJobController {
    /// Why a CronJob's run has not started, so that each reason is recorded once.
    reported: HashMap<ObjectKey, EventRecord>,
    /// Replaces a last run that lies in the future. It is not stored, because the wrong clock may be this leader's.
    counting_from: HashMap<ObjectKey, Timestamp>,
}

impl Controller for CronJobController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::primary::<CronJob>(), Watch::owned::<Job>()]
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let (cache, reported) = (cx.cache, self.reported.remove(key));
        let counting_from = self.counting_from.remove(key);
        let Some(cron) = cache.by_key::<CronJob>(key).filter(|cron| !cron.deleting()) else { return Plan::default() };
        let spec = &cron.object.spec;
        let jobs = cache.owned_by::<Job>(cron.uid());
        let last_run = cron.object.status.as_ref().and_then(|status| status.last_schedule_time.as_ref());
        let previous = last_run.or(cron.object.metadata.creation_timestamp.as_ref());
        let mut previous = previous.map_or(cx.now.wall, |time| time.0);
        if !is_plausible(previous, cx.now) {
            previous = counting_from.filter(|time| is_plausible(*time, cx.now)).unwrap_or(cx.now.wall);
            self.counting_from.insert(key.clone(), previous);
        }
        // In a transaction of its own, which commits even if admission refuses the next Job.
        let mut plan = housekeeping(cron, spec, &jobs, cx.now);
        if plan.writes.is_empty()
            && spec.suspend != Some(true)
            && let Err(obstacle) = start_due_run(cron, spec, previous, cache, cx.now, &mut plan)
        {
            if reported.as_ref() != Some(&*obstacle) {
                cx.record((*obstacle).clone());
            }
            self.reported.insert(key.clone(), *obstacle);
        }
        plan
    }

    fn completed(&mut self, key: &ObjectKey, result: &Written, cx: &mut Context<'_>) {
        if let (Some((_, reason)), Some(cron)) = (result.refusal(), cx.cache.by_key::<CronJob>(key)) {
            cx.record(event(cron, "FailedCreate", format!("Error creating job: {reason}")).warning());
        }
    }
}

fn is_plausible(time: Timestamp, now: &Now) -> bool {
    time.duration_since(now.wall) <= MAX_CLOCK_SKEW
}

fn event(cron: &Item<CronJob>, reason: &'static str, message: String) -> EventRecord {
    EventRecord::new(Resource::CronJob, &cron.object.metadata, COMPONENT, reason, message)
}

fn with_status(cron: &Item<CronJob>, status: CronJobStatus) -> Write {
    cron.update(CronJob { status: Some(status), ..cron.object.clone() })
}

/// Brings the status up to date with the Jobs, and applies the history limits.
fn housekeeping(cron: &Item<CronJob>, spec: &CronJobSpec, jobs: &[Arc<Item<Job>>], now: &Now) -> Plan {
    // What a wrong clock dated in the future has happened before all else.
    let recency = |time: &Time| (is_plausible(time.0, now), time.0);
    let mut plan = Plan::default();
    let old = cron.object.status.clone().unwrap_or_default();
    let mut active = Vec::new();
    for reference in old.active.iter().flatten() {
        let name = reference.name.as_deref().unwrap_or_default();
        match jobs.iter().find(|job| job.name() == name).map(|job| (job, batch::finished(&job.object))) {
            // The uid is assigned when the Job is created.
            Some((job, None)) => active.push(ObjectReference { uid: Some(job.uid().to_owned()), ..reference.clone() }),
            Some((_, Some(end))) => {
                let message = format!("Saw completed job: {name}, condition: {}", end.type_);
                plan.events.push(event(cron, "SawCompletedJob", message));
            }
            None => plan.events.push(event(cron, "MissingJob", format!("Active job went missing: {name}"))),
        }
    }
    let completions = jobs.iter().filter_map(|job| job.object.status.as_ref()?.completion_time.clone());
    let status = CronJobStatus {
        active: Some(active).filter(|active| !active.is_empty()),
        last_schedule_time: old.last_schedule_time.clone(),
        last_successful_time: completions.chain(old.last_successful_time.clone()).max_by_key(recency),
    };
    if status != old {
        plan.writes.push(with_status(cron, status));
    }
    for (end, limit) in [("Complete", spec.successful_jobs_history_limit), ("Failed", spec.failed_jobs_history_limit)] {
        let ended = jobs.iter().filter(|job| !job.deleting() && batch::true_condition(&job.object, end).is_some());
        let mut ended: Vec<_> = ended.collect();
        ended.sort_by_key(|job| job.object.status.as_ref().and_then(|status| status.start_time.as_ref()).map(recency));
        let keep = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
        ended.truncate(ended.len().saturating_sub(keep).min(BURST));
        ended.into_iter().for_each(|job| delete(cron, job, &mut plan));
    }
    plan
}

fn delete(cron: &Item<CronJob>, job: &Item<Job>, plan: &mut Plan) {
    plan.writes.push(job.delete());
    plan.events.push(event(cron, "SuccessfulDelete", format!("Deleted job {}", job.name())));
}

/// Starts the latest run that is due, and sets the timer for the next. The error says why a run cannot start.
fn start_due_run(
    cron: &Item<CronJob>,
    spec: &CronJobSpec,
    previous: Timestamp,
    cache: &Cache,
    now: &Now,
    plan: &mut Plan,
) -> Result<(), Box<EventRecord>> {
    let warning = |reason: &'static str, message: String| Box::new(event(cron, reason, message).warning());
    plan.requeue(now.mono + MAX_TIMER);
    let schedule = Schedule::parse(&spec.schedule).map_err(|why| warning("UnparseableSchedule", why))?;
    let zone = batch::time_zone(spec.time_zone.as_deref()).map_err(|why| warning("UnknownTimeZone", why))?;
    let mut status = cron.object.status.clone().unwrap_or_default();
    let due = schedule.latest(previous, now.wall, &zone);
    if let Some(next) = schedule.next_after(due.unwrap_or(previous), &zone) {
        plan.requeue(now.mono + next.duration_since(now.wall).unsigned_abs().min(MAX_TIMER));
    }
    let Some(due) = due else { return Ok(()) };
    if spec.starting_deadline_seconds.is_some_and(|limit| now.wall.as_second() - due.as_second() > limit) {
        return Err(warning("MissSchedule", format!("Missed scheduled time to start a job: {due}")));
    }
    let mut active = status.active.take().unwrap_or_default();
    let policy = spec.concurrency_policy.as_deref();
    if policy == Some("Forbid") && !active.is_empty() {
        let message = format!("Not starting the run of {due}: a job is still active and concurrencyPolicy is Forbid");
        return Err(Box::new(event(cron, "JobAlreadyActive", message)));
    }
    let name = format!("{}-{}", cron.name(), due.as_second() / if schedule.is_sub_minute() { 1 } else { 60 });
    if cache.get::<Job>(cron.namespace(), &name).is_some() {
        return Err(warning("FailedCreate", format!("Error creating job: a job named {name} already exists")));
    }
    if policy == Some("Replace") {
        let jobs = active.drain(..).filter_map(|job| cache.get::<Job>(cron.namespace(), job.name.as_deref()?));
        let replaced: Vec<_> = jobs.filter(|job| !job.deleting()).collect();
        replaced.iter().for_each(|job| delete(cron, job, plan));
        // A Job with finalizers uses its quota until it is gone, so a refusal of the new one must not undo its deletion.
        if replaced.iter().any(|job| job.object.metadata.finalizers.as_ref().is_some_and(|all| !all.is_empty())) {
            plan.writes.push(cron.check());
            return Ok(());
        }
    }
    let created = event(cron, "SuccessfulCreate", format!("Created job {name}"));
    active.push(ObjectReference {
        api_version: Some(Resource::Job.api_version().to_owned()),
        kind: Some(Resource::Job.name().to_owned()),
        namespace: Some(cron.namespace().to_owned()),
        name: Some(name.clone()),
        ..ObjectReference::default()
    });
    (status.active, status.last_schedule_time) = (Some(active), Some(Time(due)));
    plan.writes.extend([with_status(cron, status), Write::Create(new_job(cron, spec, name, due).into())]);
    plan.events.push(created);
    Ok(())
}

fn new_job(cron: &Item<CronJob>, spec: &CronJobSpec, name: String, due: Timestamp) -> Job {
    let template = spec.job_template.clone();
    let ObjectMeta { labels, mut annotations, .. } = template.metadata.unwrap_or_default();
    annotations.get_or_insert_default().insert(SCHEDULED_TIMESTAMP.to_owned(), due.to_string());
    let metadata = ObjectMeta {
        name: Some(name),
        namespace: Some(cron.namespace().to_owned()),
        labels,
        annotations,
        owner_references: Some(vec![controller_ref(Resource::CronJob, &cron.object.metadata)]),
        ..ObjectMeta::default()
    };
    Job { metadata, spec: template.spec, status: None }
}
