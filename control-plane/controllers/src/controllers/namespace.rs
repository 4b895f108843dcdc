//! Namespace termination: its Pods are deleted first, then everything else in it, then it goes itself.
//!
//! While a Pod stops, it keeps its Secrets, Services and NetworkPolicies. Nothing is created behind this controller's
//! back: each creation checks the Namespace's revision.
//!
//! Cost of a plan: O(objects in it), in transactions of at most [`BURST`].

mod refusals;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition};
use trellis_model::{Resource, conditions};

use self::refusals::{Refusals, Turn};
use super::crd::{BY_KIND, definition_of};
use super::gc;
use crate::reconcile::cache::Meta;
use crate::reconcile::{
    Cache, Change, Context, Controller, Item, Now, ObjectKey, Plan, Priority, Watch, Write, Written,
};

/// Objects deleted in one transaction.
pub(crate) const BURST: usize = 250;
/// This controller's entry in `spec.finalizers`.
const FINALIZER: &str = "kubernetes";
const CONTENT_FAILURE: &str = "NamespaceDeletionContentFailure";
/// The shortest time between two updates of a Namespace's conditions. Each one is sent to every netd.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Kinds or finalizers that one condition names.
const MAX_LISTED: usize = 50;

/// Empties terminating Namespaces.
#[derive(Debug, Default)]
pub(crate) struct NamespaceController {
    /// When the conditions of each terminating Namespace may be written again.
    next_report: HashMap<ObjectKey, Instant>,
    refusals: HashMap<ObjectKey, Refusals>,
}

impl Controller for NamespaceController {
    fn name(&self) -> &'static str {
        "namespace-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::primary::<Namespace>(), Watch::all_metadata(), Watch::indexed(&BY_KIND).optional()]
    }

    fn priority(&self) -> Priority {
        Priority::Low
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        let cache = cx.cache;
        if change.key.kind == Resource::CustomResourceDefinition {
            cache.all::<Namespace>().filter(|n| n.deleting()).for_each(|namespace| cx.enqueue(namespace.key()));
        }
        if let Some(namespace) = cache.get::<Namespace>("", &change.key.namespace).filter(|n| n.deleting()) {
            cx.enqueue(namespace.key());
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let Some(namespace) = cx.cache.by_key::<Namespace>(key).filter(|namespace| namespace.deleting()) else {
            self.next_report.remove(key);
            self.refusals.remove(key);
            return Plan::default();
        };
        let refusals = self.refusals.entry(key.clone()).or_default();
        refusals.forget_deleted(cx.cache);
        let mut plan = plan_around(cx.cache, namespace, refusals, cx.now);
        if !plan.writes.is_empty() {
            // The reason goes first, in a transaction of its own, because the deletion would be refused again.
            let reported = refusals.take_report().map(|why| with_refusal(cx.cache, namespace, why, cx.now));
            if let Some(reported) = reported.filter(|reported| *reported != namespace.object) {
                return Plan::new([namespace.update(reported)]);
            }
            return plan.splittable();
        }
        let reported = with_conditions(cx.cache, namespace, cx.now);
        if reported == namespace.object {
            return plan;
        }
        match self.next_report.get(key) {
            Some(due) if *due > cx.now.mono => plan.requeue(*due),
            _ => {
                self.next_report.insert(key.clone(), cx.now.mono + REPORT_INTERVAL);
                plan.writes.push(namespace.update(reported));
            }
        }
        plan
    }

    fn completed(&mut self, key: &ObjectKey, result: &Written, _: &mut Context<'_>) {
        if let Some((object, reason)) = result.refusal() {
            self.refusals.entry(key.clone()).or_default().record(object, format!("cannot delete {object}: {reason}"));
        }
    }
}

/// Plans the next deletions in a terminating Namespace.
pub fn plan(cache: &Cache, namespace: &Arc<Item<Namespace>>, now: &Now) -> Plan {
    plan_around(cache, namespace, &Refusals::default(), now)
}

fn plan_around(cache: &Cache, namespace: &Item<Namespace>, refusals: &Refusals, now: &Now) -> Plan {
    if !namespace.deleting() {
        return Plan::default();
    }
    // A Pod may be protected by another object, so the others do not wait for one that cannot be deleted.
    let content: Box<dyn Iterator<Item = _> + '_> = if refusals.includes(Resource::Pod) {
        Box::new(cache.content_of(namespace.name()))
    } else {
        awaited(cache, namespace.name())
    };
    let mut content = content.peekable();
    if content.peek().is_some() {
        return Plan::new(next_deletions(cache, content, refusals, now));
    }
    // Events do not keep a Namespace: they go in the transaction after it is empty.
    let events = cache.metadata().events_of(namespace.name()).take(BURST);
    let mut plan = Plan::new(events.map(|key| Write::Delete { key: key.clone(), uid: String::new(), revision: None }));
    if plan.writes.is_empty() && !held_by_others(namespace) {
        plan.writes.push(finalize(cache, namespace, now));
    }
    plan
}

fn next_deletions<'a>(
    cache: &Cache,
    content: impl Iterator<Item = (&'a ObjectKey, &'a Arc<Meta>)>,
    refusals: &Refusals,
    now: &Now,
) -> Vec<Write> {
    let mut by_turn = BTreeMap::<Turn, Vec<Write>>::new();
    for (key, meta) in content {
        let turn = refusals.turn(key);
        let writes = by_turn.entry(turn).or_default();
        if writes.len() < BURST {
            writes.extend(delete(cache, key, meta, now));
        } else if turn == Turn::First {
            break;
        }
    }
    by_turn.into_values().find(|writes| !writes.is_empty()).unwrap_or_default()
}

