//! The workload that an autoscaler scales, which may be of any kind with the Scale subresource.

use std::sync::Arc;

use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use trellis_model::selector::LabelSelector;
use trellis_model::{AnyObject, Resource, Subresource};

use crate::reconcile::{Cache, Item, ObjectKey, Write};

#[derive(Debug)]
pub struct Target {
    key: ObjectKey,
    revision: u64,
    object: Value,
    selector: LabelSelector,
    pub replicas: i32,
}

fn key_of(autoscaler: &Item<HorizontalPodAutoscaler>) -> Result<ObjectKey, String> {
    let reference = &autoscaler.object.spec.as_ref().ok_or("the autoscaler has no spec")?.scale_target_ref;
    let version = reference.api_version.as_deref().unwrap_or_default();
    let group = version.split_once('/').map_or("", |(group, _)| group);
    let kind = Resource::from_group_kind(group, &reference.kind).ok().filter(|kind| kind.has(Subresource::Scale));
    let kind = kind.ok_or_else(|| format!("kind {:?} in {version:?} cannot be scaled", reference.kind))?;
    Ok(ObjectKey::new(kind, autoscaler.namespace(), reference.name.as_str()))
}

impl Target {
    pub fn of(autoscaler: &Item<HorizontalPodAutoscaler>, cache: &Cache) -> Result<Self, String> {
        let key = key_of(autoscaler)?;
        let (object, revision) = cache.any(&key).ok_or_else(|| format!("{key} not found"))?;
        let object = object.to_value();
        let selector = key.kind.info().selector_path.iter().fold(&object, |value, field| &value[*field]);
        // A ReplicationController has a plain map of labels.
        let plain = selector.as_object().is_some_and(|fields| fields.values().all(Value::is_string));
        let selector = if plain { json!({"matchLabels": selector}) } else { selector.clone() };
        let selector = serde_json::from_value(selector).ok().and_then(|typed| LabelSelector::from_k8s(&typed).ok());
        let selector = selector.filter(|s| !s.is_everything()).ok_or_else(|| format!("{key} has no selector"))?;
        let replicas = object["spec"]["replicas"].as_i64().and_then(|n| n.try_into().ok()).unwrap_or(1);
        Ok(Self { key, revision, object, selector, replicas })
    }

    pub fn pods<'a>(&'a self, cache: &'a Cache) -> impl Iterator<Item = &'a Arc<Item<Pod>>> {
        cache.in_namespace::<Pod>(&self.key.namespace).filter(|pod| self.selector.matches(&pod.object.metadata.labels))
    }

    /// The name of another autoscaler with this target.
    pub fn other_autoscaler(&self, this: &Item<HorizontalPodAutoscaler>, cache: &Cache) -> Option<String> {
        let mut all = cache.in_namespace::<HorizontalPodAutoscaler>(&self.key.namespace);
        let other = all.find(|other| other.name() != this.name() && key_of(other).is_ok_and(|key| key == self.key));
        other.map(|other| other.name().to_owned())
    }

    /// The write that sets `spec.replicas`.
    pub fn scale(&self, replicas: i32) -> Option<Write> {
        let mut object = self.object.clone();
        object["spec"]["replicas"] = json!(replicas);
        let (object, _) = AnyObject::from_value(self.key.kind, &object).ok()?;
        Some(Write::Update { object, revision: self.revision })
    }
}
