//! A new leader's first lists, read by threads of their own.
//!
//! Half a million objects are a second of pure computing, in the very moments in which heartbeats,
//! the term's first entries and the writes that callers held back want this member's few threads.
//!
//! ```text
//!   key order:   |######## read: the state of one revision ########|........ not yet ........|
//!                 ^ what changed here meanwhile is made good          ^ the next page
//! ```
//!
//! The store is held for a page at a time. After each page the reader holds what there is up to some
//! key, as of exactly one revision, and after the last one all of it. So neither a long list nor many
//! writes beside it outlast the store's history, and whoever goes on with the watch is up to date.
//!
//! The kinds that controllers decode come first, because they are enough to replace a dead node's Pods.
//! A second stage loads the metadata of all other kinds. Work that depends on an object's absence waits for
//! both: garbage collection, Namespace deletion, and the removal of old Events and orphaned Pods.

use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use trellis_model::Resource;
use trellis_store::raft::yield_to_calls;
use trellis_store::{Compacted, Event, Key, RevisionError, Store, Versioned, WatchFilter, Watcher};

use super::cache::{CacheError, MetadataCache};
use super::{Engine, Now, ObjectKey};

/// Objects taken from the store at a time: about 100 µs for which applying waits.
const PAGE: usize = 512;
/// Between two tries.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// What a list is read into.
pub trait Reader: Send + 'static {
    /// Whether it takes objects of this kind.
    fn takes(&self, kind: Resource) -> bool;
    /// Whether it takes custom resources. Their kinds come and go, so it is then given the changes of every kind.
    fn takes_custom(&self) -> bool {
        false
    }
    /// An object of the list.
    fn load(&mut self, object: &Versioned) -> Result<(), CacheError>;
    /// A change of an object that was already read.
    fn change(&mut self, event: &Event) -> Result<(), CacheError>;
    /// The list is complete as of this revision.
    fn end(&mut self, _revision: u64) {}
}

/// The first phase: the kinds that are cached decoded.
impl Reader for Engine {
    fn takes(&self, kind: Resource) -> bool {
        self.cache().is_typed(kind)
    }

    fn load(&mut self, object: &Versioned) -> Result<(), CacheError> {
        Engine::load(self, object)
    }

    fn change(&mut self, event: &Event) -> Result<(), CacheError> {
        self.on_event(event, &Now::read())
    }

    fn end(&mut self, revision: u64) {
        self.on_revision(revision);
    }
}

/// The second phase: all other kinds.
#[derive(Debug)]
pub struct MetadataReader {
    kinds: Vec<Resource>,
    /// What has been read so far.
    pub cache: MetadataCache,
}

impl MetadataReader {
    /// Reads these built-in kinds, and all custom ones.
    pub fn new(kinds: Vec<Resource>) -> Self {
        Self { kinds, cache: MetadataCache::default() }
    }
}

impl Reader for MetadataReader {
    fn takes(&self, kind: Resource) -> bool {
        kind.is_custom() || self.kinds.contains(&kind)
    }

    fn takes_custom(&self) -> bool {
        true
    }

    fn load(&mut self, object: &Versioned) -> Result<(), CacheError> {
        let Some(key) = ObjectKey::from_store(&object.key) else { return Ok(()) };
        self.cache.put(key, Some(object)).map(drop)
    }

    fn change(&mut self, event: &Event) -> Result<(), CacheError> {
        let kind = event.key().and_then(|key| Resource::of_stored(&key.group, &key.kind));
        if kind.is_some_and(|kind| self.takes(kind)) { self.cache.apply(event) } else { Ok(()) }
    }
}

