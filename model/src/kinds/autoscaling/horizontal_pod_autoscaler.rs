//! HorizontalPodAutoscaler, stored as autoscaling/v2.

use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, MetricSpec, MetricStatus, MetricTarget, ResourceMetricSource,
};
use serde_json::{Value, json};

use crate::autoscaling::{AdapterMetric, MetricSubject, ResourceMetric, scaling_rules};
use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy, Subresource};
use crate::{table, warnings};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("REFERENCE"),
    Column::new("TARGETS"),
    Column::new("MINPODS"),
    Column::new("MAXPODS"),
    Column::new("REPLICAS"),
    Column::new("AGE"),
];

const DEFAULT_CPU_UTILIZATION: i32 = 80;

impl Strategy for HorizontalPodAutoscaler {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["hpa"],
        categories: &["all"],
        subresources: &[Subresource::Status],
        has_generation: true,
        ..ResourceInfo::new(Scope::Namespaced, 2, COLUMNS)
    };

    fn convert(manifest: &mut Value) {
        if manifest["apiVersion"] != "autoscaling/v1" {
            return;
        }
        manifest["apiVersion"] = json!("autoscaling/v2");
        let mut take = |part: &str, field: &str| manifest.get_mut(part)?.as_object_mut()?.shift_remove(field);
        take("status", "currentCPUUtilizationPercentage");
        if let Some(percent) = take("spec", "targetCPUUtilizationPercentage").filter(|percent| !percent.is_null()) {
            let target = json!({"type": "Utilization", "averageUtilization": percent});
            manifest["spec"]["metrics"] = json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]);
        }
    }

    fn set_defaults(&mut self) {
        let spec = &mut self.spec;
        spec.min_replicas.get_or_insert(1);
        if spec.metrics.as_ref().is_none_or(Vec::is_empty) {
            let average_utilization = Some(DEFAULT_CPU_UTILIZATION);
            let target = MetricTarget { type_: "Utilization".into(), average_utilization, ..Default::default() };
            let resource = Some(ResourceMetricSource { name: "cpu".into(), target });
            spec.metrics = Some(vec![MetricSpec { type_: "Resource".into(), resource, ..Default::default() }]);
        }
        if let Some(behavior) = &mut spec.behavior {
            [behavior.scale_up, behavior.scale_down] = scaling_rules(Some(&*behavior)).map(Some);
        }
    }

    standard_methods!(prepare_create, copy_status, spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        super::validation::spec(&self.spec, &Path::new("spec"), out);
    }

    fn warnings(manifest: &Value, out: &mut Vec<String>) {
        for (i, metric) in warnings::items(&manifest["spec"]["metrics"]) {
            let resource = metric["resource"]["name"].as_str().or(metric["containerResource"]["name"].as_str());
            if !matches!(resource, None | Some("cpu" | "memory")) {
                out.push(format!(
                    "spec.metrics[{i}]: Trellis measures only the resources cpu and memory; \
                     with any other resource the autoscaler does not scale down"
                ));
            }
        }
        for key in ["autoscaling.alpha.kubernetes.io/metrics", "autoscaling.alpha.kubernetes.io/behavior"] {
            if manifest["metadata"]["annotations"][key].is_string() {
                out.push(format!("metadata.annotations[{key}]: ignored; use the fields of autoscaling/v2"));
            }
        }
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let (spec, status) = (&self.spec, self.status.as_ref());
        let current = status.and_then(|s| s.current_metrics.as_deref()).unwrap_or_default();
        let targets: Vec<String> = spec.metrics.iter().flatten().map(|metric| progress(metric, current)).collect();
        vec![
            table::name(&self.metadata),
            format!("{}/{}", spec.scale_target_ref.kind, spec.scale_target_ref.name),
            table::or_none(targets.join(", ")),
            spec.min_replicas.unwrap_or(1).to_string(),
            spec.max_replicas.to_string(),
            status.and_then(|s| s.current_replicas).unwrap_or(0).to_string(),
            table::age_of(&self.metadata, now),
        ]
    }
}

/// `cpu: 12%/50%`
fn progress(metric: &MetricSpec, statuses: &[MetricStatus]) -> String {
    if let Some(metric) = AdapterMetric::of(metric) {
        return adapter_progress(metric, statuses);
    }
    let Some(metric) = ResourceMetric::of(metric) else { return format!("{}: <unsupported>", metric.type_) };
    let show = |percent: Option<i32>, value: Option<&String>| {
        percent.map(|percent| format!("{percent}%")).or(value.cloned()).unwrap_or_else(|| "<unknown>".to_owned())
    };
    let (current, target) = (metric.current(statuses).cloned().unwrap_or_default(), metric.target);
    let current = show(current.average_utilization, current.average_value.as_ref().map(|value| &value.0));
    let target = show(target.average_utilization, target.average_value.as_ref().map(|value| &value.0));
    format!("{}: {current}/{target}", metric.resource)
}

/// `12/10 (avg)`
fn adapter_progress(metric: AdapterMetric<'_>, statuses: &[MetricStatus]) -> String {
    let current = metric.current(statuses).cloned().unwrap_or_default();
    let values = if metric.is_average() {
        [&current.average_value, &metric.target.average_value]
    } else {
        [&current.value, &metric.target.value]
    };
    let [current, target] = values.map(|value| value.as_ref().map_or("<unknown>", |value| value.0.as_str()));
    let suffix = if metric.is_average() && metric.subject != MetricSubject::Pods { " (avg)" } else { "" };
    format!("{current}/{target}{suffix}")
}
