//! A value computed from the objects of a few kinds, and recomputed when one of them has changed.

use std::sync::{Arc, Mutex, PoisonError};

use trellis_model::Resource;

use super::{Store, Versioned, WatchFilter, Watcher};

/// Computes the value from one list of objects per kind.
type Compute<T> = fn(Vec<Vec<Arc<Versioned>>>) -> T;

/// A cache that is never behind the local replica. Reading it costs O(changes to the store since the last read).
pub struct Derived<T> {
    store: Store,
    kinds: Vec<(&'static str, &'static str)>,
    compute: Compute<T>,
    cached: Mutex<Option<(Watcher, Arc<T>)>>,
}

impl<T> std::fmt::Debug for Derived<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Derived").field("kinds", &self.kinds).finish_non_exhaustive()
    }
}

impl<T> Derived<T> {
    /// Nothing is computed before the first read.
    pub fn new(store: Store, kinds: &[Resource], compute: Compute<T>) -> Self {
        let kinds = kinds.iter().map(|kind| (kind.group(), kind.name())).collect();
        Self { store, kinds, compute, cached: Mutex::default() }
    }

    /// The value at the replica's current revision.
    pub fn get(&self) -> Arc<T> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((watcher, value)) = &mut *cached
            && watcher.poll().is_ok_and(|batch| batch.events.is_empty())
        {
            return Arc::clone(value);
        }
        let (objects, revision) = self.store.list_kinds(&self.kinds);
        let value = Arc::new((self.compute)(objects));
        let watcher = self.store.watch(WatchFilter::kinds(self.kinds.iter().copied()), revision).ok();
        *cached = watcher.map(|watcher| (watcher, Arc::clone(&value)));
        value
    }
}
