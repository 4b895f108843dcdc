//! Topics: the sets of objects by which watches and lists are indexed.

use std::ops::Bound;
use std::sync::Arc;

use super::{Compacted, GroupKind, Key, Store, Versioned};

pub(super) const NODE_FIELD: &str = "spec.nodeName";
/// Objects examined in one hold of the store's lock.
const CHUNK: usize = 1_000;

/// Some of the objects of one kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Topic {
    /// The objects' group and kind.
    pub kind: GroupKind,
    /// `None`: all namespaces. Cluster-scoped objects are in the namespace "".
    pub namespace: Option<String>,
    /// Which of those objects.
    pub scope: Scope,
}

/// Narrows a [`Topic`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// Every object.
    All,
    /// By `metadata.name`.
    Name(String),
    /// By `spec.nodeName`.
    Node(String),
    /// By the key and value of one label.
    Label(String, String),
}

impl Topic {
    /// All objects of a kind.
    pub fn kind(kind: impl Into<GroupKind>) -> Self {
        Self { kind: kind.into(), namespace: None, scope: Scope::All }
    }

    pub(super) fn contains(&self, object: &Versioned) -> bool {
        self.kind.contains(&object.key) && self.contains_in_any_group(object)
    }

    /// Groups that define the same kind share their change logs.
    pub(super) fn contains_in_any_group(&self, object: &Versioned) -> bool {
        let index = &object.object.index;
        self.spans(&object.key)
            && match &self.scope {
                Scope::All => true,
                Scope::Name(name) => object.key.name == *name,
                Scope::Node(node) => index.field(NODE_FIELD).unwrap_or_default() == node,
                Scope::Label(key, value) => index.label(key) == Some(value),
            }
    }

    /// The name that bounds the topic's range of keys, if one does.
    fn only_name(&self) -> Option<&str> {
        match (&self.namespace, &self.scope) {
            (Some(_), Scope::Name(name)) => Some(name),
            _ => None,
        }
    }

    /// Whether a key is in the contiguous range that holds the topic.
    fn spans(&self, key: &Key) -> bool {
        key.kind == self.kind.kind
            && self.namespace.as_ref().is_none_or(|namespace| key.namespace == *namespace)
            && self.only_name().is_none_or(|name| key.name == name)
    }

    pub(super) fn first_key(&self) -> Key {
        let namespace = self.namespace.as_deref().unwrap_or_default();
        Key::new("", self.kind.kind.as_str(), namespace, self.only_name().unwrap_or_default())
    }
}

impl Store {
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
