//! A value computed from the objects of a few kinds, and recomputed when one of them has changed.

use std::sync::{Arc, Mutex, PoisonError};

use trellis_model::Resource;

use super::{Store, Versioned, WatchFilter, Watcher};

/// Computes the value from one list of objects per kind.
type Compute<T> = fn(Vec<Vec<Arc<Versioned>>>) -> T;

/// A cache that is never behind the local replica. Reading it costs O(changes to its kinds since the last read).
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

    fn is_current(watcher: &mut Watcher) -> bool {
        // The usual case needs no lock on the store: a change is in the topic's log before any reader can see it.
        if !watcher.has_more() {
            return true;
        }
        watcher.poll().is_ok_and(|batch| batch.events.is_empty())
    }

    /// The value at the replica's current revision.
    pub fn get(&self) -> Arc<T> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((watcher, value)) = &mut *cached
            && Self::is_current(watcher)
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
