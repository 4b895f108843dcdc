//! Connects the Job planner to the cache.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::batch::v1::Job;
use trellis_model::Resource;
use trellis_model::batch::{self, TRACKING_FINALIZER};
use trellis_model::selector::LabelSelector;

use super::{BURST, COMPONENT, Input, members};
use crate::controllers::pods;
use crate::controllers::workload::settled::{Recount, Settled};
use crate::reconcile::cache::OwnerCounts;
use crate::reconcile::{
    Cache, Change, Context, Controller, Item, MetaEdit, Now, ObjectKey, Plan, PodSummary, Priority, Watch, Write,
    Written,
};

const FIRST_RETRY: Duration = Duration::from_millis(250);
const MAX_RETRY: Duration = Duration::from_secs(15);

/// Runs Jobs to completion, and deletes them after their TTL.
#[derive(Debug, Default)]
pub(crate) struct JobController {
    throttles: HashMap<ObjectKey, Throttle>,
    settled: Settled<Job>,
}

/// Paces a Job whose Pods admission has refused. Until `retry_at` its plans create nothing, so that they commit.
#[derive(Debug)]
struct Throttle {
    retry_at: Instant,
    delay: Duration,
    /// Starts at 1, because a quota may have room for some Pods, and doubles with each success.
    batch: usize,
    /// Whether the last plan creates Pods.
    creating: bool,
}

impl Controller for JobController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::primary::<Job>(), Watch::owned::<PodSummary>(), Watch::mapped(abandoned), Watch::mapped(adopters)]
    }

    fn priority(&self) -> Priority {
        Priority::High
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        self.settled.observe(change, cx.cache, adopters);
        if let (Some(job), None) = (change.before::<Job>(), change.after::<Job>()) {
            self.throttles.remove(&change.key);
            let cache = cx.cache;
            for pod in cache.owned_by::<PodSummary>(job.uid()) {
                abandoned(&pod, cache).into_iter().for_each(|key| cx.enqueue(key));
            }
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let (cache, now) = (cx.cache, cx.now);
        if key.kind == Resource::Pod {
            let pod = cache.by_key::<PodSummary>(key).filter(|pod| is_abandoned(pod, cache));
            return Plan::new(pod.map(|pod| members::release(pod)));
        }
        let Some(job) = cache.by_key::<Job>(key) else { return Plan::default() };
        let throttle = self.throttles.get_mut(key);
        let max_creates = throttle.as_ref().map_or(BURST, |t| if t.retry_at > now.mono { 0 } else { t.batch });
        // A plan that creates in a terminating Namespace is dropped, and with it the removal of the Pods' finalizers.
        let allowed = if cache.active_namespace(job.namespace()).is_some() { max_creates } else { 0 };
        let mut plan = self.settled.plan(job, cache, now, || {
            let owned = cache.owned_by::<PodSummary>(job.uid());
            let claims = claim(job, &owned, cache);
            if !claims.is_empty() {
                return Plan::new(claims.into_iter().chain([job.check()])).splittable();
            }
            super::plan(&Input { job, pods: &owned, max_creates: allowed }, now, &mut || cx.random())
        });
        if allowed == 0 {
            // It may lack Pods.
            self.settled.forget(key);
        }
        if let Some(throttle) = throttle {
            throttle.creating = plan.writes.iter().any(|write| matches!(write, Write::Create(_)));
            if max_creates == 0 {
                plan.requeue(throttle.retry_at);
            }
        }
        plan
    }

    fn completed(&mut self, key: &ObjectKey, result: &Written, cx: &mut Context<'_>) {
        let Some(job) = cx.cache.by_key::<Job>(key).filter(|_| key.kind == Resource::Job) else { return };
        let now = cx.now.mono;
        if let Some((pod, reason)) = result.refusal() {
            let mut message = format!("Error creating: {reason}");
            if pod.kind == Resource::Pod {
                // Each attempt generates another name; without it the message is stable.
                message = message.replace(&*pod.name, &format!("{}-", key.name));
            }
            cx.record(super::event(job, "FailedCreate", message).warning());
            let delay = self.throttles.get(key).map_or(FIRST_RETRY, |t| (t.delay * 2).clamp(FIRST_RETRY, MAX_RETRY));
            self.throttles.insert(key.clone(), Throttle { retry_at: now + delay, delay, batch: 1, creating: false });
        } else if let (Written::Done(_), Some(throttle)) = (result, self.throttles.get_mut(key)) {
            // The Job has changed; one of its Pods may have freed quota.
            (throttle.delay, throttle.retry_at) = (Duration::ZERO, throttle.retry_at.min(now + FIRST_RETRY));
            if throttle.creating {
                throttle.batch = (throttle.batch * 2).min(BURST);
            }
        }
    }
}

