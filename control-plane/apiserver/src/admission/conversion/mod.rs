//! Conversion webhooks of custom resources.
//!
//! A write is stored in the definition's storage version. A read replaces each stored object by a copy in the requested
//! version, so selectors, tables and patches need not know about conversion. Controllers edit an object in whatever
//! version it is stored, and never wait for a webhook.

mod cache;
mod webhook;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde_json::Value;
use trellis_model::{AnyObject, Resource};

use super::{Context, Prepared};
use crate::encode::{encode, key_of, kind_of};
use crate::error::ApiError;
use cache::{Cache, CacheKey};
use trellis_store::{Key, Versioned};
use webhook::Converter;

/// The most objects and bytes that one call converts.
const BATCH_OBJECTS: usize = 500;
const BATCH_BYTES: usize = 1024 * 1024;

type Revisioned = (u64, Option<Arc<Converter>>);

/// One member's converters and converted objects.
#[derive(Debug, Default)]
pub(crate) struct Conversions {
    /// By definition, with its revision. `None` for the strategy `None`.
    converters: Mutex<HashMap<Key, Revisioned>>,
    cache: Mutex<Cache>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The `apiVersion` of stored JSON, which is its first field.
pub(crate) fn stored_api_version(json: &[u8]) -> Option<&[u8]> {
    json.strip_prefix(b"{\"apiVersion\":\"")?.split(|byte| *byte == b'"').next()
}

fn is_stored_as(object: &Versioned, api_version: &str) -> bool {
    stored_api_version(&object.object.json) == Some(api_version.as_bytes())
}

fn undecodable(error: impl std::fmt::Display) -> ApiError {
    ApiError::Internal(format!("cannot decode a custom resource: {error}"))
}

/// Prunes and defaults by the schema of `kind`, if it has one.
fn decode(kind: Resource, value: &Value) -> Result<AnyObject, ApiError> {
    let mut sorted = value.clone();
    sorted.sort_all_objects();
    let mut object = AnyObject::decode(kind, sorted.to_string().as_bytes()).map_err(undecodable)?;
    object.meta_mut().resource_version = None;
    Ok(object)
}

impl Context {
    fn converter(&self, kind: Resource) -> Option<Arc<Converter>> {
        if !kind.is_custom() {
            return None;
        }
        let definition = self.store().get(&key_of(Resource::CustomResourceDefinition, "", &kind.qualified_plural()))?;
        let mut converters = lock(&self.admission().conversions().converters);
        if let Some((_, known)) = converters.get(&definition.key).filter(|(at, _)| *at == definition.revision) {
            return known.clone();
        }
        let converter = Converter::of(&definition).map(Arc::new);
        converters.retain(|key, _| self.store().get(key).is_some());
        converters.insert(definition.key.clone(), (definition.revision, converter.clone()));
        converter
    }

    /// Whether reading objects of this kind may call a webhook.
    pub(crate) fn has_conversion_webhook(&self, kind: Resource) -> bool {
        self.converter(kind).is_some()
    }

    /// Whether showing an object in the version of `kind` takes a webhook.
    pub(crate) fn needs_conversion(&self, kind: Resource, object: &Versioned) -> bool {
        kind.is_custom() && !is_stored_as(object, kind.api_version()) && self.has_conversion_webhook(kind)
    }

    /// Whether an object is stored in another version than a write would store it in.
    pub(crate) fn needs_migration(&self, kind: Resource, object: &Versioned) -> bool {
        self.converter(kind).is_some_and(|converter| !is_stored_as(object, &converter.storage_version))
    }

    /// A stored object in the version of `kind`.
    pub(crate) async fn convert_one(&self, kind: Resource, object: Arc<Versioned>) -> Result<Arc<Versioned>, ApiError> {
        let mut objects = [object];
        self.convert_all(kind, &mut objects).await?;
        let [object] = objects;
        Ok(object)
    }

    /// Replaces stored objects by copies in the version of `kind`, if that takes a webhook.
    pub(crate) async fn convert_all(&self, kind: Resource, objects: &mut [Arc<Versioned>]) -> Result<(), ApiError> {
        match self.converter(kind) {
            Some(converter) => Box::pin(self.convert_stored(&converter, kind, objects)).await,
            None => Ok(()),
        }
    }

