//! The workload that an autoscaler scales, which may be of any kind with the Scale subresource.

use std::sync::Arc;

use k8s_openapi::api::autoscaling::v2::{CrossVersionObjectReference, HorizontalPodAutoscaler};
use serde_json::{Value, json};
use trellis_apiserver::crd::{CustomScale, ScaleError};
use trellis_model::selector::LabelSelector;
use trellis_model::{AnyObject, Resource, Subresource};

use crate::controllers::crd::{BY_KIND, definition_of};
use crate::reconcile::{Cache, Item, ObjectKey, PodSummary, Write};

#[derive(Debug)]
pub struct Target {
    pub key: ObjectKey,
    revision: u64,
    object: Value,
    replicas_pointer: String,
    /// A custom resource may lack a valid one.
    pub selector: Option<LabelSelector>,
    pub replicas: i32,
    /// The replicas in its status.
    pub observed: i32,
}

#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    #[error("kind {kind:?} in {version:?} cannot be scaled")]
    Kind { kind: String, version: String },
    #[error("{0} not found")]
    NotFound(ObjectKey),
    #[error("{0} cannot be scaled: {1}")]
    Scale(ObjectKey, ScaleError),
}

/// The built-in kind that a reference names, or the custom one if it is served.
pub fn kind_of(reference: &CrossVersionObjectReference, cache: &Cache) -> Option<Resource> {
    let version = reference.api_version.as_deref().unwrap_or_default();
    let group = version.split_once('/').map_or("", |(group, _)| group);
    match cache.indexed(&BY_KIND, &format!("{}.{group}", reference.kind)).next().map(|crd| &crd.object.spec) {
        Some(spec) if spec.versions.iter().any(|version| version.served) => {
            Resource::of_stored(&spec.group, &spec.names.kind)
        }
        _ => Resource::from_group_kind(group, &reference.kind).ok(),
    }
}

fn key_of(autoscaler: &Item<HorizontalPodAutoscaler>, cache: &Cache) -> Result<ObjectKey, TargetError> {
    let reference = &autoscaler.object.spec.scale_target_ref;
    let Some(kind) = kind_of(reference, cache).filter(|kind| kind.is_custom() || kind.has(Subresource::Scale)) else {
        let version = reference.api_version.clone().unwrap_or_default();
        return Err(TargetError::Kind { kind: reference.kind.clone(), version });
    };
    Ok(ObjectKey::new(kind, autoscaler.namespace(), reference.name.as_str()))
}

impl Target {
    pub fn of(autoscaler: &Item<HorizontalPodAutoscaler>, cache: &Cache) -> Result<Self, TargetError> {
        let key = key_of(autoscaler, cache)?;
        let Some(definition) = definition_of(cache, key.kind) else { return Self::built_in(key, cache) };
        let Some((object, revision)) = cache.custom(&key) else { return Err(TargetError::NotFound(key)) };
        let CustomScale { replicas, replicas_pointer, observed, selector, .. } =
            CustomScale::of(&definition.object, &object).map_err(|error| TargetError::Scale(key.clone(), error))?;
        let selector = LabelSelector::parse(&selector).ok().filter(|selector| !selector.is_everything());
        Ok(Self { key, revision, object, replicas_pointer, selector, replicas, observed })
    }

    fn built_in(key: ObjectKey, cache: &Cache) -> Result<Self, TargetError> {
        let Some((object, revision)) = cache.any(&key) else { return Err(TargetError::NotFound(key)) };
        let object = object.to_value();
        let selector = key.kind.info().selector_path.iter().fold(&object, |value, field| &value[*field]);
        // A ReplicationController has a plain map of labels.
        let plain = selector.as_object().is_some_and(|fields| fields.values().all(Value::is_string));
        let selector = if plain { json!({"matchLabels": selector}) } else { selector.clone() };
        let selector = serde_json::from_value(selector).ok().and_then(|typed| LabelSelector::from_k8s(&typed).ok());
        let selector = selector.filter(|s| !s.is_everything());
        let count = |part: &str| object[part]["replicas"].as_i64().and_then(|n| i32::try_from(n).ok());
        let (replicas, observed) = (count("spec").unwrap_or(1), count("status").unwrap_or(0));
        let replicas_pointer = key.kind.scale_paths().spec_replicas.to_owned();
        Ok(Self { key, revision, object, replicas_pointer, selector, replicas, observed })
    }

    pub fn pods<'a>(&'a self, cache: &'a Cache) -> impl Iterator<Item = &'a Arc<Item<PodSummary>>> {
        cache
            .in_namespace::<PodSummary>(&self.key.namespace)
            .filter(|pod| self.selector.as_ref().is_some_and(|selector| selector.matches(&pod.object.metadata.labels)))
    }

    /// The name of another autoscaler with this target.
    pub(crate) fn other_autoscaler(&self, this: &Item<HorizontalPodAutoscaler>, cache: &Cache) -> Option<String> {
        let mut all = cache.in_namespace::<HorizontalPodAutoscaler>(&self.key.namespace);
        let other =
            all.find(|other| other.name() != this.name() && key_of(other, cache).is_ok_and(|key| key == self.key));
        other.map(|other| other.name().to_owned())
    }

    /// The write that sets the desired replicas.
    pub fn scale(&self, replicas: i32) -> Option<Write> {
        let mut object = self.object.clone();
        *object.pointer_mut(&self.replicas_pointer)? = json!(replicas);
        let object = AnyObject::decode(self.key.kind, object.to_string().as_bytes()).ok()?;
        Some(Write::Update { object, revision: self.revision })
    }
}
