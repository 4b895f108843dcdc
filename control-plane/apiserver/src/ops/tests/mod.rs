//! The operations on one member in memory.
#![allow(clippy::unwrap_used, missing_docs)]

mod access;
mod admission_policies;
mod canonical;
mod csi;
mod dual_stack;
mod fast_paths;
mod level_6;
mod policies;
mod policy_peers;
mod raw_spec;
mod reads;
mod services;
mod watch_batches;
mod watches;
mod writes;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use serde_json::{Value, json};
use trellis_model::Resource;
use trellis_proto::identity::Identity;
use trellis_proto::pki;

use super::delete::{DeleteArgs, Deleted};
use super::*;
use crate::auth::Caller;

pub(super) fn admin() -> Caller {
    Caller::Peer(Identity::Admin("admin".into()))
}

pub(super) fn agent(node: &str) -> Caller {
    Caller::Peer(Identity::Agent(node.into()))
}

pub(super) fn netd(node: &str) -> Caller {
    Caller::Peer(Identity::Netd(node.into()))
}

pub(super) fn target(kind: Resource, name: &str) -> Target {
    Target::new(kind, "default", name)
}

pub(super) fn pod(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "web"}},
        "spec": {"containers": [{"name": "a", "image": "i:1"}]}})
}

pub(super) fn config_map(name: &str, value: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name},
        "data": {"k": value}})
}

pub(super) struct Bed {
    pub ops: Ops,
}

impl Bed {
    /// A store with the Namespace `default`.
    pub async fn new() -> Self {
        Self::on(Arc::new(InMemory::new())).await
    }

    /// The same on a member of one's own.
    pub async fn on(backend: Arc<dyn Backend>) -> Self {
        let bed = Self { ops: Ops::new(backend, Sealer::new(pki::Key::generate())) };
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace",
            "metadata": {"name": "default"}});
        bed.create(Resource::Namespace, &namespace).await.unwrap();
        bed
    }

    pub async fn create(&self, kind: Resource, object: &Value) -> Result<Value, ApiError> {
        self.create_as(&admin(), kind, object).await
    }

    pub(crate) async fn create_as(&self, caller: &Caller, kind: Resource, object: &Value) -> Result<Value, ApiError> {
        let target = Target::new(kind, "", "");
        let json = object.to_string();
        let options = WriteOptions::default();
        let answer =
            self.ops.write(Call::new(caller, &target, &options), WriteRequest::create(json.as_bytes())).await?;
        Ok(read(&answer))
    }

    pub async fn get(&self, caller: &Caller, target: &Target) -> Result<Value, ApiError> {
        self.ops.get(caller, target, false).await.map(|a| read(&a))
    }

    pub async fn patch(&self, caller: &Caller, target: &Target, part: Part, patch: Value) -> Result<Value, ApiError> {
        let text = patch.to_string();
        let options = WriteOptions::default();
        self.ops
            .write(Call::new(caller, target, &options), WriteRequest::merge_patch(part, text.as_bytes()))
            .await
            .map(|a| read(&a))
    }

    pub async fn delete(&self, caller: &Caller, target: &Target, grace: Option<i64>) -> Result<Deleted, ApiError> {
        let args = DeleteArgs { grace_seconds: grace, ..DeleteArgs::default() };
        self.ops.delete(caller, target, &args, &WriteOptions::default()).await
    }

    /// What the scheduler does.
    pub async fn bind(&self, name: &str, node: &str) {
        let found = self.ops.store().get(&target(Resource::Pod, name).key()).unwrap();
        let old = encode::decode(&found, self.ops.sealer()).unwrap();
        let mut new = old.clone();
        if let trellis_model::AnyObject::Pod(pod) = &mut new {
            pod.spec.as_mut().unwrap().node_name = Some(node.into());
        }
        let admission = self.ops.admission();
        let Change::Put(bound) = admission.prepare_trusted_update(&old, new).unwrap() else {
            panic!("binding changes a Pod")
        };
        let put = Op::Put { key: bound.key, when: trellis_store::When::Always, object: bound.stored };
        assert!(matches!(self.ops.commit(None, vec![put]).await.unwrap(), Committed::Done { .. }));
    }
}

/// Commands in the order of all members.
pub(super) type Log = Arc<Mutex<Vec<Bytes>>>;

/// A member that applies what others wrote only when it must be up to date.
pub(super) struct Late {
    store: Store,
    log: Log,
    applied: AtomicUsize,
}

impl Late {
    pub fn new(log: &Log) -> Self {
        Self { store: Store::default(), log: Arc::clone(log), applied: AtomicUsize::new(0) }
    }

    fn catch_up(&self, with: Option<Bytes>) -> Option<Outcome> {
        let mut log = self.log.lock().unwrap();
        log.extend(with);
        let from = self.applied.swap(log.len(), Ordering::Relaxed);
        self.store.apply(log[from..].iter().map(|entry| (1, &entry[..]))).pop()
    }
}

impl Backend for Late {
    fn store(&self) -> &Store {
        &self.store
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, ApiError>> {
        let outcome = self.catch_up(Some(command.encode().unwrap())).unwrap();
        Box::pin(std::future::ready(Ok(outcome)))
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        self.catch_up(None);
        Box::pin(std::future::ready(Ok(())))
    }
}

pub(super) fn read(answer: &Answer) -> Value {
    let value: Value = serde_json::from_slice(&answer.json).unwrap();
    if answer.revision != 0 {
        assert_eq!(value["metadata"]["resourceVersion"], answer.revision.to_string());
    }
    value
}

/// The error, or a panic that shows what was done instead.
pub(super) fn refused<T: std::fmt::Debug>(result: Result<T, ApiError>) -> ApiError {
    result.expect_err("this was to be refused")
}
