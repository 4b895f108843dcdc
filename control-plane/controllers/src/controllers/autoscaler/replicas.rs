//! The replica count that one metric recommends.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, MetricStatus, MetricValueStatus, ResourceMetricStatus,
};
use k8s_openapi::api::core::v1::Container;
use trellis_model::Quantity;
use trellis_model::autoscaling::ResourceMetric;

use super::samples::{PodUsage, Samples};
use crate::controllers::pods;
use crate::reconcile::{Item, Now, Phase, PodSummary};

/// For this long after its start, a Pod's CPU usage counts only if it was Ready throughout the sample.
const CPU_INITIALIZATION: Duration = Duration::from_secs(300);
/// A Pod whose readiness last changed this soon after its start has never been Ready.
const INITIAL_READINESS_SECONDS: i64 = 30;
/// Keeps a rounding error from adding a replica or crossing the tolerance.
pub(crate) const EPSILON: f64 = 1e-9;

#[derive(Debug)]
pub struct Input<'a> {
    pub pods: &'a [&'a Arc<Item<PodSummary>>],
    pub samples: &'a Samples,
    pub current: i32,
    /// For scaling up and down.
    pub tolerances: [f64; 2],
    pub now: &'a Now,
}

/// Sums over a group of Pods, in thousandths of the resource's unit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Group {
    pub pods: f64,
    pub usage: f64,
    requests: f64,
    /// Their usage if they were on target.
    pub target: f64,
}

/// Returns the replicas, and the metric's value for the status.
pub(crate) fn recommend(metric: ResourceMetric<'_>, input: &Input<'_>) -> Result<(i32, MetricStatus), String> {
    if !matches!(metric.resource, "cpu" | "memory") {
        return Err("only cpu and memory are measured".to_owned());
    }
    let average = metric.target.average_value.as_ref().and_then(|value| Quantity::parse(&value.0).ok());
    let percent = metric.target.average_utilization.map(f64::from);
    let [mut measured, mut unready, mut missing] = [Group::default(); 3];
    for pod in input.pods.iter().filter(|pod| pods::active(pod)) {
        let sample = input.samples.pods.get(pod.uid());
        let usage = sample.and_then(|sample| sample.usage(metric));
        let starting =
            sample.is_some_and(|sample| metric.resource == "cpu" && is_starting(&pod.object, sample, input.now));
        let group = match usage {
            _ if pod.object.phase == Phase::Pending => &mut unready,
            None => &mut missing,
            Some(_) if starting => &mut unready,
            Some(_) => &mut measured,
        };
        group.pods += 1.0;
        group.usage += usage.unwrap_or(0.0);
        if let Some(percent) = percent {
            let requests = requests(pod, metric)?;
            group.requests += requests;
            group.target += requests * percent / 100.0;
        } else {
            group.target += average.map_or(0.0, |average| average.nano() as f64 / 1e6);
        }
    }
    if measured.pods < 1.0 {
        return Err("no ready Pod has a sample yet".to_owned());
    }
    if measured.target <= 0.0 {
        return Err("the Pods request none".to_owned());
    }
    Ok((replicas(measured, unready, missing, input), status(metric, measured)))
}

/// Pods without a usable sample are assumed to resist the change that the others call for.
pub fn replicas(measured: Group, unready: Group, missing: Group, input: &Input<'_>) -> i32 {
    let up = measured.usage > measured.target;
    let (pods, ratio) = if up {
        (
            measured.pods + missing.pods + unready.pods,
            measured.usage / (measured.target + missing.target + unready.target),
        )
    } else {
        let assumed = missing.requests.max(missing.target);
        (measured.pods + missing.pods, (measured.usage + assumed) / (measured.target + missing.target))
    };
    let [above, below] = input.tolerances;
    let replicas = (ratio * pods - EPSILON).ceil() as i32;
    match up {
        true if ratio > 1.0 + above + EPSILON => replicas.max(input.current),
        false if ratio < 1.0 - below - EPSILON => replicas.min(input.current),
        _ => input.current,
    }
}

/// Whether the sample may show the cost of starting, not load.
fn is_starting(pod: &PodSummary, sample: &PodUsage, now: &Now) -> bool {
    let (Some(started), Some(changed)) = (&pod.start_time, &pod.ready_changed) else { return true };
    if now.since(started) < CPU_INITIALIZATION {
        !pod.ready || sample.since < changed.0
    } else {
        !pod.ready && changed.0.as_second() < started.0.as_second() + INITIAL_READINESS_SECONDS
    }
}

/// The Pod-level request, or else what the metric's containers request, sidecars included.
fn requests(pod: &Item<PodSummary>, metric: ResourceMetric<'_>) -> Result<f64, String> {
    let pod_level = pod.object.spec().and_then(|spec| spec.resources.as_ref()?.requests.as_ref()?.get(metric.resource));
    if let (Some(request), None) = (pod_level.and_then(|request| Quantity::parse(&request.0).ok()), metric.container) {
        return Ok(request.nano() as f64 / 1e6);
    }
    let of_container = |container: &Container| {
        let request = container.resources.as_ref().and_then(|r| r.requests.as_ref()?.get(metric.resource));
        let request = request.and_then(|request| Quantity::parse(&request.0).ok());
        let missing =
            || format!("missing request for {} in container {} of Pod {}", metric.resource, container.name, pod.name());
        request.map(|request| request.nano() as f64 / 1e6).ok_or_else(missing)
    };
    let all = pod.object.spec().into_iter().flat_map(pods::lasting_containers);
    let selected: Vec<&Container> = all.filter(|c| metric.container.is_none_or(|name| name == c.name)).collect();
    if selected.is_empty() {
        return Err(format!("Pod {} has no container {}", pod.name(), metric.container.unwrap_or_default()));
    }
    selected.into_iter().map(of_container).sum()
}

fn status(metric: ResourceMetric<'_>, measured: Group) -> MetricStatus {
    let milli = (measured.usage / measured.pods).round() as i64;
    let average =
        if metric.resource == "cpu" { Quantity::from_milli(milli) } else { Quantity::from_bytes(milli / 1000) };
    let current = MetricValueStatus {
        average_utilization: metric
            .target
            .average_utilization
            .map(|_| (measured.usage * 100.0 / measured.requests) as i32),
        average_value: Some(average.into()),
        value: None,
    };
    let name = metric.resource.to_owned();
    match metric.container {
        None => MetricStatus {
            type_: "Resource".to_owned(),
            resource: Some(ResourceMetricStatus { name, current }),
            ..MetricStatus::default()
        },
        Some(container) => MetricStatus {
            type_: "ContainerResource".to_owned(),
            container_resource: Some(ContainerResourceMetricStatus { name, current, container: container.to_owned() }),
            ..MetricStatus::default()
        },
    }
}
