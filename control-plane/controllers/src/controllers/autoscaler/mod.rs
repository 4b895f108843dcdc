//! The HorizontalPodAutoscaler controller.
//!
//! Each autoscaler is evaluated once per round of [`samples`]. Samples and the history of recommendations exist only in
//! the leader's memory, so a new leader waits for a full stabilization window before it scales down.

mod adapter;
mod behavior;
mod poller;
pub mod query;
mod replicas;
pub mod samples;
mod target;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerSpec,
    HorizontalPodAutoscalerStatus, MetricSpec, MetricStatus,
};
use trellis_model::autoscaling::{AdapterMetric, MetricSubject, ResourceMetric, scaling_rules};
use trellis_model::{Resource, conditions};

use self::behavior::History;
use self::query::Query;
use self::samples::{LatestSamples, Samples};
use self::target::{Target, TargetError};
use super::crd::BY_KIND;
use crate::reconcile::{Cache, Context, Controller, EventRecord, Item, Now, ObjectKey, Plan, Watch, Written};

const COMPONENT: &str = "horizontal-pod-autoscaler";
/// The shortest time between two status updates that change nothing but `currentMetrics`.
const METRICS_UPDATE_INTERVAL: Duration = Duration::from_secs(15);
const ABLE_TO_SCALE: &str = "AbleToScale";
const SCALING_ACTIVE: &str = "ScalingActive";
const SCALED_TO_ZERO: &str = "ScaledToZero";

/// Scales workloads by the CPU and memory usage of their Pods, and by the metrics of adapters.
#[derive(Debug, Default)]
pub(crate) struct AutoscalerController {
    samples: Option<Arc<Samples>>,
    states: HashMap<ObjectKey, State>,
}

#[derive(Debug, Default)]
struct State {
    uid: String,
    history: History,
    /// The generation that has been evaluated with the current samples.
    evaluated: Option<i64>,
    /// The change in replicas of the transaction in flight.
    scaling_by: i32,
    status_written: Option<Instant>,
    /// Why the last transaction was refused. The next one only reports that.
    refusal: Option<String>,
}

impl Controller for AutoscalerController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::primary::<HorizontalPodAutoscaler>(), Watch::indexed(&BY_KIND).optional(), Watch::all_metadata()]
    }

    fn input(&mut self, input: &dyn Any, cx: &mut Context<'_>) {
        let Some(LatestSamples(latest)) = input.downcast_ref() else { return };
        if latest.as_ref().map(Arc::as_ptr) != self.samples.as_ref().map(Arc::as_ptr) {
            self.samples.clone_from(latest);
            self.states.values_mut().for_each(|state| state.evaluated = None);
            let cache = cx.cache;
            cache.all::<HorizontalPodAutoscaler>().for_each(|autoscaler| cx.enqueue(autoscaler.key()));
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let (cache, now) = (cx.cache, cx.now);
        let Some(autoscaler) = cache.by_key::<HorizontalPodAutoscaler>(key).filter(|item| !item.deleting()) else {
            self.states.remove(key);
            return Plan::default();
        };
        let Some(samples) = &self.samples else { return Plan::default() };
        let spec = &autoscaler.object.spec;
        let state = self.states.entry(key.clone()).or_default();
        if state.uid != autoscaler.uid() {
            *state = State { uid: autoscaler.uid().to_owned(), ..State::default() };
        }
        let generation = autoscaler.object.metadata.generation.unwrap_or(0);
        if state.evaluated.replace(generation) == Some(generation) {
            return Plan::default();
        }
        let target = Target::of(autoscaler, cache);
        let mut queries = target.iter().flat_map(|target| Query::all(autoscaler, target, cache));
        if queries.any(|query| !samples.answers.contains_key(&query)) {
            // The metric is newer than this round. Reading the input adds it to the next one.
            cx.request_input::<LatestSamples>(now.mono);
            return Plan::default();
        }
        let old = autoscaler.object.status.clone().unwrap_or_default();
        let status = HorizontalPodAutoscalerStatus {
            observed_generation: Some(generation),
            current_metrics: None,
            ..old.clone()
        };
        let mut evaluation = Evaluation { autoscaler, spec, cache, samples, now, status, plan: Plan::default() };
        state.scaling_by = evaluation.run(target, &mut state.history, state.refusal.take());
        let Evaluation { status, mut plan, .. } = evaluation;
        let recent = state.status_written.is_some_and(|at| now.mono < at + METRICS_UPDATE_INTERVAL);
        let same_but_for_metrics =
            status == HorizontalPodAutoscalerStatus { current_metrics: status.current_metrics.clone(), ..old.clone() };
        if status == old || (recent && same_but_for_metrics) {
            plan.writes.push(autoscaler.check());
        } else {
            state.status_written = Some(now.mono);
            plan.writes
                .push(autoscaler.update(HorizontalPodAutoscaler { status: Some(status), ..autoscaler.object.clone() }));
        }
        plan
    }

    fn completed(&mut self, key: &ObjectKey, result: &Written, cx: &mut Context<'_>) {
        let Some(state) = self.states.get_mut(key) else { return };
        state.refusal = result.refusal().map(|(_, reason)| reason.to_string());
        match result {
            Written::Done(_) => state.history.scaled(std::mem::take(&mut state.scaling_by), cx.now.mono),
            _ => (state.evaluated, state.status_written) = (None, None),
        }
    }
}

