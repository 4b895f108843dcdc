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
//! An owner must be cluster-scoped or in its dependent's Namespace. One in another Namespace counts as absent. A
//! cluster-scoped object that names a namespaced owner is never collected. Both get an `OwnerRefInvalidNamespace` Event.
//!
//! An upgrade can start to serve a kind that stored objects already name as their owner. Those references dangle, but
//! the upgrade must not delete anything. So the collector records the revision from which each kind is served, and an
//! older object loses an owner of that kind only when the collector sees the owner being deleted. Likewise, an
//! object from before the rule on Namespaces keeps an owner in another Namespace.
//!
//! Cost of a plan: O(owners + dependents of the object).

use std::any::Any;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_apiserver::admission::set_propagation;
use trellis_apiserver::admission::{FOREGROUND, ORPHAN};
use trellis_apiserver::crd::is_established;
use trellis_apiserver::names::{LEVEL_4_SINCE, LEVEL_5_SINCE, LEVEL_6_SINCE};
use trellis_apiserver::ops::delete::KEPT_NAMESPACES;
use trellis_model::Resource;
use trellis_store::{FIRST_FEATURE_LEVEL, Store};

use super::crd::{BY_KIND, is_undefined};
use super::pods;
use crate::reconcile::cache::{Meta, Owner};
use crate::reconcile::writer::count_of;
use crate::reconcile::{
    Cache, Change, Context, Controller, CrdSummary, EventRecord, Item, MetaEdit, Now, ObjectKey, Plan, PodSummary,
    Priority, Watch, Write, Written,
};

/// Dependents changed in one transaction.
const BURST: usize = 250;
const COMPONENT: &str = "garbage-collector";
/// Holds the revision from which an owner in another Namespace counts as absent.
const OWNER_SCOPE_SINCE: &str = "served-since/owner-scope";

