//! The index of the history. Each watched topic has a log with the revisions of its events, shared by its watchers.
//!
//! A change therefore wakes only the watchers that it concerns, and a watcher reads only its own events. Each log has
//! its own compaction floor: a watch of a quiet topic stays valid however much the rest changes.
//!
//! A queue for each watcher would be unbounded or lose events, and would copy each event once per watcher. Topics that
//! are not watched have no log, because one for each object's name would cost more than the history itself.
//!
//! Lock order: the store's state, the map of logs, one log.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use super::history::{Event, History};
use super::state::State;
use super::topic::{NODE_FIELD, Scope, Topic};
use super::{Compacted, Versioned};

/// Logs without watchers stay until there are this many logs, so that a client that reconnects finds its floor.
const MIN_SWEEP_AT: usize = 256;
/// The ID of the log of all changes.
const EVERYTHING: &str = "";

/// The changes of one topic.
#[derive(Debug)]
pub(super) struct ChangeLog {
    /// `None`: every object.
    topic: Option<Topic>,
    entries: Mutex<Entries>,
    pub(super) changed: Notify,
}

#[derive(Debug)]
struct Entries {
    /// Every change after this revision is listed.
    floor: u64,
    revisions: VecDeque<u64>,
}

impl Entries {
    /// Forgets the events that the history has dropped.
    fn trim(&mut self, history: &History) {
        while let Some(&oldest) = self.revisions.front().filter(|oldest| **oldest <= history.floor()) {
            self.revisions.pop_front();
            self.floor = self.floor.max(oldest);
        }
    }
}

impl ChangeLog {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The floor that holds without knowing which objects the dropped events were about.
    fn floor_of_kind(&self, history: &History) -> u64 {
        self.topic.as_ref().map_or(history.floor(), |topic| history.floor_of(&topic.kind.kind))
    }

    fn concerns(&self, event: &Event) -> bool {
        let mut versions = [&event.old, &event.new].into_iter().flatten();
        self.topic.as_ref().is_none_or(|topic| versions.any(|version| topic.contains_in_any_group(version)))
    }

    /// Lowers the floor to `from` by searching the history.
    fn extend_back(&self, history: &History, from: u64) -> Result<(), Compacted> {
        let mut entries = self.entries();
        entries.trim(history);
        let floor = entries.floor;
        if from >= floor {
            return Ok(());
        }
        let oldest = self.floor_of_kind(history);
        if from < oldest {
            return Err(Compacted { requested: from, oldest: oldest.min(floor) });
        }
        for event in history.between(from, floor).rev().filter(|event| self.concerns(event)) {
            entries.revisions.push_front(event.revision);
        }
        entries.floor = from;
        Ok(())
    }

    /// The revisions of at most `limit` changes after `cursor`.
    pub(super) fn after(&self, history: &History, cursor: u64, limit: usize) -> Result<Vec<u64>, Compacted> {
        let mut entries = self.entries();
        entries.trim(history);
        if cursor < entries.floor {
            return Err(Compacted { requested: cursor, oldest: entries.floor });
        }
        let start = entries.revisions.partition_point(|revision| *revision <= cursor);
        Ok(entries.revisions.range(start..).take(limit).copied().collect())
    }

    pub(super) fn has_changed_after(&self, revision: u64) -> bool {
        let entries = self.entries();
        entries.floor > revision || entries.revisions.back().is_some_and(|last| *last > revision)
    }
}

/// The logs of all watched topics.
#[derive(Debug, Default)]
pub(super) struct ChangeLogs(Mutex<Registry>);

#[derive(Debug, Default)]
struct Registry {
    by_id: HashMap<String, Arc<ChangeLog>>,
    sweep_at: usize,
}

impl ChangeLogs {
    fn registry(&self) -> MutexGuard<'_, Registry> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The log of a topic, or of every object, with all changes after `from`.
    pub(super) fn subscribe(
        &self,
        state: &State,
        topic: Option<&Topic>,
        from: u64,
    ) -> Result<Arc<ChangeLog>, Compacted> {
        let mut registry = self.registry();
        if registry.by_id.len() >= registry.sweep_at {
            registry.by_id.retain(|_, log| Arc::strong_count(log) > 1);
            registry.sweep_at = (registry.by_id.len() * 2).max(MIN_SWEEP_AT);
        }
        let new = || {
            let entries = Mutex::new(Entries { floor: state.revision(), revisions: VecDeque::new() });
            Arc::new(ChangeLog { topic: topic.cloned(), entries, changed: Notify::new() })
        };
        let id = topic.map_or_else(|| EVERYTHING.to_owned(), id_of);
        let log = Arc::clone(registry.by_id.entry(id).or_insert_with(new));
        drop(registry);
        log.extend_back(state.history(), from)?;
        Ok(log)
    }