/// Whether someone else has scaled the target to zero. The autoscaler leaves it there.
fn is_paused(autoscaler: &HorizontalPodAutoscaler, target: &Target) -> bool {
    let all = autoscaler.status.as_ref().and_then(|status| status.conditions.as_ref());
    target.replicas == 0 && !conditions::is_true(all, SCALED_TO_ZERO)
}

/// One evaluation of one autoscaler.
struct Evaluation<'a> {
    autoscaler: &'a Item<HorizontalPodAutoscaler>,
    spec: &'a HorizontalPodAutoscalerSpec,
    cache: &'a Cache,
    samples: &'a Samples,
    now: &'a Now,
    status: HorizontalPodAutoscalerStatus,
    plan: Plan,
}

impl Evaluation<'_> {
    /// Returns the planned change in replicas.
    fn run(&mut self, target: Result<Target, TargetError>, history: &mut History, refusal: Option<String>) -> i32 {
        let target = match target {
            Ok(target) => target,
            Err(why) => {
                self.fail(ABLE_TO_SCALE, "FailedGetScale", why.to_string());
                return 0;
            }
        };
        let current = target.replicas;
        history.begin(current, self.now.mono);
        self.status.current_replicas = Some(current);
        if current > 0 {
            self.record_size(current);
        }
        let mut able = ("ReadyForNewScale", "the desired replica count matches the current one".to_owned());
        let decision = self.decide(&target, history, &mut able);
        let (desired, why) = decision.unwrap_or((current, String::new()));
        self.status.desired_replicas = desired;
        if let Some(refusal) = refusal.filter(|_| desired != current) {
            self.fail(ABLE_TO_SCALE, "FailedUpdateScale", refusal);
            return 0;
        }
        if let Some(write) = (desired != current).then(|| target.scale(desired)).flatten() {
            self.plan.writes.push(write);
            self.record_size(desired);
            self.status.last_scale_time = Some(self.now.time());
            self.plan.events.push(self.event("SuccessfulRescale", format!("New size: {desired}; reason: {why}")));
            able = ("SucceededRescale", format!("scaled the target to {desired}"));
        }
        self.set(ABLE_TO_SCALE, true, able.0, able.1);
        desired - current
    }

    /// The condition commits with the scale, so a change of leader cannot make the target look paused.
    fn record_size(&mut self, replicas: i32) {
        if replicas == 0 {
            self.set(SCALED_TO_ZERO, true, SCALED_TO_ZERO, "the autoscaler scaled the target to zero".to_owned());
        } else if conditions::is_true(self.status.conditions.as_ref(), SCALED_TO_ZERO) {
            self.set(SCALED_TO_ZERO, false, "NotScaledToZero", "the target has been scaled up".to_owned());
        }
    }

    /// The desired replicas and the reason; `None` if they cannot be computed.
    fn decide(&mut self, target: &Target, history: &mut History, able: &mut (&str, String)) -> Option<(i32, String)> {
        let (current, min, max) = (target.replicas, self.spec.min_replicas.unwrap_or(1), self.spec.max_replicas);
        if is_paused(&self.autoscaler.object, target) {
            self.set(SCALING_ACTIVE, false, "ScalingDisabled", "the target is scaled to zero".to_owned());
            return None;
        }
        if let Some(rival) = target.other_autoscaler(self.autoscaler, self.cache) {
            self.fail(SCALING_ACTIVE, "AmbiguousSelector", format!("the autoscaler {rival} has the same target"));
            return None;
        }
        if current > max {
            return Some((max, "Current number of replicas above Spec.MaxReplicas".to_owned()));
        }
        if current < min {
            return Some((min, "Current number of replicas below Spec.MinReplicas".to_owned()));
        }
        if target.selector.is_none() {
            self.fail(SCALING_ACTIVE, "InvalidSelector", "the target's scale has no valid label selector".to_owned());
            return None;
        }
        let rules = scaling_rules(self.spec.behavior.as_ref());
        let (recommended, metric) = self.recommend(target, behavior::tolerances(&rules))?;
        self.set(SCALING_ACTIVE, true, "ValidMetricFound", "the replica count follows the metrics".to_owned());
        let stabilized = history.stabilize(recommended, current, &rules, self.now.mono);
        if stabilized != recommended {
            let reason = if recommended > stabilized { "ScaleUpStabilized" } else { "ScaleDownStabilized" };
            *able = (reason, "waiting until the recommendation has held for the stabilization window".to_owned());
        }
        let (desired, limit) = history.limit(stabilized, current, (min, max), &rules, self.now.mono);
        let (reason, message) =
            limit.unwrap_or(("DesiredWithinRange", "the desired replica count is within the limits"));
        self.set("ScalingLimited", limit.is_some(), reason, message.to_owned());
        let why =
            if desired > current { format!("{metric} above target") } else { "All metrics below target".to_owned() };
        Some((desired, why))
    }

    /// The highest recommendation of any metric, and that metric. While one is unavailable, none may scale down.
    fn recommend(&mut self, target: &Target, tolerances: [f64; 2]) -> Option<(i32, String)> {
        let (spec, pods) = (self.spec, target.pods(self.cache).collect::<Vec<_>>());
        let input =
            replicas::Input { pods: &pods, samples: self.samples, current: target.replicas, tolerances, now: self.now };
        let (mut highest, mut failure) = (None, None);
        for metric in spec.metrics.iter().flatten() {
            let status = match propose(metric, target, self.cache, &input) {
                Ok(Recommendation { replicas, metric, status }) => {
                    highest = highest.max(Some((replicas, metric)));
                    status
                }
                Err(unavailable) => {
                    failure.get_or_insert(unavailable);
                    // kubectl pairs metrics and their values by position.
                    MetricStatus::default()
                }
            };
            self.status.current_metrics.get_or_insert_default().push(status);
        }
        match failure {
            Some(Unavailable { reason, message })
                if highest.as_ref().is_none_or(|(replicas, _)| *replicas < target.replicas) =>
            {
                self.fail(SCALING_ACTIVE, reason, message);
                None
            }
            _ => highest,
        }
    }

    /// Returns whether the condition has changed.
    fn set(&mut self, type_: &str, status: bool, reason: &str, message: String) -> bool {
        let condition = HorizontalPodAutoscalerCondition {
            type_: type_.to_owned(),
            status: if status { "True" } else { "False" }.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: None,
            observed_generation: None,
        };
        conditions::set(&mut self.status.conditions, condition, self.now.time())
    }

    fn fail(&mut self, type_: &str, reason: &'static str, message: String) {
        if self.set(type_, false, reason, message.clone()) {
            self.plan.events.push(self.event(reason, message).warning());
        }
    }

    fn event(&self, reason: &'static str, message: String) -> EventRecord {
        let meta = &self.autoscaler.object.metadata;
        EventRecord::new(Resource::HorizontalPodAutoscaler, meta, COMPONENT, reason, message)
    }
}

