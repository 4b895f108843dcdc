//! Garbage collection along ownerReferences.
//!
//! - background: an object all of whose owners are gone is deleted; one that has other owners
//!   left only loses the dangling references;
//! - orphan: an owner that is deleted with the finalizer `orphan` first has the references to it
//!   taken out of its dependents;
//! - foreground: an owner with the finalizer `foregroundDeletion` goes after the dependents that
//!   block it; those that have other owners left only lose the reference, and those with dependents of their own go
//!   after these.
//!
//! The cache is the state of one revision, so an owner that is not in it does not exist: no
//! second look at the store is needed, unlike in Kubernetes. An owner of a kind that is not
//! served counts as existing; a custom kind is served while it has an established definition.
//!
//! An upgrade can start to serve a kind that stored objects already name as their owner. Those references dangle, but
//! the upgrade must not delete anything. So the collector records the revision from which each kind is served, and an
//! older object loses an owner of that kind only when the collector sees the owner being deleted.
//!
//! Cost of a plan: O(owners + dependents of the object).

use std::any::Any;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use trellis_model::Resource;

use super::crd::BY_KIND;
use super::pods;
use crate::api::ops::admit::{FOREGROUND, ORPHAN};
use crate::crd::{CustomResourceDefinition, is_established};
use crate::reconcile::cache::{Meta, Owner};
use crate::reconcile::writer::count_of;
use crate::reconcile::{
    Cache, Change, Context, Controller, Item, MetaEdit, Now, ObjectKey, Plan, Priority, Watch, Write, Written,
};
use crate::store::{FIRST_FEATURE_LEVEL, Store};

/// Dependents changed in one transaction.
const BURST: usize = 250;

/// The collector's input: since when the kinds above the first feature level are served.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ServedSince {
    recorded: BTreeMap<Resource, u64>,
    /// The writes that record the kinds that have just become served.
    unrecorded: Vec<Write>,
}

impl ServedSince {
    /// Reads the records from the system keyspace.
    pub fn read(store: &Store) -> Self {
        // In this order, so that the revision is not from before the level rose.
        let (level, revision) = (store.feature_level(), store.revision());
        let mut since = Self::default();
        for kind in Resource::ALL.iter().copied().filter(|kind| is_new(*kind) && kind.info().feature_level <= level) {
            let counter = format!("served-since/{}", kind.qualified_plural());
            match store.sys_get(&counter) {
                Some(found) => drop(since.recorded.insert(kind, count_of(&found.value))),
                None => {
                    since.unrecorded.push(Write::Raise { key: record_key(), counter, above: 0, to: revision.max(1) })
                }
            }
        }
        since
    }
}

fn is_new(kind: Resource) -> bool {
    kind.info().feature_level > FIRST_FEATURE_LEVEL
}

/// The reconcile key for recording [`ServedSince`]; no object has an empty name.
fn record_key() -> ObjectKey {
    ObjectKey::new(Resource::Namespace, "", "")
}

/// See the module.
#[derive(Debug, Default)]
pub struct GarbageCollector {
    served: ServedSince,
    /// Deleted owners of new kinds that still have dependents.
    deleted_owners: HashSet<Arc<str>>,
}