/// Why a list did not come to its end.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    /// More changed within a page's time than the history holds.
    #[error(transparent)]
    Compacted(#[from] Compacted),
    /// The same.
    #[error(transparent)]
    Revision(#[from] RevisionError),
    #[error("cannot start a thread to load the controller cache: {0}")]
    Thread(#[from] std::io::Error),
    #[error("the thread that read the state panicked")]
    Panicked,
}

/// Reads all objects that `R` takes into what `make` makes, and answers the watch of these kinds that
/// goes on from there. Dropped before, it ends its thread within a page's time.
pub async fn load<R: Reader>(store: &Store, make: impl Fn() -> R) -> (R, Watcher) {
    loop {
        match attempt(store.clone(), make()).await {
            Ok(done) => return done,
            Err(error) => tracing::warn!(%error, "reloading the controller cache"),
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

async fn attempt<R: Reader>(store: Store, reader: R) -> Result<(R, Watcher), LoadError> {
    let (tell, told) = oneshot::channel();
    std::thread::Builder::new()
        .name("controllers-load".to_owned())
        .stack_size(trellis_store::THREAD_STACK_BYTES)
        .spawn(move || {
            yield_to_calls();
            let done = List::begin(store, reader).and_then(|list| list.run(|| !tell.is_closed()));
            if let Some(done) = done.transpose() {
                // Whoever asked may have turned away just now.
                drop(tell.send(done));
            }
        })?;
    told.await.map_err(|_| LoadError::Panicked)?
}

/// A list under way.
struct List<R> {
    store: Store,
    reader: R,
    watcher: Watcher,
    kinds: Vec<Resource>,
    /// The kind being read, by its place in `kinds`.
    kind: usize,
    /// Its last object read.
    after: Option<Key>,
    /// Objects in a page.
    page: usize,
    begun: Instant,
    objects: usize,
}

impl<R: Reader> List<R> {
    /// Subscribes; nothing is read yet.
    fn begin(store: Store, reader: R) -> Result<Self, LoadError> {
        let mut kinds: Vec<Resource> = Resource::ALL.iter().copied().filter(|k| reader.takes(*k)).collect();
        let filter = WatchFilter::kinds(kinds.iter().map(|k| (k.group(), k.name())).filter(|_| !reader.takes_custom()));
        let watcher = store.watch(filter, store.revision())?;
        if reader.takes_custom() {
            // After subscribing: the watch has every object of a kind that appears later.
            kinds.extend(custom_kinds(&store));
        }
        Ok(Self { store, reader, watcher, kinds, kind: 0, after: None, page: PAGE, begun: Instant::now(), objects: 0 })
    }

    /// Reads to the end; `None`: nobody wants it any more.
    fn run(mut self, wanted: impl Fn() -> bool) -> Result<Option<(R, Watcher)>, LoadError> {
        while self.kind < self.kinds.len() {
            if !wanted() {
                return Ok(None);
            }
            self.next_page()?;
        }
        let revision = self.watcher.cursor();
        self.reader.end(revision);
        let (objects, took) = (self.objects, self.begun.elapsed());
        tracing::info!(objects, revision, ?took, kinds = ?self.kinds, "the controllers' caches are loaded");
        Ok(Some((self.reader, self.watcher)))
    }

    /// Brings what is read up to the present, and adds a page of the same revision.
    fn next_page(&mut self) -> Result<(), LoadError> {
        self.follow()?;
        let (kind, at) = (self.kinds[self.kind], self.watcher.cursor());
        let page = self.store.list((kind.group(), kind.name()), None, self.after.as_ref(), self.page, Some(at))?;
        for object in &page.items {
            log_skipped(self.reader.load(object));
        }
        self.objects += page.items.len();
        self.after = page.items.last().filter(|_| page.more).map(|o| o.key.clone());
        self.kind += usize::from(!page.more);
        Ok(())
    }

    fn follow(&mut self) -> Result<(), LoadError> {
        loop {
            let batch = self.watcher.poll()?;
            if batch.events.is_empty() {
                return Ok(());
            }
            for event in &batch.events {
                if self.has_read(event) {
                    log_skipped(self.reader.change(event));
                }
            }
        }
    }

    /// Whether the object of an event lies before the next page.
    fn has_read(&self, event: &Event) -> bool {
        let Some(key) = event.key() else { return false };
        match self.kinds.iter().position(|k| k.name() == key.kind && k.group() == key.group) {
            Some(kind) if kind == self.kind => self.after.as_ref().is_some_and(|after| key <= after),
            Some(kind) => kind < self.kind,
            None => self.reader.takes_custom(),
        }
    }
}

/// The custom kinds that have stored objects.
pub fn custom_kinds(store: &Store) -> Vec<Resource> {
    let kinds = store.domain_kinds().into_iter().filter_map(|(group, kind)| Resource::of_stored(&group, &kind));
    kinds.filter(|kind| kind.is_custom()).collect()
}

/// The cache keeps what it had.
pub(super) fn log_skipped(result: Result<(), CacheError>) {
    if let Err(error) = result {
        tracing::error!(%error, "skipping an object");
    }
}

#[cfg(test)]
#[path = "load_tests.rs"]
mod tests;
