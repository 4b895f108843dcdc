//! Objects in the order of their keys.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::{Key, Versioned};

/// What tells objects of one kind and Namespace apart: name and group.
trait Named {
    /// The name's first bytes, see [`start_of`].
    fn start(&self) -> Start;
    fn named(&self) -> (&str, &str);
}

/// The first sixteen bytes of a name, as numbers that sort as they do; zeros fill up a shorter one.
type Start = [u64; 2];

/// See [`Start`]. Where it tells two names apart, neither is read: each lies in a place of its own in memory.
fn start_of(name: &str) -> Start {
    let mut start = [0; 16];
    let length = name.len().min(start.len());
    start[..length].copy_from_slice(&name.as_bytes()[..length]);
    let all = u128::from_be_bytes(start);
    [(all >> 64) as u64, all as u64]
}

/// What is looked for.
struct Wanted<'a> {
    start: Start,
    key: &'a Key,
}

impl<'a> From<&'a Key> for Wanted<'a> {
    fn from(key: &'a Key) -> Self {
        Self { start: start_of(&key.name), key }
    }
}

impl Named for Wanted<'_> {
    fn start(&self) -> Start {
        self.start
    }
    fn named(&self) -> (&str, &str) {
        (&self.key.name, &self.key.group)
    }
}
impl Named for ByName {
    fn start(&self) -> Start {
        self.start
    }
    fn named(&self) -> (&str, &str) {
        (&self.object.key.name, &self.object.key.group)
    }
}

fn compare(a: &(impl Named + ?Sized), b: &(impl Named + ?Sized)) -> Ordering {
    a.start().cmp(&b.start()).then_with(|| a.named().cmp(&b.named()))
}

impl PartialEq for dyn Named + '_ {
    fn eq(&self, other: &Self) -> bool {
        compare(self, other).is_eq()
    }
}
impl Eq for dyn Named + '_ {}
impl Ord for dyn Named + '_ {
    fn cmp(&self, other: &Self) -> Ordering {
        compare(self, other)
    }
}
impl PartialOrd for dyn Named + '_ {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// An object among those of its kind and Namespace.
#[derive(Debug)]
struct ByName {
    start: Start,
    object: Arc<Versioned>,
}

impl From<Arc<Versioned>> for ByName {
    fn from(object: Arc<Versioned>) -> Self {
        Self { start: start_of(&object.key.name), object }
    }
}

impl<'a> Borrow<dyn Named + 'a> for ByName {
    fn borrow(&self) -> &(dyn Named + 'a) {
        self
    }
}
impl PartialEq for ByName {
    fn eq(&self, other: &Self) -> bool {
        compare(self, other).is_eq()
    }
}
impl Eq for ByName {}
impl Ord for ByName {
    fn cmp(&self, other: &Self) -> Ordering {
        compare(self, other)
    }
}
impl PartialOrd for ByName {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Objects in key order, kept by kind and Namespace: each step of a search among many compares one name
/// instead of three texts that lie in three places.
#[derive(Debug, Default)]
pub(super) struct Ordered {
    kinds: BTreeMap<String, BTreeMap<String, BTreeSet<ByName>>>,
    len: usize,
}

impl Ordered {
    pub(super) fn get(&self, key: &Key) -> Option<&Arc<Versioned>> {
        let names = self.kinds.get(&key.kind)?.get(&key.namespace)?;
        names.get(&Wanted::from(key) as &dyn Named).map(|o| &o.object)
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Versioned>> {
        self.kinds.values().flat_map(BTreeMap::values).flatten().map(|o| &o.object)
    }

    /// The objects of a kind in one Namespace, whatever their group.
    pub(super) fn in_namespace(&self, kind: &str, namespace: &str) -> impl Iterator<Item = &Arc<Versioned>> {
        let names = self.kinds.get(kind).and_then(|namespaces| namespaces.get(namespace));
        names.into_iter().flatten().map(|o| &o.object)
    }

    /// Objects after `from` in key order.
    pub(super) fn after(&self, from: Bound<&Key>) -> impl Iterator<Item = &Arc<Versioned>> {
        let first = match from {
            Bound::Included(key) | Bound::Excluded(key) => Some(key),
            Bound::Unbounded => None,
        };
        let kinds = (first.map_or(Bound::Unbounded, |k| Bound::Included(k.kind.as_str())), Bound::Unbounded);
        self.kinds.range::<str, _>(kinds).flat_map(move |(kind, spaces)| {
            let first = first.filter(|k| k.kind == *kind);
            let spaces_from = first.map_or(Bound::Unbounded, |k| Bound::Included(k.namespace.as_str()));
            spaces.range::<str, _>((spaces_from, Bound::Unbounded)).flat_map(move |(space, names)| {
                let begins_here = first.is_some_and(|k| k.namespace == *space);
                let wanted = if begins_here { from.map(Wanted::from) } else { Bound::Unbounded };
                let names_from = wanted.as_ref().map(|w| w as &dyn Named);
                names.range::<dyn Named, _>((names_from, Bound::Unbounded)).map(|o| &o.object)
            })
        })
    }

    /// Puts an object in place of the one of its key, which is answered.
    pub(super) fn replace(&mut self, object: Arc<Versioned>) -> Option<Arc<Versioned>> {
        let Key { kind, namespace, .. } = &object.key;
        if !self.kinds.get(kind).is_some_and(|spaces| spaces.contains_key(namespace)) {
            self.kinds.entry(kind.clone()).or_default().entry(namespace.clone()).or_default();
        }
        let names = self.kinds.get_mut(kind)?.get_mut(namespace)?;
        let old = names.replace(ByName::from(object)).map(|o| o.object);
        self.len += usize::from(old.is_none());
        old
    }

    pub(super) fn take(&mut self, key: &Key) -> Option<Arc<Versioned>> {
        let spaces = self.kinds.get_mut(&key.kind)?;
        let names = spaces.get_mut(&key.namespace)?;
        let old = names.take(&Wanted::from(key) as &dyn Named)?.object;
        self.len -= 1;
        if names.is_empty() {
            spaces.remove(&key.namespace);
            if spaces.is_empty() {
                self.kinds.remove(&key.kind);
            }
        }
        Some(old)
    }
}