impl Controller for GarbageCollector {
    fn name(&self) -> &'static str {
        "garbage-collector"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::all_metadata(), Watch::indexed(&BY_KIND).optional()]
    }

    fn priority(&self) -> Priority {
        Priority::Low
    }

    fn start(&mut self, cx: &mut Context<'_>) {
        self.scan(cx);
        cx.request_input::<ServedSince>(cx.now.mono);
    }

    fn input(&mut self, input: &dyn Any, cx: &mut Context<'_>) {
        let Some(served) = input.downcast_ref::<ServedSince>() else { return };
        let before = std::mem::replace(&mut self.served, served.clone());
        if !served.unrecorded.is_empty() {
            cx.enqueue(record_key());
        }
        if before.recorded != served.recorded {
            self.scan(cx);
        }
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        let cache = cx.cache;
        let established = |crd: &Arc<Item<CustomResourceDefinition>>| is_established(&crd.object);
        if change.after().is_some_and(established) && change.before().is_some_and(|crd| !established(crd)) {
            self.scan(cx);
        }
        if let Some(old) = &change.old_meta {
            if !cache.uid_exists(&old.uid) {
                for dependent in cache.dependents(&old.uid) {
                    if is_new(change.key.kind) {
                        self.deleted_owners.insert(old.uid.clone());
                    }
                    cx.enqueue(dependent.clone());
                }
            }
            for owner in old.owners.iter().filter(|owner| cache.dependents(&owner.uid).next().is_none()) {
                self.deleted_owners.remove(&owner.uid);
            }
        }
        if change.new_meta.as_ref().is_some_and(|meta| self.needs_work(cache, meta)) {
            cx.enqueue(change.key.clone());
        }
        // An owner that is deleted in the foreground waits for its dependents.
        let waits = |key: &&ObjectKey| cache.meta(key).is_some_and(|m| m.deleting && !m.finalizers.is_empty());
        let owners = change.old_meta.iter().chain(&change.new_meta).flat_map(|meta| &meta.owners);
        owners.filter_map(|owner| cache.key_of_uid(&owner.uid)).filter(waits).for_each(|key| cx.enqueue(key.clone()));
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        if *key == record_key() {
            return Plan::new(std::mem::take(&mut self.served.unrecorded));
        }
        let (cache, now) = (cx.cache, cx.now);
        let Some(meta) = cache.meta(key) else { return Plan::default() };
        let has = |finalizer: &str| meta.deleting && meta.finalizers.iter().any(|f| f == finalizer);
        let plan = if has(ORPHAN) {
            orphan(cache, key, meta)
        } else if has(FOREGROUND) {
            foreground(self, cache, key, meta, now)
        } else {
            Plan::new(without(cache, key, meta, now, |owner| self.is_gone(cache, meta, owner)))
        };
        plan.splittable()
    }

    fn completed(&mut self, key: &ObjectKey, _: &Written, cx: &mut Context<'_>) {
        if *key == record_key() {
            cx.request_input::<ServedSince>(cx.now.mono);
        }
    }
}

impl GarbageCollector {
    fn scan(&self, cx: &mut Context<'_>) {
        let cache = cx.cache;
        cache.all_meta().filter(|(_, meta)| self.needs_work(cache, meta)).for_each(|(key, _)| cx.enqueue(key.clone()));
    }

    fn needs_work(&self, cache: &Cache, meta: &Meta) -> bool {
        meta.deleting || meta.owners.iter().any(|owner| self.is_gone(cache, meta, owner))
    }

    fn is_gone(&self, cache: &Cache, dependent: &Meta, owner: &Owner) -> bool {
        let created_since = |kind| self.served.recorded.get(&kind).is_some_and(|since| dependent.created > *since);
        let seen_deleted = || self.deleted_owners.contains(&owner.uid);
        let verifiable = match (owner.resource, &owner.custom_kind) {
            (Some(kind), _) => !is_new(kind) || created_since(kind) || seen_deleted(),
            (None, Some(kind)) => {
                (created_since(Resource::CustomResourceDefinition) && cache.count_indexed(&BY_KIND, kind) > 0)
                    || seen_deleted()
            }
            // Reindexing reveals the kind.
            (None, None) => dependent.outdated,
        };
        verifiable && !cache.uid_exists(&owner.uid)
    }
}

/// The write by which an object loses owners: it goes with the last one.
fn without(cache: &Cache, key: &ObjectKey, meta: &Meta, now: &Now, lost: impl Fn(&Owner) -> bool) -> Option<Write> {
    let (lost, left): (Vec<_>, Vec<_>) = meta.owners.iter().partition(|o| lost(o));
    if meta.deleting || lost.is_empty() {
        return None;
    }
    if meta.outdated {
        // An owner that is not found may be of a kind that is not served.
        return Some(Write::Reindex { key: key.clone(), revision: meta.revision });
    }
    if left.is_empty() {
        return delete(cache, key, meta, now);
    }
    let drop_owners = lost.iter().map(|o| o.uid.to_string()).collect();
    let edit = MetaEdit { drop_owners, drop_finalizer: None };
    Some(Write::EditMeta { key: key.clone(), revision: meta.revision, edit })
}

