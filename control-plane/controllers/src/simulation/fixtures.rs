//! Objects for tests, and a cache without a store.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Node, Pod};
use trellis_apiserver::ops::encode::key_of;
use trellis_apiserver::ops::{Admission, Sealer};
use trellis_model::AnyObject;
use trellis_store::{Index, Stored, Versioned};

use crate::controllers::Config;
use crate::reconcile::{Cache, Engine, Now, ObjectKey};

pub fn admission() -> Admission {
    Admission::new(Sealer::new(trellis_proto::pki::Key::generate()))
}

pub fn object(json: serde_json::Value) -> AnyObject {
    let kind = AnyObject::kind_of_value(&json).unwrap();
    let (object, unknown) = AnyObject::from_value(kind, &json).unwrap();
    assert!(unknown.is_empty(), "{unknown:?}");
    object
}

pub fn pod(namespace: &str, name: &str) -> Pod {
    match object(serde_json::json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": namespace, "name": name},
        "spec": {"containers": [{"name": "c", "image": "web"}]},
    })) {
        AnyObject::Pod(p) => *p,
        _ => unreachable!(),
    }
}

pub fn node(name: &str, cpu: &str, memory: &str) -> Node {
    match object(serde_json::json!({
        "apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "status": {
            "allocatable": {"cpu": cpu, "memory": memory, "pods": "110"},
            "conditions": [{"type": "Ready", "status": "True", "reason": "AgentReady"}],
        },
    })) {
        AnyObject::Node(n) => *n,
        _ => unreachable!(),
    }
}

pub fn deployment(name: &str, replicas: i32, cpu: &str) -> Deployment {
    match object(serde_json::json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"namespace": "default", "name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"containers": [{"name": "c", "image": "web", "resources": {"requests": {"cpu": cpu, "memory": "16Mi"}}}]},
            },
        },
    })) {
        AnyObject::Deployment(d) => *d,
        _ => unreachable!(),
    }
}

/// A cache with the kinds and indexes of all controllers, filled by hand: for testing a planner alone.
pub(crate) struct World {
    pub cache: Cache,
}

impl World {
    pub fn new() -> Self {
        Self { cache: Engine::new(crate::leader::all_controllers(&Config::default()), 1, 1).into_cache() }
    }

    pub fn now(&self) -> Now {
        Now::read()
    }

    /// Inserts or replaces an object without admission.
    pub fn create(&mut self, object: impl Into<AnyObject>) -> ObjectKey {
        let mut object: AnyObject = object.into();
        let revision = self.cache.revision() + 1;
        object.meta_mut().uid.get_or_insert_with(|| format!("uid-{revision}"));
        let key = ObjectKey::of(object.kind(), object.meta());
        let index = Index { uid: object.uid().to_owned(), ..Index::default() };
        let version = Versioned {
            key: key_of(key.kind, &key.namespace, &key.name),
            revision,
            create_revision: revision,
            object: Stored { json: object.encode().into(), splice_at: 0, index, sealed: false },
        };
        self.cache.put(key.clone(), Some(&version)).unwrap();
        self.cache.set_revision(revision);
        key
    }
}