    /// Indexes the events after `before`. Returns the logs whose watchers must be woken.
    pub(super) fn record(&self, history: &History, before: u64) -> Vec<Arc<ChangeLog>> {
        let registry = self.registry();
        let mut changed = Vec::new();
        if history.floor() > before {
            // Some events were dropped before they could be indexed, so only their kinds are known.
            for log in registry.by_id.values().filter(|log| log.floor_of_kind(history) > before) {
                log.entries().floor = log.floor_of_kind(history);
                changed.push(Arc::clone(log));
            }
        }
        registry.index(history, before, &mut changed);
        changed
    }

    /// Indexes a history that has replaced the previous one. Returns all logs.
    pub(super) fn rebuild(&self, history: &History) -> Vec<Arc<ChangeLog>> {
        let registry = self.registry();
        for log in registry.by_id.values() {
            *log.entries() = Entries { floor: log.floor_of_kind(history), revisions: VecDeque::new() };
        }
        registry.index(history, 0, &mut Vec::new());
        registry.by_id.values().cloned().collect()
    }
}

impl Registry {
    fn index(&self, history: &History, before: u64, changed: &mut Vec<Arc<ChangeLog>>) {
        let mut buffer = String::new();
        for event in history.after(before) {
            let mut append = |id: &str| {
                let Some(log) = self.by_id.get(id) else { return };
                let mut entries = log.entries();
                let last = entries.revisions.back().copied();
                if last == Some(event.revision) {
                    return;
                }
                if last.is_none_or(|last| last <= before) {
                    entries.trim(history);
                    changed.push(Arc::clone(log));
                }
                entries.revisions.push_back(event.revision);
            };
            append(EVERYTHING);
            let moved = |old: &&Arc<Versioned>| event.new.as_ref().is_none_or(|new| !in_same_topics(old, new));
            for version in event.old.iter().filter(moved).chain(&event.new) {
                for_each_id(version, &mut buffer, &mut append);
            }
        }
    }
}

fn in_same_topics(old: &Versioned, new: &Versioned) -> bool {
    let (old, new) = (&old.object.index, &new.object.index);
    old.labels == new.labels && old.field(NODE_FIELD) == new.field(NODE_FIELD)
}

/// IDs are strings, so that looking one up allocates nothing. No stored name or label contains a NUL.
fn write_id(buffer: &mut String, kind: &str, namespace: Option<&str>, scope: [&str; 3]) {
    buffer.clear();
    let namespace = namespace.map_or(["*", ""], |namespace| ["=", namespace]);
    buffer.extend([kind, "\0", namespace[0], namespace[1], "\0", scope[0], "\0", scope[1], "\0", scope[2]]);
}

fn id_of(topic: &Topic) -> String {
    let scope: [&str; 3] = match &topic.scope {
        Scope::All => ["", "", ""],
        Scope::Name(name) => ["name", name, ""],
        Scope::Node(node) => ["node", node, ""],
        Scope::Label(key, value) => ["label", key, value],
    };
    let mut id = String::new();
    write_id(&mut id, &topic.kind.kind, topic.namespace.as_deref(), scope);
    id
}

/// Calls `visit` with the ID of every topic that contains the object.
fn for_each_id(object: &Versioned, buffer: &mut String, visit: &mut impl FnMut(&str)) {
    let (key, index) = (&object.key, &object.object.index);
    let fixed = [["", "", ""], ["name", &key.name, ""], ["node", index.field(NODE_FIELD).unwrap_or_default(), ""]];
    let labels = index.labels.iter().map(|(key, value)| ["label", key.as_str(), value.as_str()]);
    for scope in fixed.into_iter().chain(labels) {
        for namespace in [None, Some(key.namespace.as_str())] {
            write_id(buffer, &key.kind, namespace, scope);
            visit(buffer);
        }
    }
}
