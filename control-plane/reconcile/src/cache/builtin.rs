//! Namespaces, Nodes and Pods, which the cache always holds, and the queries on them that the controllers
//! and the scheduler share.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node};
pub use trellis_apiserver::queries::{is_dead, ready_status};

use super::{Cache, Change, Index, PodSummary, Schema};
use crate::Item;

const PODS_BY_NODE: Index<PodSummary> = Index::new("node", |pod| node_of(pod).map(str::to_owned).into_iter().collect());

/// Finished Pods are left out: there may be many, and nothing adopts them.
const ORPHAN_PODS: Index<PodSummary> = Index::new("orphans", |pod| {
    let orphan = pod.controller().is_none() && !pod.deleting() && !pod.object.is_finished();
    orphan.then(|| pod.namespace().to_owned()).into_iter().collect()
});

pub(super) fn schemas() -> [Schema; 4] {
    [Schema::of::<Namespace>(), Schema::of::<Node>(), Schema::indexed(&PODS_BY_NODE), Schema::indexed(&ORPHAN_PODS)]
}

impl Cache {
    /// The Pods bound to a node.
    pub fn pods_on(&self, node: &str) -> impl Iterator<Item = &Arc<Item<PodSummary>>> + use<'_> {
        self.indexed(&PODS_BY_NODE, node)
    }

    /// The names of the nodes that Pods are bound to, whether those Nodes exist or not.
    pub fn nodes_with_pods(&self) -> impl Iterator<Item = &str> {
        self.index_values(&PODS_BY_NODE)
    }

    /// The active Pods of a namespace that have no controller.
    pub fn orphan_pods(&self, namespace: &str) -> impl Iterator<Item = &Arc<Item<PodSummary>>> + use<'_> {
        self.indexed(&ORPHAN_PODS, namespace)
    }

    /// Whether a node is dead or deleted, so that the status of its Pods is stale.
    pub fn is_node_lost(&self, node: &str) -> bool {
        self.get::<Node>("", node).is_none_or(|node| is_dead(&node.object))
    }

    /// The Namespace, if it exists and is not terminating.
    pub fn active_namespace(&self, name: &str) -> Option<&Arc<Item<Namespace>>> {
        self.get::<Namespace>("", name).filter(|namespace| !namespace.deleting())
    }
}

impl Change {
    /// Whether this is a change of a Node that flips [`Cache::is_node_lost`].
    pub fn flips_node_lost(&self) -> bool {
        let lost = |node: Option<&Arc<Item<Node>>>| node.is_none_or(|node| is_dead(&node.object));
        lost(self.before()) != lost(self.after())
    }
}

/// The node that a Pod is bound to.
pub fn node_of(pod: &Item<PodSummary>) -> Option<&str> {
    pod.object.node.as_deref()
}
