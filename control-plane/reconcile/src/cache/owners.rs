//! The owner graph: object metadata by key, by uid, and by the uids of the owners.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use trellis_model::Resource;

use super::meta::Meta;
use crate::ObjectKey;

/// See the module. A change costs O(log objects), whatever is asked O(log objects + answers).
#[derive(Debug, Default)]
pub(crate) struct OwnerGraph {
    metas: BTreeMap<ObjectKey, Arc<Meta>>,
    uids: HashMap<Arc<str>, ObjectKey>,
    dependents: HashMap<Arc<str>, BTreeSet<ObjectKey>>,
}

impl OwnerGraph {
    /// One object's metadata.
    pub fn get(&self, key: &ObjectKey) -> Option<&Arc<Meta>> {
        self.metas.get(key)
    }

    /// All.
    pub fn iter(&self) -> impl Iterator<Item = (&ObjectKey, &Arc<Meta>)> {
        self.metas.iter()
    }

    /// The objects of a kind in a namespace, by name.
    pub fn within<'a>(
        &'a self,
        kind: Resource,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Arc<Meta>)> {
        let from = ObjectKey::new(kind, namespace, "");
        self.metas.range(from..).take_while(move |(k, _)| k.kind == kind && *k.namespace == *namespace)
    }

    /// The objects of a kind, by namespace and name.
    pub(crate) fn of_kind(&self, kind: Resource) -> impl Iterator<Item = (&ObjectKey, &Arc<Meta>)> {
        self.metas.range(ObjectKey::new(kind, "", "")..).take_while(move |(key, _)| key.kind == kind)
    }

    /// Which object has this uid.
    pub fn key_of_uid(&self, uid: &str) -> Option<&ObjectKey> {
        self.uids.get(uid)
    }

    /// The objects that name `uid` among their owners.
    pub fn dependents(&self, uid: &str) -> impl Iterator<Item = &ObjectKey> {
        self.dependents.get(uid).into_iter().flatten()
    }

    /// Puts or removes one object; answers what was known of it.
    pub(super) fn put(&mut self, key: &ObjectKey, new: Option<Arc<Meta>>) -> Option<Arc<Meta>> {
        let old = match &new {
            Some(meta) => self.metas.insert(key.clone(), meta.clone()),
            None => self.metas.remove(key),
        };
        if let Some(old) = &old {
            if new.as_ref().is_none_or(|n| n.uid != old.uid) {
                self.uids.remove(&old.uid);
            }
            for owner in &old.owners {
                if let Some(set) = self.dependents.get_mut(&owner.uid) {
                    set.remove(key);
                    if set.is_empty() {
                        self.dependents.remove(&owner.uid);
                    }
                }
            }
        }
        if let Some(meta) = &new {
            self.uids.insert(meta.uid.clone(), key.clone());
            for owner in &meta.owners {
                self.dependents.entry(owner.uid.clone()).or_default().insert(key.clone());
            }
        }
        old
    }
}
