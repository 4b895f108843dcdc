//! The one cache of the leader: every object decoded once per change, shared by reference.
//!
//! It is always the state of exactly one revision, that of a transaction's end. Absence here
//! is therefore absence: what an owner reference names and the cache does not hold is gone.
//!
//! Costs: a change O(log objects) and one JSON decode; reads by name, owner or node O(log
//! objects + answers). Nothing is ever copied but `Arc`s.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::Resource;

use super::bulk::{Bulk, in_bulk, key_of};
use super::meta::meta_of;
use super::object::{HasMeta, Item, ObjKey, controller_of};
use super::pods::active;
use super::records::Records;

pub use super::meta::{Meta, Owner};
pub use super::shelf::Shelf;
use crate::store::{Event, Key, Stored};

type Name = Arc<str>;

/// One change, decoded.
#[derive(Debug, Clone)]
pub struct Change {
    /// Which object.
    pub key: ObjKey,
    /// The kind's own view of it.
    pub body: Body,
    /// Its metadata before.
    pub old_meta: Option<Arc<Meta>>,
    /// Its metadata after; `None`: it is gone.
    pub new_meta: Option<Arc<Meta>>,
}

/// Old and new version of a changed object.
#[derive(Debug, Clone)]
pub enum Body {
    /// A Pod.
    Pod(Option<Arc<Item<Pod>>>, Option<Arc<Item<Pod>>>),
    /// A Node.
    Node(Option<Arc<Item<Node>>>, Option<Arc<Item<Node>>>),
    /// A Namespace.
    Namespace(Option<Arc<Item<Namespace>>>, Option<Arc<Item<Namespace>>>),
    /// A ReplicaSet.
    ReplicaSet(Option<Arc<Item<ReplicaSet>>>, Option<Arc<Item<ReplicaSet>>>),
    /// A Deployment.
    Deployment(Option<Arc<Item<Deployment>>>, Option<Arc<Item<Deployment>>>),
    /// Known by its metadata only.
    Other,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Cache {
    revision: u64,
    /// All Pods.
    pub pods: Shelf<Pod>,
    /// All Nodes (namespace "").
    pub nodes: Shelf<Node>,
    /// All Namespaces (namespace "").
    pub namespaces: Shelf<Namespace>,
    /// All ReplicaSets.
    pub replica_sets: Shelf<ReplicaSet>,
    /// All Deployments.
    pub deployments: Shelf<Deployment>,
    /// What garbage collection knows of all these.
    records: Records,
    /// All other objects.
    pub bulk: Bulk,
    on_node: HashMap<Name, BTreeSet<(Name, Name)>>,
    /// ReplicaSets and active Pods without a controller, by kind and namespace.
    uncontrolled: HashMap<(Resource, Name), BTreeSet<Name>>,
}

/// An object that cannot be read; the cache keeps what it had.
#[derive(Debug, thiserror::Error)]
#[error("{key} at revision {revision} cannot be decoded and is left out: {source}")]
pub struct CacheError {
    key: String,
    revision: u64,
    source: serde_json::Error,
}

impl CacheError {
    pub(super) fn new(key: &ObjKey, revision: u64, source: serde_json::Error) -> Self {
        Self { key: key.to_string(), revision, source }
    }
}

impl Cache {
    /// The revision that this is the state of.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Everything up to `revision` has been applied.
    pub fn set_revision(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
    }

    fn records_of(&self, kind: Resource) -> &Records {
        if in_bulk(kind) { &self.bulk.records } else { &self.records }
    }

    /// Metadata of any object.
    pub fn meta(&self, key: &ObjKey) -> Option<&Arc<Meta>> {
        self.records_of(key.kind).get(key)
    }

    /// All objects of a namespace except Events, by kind. O(kinds · log n + answers).
    pub fn content_of<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = (&'a ObjKey, &'a Arc<Meta>)> {
        let kinds = Resource::ALL.into_iter().filter(|k| k.namespaced() && *k != Resource::Event);
        kinds.flat_map(move |kind| self.records_of(kind).within(kind, namespace))
    }

    /// Whether an object with this uid exists.
    pub fn uid_exists(&self, uid: &str) -> bool {
        self.key_of_uid(uid).is_some()
    }

    /// Which object has this uid.
    pub fn key_of_uid(&self, uid: &str) -> Option<&ObjKey> {
        self.records.key_of_uid(uid).or_else(|| self.bulk.records.key_of_uid(uid))
    }

    /// The objects that name `uid` among their owners.
    pub fn dependents(&self, uid: &str) -> impl Iterator<Item = &ObjKey> {
        self.records.dependents(uid).chain(self.bulk.records.dependents(uid))
    }

    /// The Pods that `uid` controls.
    pub fn pods_of(&self, uid: &str) -> Vec<Arc<Item<Pod>>> {
        self.controlled(uid, Resource::Pod)
            .filter_map(|k| self.pods.get(&k.namespace, &k.name).cloned())
            .filter(|p| owned_by(p, uid))
            .collect()
    }

    /// The ReplicaSets that `uid` controls.
    pub fn replica_sets_of(&self, uid: &str) -> Vec<Arc<Item<ReplicaSet>>> {
        self.controlled(uid, Resource::ReplicaSet)
            .filter_map(|k| self.replica_sets.get(&k.namespace, &k.name).cloned())
            .filter(|p| owned_by(p, uid))
            .collect()
    }

    /// The Pods bound to a node.
    pub fn pods_on(&self, node: &str) -> impl Iterator<Item = &Arc<Item<Pod>>> {
        self.on_node.get(node).into_iter().flatten().filter_map(|(ns, name)| self.pods.get(ns, name))
    }

