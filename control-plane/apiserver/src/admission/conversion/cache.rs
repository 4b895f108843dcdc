//! Recently converted objects. The oldest entries are evicted first.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use trellis_store::Versioned;

const MAX_BYTES: usize = 16 * 1024 * 1024;
/// An estimate for an entry's key and index.
const ENTRY_OVERHEAD_BYTES: usize = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct CacheKey {
    /// The revision of the definition.
    pub definition: u64,
    /// The revision of the object, which no other object has.
    pub object: u64,
    pub api_version: &'static str,
}

#[derive(Debug, Default)]
pub(super) struct Cache {
    entries: HashMap<CacheKey, Arc<Versioned>>,
    order: VecDeque<CacheKey>,
    bytes: usize,
}

fn size(object: &Versioned) -> usize {
    object.object.json.len() + ENTRY_OVERHEAD_BYTES
}

impl Cache {
    pub fn get(&self, key: &CacheKey) -> Option<Arc<Versioned>> {
        self.entries.get(key).cloned()
    }

    pub fn insert(&mut self, key: CacheKey, object: Arc<Versioned>) {
        if self.entries.contains_key(&key) {
            return;
        }
        self.bytes += size(&object);
        self.entries.insert(key, object);
        self.order.push_back(key);
        while self.bytes > MAX_BYTES
            && let Some(oldest) = self.order.pop_front()
        {
            self.bytes -= self.entries.remove(&oldest).map_or(0, |object| size(&object));
        }
    }
}
