//! The decoded objects of one kind. Types are erased here, so the maps are compiled once for all kinds.

use std::any::{Any, TypeId};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use trellis_apiserver::crd::CustomResourceDefinition;
use trellis_model::{AnyObject, Resource, Typed};

use crate::{Cached, Item, ObjectKey};

type Name = Arc<str>;

/// An `Arc<Item<T>>` of any kind.
#[derive(Debug, Clone)]
pub(super) struct AnyItem(Arc<dyn Any + Send + Sync>);

impl AnyItem {
    pub fn new<T: Cached>(revision: u64, object: T) -> Self {
        Self(Arc::new(Arc::new(Item { revision, object })))
    }

    pub(crate) fn downcast<T: Cached>(&self) -> Option<&Arc<Item<T>>> {
        debug_assert!(TypeId::of::<T>() != TypeId::of::<Pod>(), "Pods are cached as PodSummary");
        debug_assert!(TypeId::of::<T>() != TypeId::of::<CustomResourceDefinition>(), "use CrdSummary");
        self.0.downcast_ref()
    }
}

/// A secondary index: declare it with [`Watch::indexed`](crate::Watch::indexed) and query it with
/// [`Cache::indexed`](super::Cache::indexed).
pub struct Index<T> {
    pub(super) name: &'static str,
    values: fn(&Item<T>) -> Vec<String>,
}

impl<T> Index<T> {
    /// An index of each object under all of its `values`. `name` must be unique for the kind.
    pub const fn new(name: &'static str, values: fn(&Item<T>) -> Vec<String>) -> Self {
        Self { name, values }
    }
}

type Values = Box<dyn Fn(&AnyItem) -> Vec<String> + Send + Sync>;
type Wrap = fn(u64, &AnyObject) -> Option<AnyItem>;
type Unwrap = fn(&AnyItem) -> Option<(AnyObject, u64)>;

/// A request to cache a kind decoded, optionally with an index.
pub(crate) struct Schema {
    pub resource: Resource,
    wrap: Wrap,
    unwrap: Unwrap,
    index: Option<(&'static str, Values)>,
}

impl Schema {
    pub fn of<T: Cached>() -> Self {
        // The clone also drops the spare capacity of decoded lists.
        let wrap: Wrap = |revision, object| {
            let object = <T::Object as Typed>::from_any(object)?.clone();
            Some(AnyItem::new(revision, T::from_object(object)))
        };
        let unwrap: Unwrap = |item| item.downcast::<T>().map(|item| (item.object.to_object().into(), item.revision));
        Self { resource: T::CACHED_KIND, wrap, unwrap, index: None }
    }

    pub fn indexed<T: Cached>(index: &Index<T>) -> Self {
        let values = index.values;
        let erased: Values = Box::new(move |item| item.downcast::<T>().map(|item| values(item)).unwrap_or_default());
        Self { index: Some((index.name, erased)), ..Self::of::<T>() }
    }
}

struct IndexEntries {
    name: &'static str,
    values: Values,
    entries: HashMap<String, BTreeSet<(Name, Name)>>,
}

impl IndexEntries {
    fn update(&mut self, key: &ObjectKey, old: Option<&AnyItem>, new: Option<&AnyItem>) {
        let [old, new] = [old, new].map(|item| item.map(&self.values).unwrap_or_default());
        if old == new {
            return;
        }
        let entry = (key.namespace.clone(), key.name.clone());
        for value in old {
            if let Some(set) = self.entries.get_mut(&value) {
                set.remove(&entry);
                if set.is_empty() {
                    self.entries.remove(&value);
                }
            }
        }
        for value in new {
            self.entries.entry(value).or_default().insert(entry.clone());
        }
    }
}

/// Objects of one kind, by namespace and name.
pub(crate) struct TypedStore {
    pub(super) wrap: Wrap,
    pub(super) unwrap: Unwrap,
    items: BTreeMap<Name, BTreeMap<Name, AnyItem>>,
    indexes: Vec<IndexEntries>,
    len: usize,
}

impl TypedStore {
    pub(super) fn new(schema: &Schema) -> Self {
        Self { wrap: schema.wrap, unwrap: schema.unwrap, items: BTreeMap::new(), indexes: Vec::new(), len: 0 }
    }

    /// Adds the schema's index, unless it exists. The store must be empty.
    pub(super) fn extend(&mut self, schema: Schema) {
        if let Some((name, values)) = schema.index
            && self.indexes.iter().all(|index| index.name != name)
        {
            self.indexes.push(IndexEntries { name, values, entries: HashMap::new() });
        }
    }

    pub(super) fn get(&self, namespace: &str, name: &str) -> Option<&AnyItem> {
        self.items.get(namespace)?.get(name)
    }

    pub(super) fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &AnyItem> + use<'_> {
        self.items.get(namespace).into_iter().flat_map(BTreeMap::values)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &AnyItem> {
        self.items.values().flat_map(BTreeMap::values)
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn indexed(&self, index: &str, value: &str) -> impl Iterator<Item = &AnyItem> + use<'_> {
        let names = self.index(index).and_then(|index| index.entries.get(value));
        names.into_iter().flatten().filter_map(|(namespace, name)| self.get(namespace, name))
    }

    pub(super) fn count_indexed(&self, index: &str, value: &str) -> usize {
        self.index(index).and_then(|index| index.entries.get(value)).map_or(0, BTreeSet::len)
    }

    pub(super) fn index_values(&self, index: &str) -> impl Iterator<Item = &str> + use<'_> {
        self.index(index).into_iter().flat_map(|index| index.entries.keys()).map(String::as_str)
    }

    /// Inserts or removes an object and returns the previous version.
    pub(super) fn put(&mut self, key: &ObjectKey, new: Option<&AnyItem>) -> Option<AnyItem> {
        let namespace = self.items.entry(key.namespace.clone()).or_default();
        let old = match new {
            Some(item) => namespace.insert(key.name.clone(), item.clone()),
            None => namespace.remove(&key.name),
        };
        if namespace.is_empty() {
            self.items.remove(&key.namespace);
        }
        self.len = self.len + usize::from(new.is_some()) - usize::from(old.is_some());
        self.indexes.iter_mut().for_each(|index| index.update(key, old.as_ref(), new));
        old
    }

    fn index(&self, name: &str) -> Option<&IndexEntries> {
        let index = self.indexes.iter().find(|index| index.name == name);
        debug_assert!(index.is_some(), "no Watch::indexed declares the index {name:?}");
        index
    }
}
