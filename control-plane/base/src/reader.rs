//! Typed reads of the local replica. Objects that cannot be decoded are skipped, as the controllers' cache does.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node};
use memchr::memmem;
use trellis_apiserver::names;
use trellis_apiserver::ops::encode::key_of;
use trellis_model::backup::paused_by;
use trellis_model::{Resource, Typed, conditions};
use trellis_reconcile::Item;
use trellis_store::{Store, Versioned, WatchFilter};

fn decode<T: Typed>(stored: &Versioned) -> Option<Item<T>> {
    Some(Item { revision: stored.revision, object: T::from_json(&stored.object.json).ok()? })
}

pub fn get<T: Typed>(store: &Store, namespace: &str, name: &str) -> Option<Item<T>> {
    decode(&*store.get(&key_of(T::RESOURCE, namespace, name))?)
}

/// The objects whose JSON contains `text`, which is much cheaper to check than to decode them.
pub fn list<T: Typed>(store: &Store, namespace: Option<&str>, text: &str) -> Vec<Item<T>> {
    let page = store.list((T::RESOURCE.group(), T::RESOURCE.name()), namespace, None, 0, None);
    let all = page.map(|page| page.items).unwrap_or_default();
    let matching = all.iter().filter(|stored| memmem::find(&stored.object.json, text.as_bytes()).is_some());
    matching.filter_map(|stored| decode(stored)).collect()
}

/// All objects of a kind, not decoded.
pub fn all(store: &Store, kind: Resource) -> Vec<Arc<Versioned>> {
    store.list_kinds(&[(kind.group(), kind.name())]).0.pop().unwrap_or_default()
}

/// Whether a restore has paused the Namespace.
pub fn is_paused(store: &Store, namespace: &str) -> bool {
    get::<Namespace>(store, "", namespace).is_some_and(|namespace| paused_by(&namespace.object).is_some())
}

/// Completes when any object of this kind changes after this call, or the watch expires.
pub fn next_change(store: &Store, kind: Resource) -> impl Future<Output = ()> + use<> {
    let watcher = store.watch(WatchFilter::kind((kind.group(), kind.name())), store.revision());
    async move {
        if let Ok(mut watcher) = watcher {
            let _ = watcher.next().await;
        }
    }
}

pub fn is_ready(node: &Node) -> bool {
    conditions::is_true(node.status.as_ref().and_then(|status| status.conditions.as_ref()), "Ready")
}

/// Whether the state is that of a cluster with several members.
pub fn has_peers(store: &Store) -> bool {
    store.sys_list(&names::member("")).len() > 1
}
