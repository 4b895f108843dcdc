//! The objects by key, and by the few fields that are looked up all the time.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::ordered::Ordered;
use super::topic::{NODE_FIELD, Scope, Topic};
use super::{GroupKind, Key, Versioned};

/// Fields of [`Index::fields`](super::Index::fields) that can be looked up by value.
/// spec.nodeName: the Pods of a node, asked by each agent and on each node's death.
pub const INDEXED_FIELDS: &[&str] = &[NODE_FIELD];
/// The kind that is also indexed by label, for the peers of NetworkPolicies.
const INDEXED_BY_LABEL: &str = "Pod";

/// An object ordered by its key: one copy of the key serves every set it is in.
#[derive(Debug, Clone)]
pub(super) struct ByKey(pub Arc<Versioned>);

impl Borrow<Key> for ByKey {
    fn borrow(&self) -> &Key {
        &self.0.key
    }
}
impl PartialEq for ByKey {
    fn eq(&self, other: &Self) -> bool {
        self.0.key == other.0.key
    }
}
impl Eq for ByKey {}
impl Ord for ByKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.key.cmp(&other.0.key)
    }
}
impl PartialOrd for ByKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

type Lookup = BTreeMap<String, BTreeSet<ByKey>>;

/// All live objects.
#[derive(Debug, Default)]
pub(super) struct Objects {
    all: Ordered,
    by_owner: Lookup,
    by_field: BTreeMap<&'static str, Lookup>,
    by_label: BTreeMap<String, Lookup>,
    /// The number of objects by group and kind, for groups with a dot.
    domain_kinds: BTreeMap<(String, String), usize>,
    /// Sum of [`Versioned::weight`].
    bytes: usize,
}

impl Objects {
    pub(super) fn get(&self, key: &Key) -> Option<&Arc<Versioned>> {
        self.all.get(key)
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Versioned>> {
        self.all.iter()
    }

    /// Objects after `from` in key order.
    pub(super) fn after(&self, from: Bound<&Key>) -> impl Iterator<Item = &Arc<Versioned>> {
        self.all.after(from)
    }

    /// All objects of a group and kind, in key order.
    pub(super) fn of_kind(&self, kind: &GroupKind) -> Vec<Arc<Versioned>> {
        let first = Key::new("", kind.kind.as_str(), "", "");
        let any_group = self.after(Bound::Included(&first)).take_while(|o| o.key.kind == kind.kind);
        any_group.filter(|o| kind.contains(&o.key)).cloned().collect()
    }

    pub(super) fn in_namespace(&self, (group, kind): (&str, &str), namespace: &str) -> Vec<Arc<Versioned>> {
        self.all.in_namespace(kind, namespace).filter(|o| o.key.group == group).cloned().collect()
    }

    /// Puts a new version in place of the old one, which is answered.
    pub(super) fn put(&mut self, object: Arc<Versioned>) -> Option<Arc<Versioned>> {
        self.bytes += object.weight();
        let old = self.all.replace(object.clone());
        if let Some(old) = &old {
            self.forget(old);
        } else if let Some(kind) = domain_kind(&object.key) {
            *self.domain_kinds.entry(kind).or_default() += 1;
        }
        for owner in &object.object.index.owners {
            insert(&mut self.by_owner, owner, &object);
        }
        for field in INDEXED_FIELDS {
            if let Some(value) = object.object.index.field(field)
                && !value.is_empty()
            {
                insert(self.by_field.entry(field).or_default(), value, &object);
            }
        }
        for (key, value) in indexed_labels(&object) {
            if let Some(lookup) = self.by_label.get_mut(key) {
                insert(lookup, value, &object);
            } else {
                insert(self.by_label.entry(key.clone()).or_default(), value, &object);
            }
        }
        old
    }

    /// Removes an object, which is answered.
    pub(super) fn remove(&mut self, key: &Key) -> Option<Arc<Versioned>> {
        let old = self.all.take(key)?;
        self.forget(&old);
        if let Some(Entry::Occupied(mut count)) = domain_kind(key).map(|kind| self.domain_kinds.entry(kind)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        Some(old)
    }

    /// Takes a version out of the lookups and the sum.
    fn forget(&mut self, old: &Versioned) {
        for owner in &old.object.index.owners {
            remove(&mut self.by_owner, owner, &old.key);
        }
        for field in INDEXED_FIELDS {
            if let Some(value) = old.object.index.field(field)
                && let Some(lookup) = self.by_field.get_mut(field)
            {
                remove(lookup, value, &old.key);
            }
        }
        for (key, value) in indexed_labels(old) {
            let Some(lookup) = self.by_label.get_mut(key) else { continue };
            remove(lookup, value, &old.key);
            if lookup.is_empty() {
                self.by_label.remove(key);
            }
        }
        self.bytes -= old.weight();
    }

    /// Objects after `from` in key order, from the narrowest index that has all of the topic's.
    pub(super) fn candidates<'a>(
        &'a self,
        topic: &Topic,
        from: Bound<&'a Key>,
    ) -> Box<dyn Iterator<Item = &'a Arc<Versioned>> + 'a> {
        let (lookup, value) = match &topic.scope {
            Scope::Node(node) if !node.is_empty() => (self.by_field.get(NODE_FIELD), node),
            Scope::Label(key, value) if topic.kind.kind == INDEXED_BY_LABEL => (self.by_label.get(key), value),
            _ => return Box::new(self.after(from)),
        };
        let set = lookup.and_then(|lookup| lookup.get(value));
        Box::new(set.into_iter().flat_map(move |set| set.range::<Key, _>((from, Bound::Unbounded))).map(|o| &o.0))
    }

    pub(super) fn domain_kinds(&self) -> impl Iterator<Item = &(String, String)> {
        self.domain_kinds.keys()
    }

    /// Objects with this owner, of any kind, in key order.
    pub(super) fn by_owner(&self, uid: &str) -> Vec<Arc<Versioned>> {
        collect(self.by_owner.get(uid), None)
    }

    /// Objects of a kind whose indexed field has this value; `None`: not an indexed field.
    pub(super) fn by_field(&self, kind: &GroupKind, f: &str, value: &str) -> Option<Vec<Arc<Versioned>>> {
        let field = INDEXED_FIELDS.iter().find(|known| **known == f)?;
        let set = self.by_field.get(field).and_then(|l| l.get(value));
        Some(collect(set, Some(kind)))
    }
}

fn indexed_labels(object: &Versioned) -> &[(String, String)] {
    if object.key.kind == INDEXED_BY_LABEL { &object.object.index.labels } else { &[] }
}

fn domain_kind(key: &Key) -> Option<(String, String)> {
    key.group.contains('.').then(|| (key.group.clone(), key.kind.clone()))
}

fn insert(lookup: &mut Lookup, value: &str, object: &Arc<Versioned>) {
    if let Some(set) = lookup.get_mut(value) {
        set.insert(ByKey(object.clone()));
    } else {
        lookup.insert(value.to_string(), BTreeSet::from([ByKey(object.clone())]));
    }
}

fn remove(lookup: &mut Lookup, value: &str, key: &Key) {
    if let Some(set) = lookup.get_mut(value) {
        set.remove(key);
        if set.is_empty() {
            lookup.remove(value);
        }
    }
}

fn collect(set: Option<&BTreeSet<ByKey>>, kind: Option<&GroupKind>) -> Vec<Arc<Versioned>> {
    set.into_iter().flatten().map(|o| &o.0).filter(|o| kind.is_none_or(|k| k.contains(&o.key))).cloned().collect()
}
