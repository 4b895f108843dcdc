//! The leader's cache: watched kinds decoded once per change, all other kinds as metadata.
//!
//! During a reconcile it is the state of exactly one revision, so an object that it lacks does not exist.
//! A decoded Pod takes 10 kB or more, so Pods are held as a [`PodSummary`], and a controller decodes the store's JSON to
//! write one. They are also counted by controller; see [`Cache::pod_counts`]. The simulation compares those counters
//! with a full scan after each batch of changes.
//! A change costs O(log objects) and one decode; a query costs O(log objects + results).

pub mod builtin;
mod counts;
mod definition;
pub mod meta;
pub mod metadata;
pub mod owners;
mod pods;
pub mod summary;
mod templates;
pub mod typed;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub use counts::OwnerCounts;
use counts::PodCounts;
pub use definition::CrdSummary;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
pub use meta::{Meta, Owner};
pub use metadata::MetadataCache;
use owners::OwnerGraph;
pub use summary::{PodSummary, bound_since};
use templates::Templates;
use trellis_apiserver::ops::ownership::without_managed_fields;
use trellis_model::{AnyObject, Resource};
use trellis_store::{Event, Versioned};
pub use typed::Index;
pub(crate) use typed::Schema;
use typed::{AnyItem, TypedStore};

use super::{Cached, Item, ObjectKey};

/// One object's change.
#[derive(Debug, Clone)]
pub struct Change {
    /// The object.
    pub key: ObjectKey,
    /// Its metadata before; `None` for a creation, and for Events.
    pub old_meta: Option<Arc<Meta>>,
    /// Its metadata after; `None` for a deletion, and for Events.
    pub new_meta: Option<Arc<Meta>>,
    old: Option<AnyItem>,
    new: Option<AnyItem>,
}

impl Change {
    /// Whether the object is a `T`.
    pub fn is<T: Cached>(&self) -> bool {
        self.key.kind == T::CACHED_KIND
    }

    /// The previous version, if there is one and it is a `T`.
    pub fn before<T: Cached>(&self) -> Option<&Arc<Item<T>>> {
        self.old.as_ref()?.downcast()
    }

    /// The new version, if there is one and it is a `T`.
    pub fn after<T: Cached>(&self) -> Option<&Arc<Item<T>>> {
        self.new.as_ref()?.downcast()
    }

    /// [`Change::before`] and [`Change::after`].
    pub fn versions<T: Cached>(&self) -> impl Iterator<Item = &Arc<Item<T>>> {
        self.before().into_iter().chain(self.after())
    }
}

/// An object that cannot be decoded; the cache keeps its previous version.
#[derive(Debug, thiserror::Error)]
#[error("cannot decode {key} at revision {revision}: {reason}")]
pub struct CacheError {
    key: ObjectKey,
    revision: u64,
    reason: String,
}

impl CacheError {
    fn new(key: &ObjectKey, revision: u64, reason: impl ToString) -> Self {
        Self { key: key.clone(), revision, reason: reason.to_string() }
    }
}

/// See the module. Queries for a type need a [`Watch`](super::Watch) on it; cluster-scoped kinds have the namespace "".
pub struct Cache {
    revision: u64,
    pub(super) feature_level: u32,
    typed: BTreeMap<Resource, TypedStore>,
    /// The metadata of the objects in `typed`.
    owners: OwnerGraph,
    pub(super) metadata: MetadataCache,
    templates: Templates,
    counts: PodCounts,
    pods_counted: AtomicU64,
    objects_read: AtomicU64,
}

impl std::fmt::Debug for Cache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cache").field("revision", &self.revision).finish_non_exhaustive()
    }
}

impl Default for Cache {
    fn default() -> Self {
        let (owners, metadata, templates, counts, pods_counted, objects_read) = Default::default();
        let mut cache = Self {
            revision: 0,
            feature_level: 0,
            typed: BTreeMap::new(),
            owners,
            metadata,
            templates,
            counts,
            pods_counted,
            objects_read,
        };
        builtin::schemas().into_iter().for_each(|schema| cache.register(schema));
        cache
    }
}

impl Cache {
    /// Must precede the first object.
    pub(super) fn register(&mut self, schema: Schema) {
        self.typed.entry(schema.resource).or_insert_with(|| TypedStore::new(&schema)).extend(schema);
    }

    /// The revision that this is the state of.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The cluster's feature level. See [`Controller::feature_level_changed`](super::Controller::feature_level_changed).
    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// Notes that all changes up to `revision` have been applied.
    pub fn set_revision(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
    }

