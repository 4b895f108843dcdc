//! Refuses values that an earlier release considers invalid, as long as the cluster can return to it. That
//! release could read such an object, but not update it.

use trellis_model::k8s_openapi::api::core::v1::{PodSpec, ResourceQuotaSpec};
use trellis_model::k8s_openapi::api::networking::v1::IngressSpec;
use trellis_model::{AnyObject, Subresource, pod_resources};

use super::{Plugin, Request};
use crate::error::ApiError;

const LEADING_DIGIT: &str = "a Service name that starts with a digit";

pub(super) struct NewValues;

impl Plugin for NewValues {
    fn validate(&self, request: &Request<'_>, object: &AnyObject, _: &mut Vec<String>) -> Result<(), ApiError> {
        let level = request.store.feature_level();
        let (value, needed) = if level < 4
            && let Some(value) = level_4_value(object)
        {
            (value.to_owned(), 4)
        } else if level < 6
            && let Some(value) = level_6_value(object, request.subresource)
        {
            (value, 6)
        } else {
            return Ok(());
        };
        Err(ApiError::BadRequest(format!(
            "{value} needs feature level {needed}, but the cluster is at level {level}; see `trellis cluster upgrade status`"
        )))
    }
}

fn level_6_value(object: &AnyObject, part: Subresource) -> Option<String> {
    match (object, part) {
        (_, Subresource::Status) => None,
        (AnyObject::Pod(pod), Subresource::Resize) => {
            pod_resources::of_pod(pod).map(|_| "resizing a Pod with pod-level resources".to_owned())
        }
        (AnyObject::HorizontalPodAutoscaler(autoscaler), _) => {
            (autoscaler.spec.as_ref()?.min_replicas == Some(0)).then(|| "minReplicas: 0".to_owned())
        }
        _ => None,
    }
}

fn level_4_value(object: &AnyObject) -> Option<&'static str> {
    match object {
        AnyObject::Service(_) => service_name(object.name()),
        AnyObject::Ingress(ingress) => backends(ingress.spec.as_ref()?),
        AnyObject::ResourceQuota(quota) => scopes(quota.spec.as_ref()?),
        AnyObject::PodTemplate(template) => grace_period(template.template.as_ref()?.spec.as_ref()?),
        workload => grace_period(crate::queries::pod_template(workload)?.spec.as_ref()?),
    }
}

fn service_name(name: &str) -> Option<&'static str> {
    name.starts_with(|first: char| first.is_ascii_digit()).then_some(LEADING_DIGIT)
}

fn backends(spec: &IngressSpec) -> Option<&'static str> {
    let paths = spec.rules.iter().flatten().filter_map(|rule| rule.http.as_ref()).flat_map(|http| &http.paths);
    let mut backends = paths.map(|path| &path.backend).chain(&spec.default_backend);
    backends.find_map(|backend| service_name(&backend.service.as_ref()?.name))
}

fn scopes(spec: &ResourceQuotaSpec) -> Option<&'static str> {
    let expressions = spec.scope_selector.iter().flat_map(|selector| selector.match_expressions.iter().flatten());
    let mut scopes = expressions.map(|expression| &expression.scope_name).chain(spec.scopes.iter().flatten());
    scopes.any(|scope| scope == "VolumeAttributesClass").then_some("the quota scope VolumeAttributesClass")
}

/// Only templates matter: a Pod's own value is defaulted to 1.
fn grace_period(spec: &PodSpec) -> Option<&'static str> {
    spec.termination_grace_period_seconds?.is_negative().then_some("a negative terminationGracePeriodSeconds")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;
    use trellis_model::Resource;

    use super::*;

    #[test]
    fn only_values_that_level_3_refuses_are_new() {
        for (name, scope, seconds, is_new) in
            [("a1", "Terminating", 0, false), ("1a", "VolumeAttributesClass", -1, true)]
        {
            let backend = json!({"service": {"name": name}});
            let rule = json!({"http": {"paths": [{"pathType": "Prefix", "backend": backend}]}});
            let selector = json!({"matchExpressions": [{"scopeName": scope, "operator": "Exists"}]});
            let template = json!({"spec": {"containers": [], "terminationGracePeriodSeconds": seconds}});
            for (kind, manifest) in [
                (Resource::Service, json!({"metadata": {"name": name}})),
                (Resource::Ingress, json!({"spec": {"defaultBackend": backend}})),
                (Resource::Ingress, json!({"spec": {"rules": [rule]}})),
                (Resource::ResourceQuota, json!({"spec": {"scopes": [scope]}})),
                (Resource::ResourceQuota, json!({"spec": {"scopeSelector": selector}})),
                (Resource::PodTemplate, json!({"template": template})),
                (Resource::Job, json!({"spec": {"template": template}})),
            ] {
                let object = AnyObject::decode(kind, manifest.to_string().as_bytes()).unwrap();
                assert_eq!(level_4_value(&object).is_some(), is_new, "{manifest}");
            }
        }
    }
}