fn orphan(cache: &Cache, key: &ObjectKey, meta: &Arc<Meta>) -> Plan {
    let mut plan = Plan::default();
    for dependent in cache.dependents(&meta.uid).take(BURST) {
        let Some(m) = cache.meta(dependent) else { continue };
        let edit = MetaEdit { drop_owners: vec![meta.uid.to_string()], drop_finalizer: None };
        plan.writes.push(Write::EditMeta { key: dependent.clone(), revision: m.revision, edit });
    }
    if plan.writes.is_empty() {
        plan.writes.push(drop_finalizer(key, meta, ORPHAN));
    }
    plan
}

fn foreground(collector: &GarbageCollector, cache: &Cache, key: &ObjectKey, meta: &Arc<Meta>, now: &Now) -> Plan {
    let mut plan = Plan::default();
    let mut blocked = false;
    for dependent in cache.dependents(&meta.uid) {
        let Some(m) = cache.meta(dependent) else { continue };
        let blocks = m.owners.iter().any(|o| o.uid == meta.uid && o.blocks);
        // Objects that own each other would wait for each other for ever.
        blocked |= blocks && !(m.deleting && descends(cache, meta, &m.uid));
        if plan.writes.len() < BURST {
            let lost = |o: &Owner| o.uid == meta.uid || collector.is_gone(cache, m, o);
            let write = without(cache, dependent, m, now, lost);
            let owns = || cache.dependents(&m.uid).next().is_some();
            plan.writes.extend(write.map(|write| match write {
                Write::Delete { key, revision: Some(revision), .. } | Write::Terminate { key, revision, .. }
                    if owns() =>
                {
                    Write::Terminate { key, revision, foreground: true }
                }
                other => other,
            }));
        }
    }
    if plan.writes.is_empty() && !blocked {
        plan.writes.push(drop_finalizer(key, meta, FOREGROUND));
    }
    plan
}

/// Whether an object has `ancestor` among its owners, their owners and so on. O(ancestors).
fn descends(cache: &Cache, meta: &Arc<Meta>, ancestor: &str) -> bool {
    let mut seen = HashSet::new();
    let mut next = vec![meta];
    while let Some(meta) = next.pop() {
        for owner in &meta.owners {
            if *owner.uid == *ancestor {
                return true;
            }
            if seen.insert(&owner.uid) {
                next.extend(cache.key_of_uid(&owner.uid).and_then(|key| cache.meta(key)));
            }
        }
    }
    false
}

fn drop_finalizer(key: &ObjectKey, meta: &Meta, finalizer: &str) -> Write {
    let edit = MetaEdit { drop_owners: Vec::new(), drop_finalizer: Some(finalizer.to_owned()) };
    Write::EditMeta { key: key.clone(), revision: meta.revision, edit }
}

/// The write that deletes an object as the API's background deletion would.
pub fn delete(cache: &Cache, key: &ObjectKey, meta: &Meta, now: &Now) -> Option<Write> {
    if meta.deleting {
        return None;
    }
    if key.kind == Resource::Pod {
        return cache.get::<Pod>(&key.namespace, &key.name).and_then(|p| pods::delete(p, now));
    }
    let (uid, revision) = (meta.uid.to_string(), Some(meta.revision));
    // An encrypted object's finalizers may be known to the writer alone; these two kinds have implicit ones.
    let implicit = matches!(key.kind, Resource::Namespace | Resource::CustomResourceDefinition);
    if meta.finalizers.is_empty() && !meta.sealed && !implicit {
        return Some(Write::Delete { key: key.clone(), uid, revision });
    }
    Some(Write::Terminate { key: key.clone(), revision: meta.revision, foreground: false })
}