/// The objects that must go next: the Pods while there are any, then all others.
fn awaited<'a>(cache: &'a Cache, namespace: &'a str) -> Box<dyn Iterator<Item = (&'a ObjectKey, &'a Arc<Meta>)> + 'a> {
    let mut pods = cache.meta_in(Resource::Pod, namespace).peekable();
    if pods.peek().is_some() { Box::new(pods) } else { Box::new(cache.content_of(namespace)) }
}

fn delete(cache: &Cache, key: &ObjectKey, meta: &Meta, now: &Now) -> Option<Write> {
    // Its definition was removed by force or serves no version, so no client can remove its finalizers.
    let versions = definition_of(cache, key.kind).map_or(&[][..], |crd| &crd.object.spec.versions);
    if key.kind.is_custom() && !versions.iter().any(|version| version.served) {
        return Some(Write::Delete { key: key.clone(), uid: meta.uid.to_string(), revision: Some(meta.revision) });
    }
    gc::delete(cache, key, meta, now)
}

/// The Namespace with the conditions that say what holds it. Clients match on Kubernetes' reasons and messages.
fn with_conditions(cache: &Cache, namespace: &Item<Namespace>, now: &Now) -> Namespace {
    let mut kinds = BTreeMap::<Resource, usize>::new();
    let mut finalizers = BTreeMap::<&str, usize>::new();
    for (key, meta) in awaited(cache, namespace.name()) {
        *kinds.entry(key.kind).or_default() += 1;
        for finalizer in &meta.finalizers {
            *finalizers.entry(finalizer).or_default() += 1;
        }
    }
    let kinds = listed(kinds.into_iter().map(|(kind, count)| {
        let plural = definition_of(cache, kind).map_or(kind.plural(), |crd| crd.object.spec.names.plural.as_str());
        format!("{plural}.{} has {count} resource instances", kind.group())
    }));
    let finalizers =
        listed(finalizers.into_iter().map(|(name, count)| format!("{name} in {count} resource instances")));

    let mut object = namespace.object.clone();
    let status = object.status.get_or_insert_default();
    let mut set = |type_: &str, holds: bool, reason: &str, message: &str| {
        let condition = NamespaceCondition {
            type_: type_.to_owned(),
            status: if holds { "True" } else { "False" }.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_transition_time: None,
        };
        conditions::set(&mut status.conditions, condition, now.time());
    };
    // The controller reads the store, not discovery, so the first two failures cannot occur.
    set("NamespaceDeletionDiscoveryFailure", false, "ResourcesDiscovered", "All resources are known");
    set("NamespaceDeletionGroupVersionParsingFailure", false, "ParsedGroupVersions", "All API versions are known");
    set(CONTENT_FAILURE, false, "ContentDeleted", "No deletion has failed");
    if kinds.is_empty() {
        set("NamespaceContentRemaining", false, "ContentRemoved", "No content remains");
    } else {
        let message = format!("Some resources are remaining: {kinds}");
        set("NamespaceContentRemaining", true, "SomeResourcesRemain", &message);
    }
    if finalizers.is_empty() {
        set("NamespaceFinalizersRemaining", false, "ContentHasNoFinalizers", "No content is held by a finalizer");
    } else {
        let message = format!("Some content in the namespace has finalizers remaining: {finalizers}");
        set("NamespaceFinalizersRemaining", true, "SomeFinalizersRemain", &message);
    }
    object
}

fn with_refusal(cache: &Cache, namespace: &Item<Namespace>, why: String, now: &Now) -> Namespace {
    let mut object = with_conditions(cache, namespace, now);
    let old = namespace.object.status.as_ref().and_then(|status| status.conditions.as_ref());
    let since = conditions::find(old, CONTENT_FAILURE).filter(|old| old.status == "True");
    let all = object.status.iter_mut().flat_map(|status| &mut status.conditions).flatten();
    for condition in all.filter(|condition| condition.type_ == CONTENT_FAILURE) {
        condition.status = "True".to_owned();
        (condition.reason, condition.message) = (Some("ContentDeletionFailed".to_owned()), Some(why.clone()));
        condition.last_transition_time = since.and_then(|old| old.last_transition_time.clone()).or(Some(now.time()));
    }
    object
}

fn listed(entries: impl Iterator<Item = String>) -> String {
    let mut entries: Vec<String> = entries.collect();
    entries.sort();
    let omitted = entries.len().saturating_sub(MAX_LISTED);
    if omitted > 0 {
        entries.truncate(MAX_LISTED);
        entries.push(format!("and {omitted} more"));
    }
    entries.join(", ")
}

/// Whether this controller's finalizer is removed already, and only those of others remain.
fn held_by_others(namespace: &Item<Namespace>) -> bool {
    let in_spec = namespace.object.spec.as_ref().and_then(|s| s.finalizers.as_deref()).unwrap_or_default();
    let in_metadata = namespace.object.metadata.finalizers.as_deref().unwrap_or_default();
    in_spec.iter().all(|f| f != FINALIZER) && in_spec.len() + in_metadata.len() > 0
}

/// Takes the `kubernetes` finalizer from spec; without others the Namespace is gone with it.
fn finalize(cache: &Cache, namespace: &Item<Namespace>, now: &Now) -> Write {
    let mut object = with_conditions(cache, namespace, now);
    let spec = object.spec.get_or_insert_default();
    let others: Vec<String> = spec.finalizers.take().into_iter().flatten().filter(|f| f != FINALIZER).collect();
    spec.finalizers = (!others.is_empty()).then_some(others);
    namespace.update(object)
}

#[cfg(test)]
#[path = "namespace_tests.rs"]
mod tests;
