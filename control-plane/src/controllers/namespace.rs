//! Namespace termination: everything in a terminating Namespace is deleted, then it goes itself.
//! Nothing is created behind its back: each creation checks the Namespace's revision.
//!
//! Cost of a plan: O(objects in it), in transactions of at most [`BURST`].

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Pod};
use trellis_model::{AnyObject, Resource};

use super::gc;
use crate::reconcile::{Cache, Change, Context, Controller, Item, Now, ObjectKey, Plan, Priority, Watch, Write};

/// Objects deleted in one transaction.
pub const BURST: usize = 250;
/// This controller's entry in `spec.finalizers`.
const FINALIZER: &str = "kubernetes";

/// Empties terminating Namespaces.
#[derive(Debug)]
pub struct NamespaceController;

impl Controller for NamespaceController {
    fn name(&self) -> &'static str {
        "namespace-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::primary::<Namespace>(), Watch::all_metadata()]
    }

    fn priority(&self) -> Priority {
        Priority::Low
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        if let Some(namespace) = cx.cache.get::<Namespace>("", &change.key.namespace).filter(|n| n.deleting()) {
            cx.enqueue(namespace.key());
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        cx.cache
            .by_key::<Namespace>(key)
            .map(|namespace| plan(cx.cache, namespace, cx.now))
            .unwrap_or_default()
            .splittable()
    }
}

/// Plans the next step of a Namespace that is to go.
pub fn plan(cache: &Cache, namespace: &Arc<Item<Namespace>>, now: &Now) -> Plan {
    let mut plan = Plan::default();
    if !namespace.deleting() {
        return plan;
    }
    let has_pods = cache.in_namespace::<Pod>(namespace.name()).next().is_some();
    let mut left = 0;
    for (key, meta) in cache.content_of(namespace.name()) {
        left += 1;
        if plan.writes.len() == BURST {
            break;
        }
        // While a Pod still ends, it is protected as before.
        if key.kind != Resource::NetworkPolicy || !has_pods {
            plan.writes.extend(gc::delete(cache, key, meta, now));
        }
    }
    if left > 0 {
        return plan;
    }
    // Events do not keep a Namespace: they go in the transaction after it is empty.
    let events = cache.metadata().events_of(namespace.name()).take(BURST);
    plan.writes.extend(events.map(|key| Write::Delete { key: key.clone(), uid: String::new(), revision: None }));
    if plan.writes.is_empty() && !held_by_others(namespace) {
        plan.writes.push(finalize(namespace));
    }
    plan
}

/// Its own finalizer is taken out already: whose the others are takes them out, or nobody does.
fn held_by_others(namespace: &Item<Namespace>) -> bool {
    let in_spec = namespace.object.spec.as_ref().and_then(|s| s.finalizers.as_deref()).unwrap_or_default();
    let in_metadata = namespace.object.metadata.finalizers.as_deref().unwrap_or_default();
    in_spec.iter().all(|f| f != FINALIZER) && in_spec.len() + in_metadata.len() > 0
}

/// Takes the `kubernetes` finalizer from spec; without others the Namespace is gone with it.
fn finalize(namespace: &Item<Namespace>) -> Write {
    let mut object = namespace.object.clone();
    let spec = object.spec.get_or_insert_default();
    let others: Vec<String> = spec.finalizers.take().into_iter().flatten().filter(|f| f != FINALIZER).collect();
    spec.finalizers = (!others.is_empty()).then_some(others);
    Write::Update { object: AnyObject::Namespace(Box::new(object)), revision: namespace.revision }
}