    /// Nodes that Pods are bound to, whether they exist or not.
    pub fn nodes_with_pods(&self) -> impl Iterator<Item = &Name> {
        self.on_node.keys()
    }

    /// Names of the ReplicaSets or active Pods of a namespace that no controller manages.
    pub fn uncontrolled(&self, kind: Resource, namespace: &str) -> impl Iterator<Item = &Name> {
        self.uncontrolled.get(&(kind, Arc::from(namespace))).into_iter().flatten()
    }

    /// Takes in one event of a watch. `Ok(None)`: not of interest here.
    pub fn apply(&mut self, event: &Event) -> Result<Option<Change>, CacheError> {
        match (&event.new, &event.old) {
            (Some(v), _) => self.put(&v.key, v.revision, Some(&v.object)),
            (None, Some(v)) => self.put(&v.key, event.revision, None),
            (None, None) => Ok(None),
        }
    }

    /// Puts or removes one object.
    pub fn put(&mut self, key: &Key, revision: u64, object: Option<&Stored>) -> Result<Option<Change>, CacheError> {
        let Some(okey) = key_of(key) else { return Ok(None) };
        macro_rules! typed {
            ($shelf:ident, $body:ident $(, $then:expr)?) => {{
                let decode = |s: &Stored| serde_json::from_slice(&s.json)$(.map($then))?;
                let new = object.map(decode).transpose().map_err(|e| CacheError::new(&okey, revision, e))?;
                let item: Option<Arc<Item<$body>>> = new.map(|object| Arc::new(Item { revision, object }));
                let meta = item.as_ref().map(|i| meta_of(revision, i.object.meta()));
                (Body::$body(self.$shelf.put(&okey, item.clone()), item), meta)
            }};
        }
        let (body, meta) = match okey.kind {
            Resource::Pod => typed!(pods, Pod, compact),
            Resource::Node => typed!(nodes, Node),
            Resource::Namespace => typed!(namespaces, Namespace),
            Resource::ReplicaSet => typed!(replica_sets, ReplicaSet),
            Resource::Deployment => typed!(deployments, Deployment),
            Resource::ConfigMap | Resource::Secret | Resource::NetworkPolicy | Resource::Event => {
                return self.bulk.put(okey, revision, object);
            }
        };
        let new_meta = meta.map(Arc::new);
        let old_meta = self.records.put(&okey, new_meta.clone());
        if let Body::Pod(old, new) = &body {
            self.index_node(&okey, old.as_deref(), new.as_deref());
        }
        match &body {
            // Finished ones may be many, and nobody adopts them.
            Body::Pod(_, new) => {
                let new = new.as_ref().filter(|pod| active(pod));
                self.index_control(&okey, new.map(|i| &i.object.metadata));
            }
            Body::ReplicaSet(_, new) => self.index_control(&okey, new.as_ref().map(|i| &i.object.metadata)),
            _ => {}
        }
        Ok(Some(Change { key: okey, body, old_meta, new_meta }))
    }

    fn index_node(&mut self, key: &ObjKey, old: Option<&Item<Pod>>, new: Option<&Item<Pod>>) {
        let (before, after) = (old.and_then(node_of), new.and_then(node_of));
        if before == after {
            return;
        }
        let pair = (key.namespace.clone(), key.name.clone());
        if let Some(node) = before
            && let Some(set) = self.on_node.get_mut(node)
        {
            set.remove(&pair);
            if set.is_empty() {
                self.on_node.remove(node);
            }
        }
        if let Some(node) = after {
            self.on_node.entry(Arc::from(node)).or_default().insert(pair);
        }
    }

    fn index_control(&mut self, key: &ObjKey, meta: Option<&ObjectMeta>) {
        let at = (key.kind, key.namespace.clone());
        if meta.is_some_and(|m| controller_of(m).is_none()) {
            self.uncontrolled.entry(at).or_default().insert(key.name.clone());
        } else if let Some(set) = self.uncontrolled.get_mut(&at) {
            set.remove(&key.name);
            if set.is_empty() {
                self.uncontrolled.remove(&at);
            }
        }
    }

    fn controlled(&self, uid: &str, kind: Resource) -> impl Iterator<Item = &ObjKey> {
        self.records.dependents(uid).filter(move |k| k.kind == kind)
    }
}

/// A list that is read from JSON has room for four at least, and a container takes two kilobytes: most of a Pod's
/// memory would be room for those that it does not have.
fn compact(mut pod: Pod) -> Pod {
    // Moved, not shrunk in place: that would leave a gap behind each, too small for the next one that is read.
    fn fit<T>(list: &mut Vec<T>) {
        let mut exact = Vec::with_capacity(list.len());
        exact.append(list);
        *list = exact;
    }
    if let Some(spec) = &mut pod.spec {
        fit(&mut spec.containers);
        spec.init_containers.iter_mut().for_each(fit);
        spec.volumes.iter_mut().for_each(fit);
        spec.tolerations.iter_mut().for_each(fit);
    }
    if let Some(status) = &mut pod.status {
        status.container_statuses.iter_mut().chain(&mut status.init_container_statuses).for_each(fit);
        status.conditions.iter_mut().for_each(fit);
    }
    pod
}

fn owned_by<T: HasMeta>(item: &Item<T>, uid: &str) -> bool {
    item.controller().is_some_and(|c| c.uid == uid)
}

/// The node a Pod is bound to.
pub fn node_of(pod: &Item<Pod>) -> Option<&str> {
    pod.object.spec.as_ref()?.node_name.as_deref().filter(|n| !n.is_empty())
}
