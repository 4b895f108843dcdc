//! A Job's Pods: their state, their backoff, and how they are made.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::api::core::v1::{EnvVar, EnvVarSource, ObjectFieldSelector, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use trellis_model::batch::{COMPLETION_INDEX, TRACKING_FINALIZER};
use trellis_model::{Resource, names};

use crate::reconcile::{Item, MetaEdit, Now, Phase, PodSummary, Write, controller_ref};

const FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-failure-count";
const IGNORED_FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
const FIRST_BACKOFF: Duration = Duration::from_secs(10);
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// The backoff follows from the Pods that exist, and reaches its maximum with this many.
const REFUSED_PODS_KEPT: usize = 7;
/// The part of a generated name before its random suffix.
const MAX_PREFIX_BYTES: usize = 58;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Active,
    Terminating,
    Succeeded,
    /// Also a Pod that was removed by force, for which no agent will report a phase.
    Failed,
}

pub fn state(pod: &Item<PodSummary>) -> State {
    match pod.object.phase {
        Phase::Succeeded => State::Succeeded,
        Phase::Failed => State::Failed,
        _ if !pod.deleting() => State::Active,
        _ if pod.object.metadata.deletion_grace_period_seconds.unwrap_or(0) == 0 => State::Failed,
        _ => State::Terminating,
    }
}

/// Whether the Pod has yet to be counted.
pub(crate) fn is_tracked(pod: &Item<PodSummary>) -> bool {
    pod.object.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == TRACKING_FINALIZER)
}

/// The write that removes the tracking finalizer.
pub fn release(pod: &Item<PodSummary>) -> Write {
    let edit = MetaEdit { drop_owners: Vec::new(), drop_finalizer: Some(TRACKING_FINALIZER.to_owned()) };
    Write::EditMeta { key: pod.key(), revision: pod.revision, edit }
}

/// A copy without the tracking finalizer.
pub(crate) fn untracked(pod: &Item<PodSummary>) -> Item<PodSummary> {
    let mut object = pod.object.decode();
    let finalizers = &mut object.metadata.finalizers;
    finalizers.iter_mut().for_each(|all| all.retain(|finalizer| finalizer != TRACKING_FINALIZER));
    finalizers.take_if(|all| all.is_empty());
    Item { revision: pod.revision, object: object.into() }
}

/// Makes `job` the controller, and adds the tracking finalizer.
pub fn track(meta: &mut ObjectMeta, job: &Item<Job>) {
    meta.owner_references.get_or_insert_default().push(controller_ref(Resource::Job, &job.object.metadata));
    let finalizers = meta.finalizers.get_or_insert_default();
    if !finalizers.iter().any(|finalizer| finalizer == TRACKING_FINALIZER) {
        finalizers.push(TRACKING_FINALIZER.to_owned());
    }
}

fn number(pod: &Item<PodSummary>, annotation: &str) -> Option<i32> {
    pod.object.metadata.annotations.as_ref()?.get(annotation)?.parse().ok().filter(|n| *n >= 0)
}

pub fn index(pod: &Item<PodSummary>) -> Option<i32> {
    number(pod, COMPLETION_INDEX)
}

/// How often an index has failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Failures {
    pub counted: i32,
    pub ignored: i32,
}

impl Failures {
    /// The failures before this Pod.
    pub fn of(pod: &Item<PodSummary>) -> Self {
        let [counted, ignored] = [FAILURE_COUNT, IGNORED_FAILURE_COUNT].map(|key| number(pod, key).unwrap_or(0));
        Self { counted, ignored }
    }

    pub(crate) fn plus_one(self, ignored: bool) -> Self {
        Self {
            counted: self.counted.saturating_add((!ignored).into()),
            ignored: self.ignored.saturating_add(ignored.into()),
        }
    }

    pub fn total(self) -> usize {
        self.counted.saturating_add(self.ignored).try_into().unwrap_or(0)
    }
}

fn finish_time(pod: &PodSummary) -> Option<&Time> {
    pod.last_exit.as_ref().or(pod.ready_changed.as_ref()).or(pod.metadata.creation_timestamp.as_ref())
}