impl Recount for Job {
    fn recount(&self, counts: &OwnerCounts, _: &Now) -> Option<(Self, Option<Duration>)> {
        let running = self.metadata.deletion_timestamp.is_none() && batch::finished(self).is_none();
        if !running || !super::is_built_in(self.spec.as_ref()?) {
            return None;
        }
        let mut job = self.clone();
        job.status.as_mut()?.ready = Some(counts.reported_ready);
        Some((job, None))
    }
}

/// Whether the Pod has the tracking finalizer, but no Job that would remove it.
fn is_abandoned(pod: &Item<PodSummary>, cache: &Cache) -> bool {
    members::is_tracked(pod)
        && pod
            .controller()
            .is_none_or(|owner| cache.get::<Job>(pod.namespace(), &owner.name).is_none_or(|job| job.uid() != owner.uid))
}

fn abandoned(pod: &Item<PodSummary>, cache: &Cache) -> Vec<ObjectKey> {
    is_abandoned(pod, cache).then(|| pod.key()).into_iter().collect()
}

/// The Jobs that might adopt this Pod.
fn adopters(pod: &Item<PodSummary>, cache: &Cache) -> Vec<ObjectKey> {
    if pod.controller().is_some() || !pods::active(pod) || pod.object.metadata.labels.is_none() {
        return Vec::new();
    }
    let selects = |job: &Item<Job>| {
        let selector = job.object.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        let selector = selector.and_then(|selector| LabelSelector::from_k8s(selector).ok());
        selector.is_some_and(|selector| selector.matches(&pod.object.metadata.labels))
    };
    cache.in_namespace::<Job>(pod.namespace()).filter(|job| selects(job)).map(|job| job.key()).collect()
}

/// Gives up active Pods that no longer match the selector. Adopts orphans that do.
fn claim(job: &Item<Job>, owned: &[Arc<Item<PodSummary>>], cache: &Cache) -> Vec<Write> {
    let running = !job.deleting() && batch::finished(&job.object).is_none();
    let Some(spec) = job.object.spec.as_ref().filter(|spec| running && super::is_built_in(spec)) else { return vec![] };
    let selector = spec.selector.as_ref().and_then(|selector| LabelSelector::from_k8s(selector).ok());
    let Some(selector) = selector.filter(|selector| !selector.is_everything()) else { return vec![] };
    let matches = |pod: &Item<PodSummary>| selector.matches(&pod.object.metadata.labels);
    let released = owned.iter().filter(|pod| pods::active(pod) && !matches(pod)).map(|pod| {
        let drop_finalizer = Some(TRACKING_FINALIZER.to_owned());
        let edit = MetaEdit { drop_owners: vec![job.uid().to_owned()], drop_finalizer };
        Write::EditMeta { key: pod.key(), revision: pod.revision, edit }
    });
    let orphans = cache.orphan_pods(job.namespace());
    let adopted = orphans.filter(|pod| pods::active(pod) && matches(pod)).map(|pod| {
        let mut object = pod.object.decode();
        members::track(&mut object.metadata, job);
        pod.update(object)
    });
    released.chain(adopted).take(BURST).collect()
}
