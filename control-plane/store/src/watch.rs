//! Watches: cursors in the shared history. Nothing is queued for a watcher. It is woken when one of its topics
//! changes, and reads on from its cursor through their change logs.

use std::ops::Bound;
use std::sync::Arc;

use futures::future::select_all;

use super::change_log::ChangeLog;
use super::history::Event;
use super::state::State;
use super::topic::{NODE_FIELD, Scope, Topic};
use super::{Compacted, GroupKind, Key, Store, Versioned};

/// Objects examined in one hold of the store's lock.
const CHUNK: usize = 1_000;
/// Most events in one batch, except that a transaction is never cut in two.
const BATCH_EVENTS: usize = 512;

/// Which changes a watcher wants. An event counts when the old or the new version matches,
/// so that an object leaving the filter is noticed.
#[derive(Debug, Clone, Default)]
pub struct WatchFilter {
    /// Kinds; empty: all.
    pub kinds: Vec<GroupKind>,
    /// One namespace; `None`: all.
    pub namespace: Option<String>,
    /// One name; `None`: all.
    pub name: Option<String>,
    /// A field of [`Index::fields`](super::Index::fields) with its value.
    pub field: Option<(String, String)>,
}

impl WatchFilter {
    /// All objects of one kind.
    pub fn kind(kind: impl Into<GroupKind>) -> Self {
        Self { kinds: vec![kind.into()], ..Self::default() }
    }

    /// All objects of some kinds.
    pub fn kinds<K: Into<GroupKind>>(kinds: impl IntoIterator<Item = K>) -> Self {
        Self { kinds: kinds.into_iter().map(Into::into).collect(), ..Self::default() }
    }

    /// Whether one version matches.
    pub fn matches(&self, v: &Versioned) -> bool {
        (self.kinds.is_empty() || self.kinds.iter().any(|kind| kind.contains(&v.key)))
            && self.namespace.as_ref().is_none_or(|n| v.key.namespace == *n)
            && self.name.as_ref().is_none_or(|n| v.key.name == *n)
            && self.field.as_ref().is_none_or(|(f, value)| v.object.index.field(f).unwrap_or("") == value)
    }

    /// The narrowest topics that cover the filter; none if it names no kind.
    pub fn topics(&self) -> Vec<Topic> {
        let scope = match (&self.name, &self.field) {
            (Some(name), _) => Scope::Name(name.clone()),
            (None, Some((field, node))) if field == NODE_FIELD => Scope::Node(node.clone()),
            _ => Scope::All,
        };
        let topic =
            |kind: &GroupKind| Topic { kind: kind.clone(), namespace: self.namespace.clone(), scope: scope.clone() };
        self.kinds.iter().map(topic).collect()
    }
}

/// What happened since the batch before.
#[derive(Debug, Clone)]
pub struct WatchBatch {
    /// Matching events in order.
    pub events: Vec<Event>,
    /// Everything up to here has been delivered: the end of a transaction, fit for a bookmark.
    pub revision: u64,
}

/// One watch. Dropping it ends it.
#[derive(Debug)]
pub struct Watcher {
    store: Store,
    filter: WatchFilter,
    /// Empty: every object.
    topics: Vec<Topic>,
    /// Never empty.
    logs: Vec<Arc<ChangeLog>>,
    cursor: u64,
    /// See [`Store::watchers`].
    _counted: Arc<()>,
}

impl Watcher {
    pub(super) fn start(store: Store, filter: WatchFilter, topics: Vec<Topic>, from: u64) -> Result<Self, Compacted> {
        let wanted = topics.iter().map(Some).chain(topics.is_empty().then_some(None));
        let subscribe = |topic| store.read(|state| store.change_logs().subscribe(state, topic, from));
        let logs = wanted.map(subscribe).collect::<Result<_, _>>()?;
        Ok(Self { _counted: store.count_watcher(), store, filter, topics, logs, cursor: from })
    }

    /// Everything up to here has been delivered.
    pub fn cursor(&self) -> u64 {
        self.cursor
    }

    /// Waits for matching changes. Safe to cancel: nothing is lost.
    pub async fn next(&mut self) -> Result<WatchBatch, Compacted> {
        loop {
            let batch = self.poll()?;
            if !batch.events.is_empty() {
                return Ok(batch);
            }
            self.changed_after(self.cursor).await;
        }
    }

    /// Waits until one of the topics has a change after `revision`, without reading it or moving the cursor.
    pub async fn changed_after(&self, revision: u64) {
        loop {
            // Created before the check, so that no change falls in between.
            let notified: Vec<_> = self.logs.iter().map(|log| Box::pin(log.changed.notified())).collect();
            if self.logs.iter().any(|log| log.has_changed_after(revision)) {
                return;
            }
            select_all(notified).await;
        }
    }

