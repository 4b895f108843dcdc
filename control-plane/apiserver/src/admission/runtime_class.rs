//! Gives a new Pod the overhead, node selector and tolerations of its RuntimeClass.

use trellis_model::k8s_openapi::api::core::v1::PodSpec;
use trellis_model::k8s_openapi::api::node::v1::RuntimeClass;
use trellis_model::{AnyObject, Resource, semantically_equal};

use super::{Plugin, Request, stored};
use crate::error::ApiError;

pub(super) struct RuntimeClasses;

#[derive(Debug, thiserror::Error)]
enum Conflict {
    #[error("RuntimeClass {0:?} not found")]
    Missing(String),
    #[error("spec.overhead does not match the overhead of its RuntimeClass")]
    Overhead,
    #[error("spec.nodeSelector[{key}] is {own:?}, but its RuntimeClass requires {required:?}")]
    NodeSelector { key: String, own: String, required: String },
}

/// The Pod's spec with what its class adds; `None` if the request is not the creation of a Pod with a class.
fn completed(request: &Request<'_>, object: &AnyObject) -> Result<Option<PodSpec>, ApiError> {
    let (AnyObject::Pod(pod), None) = (object, request.old) else { return Ok(None) };
    let Some(spec) = &pod.spec else { return Ok(None) };
    let Some(name) = spec.runtime_class_name.as_deref().filter(|name| !name.is_empty()) else { return Ok(None) };
    let result = match stored::<RuntimeClass>(request.store, "", name)? {
        Some(class) => with_class(spec.clone(), class),
        None => Err(Conflict::Missing(name.to_owned())),
    };
    result.map(Some).map_err(|why| ApiError::forbidden(Resource::Pod, object.name(), format!("pod rejected: {why}")))
}

fn with_class(mut spec: PodSpec, class: RuntimeClass) -> Result<PodSpec, Conflict> {
    let own = PodSpec { overhead: spec.overhead.take(), ..PodSpec::default() };
    let required = PodSpec { overhead: class.overhead.and_then(|overhead| overhead.pod_fixed), ..PodSpec::default() };
    if own.overhead.is_some() && !semantically_equal(&own, &required) {
        return Err(Conflict::Overhead);
    }
    spec.overhead = required.overhead;

    let scheduling = class.scheduling.unwrap_or_default();
    for (key, required) in scheduling.node_selector.into_iter().flatten() {
        let own = spec.node_selector.get_or_insert_default().entry(key.clone()).or_insert_with(|| required.clone());
        if *own != required {
            return Err(Conflict::NodeSelector { key, own: own.clone(), required });
        }
    }
    for toleration in scheduling.tolerations.into_iter().flatten() {
        let all = spec.tolerations.get_or_insert_default();
        if !all.contains(&toleration) {
            all.push(toleration);
        }
    }
    Ok(spec)
}

impl Plugin for RuntimeClasses {
    fn mutate(&self, request: &Request<'_>, object: &mut AnyObject) -> Result<(), ApiError> {
        if let (Some(spec), AnyObject::Pod(pod)) = (completed(request, object)?, object) {
            pod.spec = Some(spec);
        }
        Ok(())
    }

    /// A mutating webhook may have changed the Pod since.
    fn validate(&self, request: &Request<'_>, object: &AnyObject, _: &mut Vec<String>) -> Result<(), ApiError> {
        completed(request, object).map(drop)
    }
}