/// The collector's input: since when the kinds above the first feature level are served.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ServedSince {
    recorded: BTreeMap<Resource, u64>,
    /// See [`OWNER_SCOPE_SINCE`].
    owner_scope: Option<u64>,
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
            let counter = trellis_apiserver::names::served_since(kind);
            match store.sys_get(&counter) {
                Some(found) => drop(since.recorded.insert(kind, count_of(&found.value))),
                None => {
                    since.unrecorded.push(Write::Raise { key: record_key(), counter, above: 0, to: revision.max(1) })
                }
            }
        }
        since.owner_scope = store.sys_get(OWNER_SCOPE_SINCE).map(|found| count_of(&found.value));
        // Members of the first release do not know these records.
        if since.owner_scope.is_none() && level > FIRST_FEATURE_LEVEL {
            let counter = OWNER_SCOPE_SINCE.to_owned();
            since.unrecorded.push(Write::Raise { key: record_key(), counter, above: 0, to: revision.max(1) });
        }
        for (reached, record) in [(4, LEVEL_4_SINCE), (5, LEVEL_5_SINCE), (6, LEVEL_6_SINCE)] {
            if level >= reached && store.sys_get(record).is_none() {
                let counter = record.to_owned();
                since.unrecorded.push(Write::Raise { key: record_key(), counter, above: 0, to: revision.max(1) });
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
pub(crate) struct GarbageCollector {
    served: ServedSince,
    /// Deleted owners of new kinds that still have dependents, with their Namespaces.
    deleted_owners: HashMap<Arc<str>, Arc<str>>,
    /// The objects whose invalid owner reference has been reported, by UID.
    reported: HashSet<Arc<str>>,
}

impl Controller for GarbageCollector {
    fn name(&self) -> &'static str {
        COMPONENT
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
        if before.recorded != served.recorded || before.owner_scope != served.owner_scope {
            self.scan(cx);
        }
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        let cache = cx.cache;
        let established = |crd: &Arc<Item<CrdSummary>>| is_established(&crd.object);
        if change.before().is_some_and(|crd| established(crd) != change.after().is_some_and(established)) {
            self.scan(cx);
        }
        if let Some(old) = &change.old_meta {
            if !cache.uid_exists(&old.uid) {
                self.reported.remove(&old.uid);
                for dependent in cache.dependents(&old.uid) {
                    if is_new(change.key.kind) {
                        self.deleted_owners.insert(old.uid.clone(), change.key.namespace.clone());
                    }
                    cx.enqueue(dependent.clone());
                }
            }
            for owner in old.owners.iter().filter(|owner| cache.dependents(&owner.uid).next().is_none()) {
                self.deleted_owners.remove(&owner.uid);
            }
        }
        if change.new_meta.as_ref().is_some_and(|meta| self.needs_work(cache, &change.key, meta)) {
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
        if let Some(owner) = meta.owners.iter().find(|owner| self.is_out_of_scope(cache, key, owner))
            && self.reported.insert(meta.uid.clone())
        {
            cx.record(invalid_owner_event(key, meta, owner));
        }
        let plan = if is_deleting_with(meta, ORPHAN) {
            orphan(cache, key, meta)
        } else if is_deleting_with(meta, FOREGROUND) {
            self.foreground(cache, key, meta, now)
        } else {
            Plan::new(self.collect(cache, key, meta, now))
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
        let due = cache.all_meta().filter(|(key, meta)| self.needs_work(cache, key, meta));
        due.for_each(|(key, _)| cx.enqueue(key.clone()));
    }

    fn needs_work(&self, cache: &Cache, key: &ObjectKey, meta: &Meta) -> bool {
        let is_suspect =
            |owner: &Owner| self.is_gone(cache, key, meta, owner) || self.is_out_of_scope(cache, key, owner);
        meta.deleting || meta.owners.iter().any(is_suspect)
    }

    /// Whether the owner is namespaced, but not in the dependent's Namespace.
    fn is_out_of_scope(&self, cache: &Cache, dependent: &ObjectKey, owner: &Owner) -> bool {
        if !dependent.namespace.is_empty() {
            let found = cache.key_of_uid(&owner.uid);
            return found.is_some_and(|key| !key.namespace.is_empty() && key.namespace != dependent.namespace);
        }
        if let Some(kind) = owner.resource {
            return kind.namespaced();
        }
        let definition = owner.custom_kind.as_ref().and_then(|kind| cache.indexed(&BY_KIND, kind).next());
        let namespace = cache.key_of_uid(&owner.uid).map(|key| &key.namespace).or(self.deleted_owners.get(&owner.uid));
        definition.is_some_and(|crd| crd.object.spec.scope == "Namespaced") || namespace.is_some_and(|n| !n.is_empty())
    }

    fn is_collectable(&self, cache: &Cache, key: &ObjectKey, meta: &Meta) -> bool {
        if !key.namespace.is_empty() {
            return true;
        }
        let is_kept = key.kind == Resource::Namespace && KEPT_NAMESPACES.contains(&&*key.name);
        !is_kept && !meta.owners.iter().any(|owner| self.is_out_of_scope(cache, key, owner))
    }

    fn is_gone(&self, cache: &Cache, key: &ObjectKey, dependent: &Meta, owner: &Owner) -> bool {
        if cache.uid_exists(&owner.uid) {
            let is_enforced = self.served.owner_scope.is_some_and(|since| dependent.created > since);
            return is_enforced && self.is_out_of_scope(cache, key, owner);
        }
        let created_since = |kind| self.served.recorded.get(&kind).is_some_and(|since| dependent.created > *since);
        let seen_deleted = || self.deleted_owners.contains_key(&owner.uid);
        match (owner.resource, &owner.custom_kind) {
            // Events are not in the owner graph.
            (Some(Resource::Event), _) => false,
            (Some(kind), _) => !is_new(kind) || created_since(kind) || seen_deleted(),
            (None, Some(kind)) => {
                (created_since(Resource::CustomResourceDefinition) && cache.count_indexed(&BY_KIND, kind) > 0)
                    || seen_deleted()
            }
            // Reindexing reveals the kind.
            (None, None) => dependent.outdated,
        }
    }

    /// The write by which an object loses the owners that are gone or wait for it. It is deleted with the last one.
    fn collect(&self, cache: &Cache, key: &ObjectKey, meta: &Meta, now: &Now) -> Option<Write> {
        if meta.deleting || !self.is_collectable(cache, key, meta) {
            return None;
        }
        let waits = |owner: &Owner| {
            let found = cache.key_of_uid(&owner.uid).and_then(|key| cache.meta(key));
            // The `orphan` finalizer goes first if a stored object has both.
            found.is_some_and(|meta| is_deleting_with(meta, FOREGROUND) && !is_deleting_with(meta, ORPHAN))
        };
        let is_lost = |owner: &&Owner| waits(owner) || self.is_gone(cache, key, meta, owner);
        let lost: Vec<&Owner> = meta.owners.iter().filter(is_lost).collect();
        if lost.is_empty() {
            return None;
        }
        if meta.outdated {
            // An owner that is not found may be of a kind that is not served.
            return Some(Write::Reindex { key: key.clone(), revision: meta.revision });
        }
        if lost.len() < meta.owners.len() {
            let drop_owners = lost.iter().map(|owner| owner.uid.to_string()).collect();
            let edit = MetaEdit { drop_owners, drop_finalizer: None };
            return Some(Write::EditMeta { key: key.clone(), revision: meta.revision, edit });
        }
        if meta.owners.iter().any(waits) && cache.dependents(&meta.uid).next().is_some() {
            return delete_in_foreground(cache, key, meta, now);
        }
        delete(cache, key, meta, now)
    }

    fn foreground(&self, cache: &Cache, key: &ObjectKey, meta: &Arc<Meta>, now: &Now) -> Plan {
        let mut plan = Plan::default();
        let mut blocked = false;
        for dependent_key in cache.dependents(&meta.uid) {
            let Some(dependent) = cache.meta(dependent_key) else { continue };
            let blocks = dependent.owners.iter().any(|owner| owner.uid == meta.uid && owner.blocks);
            // Objects that own each other would wait for each other for ever.
            let is_cycle = || dependent.deleting && descends(cache, meta, &dependent.uid);
            let can_go =
                self.is_collectable(cache, dependent_key, dependent) && !is_undefined(cache, dependent_key.kind);
            blocked |= blocks && can_go && !is_cycle();
            if plan.writes.len() < BURST {
                plan.writes.extend(self.collect(cache, dependent_key, dependent, now));
            }
        }
        if plan.writes.is_empty() && !blocked {
            plan.writes.push(drop_finalizer(key, meta, FOREGROUND));
        }
        plan
    }
}

fn is_deleting_with(meta: &Meta, finalizer: &str) -> bool {
    meta.deleting && meta.finalizers.iter().any(|f| f == finalizer)
}

fn invalid_owner_event(key: &ObjectKey, meta: &Meta, owner: &Owner) -> EventRecord {
    let about = ObjectMeta {
        name: Some(key.name.to_string()),
        namespace: (!key.namespace.is_empty()).then(|| key.namespace.to_string()),
        uid: Some(meta.uid.to_string()),
        ..ObjectMeta::default()
    };
    let uid = &owner.uid;
    let message = if key.namespace.is_empty() {
        format!("The owner with UID {uid:.64?} is namespaced, so this cluster-scoped object is never garbage collected")
    } else {
        format!("The owner with UID {uid:.64?} does not exist in namespace {:?}", key.namespace)
    };
    EventRecord::new(key.kind, &about, COMPONENT, "OwnerRefInvalidNamespace", message).warning()
}

/// Like [`delete`], but the object stays until its own dependents are gone.
fn delete_in_foreground(cache: &Cache, key: &ObjectKey, meta: &Meta, now: &Now) -> Option<Write> {
    match delete(cache, key, meta, now)? {
        // A Pod with a grace period.
        Write::Update { mut object, revision } => {
            set_propagation(object.meta_mut(), Some(FOREGROUND));
            Some(Write::Update { object, revision })
        }
        _ => Some(Write::Terminate { key: key.clone(), revision: meta.revision, foreground: true }),
    }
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
        return cache.get::<PodSummary>(&key.namespace, &key.name).and_then(|p| pods::delete(p, now));
    }
    let (uid, revision) = (meta.uid.to_string(), Some(meta.revision));
    // An encrypted object's finalizers may be known to the writer alone; these two kinds have implicit ones.
    let implicit = matches!(key.kind, Resource::Namespace | Resource::CustomResourceDefinition);
    if meta.finalizers.is_empty() && !meta.sealed && !implicit {
        return Some(Write::Delete { key: key.clone(), uid, revision });
    }
    Some(Write::Terminate { key: key.clone(), revision: meta.revision, foreground: false })
}

#[cfg(test)]
#[path = "gc_tests.rs"]
mod tests;
