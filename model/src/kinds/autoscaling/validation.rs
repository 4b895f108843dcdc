//! Validation of HorizontalPodAutoscalers.

use k8s_openapi::api::autoscaling::v2::{HPAScalingRules, HorizontalPodAutoscalerSpec, MetricSpec, MetricTarget};

use crate::autoscaling::{AdapterMetric, MetricSubject, ResourceMetric, has_metric_without_pods, is_path_segment};
use crate::field::{FieldError, Path};
use crate::quantity::Quantity;
use crate::validate::common::{valid_name, within};
use crate::validate::{not_negative, one_of};

const MAX_WINDOW_SECONDS: i32 = 3600;
const MAX_PERIOD_SECONDS: i32 = 1800;
const POSITIVE: &str = "must be greater than 0";

pub(super) fn spec(spec: &HorizontalPodAutoscalerSpec, path: &Path, out: &mut Vec<FieldError>) {
    let min = spec.min_replicas.unwrap_or(1);
    not_negative(out, &path.child("minReplicas"), Some(min.into()));
    if min == 0 && !has_metric_without_pods(spec) {
        let why = "must specify at least one Object or External metric to support scaling to zero replicas";
        out.push(FieldError::forbidden(&path.child("metrics"), why));
    }
    if spec.max_replicas < min.max(1) {
        let why = if spec.max_replicas < 1 { POSITIVE } else { "must be greater than or equal to `minReplicas`" };
        out.push(FieldError::invalid(&path.child("maxReplicas"), spec.max_replicas, why));
    }
    let reference = &spec.scale_target_ref;
    for (field, value) in [("scaleTargetRef.kind", &reference.kind), ("scaleTargetRef.name", &reference.name)] {
        if value.is_empty() {
            out.push(FieldError::required(&path.child(field), ""));
        } else if value.contains(['/', '%']) {
            out.push(FieldError::invalid(&path.child(field), value.as_str(), "may not contain '/' or '%'"));
        }
    }
    let version = reference.api_version.as_deref().unwrap_or_default();
    let parts = version.split('/').count();
    if parts > 2 || (parts == 1 && reference.kind != "ReplicationController") {
        let why = "must specify the API group and version, such as apps/v1";
        out.push(FieldError::invalid(&path.child("scaleTargetRef.apiVersion"), version, why));
    }
    for (i, m) in spec.metrics.iter().flatten().enumerate() {
        metric(m, &path.child("metrics").index(i), out);
    }
    if let Some(behavior) = &spec.behavior {
        behavior.scale_up.iter().for_each(|up| rules(up, &path.child("behavior.scaleUp"), out));
        behavior.scale_down.iter().for_each(|down| rules(down, &path.child("behavior.scaleDown"), out));
    }
}

fn metric(metric: &MetricSpec, path: &Path, out: &mut Vec<FieldError>) {
    let sources = [
        ("ContainerResource", "containerResource", metric.container_resource.as_ref().map(|m| &m.target)),
        ("External", "external", metric.external.as_ref().map(|m| &m.target)),
        ("Object", "object", metric.object.as_ref().map(|m| &m.target)),
        ("Pods", "pods", metric.pods.as_ref().map(|m| &m.target)),
        ("Resource", "resource", metric.resource.as_ref().map(|m| &m.target)),
    ];
    one_of(out, &path.child("type"), Some(metric.type_.as_str()), &sources.map(|source| source.0));
    for (type_, field, source) in sources {
        let path = path.child(field);
        match (source, type_ == metric.type_) {
            (Some(source), true) => {
                target(source, &path.child("target"), out);
                ResourceMetric::of(metric).into_iter().for_each(|metric| resource(metric, &path, out));
                AdapterMetric::of(metric).into_iter().for_each(|metric| adapter(metric, &path, out));
            }
            (Some(_), false) => out.push(FieldError::forbidden(&path, "must populate the given metric source only")),
            (None, true) => out.push(FieldError::required(&path, "must populate the given metric source")),
            (None, false) => {}
        }
    }
}

