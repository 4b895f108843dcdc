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
//! served counts as existing.
//!
//! Cost of a plan: O(owners + dependents of the object).

use std::collections::HashSet;
use std::sync::Arc;

use trellis_model::Resource;

use super::cache::{Cache, Meta, Owner};
use super::object::{MetaEdit, Now, ObjKey, Plan, Write};
use super::pods;
use crate::api::ops::admit::{FOREGROUND, ORPHAN};

/// Dependents changed in one transaction.
const BURST: usize = 250;

/// Plans what garbage collection does about one object, as owner and as dependent.
pub fn plan(cache: &Cache, key: &ObjKey, now: &Now) -> Plan {
    let Some(meta) = cache.meta(key) else { return Plan::default() };
    let has = |f: &str| meta.deleting && meta.finalizers.iter().any(|x| x == f);
    if has(ORPHAN) {
        return orphan(cache, key, meta);
    }
    if has(FOREGROUND) {
        return foreground(cache, key, meta, now);
    }
    as_dependent(cache, key, meta, now)
}

/// Whether a change of this object may give garbage collection something to do.
pub fn concerns(meta: &Meta) -> bool {
    meta.deleting || !meta.owners.is_empty()
}

fn as_dependent(cache: &Cache, key: &ObjKey, meta: &Arc<Meta>, now: &Now) -> Plan {
    let writes = without(cache, key, meta, now, |o| is_gone(cache, o)).into_iter().collect();
    Plan { writes, ..Plan::default() }
}

fn is_gone(cache: &Cache, owner: &Owner) -> bool {
    owner.served && !cache.uid_exists(&owner.uid)
}

/// The write by which an object loses owners: it goes with the last one.
fn without(cache: &Cache, key: &ObjKey, meta: &Meta, now: &Now, lost: impl Fn(&Owner) -> bool) -> Option<Write> {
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

fn orphan(cache: &Cache, key: &ObjKey, meta: &Arc<Meta>) -> Plan {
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

fn foreground(cache: &Cache, key: &ObjKey, meta: &Arc<Meta>, now: &Now) -> Plan {
    let mut plan = Plan::default();
    let mut blocked = false;
    for dependent in cache.dependents(&meta.uid) {
        let Some(m) = cache.meta(dependent) else { continue };
        let blocks = m.owners.iter().any(|o| o.uid == meta.uid && o.blocks);
        // Objects that own each other would wait for each other for ever.
        blocked |= blocks && !(m.deleting && descends(cache, meta, &m.uid));
        if plan.writes.len() < BURST {
            let lost = |o: &Owner| o.uid == meta.uid || is_gone(cache, o);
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

fn drop_finalizer(key: &ObjKey, meta: &Meta, finalizer: &str) -> Write {
    let edit = MetaEdit { drop_owners: Vec::new(), drop_finalizer: Some(finalizer.to_owned()) };
    Write::EditMeta { key: key.clone(), revision: meta.revision, edit }
}

/// The write that deletes an object as the API's background deletion would.
pub fn delete(cache: &Cache, key: &ObjKey, meta: &Meta, now: &Now) -> Option<Write> {
    if meta.deleting {
        return None;
    }
    if key.kind == Resource::Pod {
        return cache.pods.get(&key.namespace, &key.name).and_then(|p| pods::delete(p, now));
    }
    let (uid, revision) = (meta.uid.to_string(), Some(meta.revision));
    // An encrypted object's finalizers may be known to the writer alone; a Namespace has its own in spec.
    if meta.finalizers.is_empty() && !meta.sealed && key.kind != Resource::Namespace {
        return Some(Write::Delete { key: key.clone(), uid, revision });
    }
    Some(Write::Terminate { key: key.clone(), revision: meta.revision, foreground: false })
}