/// What is left of the delay after `pod`, the last of so many failures. A deleted Pod is replaced at once.
pub(crate) fn backoff_after(pod: &Item<PodSummary>, failures: usize, now: &Now) -> Duration {
    let delay = (FIRST_BACKOFF * (1_u32 << (failures.clamp(1, 10) - 1))).min(MAX_BACKOFF);
    let finished = finish_time(&pod.object).filter(|_| !pod.deleting());
    finished.map_or(Duration::ZERO, |at| delay.saturating_sub(now.since(at)))
}

/// What is left of the delay for the failures since the last success. It follows from the Pods that still exist, so
/// it survives a change of leader.
pub(crate) fn remaining_backoff(all: &[Arc<Item<PodSummary>>], now: &Now) -> Duration {
    let in_state = |wanted: State| all.iter().filter(move |pod| state(pod) == wanted && !pod.deleting());
    let last_success = in_state(State::Succeeded).filter_map(|pod| finish_time(&pod.object)).max();
    let failed: Vec<_> = in_state(State::Failed).filter(|pod| finish_time(&pod.object) > last_success).collect();
    let last = failed.iter().max_by_key(|pod| finish_time(&pod.object).cloned());
    last.map_or(Duration::ZERO, |pod| backoff_after(pod, failed.len(), now))
}

/// The counted Pods that their node did not admit, except for the latest. They have no logs to keep.
pub(crate) fn old_refusals(all: &[Arc<Item<PodSummary>>]) -> impl Iterator<Item = &Arc<Item<PodSummary>>> {
    let mut refused: Vec<_> =
        all.iter().filter(|pod| pod.object.refused && !is_tracked(pod) && !pod.deleting()).collect();
    refused.sort_by_key(|pod| Reverse((finish_time(&pod.object).cloned(), pod.revision)));
    refused.into_iter().skip(REFUSED_PODS_KEPT)
}

pub(crate) fn new_pod(job: &Item<Job>, spec: &JobSpec, index: Option<i32>, failures: Failures, random: u64) -> Pod {
    let template = spec.template.clone();
    let ObjectMeta { labels, annotations, finalizers, .. } = template.metadata.unwrap_or_default();
    let suffix = index.map_or_else(|| "-".to_owned(), |index| format!("-{index}-"));
    let prefix = job.name().chars().take(MAX_PREFIX_BYTES - suffix.len()).collect::<String>() + &suffix;
    let mut metadata = ObjectMeta {
        name: Some(names::generated_name(&prefix, random)),
        generate_name: Some(prefix),
        namespace: Some(job.namespace().to_owned()),
        labels,
        annotations,
        finalizers,
        ..ObjectMeta::default()
    };
    track(&mut metadata, job);
    let mut pod_spec = template.spec.unwrap_or_default();
    if let Some(index) = index {
        metadata.labels.get_or_insert_default().insert(COMPLETION_INDEX.to_owned(), index.to_string());
        let annotations = metadata.annotations.get_or_insert_default();
        annotations.insert(COMPLETION_INDEX.to_owned(), index.to_string());
        if spec.backoff_limit_per_index.is_some() {
            annotations.insert(FAILURE_COUNT.to_owned(), failures.counted.to_string());
        }
        if failures.ignored > 0 {
            annotations.insert(IGNORED_FAILURE_COUNT.to_owned(), failures.ignored.to_string());
        }
        pod_spec.hostname = Some(format!("{}-{index}", job.name()));
        for container in pod_spec.containers.iter_mut().chain(pod_spec.init_containers.iter_mut().flatten()) {
            let env = container.env.get_or_insert_default();
            if !env.iter().any(|variable| variable.name == INDEX_VARIABLE) {
                env.push(index_variable());
            }
        }
    }
    Pod { metadata, spec: Some(pod_spec), status: None }
}

fn index_variable() -> EnvVar {
    let field = ObjectFieldSelector { api_version: None, field_path: format!("metadata.labels['{COMPLETION_INDEX}']") };
    let source = EnvVarSource { field_ref: Some(field), ..EnvVarSource::default() };
    EnvVar { name: INDEX_VARIABLE.to_owned(), value: None, value_from: Some(source) }
}
