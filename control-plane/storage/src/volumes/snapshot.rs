//! Reads the volumes and their Pods from the local replica.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use trellis_base::reader::list;
use trellis_controllers::reconcile::Item;
use trellis_model::resources::is_finished;
use trellis_model::storage;
use trellis_model::volume_move::{Move, STALE_COPIES};
use trellis_store::{Key, Store};

use super::{Volume, claim_of};

/// What decides where the volumes of one namespace can go.
#[derive(Debug, Default)]
pub(super) struct Snapshot {
    pub volumes: Vec<Volume>,
    /// Of all namespaces, without the finished ones.
    pub pods: Vec<Arc<Item<Pod>>>,
    pub nodes: Vec<Item<Node>>,
    pub namespaces: Vec<Item<Namespace>>,
    pub classes: Vec<Item<StorageClass>>,
    pub stateful_sets: Vec<Item<StatefulSet>>,
    /// The uids of Pods whose controller's template sets `nodeName`.
    pub pinned: BTreeSet<String>,
}

impl Snapshot {
    pub fn read(store: &Store, namespace: &str) -> Self {
        let mut pods = list::<Pod>(store, None, "");
        pods.retain(|pod| !is_finished(&pod.object));
        let has_claims = |pod: &&Item<Pod>| storage::claims_of(&pod.object).next().is_some();
        let candidates = pods.iter().filter(|pod| pod.namespace() == namespace).filter(has_claims);
        let pinned = candidates.filter(|pod| is_pinned(store, pod)).map(|pod| pod.uid().to_owned()).collect();
        Self {
            volumes: list(store, None, ""),
            pods: pods.into_iter().map(Arc::new).collect(),
            nodes: list(store, None, ""),
            namespaces: list(store, None, ""),
            classes: list(store, None, ""),
            stateful_sets: list(store, Some(namespace), ""),
            pinned,
        }
    }

    pub fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.name() == name).map(|node| &node.object)
    }

    /// The volume that is bound to a claim.
    pub(crate) fn volume_of(&self, namespace: &str, claim: &str) -> Option<&Volume> {
        let mut bound = self.volumes.iter().filter(|volume| storage::volume_phase(&volume.object) != "Released");
        bound.find(|volume| claim_of(volume).is_some_and(|found| found.0 == namespace && found.1 == claim))
    }
}

fn is_pinned(store: &Store, pod: &Item<Pod>) -> bool {
    let Some(owner) = pod.controller() else { return false };
    let group = owner.api_version.rsplit_once('/').map_or("", |(group, _)| group);
    let Some(stored) = store.get(&Key::new(group, &owner.kind, pod.namespace(), &owner.name)) else { return false };
    let object: serde_json::Value = serde_json::from_slice(&stored.object.json).unwrap_or_default();
    object["spec"]["template"]["spec"]["nodeName"].as_str().is_some_and(|node| !node.is_empty())
}

/// The volumes that are being moved or have stale copies. A move's target counts as one.
pub(super) fn marked_volumes(store: &Store) -> Vec<Volume> {
    list::<PersistentVolume>(store, None, STALE_COPIES)
}

pub(super) fn moving_volumes(store: &Store, id: &str) -> Vec<Volume> {
    let mut volumes = list::<PersistentVolume>(store, None, id);
    volumes.retain(|volume| Move::of(&volume.object).is_some_and(|state| state.id == id));
    volumes
}

/// The Pods that may be running with one of the volumes.
pub(super) fn running_users(store: &Store, volumes: &[Volume]) -> Vec<Item<Pod>> {
    let mut users: Vec<Item<Pod>> = Vec::new();
    for (namespace, claim) in volumes.iter().filter_map(claim_of) {
        for pod in list::<Pod>(store, Some(&namespace), "Claim") {
            let uses = storage::claims_of(&pod.object).any(|(_, name)| name == claim);
            if uses && may_run(&pod.object) && users.iter().all(|user| user.uid() != pod.uid()) {
                users.push(pod);
            }
        }
    }
    users
}

/// Only finalizers keep a Pod whose grace period is 0.
pub(super) fn may_run(pod: &Pod) -> bool {
    let is_active = !is_finished(pod) || trellis_model::workload::awaits_stop(pod);
    node_of_pod(pod).is_some() && is_active && pod.metadata.deletion_grace_period_seconds != Some(0)
}

pub(crate) fn node_of_pod(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
}

pub(super) fn full_name(pod: &Item<Pod>) -> String {
    format!("{}/{}", pod.namespace(), pod.name())
}