    async fn convert_stored(
        &self,
        converter: &Converter,
        kind: Resource,
        mut objects: &mut [Arc<Versioned>],
    ) -> Result<(), ApiError> {
        let cache = &self.admission().conversions().cache;
        let key = |object: &Versioned| CacheKey {
            definition: converter.revision,
            object: object.revision,
            api_version: kind.api_version(),
        };
        let is_converted = |object: &mut Arc<Versioned>| {
            is_stored_as(object, kind.api_version()) || lock(cache).get(&key(object)).map(|hit| *object = hit).is_some()
        };
        while let Some(first) = objects.iter_mut().position(|object| !is_converted(object)) {
            objects = &mut objects[first..];
            // All watchers of a change ask at once: one calls the webhook, and the others find its result in the cache.
            let _turn = converter.turn().await?;
            let (mut batch, mut values, mut bytes) = (Vec::new(), Vec::new(), 0);
            for (index, object) in objects.iter_mut().enumerate() {
                if batch.len() == BATCH_OBJECTS || bytes >= BATCH_BYTES {
                    break;
                }
                if !is_converted(object) {
                    bytes += object.object.json.len();
                    values.push(self.as_stored(kind, object)?);
                    batch.push(index);
                }
            }
            let converted = converter.convert(self.admission(), values, kind.api_version()).await?;
            for (index, value) in batch.into_iter().zip(converted) {
                let stored = &objects[index];
                let object = encode(&decode(kind, &value)?, self.admission().sealer())?.stored;
                let (revision, create_revision) = (stored.revision, stored.create_revision);
                let copy = Arc::new(Versioned { key: stored.key.clone(), revision, create_revision, object });
                lock(cache).insert(key(&copy), Arc::clone(&copy));
                objects[index] = copy;
            }
        }
        Ok(())
    }

    /// The kind with the schema of `api_version`, or without one if that version is not served.
    fn kind_in(&self, kind: Resource, key: &Key, api_version: &[u8]) -> Result<Resource, ApiError> {
        let definition = self.admission().catalog().get(self.store(), &kind.qualified_plural());
        let served = definition.and_then(|d| d.resources().find(|kind| kind.api_version().as_bytes() == api_version));
        served.map_or_else(|| kind_of(key), Ok)
    }

    /// An object with the defaults of the version that it is stored in.
    fn as_stored(&self, kind: Resource, object: &Versioned) -> Result<Value, ApiError> {
        let api_version = stored_api_version(&object.object.json).unwrap_or_default();
        let json = object.json_at_revision(object.revision);
        Ok(AnyObject::decode(self.kind_in(kind, &object.key, api_version)?, &json).map_err(undecodable)?.to_value())
    }

    /// A custom resource in the version of `kind`, by either strategy. Nothing is cached.
    pub(crate) async fn convert_value(&self, kind: Resource, mut value: Value) -> Result<Value, ApiError> {
        if let Some(converter) = self.converter(kind) {
            return converter.convert_one(self.admission(), value, kind.api_version()).await;
        }
        value["apiVersion"] = kind.api_version().into();
        Ok(value)
    }

    /// Converts what is to be stored to the storage version. The response becomes what a later read would return, so
    /// that no call can fail after the commit.
    pub(crate) async fn convert_for_storage(&self, prepared: &mut Prepared) -> Result<(), ApiError> {
        let kind = prepared.object.kind();
        match self.converter(kind) {
            Some(converter) if converter.storage_version != kind.api_version() => {
                Box::pin(self.round_trip(&converter, prepared)).await
            }
            _ => Ok(()),
        }
    }

    async fn round_trip(&self, converter: &Converter, prepared: &mut Prepared) -> Result<(), ApiError> {
        let (kind, sealer) = (prepared.object.kind(), self.admission().sealer());
        let converted =
            converter.convert_one(self.admission(), prepared.object.to_value(), &converter.storage_version).await?;
        let stored = decode(self.kind_in(kind, &prepared.key, converter.storage_version.as_bytes())?, &converted)?;
        let shown = converter.convert_one(self.admission(), stored.to_value(), kind.api_version()).await?;
        let shown = encode(&decode(kind, &shown)?, sealer)?;
        prepared.stored = encode(&stored, sealer)?.stored;
        (prepared.plain, prepared.plain_splice_at) = (shown.plain, shown.stored.splice_at);
        Ok(())
    }
}
