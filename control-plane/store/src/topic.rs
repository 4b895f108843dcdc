//! Topics: the sets of objects by which watches and lists are indexed.

use super::{GroupKind, Key, Versioned};

pub(super) const NODE_FIELD: &str = "spec.nodeName";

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
    pub(super) fn spans(&self, key: &Key) -> bool {
        key.kind == self.kind.kind
            && self.namespace.as_ref().is_none_or(|namespace| key.namespace == *namespace)
            && self.only_name().is_none_or(|name| key.name == name)
    }

    pub(super) fn first_key(&self) -> Key {
        let namespace = self.namespace.as_deref().unwrap_or_default();
        Key::new("", self.kind.kind.as_str(), namespace, self.only_name().unwrap_or_default())
    }
}
