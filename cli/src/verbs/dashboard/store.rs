//! What the page shows, as JSON values by key, and the deltas that keep open pages current.
//!
//! An object's key is `Kind/namespace/name`. A message is `{"snapshot": bool, "entries": {key: value or null}}`.

use std::collections::{BTreeMap, BTreeSet};

use hyper::body::Bytes;
use serde::Serialize;
use serde_json::Value;
use tokio::sync::broadcast;

use super::activity::Activity;

/// A page that is further behind gets a snapshot.
const MAX_QUEUED_DELTAS: usize = 32;

#[derive(Serialize)]
struct Message<'a> {
    snapshot: bool,
    entries: BTreeMap<&'a str, Option<&'a Value>>,
}

impl Message<'_> {
    fn line(&self) -> Bytes {
        let mut line = serde_json::to_vec(self).unwrap_or_default();
        line.push(b'\n');
        line.into()
    }
}

pub(super) struct Store {
    entries: BTreeMap<String, Value>,
    /// Since the last [`Store::flush`].
    changed: BTreeSet<String>,
    activity: Activity,
    deltas: broadcast::Sender<Bytes>,
}

impl Store {
    pub fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            changed: BTreeSet::new(),
            activity: Activity::default(),
            deltas: broadcast::Sender::new(MAX_QUEUED_DELTAS),
        }
    }

    pub(crate) fn set(&mut self, key: &str, value: Value) {
        let old = self.entries.get(key);
        if old == Some(&value) {
            return;
        }
        if old.is_some_and(|old| self.activity.observe(key, old, &value)) {
            self.set("activity", self.activity.to_json());
        }
        self.entries.insert(key.to_owned(), value);
        self.changed.insert(key.to_owned());
    }

    /// For a fault that the lab has injected.
    pub(crate) fn record_fault(&mut self, fault: &Value) {
        if self.activity.observe_fault(fault) {
            self.set("activity", self.activity.to_json());
        }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Value> {
        self.entries.get(key)
    }

    pub(crate) fn remove(&mut self, key: &str) {
        if self.entries.remove(key).is_some() {
            self.changed.insert(key.to_owned());
        }
    }

    /// The entries whose key starts with `prefix`.
    pub(crate) fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a String, &'a Value)> {
        self.entries.range(prefix.to_owned()..).take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// A snapshot, and the deltas after it. The first delta may repeat some of the snapshot.
    pub(crate) fn subscribe(&self) -> (Bytes, broadcast::Receiver<Bytes>) {
        let entries = self.entries.iter().map(|(key, value)| (key.as_str(), Some(value))).collect();
        (Message { snapshot: true, entries }.line(), self.deltas.subscribe())
    }

    pub(crate) fn has_subscribers(&self) -> bool {
        self.deltas.receiver_count() > 0
    }

    /// Sends one delta with the latest value of everything that changed.
    pub(crate) fn flush(&mut self) {
        let changed = std::mem::take(&mut self.changed);
        if changed.is_empty() || !self.has_subscribers() {
            return;
        }
        let entries = changed.iter().map(|key| (key.as_str(), self.entries.get(key))).collect();
        let _ = self.deltas.send(Message { snapshot: false, entries }.line());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn a_delta_has_only_what_changed() {
        let mut store = Store::new();
        for number in 0..5_000 {
            store.set(&format!("Pod/default/{number}"), json!(0));
        }
        store.flush();
        let (snapshot, mut deltas) = store.subscribe();
        let snapshot: Value = serde_json::from_slice(&snapshot).unwrap();
        assert_eq!(snapshot["entries"].as_object().unwrap().len(), 5_000);

        store.set("Pod/default/1", json!(0));
        store.remove("Pod/default/absent");
        store.flush();
        assert!(deltas.is_empty());

        store.set("Pod/default/2", json!(1));
        store.set("Pod/default/2", json!(2));
        store.remove("Pod/default/3");
        store.flush();
        let delta: Value = serde_json::from_slice(&deltas.try_recv().unwrap()).unwrap();
        assert_eq!(delta, json!({"snapshot": false, "entries": {"Pod/default/2": 2, "Pod/default/3": null}}));
    }
}
