//! Holds back the work in a Namespace whose objects a restore is replacing.
//!
//! Between the restore's transactions, owners are missing and old objects meet new ones. The cache is at one revision, so
//! it has the Namespace's annotation whenever it has any such state.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Namespace;
use trellis_model::Resource;
use trellis_model::backup::paused_by;

use super::request::Request;
use super::{Cache, Change, Plan, Write};

/// The keys that wait, by the Namespace that they wait for.
#[derive(Default)]
pub(super) struct Paused {
    waiting: HashMap<Arc<str>, BTreeSet<Request>>,
}

fn is_paused(cache: &Cache, namespace: &str) -> bool {
    !namespace.is_empty()
        && cache.get::<Namespace>("", namespace).is_some_and(|found| paused_by(&found.object).is_some())
}

impl Paused {
    /// Returns true if the key must wait, because it is in a paused Namespace.
    pub(crate) fn hold_key(&mut self, request: &Request, cache: &Cache) -> bool {
        self.hold(request, &request.key.namespace, cache)
    }

    /// Returns true if the plan must be dropped, because it changes a paused Namespace from outside.
    pub(crate) fn hold_plan(&mut self, request: &Request, plan: &Plan, cache: &Cache) -> bool {
        // Those of a namespaced key stay in its Namespace, and there may be thousands.
        if !request.key.namespace.is_empty() {
            return false;
        }
        let mut keys = plan.writes.iter().filter(|write| !write.is_check()).map(Write::key);
        keys.any(|key| key.kind != Resource::Event && self.hold(request, &key.namespace, cache))
    }

    fn hold(&mut self, request: &Request, namespace: &Arc<str>, cache: &Cache) -> bool {
        let must_wait = is_paused(cache, namespace);
        if must_wait {
            self.waiting.entry(Arc::clone(namespace)).or_default().insert(request.clone());
        }
        must_wait
    }

    /// The keys that may go on after this change.
    pub fn release(&mut self, change: &Change, cache: &Cache) -> BTreeSet<Request> {
        if change.key.kind != Resource::Namespace || is_paused(cache, &change.key.name) {
            return BTreeSet::new();
        }
        self.waiting.remove(&change.key.name).unwrap_or_default()
    }
}