    /// The most watchers that share one of the topics that have a change after `revision`.
    pub fn fan_out(&self, revision: u64) -> usize {
        let changed = self.logs.iter().filter(|log| log.has_changed_after(revision));
        // The store holds each log too.
        changed.map(|log| Arc::strong_count(log) - 1).max().unwrap_or(0)
    }

    /// Whether [`Watcher::poll`] would read more changes now.
    pub fn has_more(&self) -> bool {
        self.logs.iter().any(|log| log.has_changed_after(self.cursor))
    }

    /// What there is now, perhaps nothing; `revision` is then a bookmark.
    pub fn poll(&mut self) -> Result<WatchBatch, Compacted> {
        let batch = self.store.read(|state| self.collect(state))?;
        self.cursor = batch.revision;
        Ok(batch)
    }

    fn collect(&self, state: &State) -> Result<WatchBatch, Compacted> {
        let mut events = Vec::new();
        let (mut position, mut last_end) = (self.cursor, 0);
        loop {
            let revisions = self.revisions_after(state, position)?;
            let Some(&last) = revisions.last() else {
                // A watcher that came from a member further on waits for this one to catch up.
                return Ok(WatchBatch { events, revision: self.cursor.max(state.revision()) });
            };
            position = last;
            for event in revisions.into_iter().filter_map(|revision| state.history().get(revision)) {
                if events.len() >= BATCH_EVENTS && event.txn_end != last_end {
                    return Ok(WatchBatch { events, revision: last_end });
                }
                last_end = event.txn_end;
                if [&event.old, &event.new].into_iter().flatten().any(|version| self.matches(version)) {
                    events.push(event.clone());
                }
            }
        }
    }

    /// The next revisions of all topics, in order and without a gap.
    pub(super) fn revisions_after(&self, state: &State, position: u64) -> Result<Vec<u64>, Compacted> {
        let mut revisions = Vec::new();
        for log in &self.logs {
            revisions.extend(log.after(state.history(), position, BATCH_EVENTS)?);
        }
        revisions.sort_unstable();
        revisions.dedup();
        revisions.truncate(BATCH_EVENTS);
        Ok(revisions)
    }

    fn matches(&self, version: &Versioned) -> bool {
        let in_topic = self.topics.is_empty() || self.topics.iter().any(|topic| topic.contains(version));
        in_topic && self.filter.matches(version)
    }
}

impl Store {
    /// Changes after `from_revision` that match the filter.
    pub fn watch(&self, filter: WatchFilter, from_revision: u64) -> Result<Watcher, Compacted> {
        let topics = filter.topics();
        Watcher::start(self.clone(), filter, topics, from_revision)
    }

    /// Changes after `from_revision` in any of the topics, in one order.
    pub fn watch_topics(&self, topics: Vec<Topic>, from_revision: u64) -> Result<Watcher, Compacted> {
        Watcher::start(self.clone(), WatchFilter::default(), topics, from_revision)
    }

    /// The objects of a topic as of `revision`, in key order. The lock is held for one chunk at a time; what changes
    /// in between is taken from the history.
    pub fn objects_at(&self, topic: &Topic, revision: u64) -> Result<Vec<Arc<Versioned>>, Compacted> {
        let mut changes = self.watch_topics(vec![topic.clone()], revision)?;
        let belongs = |object: &Arc<Versioned>| object.revision <= revision && topic.contains(object);
        let mut objects = Vec::new();
        let mut from = Bound::Included(topic.first_key());
        loop {
            let chunk = self.candidates(topic, from.as_ref());
            let last = chunk.get(CHUNK - 1).map(|object| object.key.clone());
            objects.extend(chunk.into_iter().filter(belongs));
            let Some(last) = last else { break };
            from = Bound::Excluded(last);
        }
        let (unchanged, scanned_at) = (objects.len(), self.revision());
        while changes.cursor() < scanned_at.min(self.revision()) {
            let replaced = changes.poll()?.events.into_iter().filter_map(|event| event.old);
            objects.extend(replaced.filter(belongs));
        }
        if objects.len() > unchanged {
            objects.sort_by(|a, b| a.key.cmp(&b.key));
            objects.dedup_by_key(|object| object.revision);
        }
        Ok(objects)
    }

    /// The next chunk of current objects that may belong to the topic.
    pub(super) fn candidates(&self, topic: &Topic, from: Bound<&Key>) -> Vec<Arc<Versioned>> {
        self.read(|state| {
            let candidates = state.objects().candidates(topic, from);
            candidates.take_while(|object| topic.spans(&object.key)).take(CHUNK).cloned().collect()
        })
    }
}