struct Recommendation {
    replicas: i32,
    /// The metric's name in messages.
    metric: String,
    status: MetricStatus,
}

struct Unavailable {
    reason: &'static str,
    message: String,
}

fn propose(
    spec: &MetricSpec,
    target: &Target,
    cache: &Cache,
    input: &replicas::Input<'_>,
) -> Result<Recommendation, Unavailable> {
    let (metric, reason, result) = if let Some(source) = ResourceMetric::of(spec) {
        let reason =
            if source.container.is_none() { "FailedGetResourceMetric" } else { "FailedGetContainerResourceMetric" };
        (format!("{} usage", source.resource), reason, replicas::recommend(source, input))
    } else if let Some(source) = AdapterMetric::of(spec) {
        let reason = match source.subject {
            MetricSubject::Pods => "FailedGetPodsMetric",
            MetricSubject::Object(_) => "FailedGetObjectMetric",
            MetricSubject::External => "FailedGetExternalMetric",
        };
        let result = adapter::recommend(source, target, cache, input).map_err(|error| error.to_string());
        (format!("{} metric {}", spec.type_, source.id.name), reason, result)
    } else {
        return Err(Unavailable {
            reason: "InvalidMetricSourceType",
            message: format!("the {} metric has no source", spec.type_),
        });
    };
    match result {
        Ok((replicas, status)) => Ok(Recommendation { replicas, metric, status }),
        Err(why) => Err(Unavailable { reason, message: format!("cannot get {metric}: {why}") }),
    }
}