fn resource(metric: ResourceMetric<'_>, path: &Path, out: &mut Vec<FieldError>) {
    if metric.resource.is_empty() {
        out.push(FieldError::required(&path.child("name"), "must specify a resource name"));
    }
    valid_name(out, &path.child("container"), metric.container, crate::names::check_dns1123_label);
    match (metric.target.average_utilization, &metric.target.average_value) {
        (None, None) => {
            let why = "must set either a target raw value or a target utilization";
            out.push(FieldError::required(&path.child("target.averageUtilization"), why));
        }
        (Some(_), Some(_)) => {
            let why = "may not set both a target raw value and a target utilization";
            out.push(FieldError::forbidden(&path.child("target.averageValue"), why));
        }
        _ => {}
    }
}

fn adapter(metric: AdapterMetric<'_>, path: &Path, out: &mut Vec<FieldError>) {
    let mut names = Vec::new();
    if let MetricSubject::Object(object) = metric.subject {
        names.extend([("describedObject.kind", &object.kind), ("describedObject.name", &object.name)]);
    }
    names.push(("metric.name", &metric.id.name));
    for (field, name) in names {
        if name.is_empty() {
            out.push(FieldError::required(&path.child(field), ""));
        } else if !is_path_segment(name) {
            let why = "may not be '.' or '..', or contain '/' or '%'";
            out.push(FieldError::invalid(&path.child(field), name.as_str(), why));
        }
    }
    match (metric.subject, &metric.target.value, &metric.target.average_value) {
        (MetricSubject::Pods, _, None) => out.push(FieldError::required(&path.child("target.averageValue"), "")),
        (_, None, None) => {
            out.push(FieldError::required(&path.child("target.averageValue"), "set value or averageValue"));
        }
        (MetricSubject::External, Some(_), Some(_)) => {
            out.push(FieldError::forbidden(&path.child("target.value"), "set only one of value and averageValue"));
        }
        _ => {}
    }
}

fn target(target: &MetricTarget, path: &Path, out: &mut Vec<FieldError>) {
    one_of(out, &path.child("type"), Some(target.type_.as_str()), &["AverageValue", "Utilization", "Value"]);
    for (field, value) in [("value", &target.value), ("averageValue", &target.average_value)] {
        let Some(value) = value else { continue };
        if !Quantity::parse(&value.0).is_ok_and(|quantity| quantity.nano() > 0) {
            out.push(FieldError::invalid(&path.child(field), value.0.as_str(), "must be a positive quantity"));
        }
    }
    within(out, &path.child("averageUtilization"), target.average_utilization, 1.., POSITIVE);
}

fn rules(rules: &HPAScalingRules, path: &Path, out: &mut Vec<FieldError>) {
    let window = rules.stabilization_window_seconds;
    let why = format!("must be between 0 and {MAX_WINDOW_SECONDS}, inclusive");
    within(out, &path.child("stabilizationWindowSeconds"), window, 0..=MAX_WINDOW_SECONDS, &why);
    one_of(out, &path.child("selectPolicy"), rules.select_policy.as_deref(), &["Disabled", "Max", "Min"]);
    if let Some(tolerance) = &rules.tolerance
        && !Quantity::parse(&tolerance.0).is_ok_and(|quantity| !quantity.is_negative())
    {
        let why = "must be a quantity greater than or equal to 0";
        out.push(FieldError::invalid(&path.child("tolerance"), tolerance.0.as_str(), why));
    }
    if rules.policies.as_ref().is_some_and(Vec::is_empty) {
        out.push(FieldError::required(&path.child("policies"), "must specify at least one Policy"));
    }
    for (i, policy) in rules.policies.iter().flatten().enumerate() {
        let path = path.child("policies").index(i);
        one_of(out, &path.child("type"), Some(policy.type_.as_str()), &["Percent", "Pods"]);
        within(out, &path.child("value"), Some(policy.value), 1.., POSITIVE);
        let why = format!("must be between 1 and {MAX_PERIOD_SECONDS}, inclusive");
        within(out, &path.child("periodSeconds"), Some(policy.period_seconds), 1..=MAX_PERIOD_SECONDS, &why);
    }
}
