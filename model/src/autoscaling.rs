//! What the API server and the controller share about HorizontalPodAutoscalers.

use k8s_openapi::api::autoscaling::v2::{
    CrossVersionObjectReference, HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerBehavior,
    HorizontalPodAutoscalerSpec, MetricIdentifier, MetricSpec, MetricStatus, MetricTarget, MetricValueStatus,
};

/// A metric of type Resource or ContainerResource.
#[derive(Clone, Copy, Debug)]
pub struct ResourceMetric<'a> {
    /// `cpu` or `memory`, unless the manifest names one that is not measured.
    pub resource: &'a str,
    /// `None`: all containers.
    pub container: Option<&'a str>,
    /// The value to keep it at.
    pub target: &'a MetricTarget,
}

impl<'a> ResourceMetric<'a> {
    /// `None` for the types that need a custom or external metrics API.
    pub fn of(metric: &'a MetricSpec) -> Option<Self> {
        match (&metric.resource, &metric.container_resource) {
            (Some(m), _) => Some(Self { resource: &m.name, container: None, target: &m.target }),
            (_, Some(m)) => Some(Self { resource: &m.name, container: Some(&m.container), target: &m.target }),
            _ => None,
        }
    }

    /// Its value in `status.currentMetrics`.
    pub fn current<'s>(&self, statuses: &'s [MetricStatus]) -> Option<&'s MetricValueStatus> {
        statuses.iter().find_map(|status| {
            let (resource, container, current) = match (&status.resource, &status.container_resource) {
                (Some(m), _) => (&m.name, None, &m.current),
                (_, Some(m)) => (&m.name, Some(m.container.as_str()), &m.current),
                _ => return None,
            };
            let same_unit = current.average_utilization.is_some() == self.target.average_utilization.is_some();
            (resource == self.resource && container == self.container && same_unit).then_some(current)
        })
    }
}

/// A metric of type Pods, Object or External, which a metrics adapter serves.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct AdapterMetric<'a> {
    /// What it describes.
    pub subject: MetricSubject<'a>,
    /// Its name and selector.
    pub id: &'a MetricIdentifier,
    /// The value to keep it at.
    pub target: &'a MetricTarget,
}

/// What an [`AdapterMetric`] describes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum MetricSubject<'a> {
    /// Each Pod of the scaled workload.
    Pods,
    /// One object in the autoscaler's Namespace.
    Object(&'a CrossVersionObjectReference),
    /// Something outside the cluster.
    External,
}

impl<'a> AdapterMetric<'a> {
    /// `None` for a [`ResourceMetric`].
    pub fn of(metric: &'a MetricSpec) -> Option<Self> {
        let (subject, id, target) = match (&metric.pods, &metric.object, &metric.external) {
            (Some(m), _, _) => (MetricSubject::Pods, &m.metric, &m.target),
            (_, Some(m), _) => (MetricSubject::Object(&m.described_object), &m.metric, &m.target),
            (_, _, Some(m)) => (MetricSubject::External, &m.metric, &m.target),
            _ => return None,
        };
        Some(Self { subject, id, target })
    }

    /// Whether the target is `averageValue`, an amount per Pod, instead of `value`.
    pub fn is_average(&self) -> bool {
        match self.subject {
            MetricSubject::Pods => true,
            MetricSubject::Object(_) => self.target.type_ == "AverageValue",
            MetricSubject::External => self.target.average_value.is_some(),
        }
    }

    /// Its value in `status.currentMetrics`.
    pub fn current<'s>(&self, statuses: &'s [MetricStatus]) -> Option<&'s MetricValueStatus> {
        statuses.iter().find_map(|status| {
            let (subject, id, current) = match (&status.pods, &status.object, &status.external) {
                (Some(m), _, _) => (MetricSubject::Pods, &m.metric, &m.current),
                (_, Some(m), _) => (MetricSubject::Object(&m.described_object), &m.metric, &m.current),
                (_, _, Some(m)) => (MetricSubject::External, &m.metric, &m.current),
                _ => return None,
            };
            let same_unit = current.average_value.is_some() == self.is_average();
            (subject == self.subject && id == self.id && same_unit).then_some(current)
        })
    }
}

/// Whether a metric is of type Object or External. Only those have a value while the workload has no Pods.
pub(crate) fn has_metric_without_pods(spec: &HorizontalPodAutoscalerSpec) -> bool {
    spec.metrics.iter().flatten().any(|metric| matches!(metric.type_.as_str(), "Object" | "External"))
}

/// Whether the name of a metric or an object can be one segment of a URL's path.
pub fn is_path_segment(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains(['/', '%'])
}

/// The rules for scaling up and for scaling down, with defaults. An unset scale-down window stays unset.
pub fn scaling_rules(behavior: Option<&HorizontalPodAutoscalerBehavior>) -> [HPAScalingRules; 2] {
    let complete = |rules: Option<&HPAScalingRules>, defaults: &[(&str, i32)]| {
        let policy =
            |&(type_, value): &(&str, i32)| HPAScalingPolicy { type_: type_.into(), value, period_seconds: 15 };
        let mut rules = rules.cloned().unwrap_or_default();
        rules.select_policy.get_or_insert_with(|| "Max".to_owned());
        rules.policies.get_or_insert_with(|| defaults.iter().map(policy).collect());
        rules
    };
    let mut up = complete(behavior.and_then(|b| b.scale_up.as_ref()), &[("Pods", 4), ("Percent", 100)]);
    up.stabilization_window_seconds.get_or_insert(0);
    [up, complete(behavior.and_then(|b| b.scale_down.as_ref()), &[("Percent", 100)])]
}