    /// How many objects and counters the queries for more than one object have returned so far.
    pub fn objects_read(&self) -> u64 {
        self.objects_read.load(Ordering::Relaxed)
    }

    fn read<'a, T: Cached>(&self, item: &'a AnyItem) -> Option<&'a Arc<Item<T>>> {
        self.count_read();
        item.downcast()
    }

    /// One thread uses the cache, so this needs no atomic addition.
    fn count_read(&self) {
        self.objects_read.store(self.objects_read() + 1, Ordering::Relaxed);
    }

    /// Whether objects of this kind are held decoded.
    pub fn is_typed(&self, resource: Resource) -> bool {
        self.typed.contains_key(&resource)
    }

    /// One object.
    pub fn get<T: Cached>(&self, namespace: &str, name: &str) -> Option<&Arc<Item<T>>> {
        self.store(T::CACHED_KIND)?.get(namespace, name)?.downcast()
    }

    /// The object with the namespace and name of `key`.
    pub fn by_key<T: Cached>(&self, key: &ObjectKey) -> Option<&Arc<Item<T>>> {
        self.get(&key.namespace, &key.name)
    }

    /// A copy of an object of any kind that is held decoded, and its revision.
    pub fn any(&self, key: &ObjectKey) -> Option<(AnyObject, u64)> {
        let store = self.typed.get(&key.kind)?;
        (store.unwrap)(store.get(&key.namespace, &key.name)?)
    }

    /// A custom resource as it is stored, and its revision. Each call parses it.
    pub fn custom(&self, key: &ObjectKey) -> Option<(serde_json::Value, u64)> {
        let json = without_managed_fields(self.metadata.custom_json.get(key)?.clone());
        Some((serde_json::from_slice(&json).ok()?, self.meta(key)?.revision))
    }

    /// All objects of a kind, by namespace and name.
    pub fn all<T: Cached>(&self) -> impl Iterator<Item = &Arc<Item<T>>> {
        self.store(T::CACHED_KIND).into_iter().flat_map(TypedStore::iter).filter_map(|item| self.read(item))
    }

    /// The number of objects of a kind.
    pub fn count<T: Cached>(&self) -> usize {
        self.store(T::CACHED_KIND).map_or(0, TypedStore::len)
    }

    /// The objects of a kind in one namespace, by name.
    pub fn in_namespace<T: Cached>(&self, namespace: &str) -> impl Iterator<Item = &Arc<Item<T>>> + use<'_, T> {
        let items = self.store(T::CACHED_KIND).map(|store| store.in_namespace(namespace));
        items.into_iter().flatten().filter_map(|item| self.read(item))
    }

    /// The objects of a kind whose controller has this uid, by name.
    pub fn owned_by<T: Cached>(&self, uid: &str) -> Vec<Arc<Item<T>>> {
        let dependents = self.owners.dependents(uid).filter(|key| key.kind == T::CACHED_KIND);
        let items = dependents.filter_map(|key| self.by_key::<T>(key)).inspect(|_| self.count_read());
        items.filter(|item| item.controller().is_some_and(|owner| owner.uid == uid)).cloned().collect()
    }

    /// The objects that `index` lists under `value`, by namespace and name.
    pub fn indexed<'a, T: Cached>(
        &'a self,
        index: &Index<T>,
        value: &str,
    ) -> impl Iterator<Item = &'a Arc<Item<T>>> + use<'a, T> {
        let items = self.store(T::CACHED_KIND).map(|store| store.indexed(index.name, value));
        items.into_iter().flatten().filter_map(|item| self.read(item))
    }

    /// The number of objects that `index` lists under `value`, in constant time.
    pub fn count_indexed<T: Cached>(&self, index: &Index<T>, value: &str) -> usize {
        self.store(T::CACHED_KIND).map_or(0, |store| store.count_indexed(index.name, value))
    }

    /// The values under which `index` lists any object, in no particular order.
    pub fn index_values<'a, T: Cached>(&'a self, index: &Index<T>) -> impl Iterator<Item = &'a str> + use<'a, T> {
        self.store(T::CACHED_KIND).map(|store| store.index_values(index.name)).into_iter().flatten()
    }

    /// The metadata of any object except an Event.
    pub fn meta(&self, key: &ObjectKey) -> Option<&Arc<Meta>> {
        self.graph(key.kind).get(key)
    }

    /// The metadata of all objects except Events.
    pub fn all_meta(&self) -> impl Iterator<Item = (&ObjectKey, &Arc<Meta>)> {
        self.owners.iter().chain(self.metadata.owners.iter())
    }

    /// The metadata of one kind's objects in a namespace.
    pub fn meta_in<'a>(
        &'a self,
        resource: Resource,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Arc<Meta>)> {
        self.graph(resource).within(resource, namespace)
    }

    /// The metadata of everything in a namespace except Events.
    pub fn content_of<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = (&'a ObjectKey, &'a Arc<Meta>)> {
        let kinds = Resource::ALL.iter().copied().filter(|kind| kind.namespaced());
        kinds.chain(self.metadata.custom_kinds.iter().copied()).flat_map(move |kind| self.meta_in(kind, namespace))
    }

    /// The metadata of all objects of a kind.
    pub fn meta_of_kind(&self, resource: Resource) -> impl Iterator<Item = (&ObjectKey, &Arc<Meta>)> {
        self.graph(resource).of_kind(resource)
    }

    /// The objects that are held as metadata only, and the Events.
    pub fn metadata(&self) -> &MetadataCache {
        &self.metadata
    }

    /// Whether an object with this uid exists.
    pub fn uid_exists(&self, uid: &str) -> bool {
        self.key_of_uid(uid).is_some()
    }

    /// The object that has this uid.
    pub fn key_of_uid(&self, uid: &str) -> Option<&ObjectKey> {
        self.owners.key_of_uid(uid).or_else(|| self.metadata.owners.key_of_uid(uid))
    }

    /// The objects that have `uid` among their owners.
    pub fn dependents(&self, uid: &str) -> impl Iterator<Item = &ObjectKey> {
        self.owners.dependents(uid).chain(self.metadata.owners.dependents(uid))
    }

    /// Applies one watch event. Returns `None` for a kind that is not registered.
    pub fn apply(&mut self, event: &Event) -> Result<Option<Change>, CacheError> {
        let Some(key) = event.key().and_then(ObjectKey::from_store) else { return Ok(None) };
        self.put(key, event.new.as_deref()).map(Some)
    }

    /// Inserts or removes one object.
    pub fn put(&mut self, key: ObjectKey, version: Option<&Versioned>) -> Result<Change, CacheError> {
        let Some(store) = self.typed.get_mut(&key.kind) else { return self.metadata.put(key, version) };
        let (mut new, mut new_meta) = (None, None);
        if let Some(version) = version {
            let (revision, json) = (version.revision, &version.object.json);
            let failed = |error| CacheError::new(&key, revision, error);
            let meta_of = |meta: &ObjectMeta| {
                let (created, generation) = (version.create_revision, meta.generation);
                Arc::new(Meta { created, generation, ..meta::meta_of(revision, meta) })
            };
            if key.kind == Resource::Pod {
                let previous = store.get(&key.namespace, &key.name).and_then(AnyItem::downcast::<PodSummary>);
                let pod =
                    PodSummary::read(json, &mut self.templates, previous.map(|item| &item.object)).map_err(failed)?;
                (new_meta, new) = (Some(meta_of(&pod.metadata)), Some(AnyItem::new(revision, pod)));
            } else {
                // Controllers do not read managedFields, which would be the largest part of a decoded object.
                let object = AnyObject::decode(key.kind, &without_managed_fields(json.clone())).map_err(failed)?;
                new_meta = Some(meta_of(object.meta()));
                new = match object {
                    AnyObject::CustomResourceDefinition(crd) => {
                        Some(AnyItem::new(revision, CrdSummary::new(*crd, json.clone())))
                    }
                    other => (store.wrap)(revision, &other),
                };
            }
        }
        let old = store.put(&key, new.as_ref());
        let old_meta = self.owners.put(&key, new_meta.clone());
        let change = Change { key, old_meta, new_meta, old, new };
        self.update_counts(&change);
        Ok(change)
    }

    /// Every object of a kind, as if it had just been created.
    pub(super) fn replay(&self, resource: Resource) -> impl Iterator<Item = Change> {
        let store = self.typed.get(&resource);
        self.graph(resource).of_kind(resource).map(move |(key, meta)| {
            let new = store.and_then(|store| store.get(&key.namespace, &key.name)).cloned();
            Change { key: key.clone(), old_meta: None, new_meta: Some(meta.clone()), old: None, new }
        })
    }

    fn store(&self, resource: Resource) -> Option<&TypedStore> {
        let store = self.typed.get(&resource);
        debug_assert!(store.is_some(), "no controller declares a typed watch on {resource}");
        store
    }

    fn graph(&self, resource: Resource) -> &OwnerGraph {
        if self.is_typed(resource) { &self.owners } else { &self.metadata.owners }
    }
}
