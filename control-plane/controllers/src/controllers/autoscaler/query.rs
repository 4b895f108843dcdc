//! What autoscalers ask of the custom and external metrics APIs.

use std::collections::HashMap;

use k8s_openapi::api::autoscaling::v2::{CrossVersionObjectReference, HorizontalPodAutoscaler};
use trellis_model::autoscaling::{AdapterMetric, MetricSubject, is_path_segment};
use trellis_model::selector::{LabelSelector, SelectorError};
use trellis_model::{Quantity, Resource};

use super::target::{Target, kind_of};
use crate::controllers::crd::definition_of;
use crate::reconcile::{Cache, Item};

/// The API group of Pods and Object metrics.
pub const CUSTOM_METRICS: &str = "custom.metrics.k8s.io";
/// The API group of External metrics.
pub(crate) const EXTERNAL_METRICS: &str = "external.metrics.k8s.io";

/// One GET request. Autoscalers with the same query share its answer.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Query {
    /// [`CUSTOM_METRICS`] or [`EXTERNAL_METRICS`].
    pub group: &'static str,
    /// The segments after the version, not escaped.
    pub path: Vec<String>,
    /// The selectors, by the name of their parameter.
    pub parameters: Vec<(&'static str, String)>,
}

/// One item of an answer.
#[derive(Debug, Clone)]
pub struct Reading {
    /// The name of the described object; empty for an External metric.
    pub object: String,
    /// Its value.
    pub value: Quantity,
}

/// The answers of one round. An error is only shown.
pub type Answers = HashMap<Query, Result<Vec<Reading>, Box<dyn std::error::Error + Send + Sync>>>;

#[derive(Debug, thiserror::Error)]
pub(super) enum QueryError {
    #[error("invalid selector: {0}")]
    Selector(#[from] SelectorError),
    #[error("the kind {0:?} of describedObject is not served in that API group")]
    UnknownKind(String),
    #[error("{0:?} is not a valid name")]
    Name(String),
}

impl Query {
    /// The valid queries of an autoscaler. It needs none while its target cannot follow metrics.
    pub(super) fn all(autoscaler: &Item<HorizontalPodAutoscaler>, target: &Target, cache: &Cache) -> Vec<Self> {
        if super::is_paused(&autoscaler.object, target) || target.selector.is_none() {
            return Vec::new();
        }
        let metrics = autoscaler.object.spec.metrics.iter().flatten();
        metrics.filter_map(|metric| Self::of(AdapterMetric::of(metric)?, target, cache).ok()).collect()
    }

    pub(super) fn of(metric: AdapterMetric<'_>, target: &Target, cache: &Cache) -> Result<Self, QueryError> {
        let selector = metric.id.selector.as_ref().map(LabelSelector::from_k8s).transpose()?;
        let (group, subject, selectors) = match metric.subject {
            MetricSubject::External => (EXTERNAL_METRICS, Vec::new(), vec![("labelSelector", &selector)]),
            MetricSubject::Object(object) => {
                (CUSTOM_METRICS, object_path(object, cache)?, vec![("metricLabelSelector", &selector)])
            }
            MetricSubject::Pods => {
                let selectors = vec![("labelSelector", &target.selector), ("metricLabelSelector", &selector)];
                (CUSTOM_METRICS, vec!["pods".to_owned(), "*".to_owned()], selectors)
            }
        };
        let mut path = vec!["namespaces".to_owned(), target.key.namespace.to_string()];
        path.extend(subject);
        path.push(metric.id.name.clone());
        // Earlier releases stored any name, and a path must not lead out of the Namespace.
        if let Some(invalid) = path.iter().find(|segment| !is_path_segment(segment)) {
            return Err(QueryError::Name(invalid.clone()));
        }
        let parameters =
            selectors.into_iter().filter_map(|(name, selector)| Some((name, selector.as_ref()?.to_string())));
        Ok(Self { group, path, parameters: parameters.collect() })
    }
}

fn object_path(object: &CrossVersionObjectReference, cache: &Cache) -> Result<Vec<String>, QueryError> {
    let kind = kind_of(object, cache).ok_or_else(|| QueryError::UnknownKind(object.kind.clone()))?;
    // It is always the autoscaler's own Namespace, whatever the reference names.
    if kind == Resource::Namespace {
        return Ok(vec!["metrics".to_owned()]);
    }
    let resource = definition_of(cache, kind).map_or_else(|| kind.qualified_plural(), |crd| crd.name().to_owned());
    Ok(vec![resource, object.name.clone()])
}
