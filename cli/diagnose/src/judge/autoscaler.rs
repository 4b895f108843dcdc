//! Why a HorizontalPodAutoscaler cannot scale.

use trellis_model::autoscaling::ResourceMetric;
use trellis_model::k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition};
use trellis_model::{AnyObject, Resource, Subresource};

use super::{precautions, references, service, workload};
use crate::context::Context;
use crate::object::{Named, Parts, items, template, template_labels, text};
use crate::report::{Finding, Reason, Report};

pub(super) fn examine<'a>(cx: Context<'a>, autoscaler: &'a HorizontalPodAutoscaler) -> Report {
    let targets = references::of_autoscaler(autoscaler);
    let mut findings = service::follow(cx, &targets);
    let target = targets.first().and_then(|to| cx.get_any(to.kind, to.name).object());
    findings.extend(target.and_then(|target| missing_request(cx, autoscaler, target)));
    if findings.is_empty() {
        findings.extend(
            items(&autoscaler.status().conditions).filter_map(|condition| of_condition(cx, autoscaler, condition)),
        );
    }
    findings.iter_mut().for_each(|finding| finding.reason = Reason::NotScaling);
    if let Some(warning) = target.and_then(|target| precautions::for_more_replicas(template(target)?.spec.as_ref()?)) {
        findings.iter_mut().filter(|finding| !finding.is_unknown()).for_each(|finding| finding.fix += &warning);
    }
    if let Some(target) = target.filter(|_| findings.iter().any(Finding::is_unknown)) {
        findings.splice(0..0, workload::examine(cx, target).into_causes());
    }
    cx.checked("it finds its target and its metrics");
    Report::new(autoscaler, format!("wants {} replicas", autoscaler.status().desired_replicas), findings)
}

/// Looks at a Pod, not the template, because admission may add requests.
fn missing_request(cx: Context<'_>, autoscaler: &HorizontalPodAutoscaler, target: &AnyObject) -> Option<Finding> {
    let pods = cx.selected_by(template_labels(template(target)?))?;
    let spec = pods.iter().filter(|pod| !pod.is_deleted()).max_by_key(|pod| &pod.metadata.creation_timestamp)?.spec();
    let metrics = items(&autoscaler.spec().metrics).filter_map(ResourceMetric::of);
    metrics.filter(|metric| metric.target.average_utilization.is_some() && spec.resources.is_none()).find_map(
        |metric| {
            let sidecars = items(&spec.init_containers).filter(|init| text(&init.restart_policy) == "Always");
            let mut counted =
                spec.containers.iter().chain(sidecars).filter(|c| metric.container.is_none_or(|name| name == c.name));
            let resource = metric.resource;
            let lacking = counted.find(|c| {
                !c.resources.iter().flat_map(|all| &all.requests).any(|requests| requests.contains_key(resource))
            })?;
            let cause = format!(
                "utilization is a share of the request, and container {:?} has no {resource} request",
                lacking.name
            );
            let fix = format!(
                "set resources.requests.{resource} in every container of {} {}",
                target.kind().name(),
                target.name()
            );
            Some(Finding::new(Reason::NotScaling, cause, fix))
        },
    )
}

fn of_condition(
    cx: Context<'_>,
    autoscaler: &HorizontalPodAutoscaler,
    condition: &HorizontalPodAutoscalerCondition,
) -> Option<Finding> {
    let cause = format!("the autoscaler cannot scale: {}", text(&condition.message));
    let target = &autoscaler.spec().scale_target_ref;
    let fix = match (condition.status.as_str(), text(&condition.reason)) {
        ("True", "TooManyReplicas") if !cx.is_survey() => "raise maxReplicas, or the metric's target",
        ("True", _) => return None,
        (_, "FailedGetScale") => match Resource::from_resource_name(&target.kind.to_ascii_lowercase()) {
            Some(kind) if !kind.has(Subresource::Scale) => "name a kind with replicas in spec.scaleTargetRef",
            Some(kind) => {
                &format!("write apiVersion: {} and kind: {} in spec.scaleTargetRef", kind.api_version(), kind.name())
            }
            None => "correct spec.scaleTargetRef",
        },
        (_, "ScalingDisabled") if !cx.is_survey() => "scale the target to one replica or more",
        (_, "AmbiguousSelector") => "keep one autoscaler for each workload, and give each workload its own labels",
        (_, "FailedUpdateScale") => "keep minReplicas and maxReplicas within what the target's schema allows",
        (_, "InvalidSelector") => "set labelSelectorPath in the target's definition, and check that its operator runs",
        (_, "FailedGetPodsMetric" | "FailedGetObjectMetric" | "FailedGetExternalMetric") => {
            "run a metrics adapter that serves this metric; `trellis get apiservices` lists the adapters"
        }
        (_, reason) if reason.starts_with("FailedGet") => return Some(Finding::unknown(Reason::NotScaling, cause)),
        _ => return None,
    };
    Some(Finding::new(Reason::NotScaling, cause, fix))
}
