//! Undoes a drain or a rollout on a user's cluster, also when the test can no longer reach it.
//!
//! During the fault, a ConfigMap in the test's Namespace holds its [`Reversal`], and a role lets the helpers change that
//! one object. Their `janitor` applies the reversal when the test stops renewing its Lease. The helpers cannot write
//! such a record, and it holds no command.

mod api;
pub mod janitor;
#[cfg(test)]
mod tests;

use std::{cmp::Reverse, fmt, time::Duration};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trellis_model::{
    AnyObject, Resource,
    k8s_openapi::api::core::v1::{ConfigMap, Node, Pod},
};
use trellis_proto::patience::stretched;

use self::api::{Api, Key};
use super::Request;
use crate::{
    Error, Result,
    backend::{
        ChaosTarget, KubeContext,
        context::{NAMESPACE, guard::Allowed, helpers::grant},
    },
    cluster::{Kubectl, decode},
    helper,
    objects::{self, PodState, Replicas, items, text},
    printable, wait,
};

/// On the records, and the start of their names and those of their roles.
const LABEL: &str = "trellis-chaos-undo";
const DATA_KEY: &str = "reversal";
const RETRY_LIMIT: Duration = Duration::from_secs(60);

#[derive(Clone, Serialize, Deserialize)]
pub struct Reversal {
    /// Higher for a later fault.
    id: i64,
    target: Key,
    uid: String,
    change: Change,
    /// Those of a StatefulSet, which would wait for ever for one that cannot run with the new image.
    pods: Vec<String>,
}

/// What the fault does to the object.
#[derive(Clone, Serialize, Deserialize)]
pub enum Change {
    Cordon,
    Image { container: String, old: String, new: String },
}

impl fmt::Display for Reversal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Key { kind, namespace, name } = &self.target;
        f.write_str(&printable(&match &self.change {
            Change::Cordon => format!("the uncordoning of {name}"),
            Change::Image { old, .. } => format!("the rollback of {kind} {namespace}/{name} to {old}"),
        }))
    }
}

impl Reversal {
    /// Gives the helpers the permissions for it.
    pub fn prepare(kubectl: &Kubectl, object: &AnyObject, change: Change) -> Result<Self> {
        let reversal = Self::new(object, change);
        let mut rules = vec![grant::rule(&["get", "patch"], object.kind(), &[object.name().to_owned()])];
        if !reversal.pods.is_empty() {
            rules.push(grant::rule(&["get", "delete"], Resource::Pod, &reversal.pods));
        }
        grant::create(kubectl, object.namespace(), &reversal.record().name, &rules)?;
        Ok(reversal)
    }

    fn new(object: &AnyObject, change: Change) -> Self {
        let mut pods = Vec::new();
        if let AnyObject::StatefulSet(set) = object {
            let spec = &set.spec;
            let first = i64::from(spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0));
            let ordinals = first..first + i64::from(spec.replicas.unwrap_or(1));
            pods.extend(ordinals.map(|ordinal| format!("{}-{ordinal}", object.name())));
        }
        let target = Key::new(object.kind(), object.namespace(), object.name());
        Self { id: jiff::Timestamp::now().as_microsecond(), target, uid: object.uid().to_owned(), change, pods }
    }

    /// Hands it to the helpers. Call it just before the change.
    pub fn publish(&self, kubectl: &Kubectl) -> Result<()> {
        let metadata = json!({"name": self.record().name, "namespace": NAMESPACE, "labels": {LABEL: "pending"}});
        let record = json!({"metadata": metadata, "data": {DATA_KEY: json!(self).to_string()}});
        kubectl.create(decode::<ConfigMap>(&record)?)
    }

    /// A test must not pass with a fault that was shorter than it reports.
    pub fn require_in_effect(&self, kubectl: &Kubectl) -> Result<()> {
        let object = self.retry(|| self.read(kubectl))?;
        if object.is_some_and(|object| self.patch_for(&object).is_some()) {
            return Ok(());
        }
        Err(ended_early(&self.target.kind, &self.target.name))
    }

    /// Applies it from this machine, and removes the helpers' permissions.
    pub fn finish(&self, kubectl: &Kubectl) -> Result<()> {
        self.retry(|| self.apply(kubectl))?;
        self.retry(|| grant::delete(kubectl, &self.target.namespace, &self.record().name))
    }

    /// Keeps the helpers from applying it.
    pub fn withdraw(&self, kubectl: &Kubectl) -> Result<()> {
        Api::remove(kubectl, &self.record())?;
        grant::delete(kubectl, &self.target.namespace, &self.record().name)
    }

    fn retry<T>(&self, attempt: impl Fn() -> Result<T>) -> Result<T> {
        wait::until(&self.to_string(), stretched(RETRY_LIMIT), || attempt().map_err(|error| error.to_string()))
    }

    fn record(&self) -> Key {
        Key::new(Resource::ConfigMap, NAMESPACE, &format!("{LABEL}-{}", self.id))
    }

    fn read(&self, api: &dyn Api) -> Result<Option<AnyObject>> {
        Ok(api.read(&self.target)?.filter(|object| object.uid() == self.uid))
    }

    /// Several helpers may do this at once. Deleting the record keeps them from undoing a later change.
    fn apply(&self, api: &dyn Api) -> Result<()> {
        if let Some(patch) = self.read(api)?.and_then(|object| self.patch_for(&object)) {
            api.json_patch(&self.target, &patch)?;
        }
        if !self.pods.is_empty() {
            self.delete_stuck_pods(api)?;
        }
        api.remove(&self.record())
    }

    /// `None` unless the object is as the fault left it. The server tests that again.
    fn patch_for(&self, object: &AnyObject) -> Option<Value> {
        let test = |path: &str, value: Value| json!({"op": "test", "path": path, "value": value});
        let same_object = test("/metadata/uid", json!(self.uid));
        match &self.change {
            Change::Cordon => {
                let path = "/spec/unschedulable";
                let is_cordoned = object.downcast_ref::<Node>()?.spec.as_ref()?.unschedulable?;
                is_cordoned.then(|| json!([same_object, test(path, json!(true)), {"op": "remove", "path": path}]))
            }
            Change::Image { container, old, new } => {
                let path = format!("/spec/template/spec/{}", locate(object, container, new)?);
                let (name, image) = (format!("{path}/name"), format!("{path}/image"));
                let replace = json!({"op": "replace", "path": image, "value": old});
                Some(json!([same_object, test(&name, json!(container)), test(&image, json!(new)), replace]))
            }
        }
    }

    fn delete_stuck_pods(&self, api: &dyn Api) -> Result<()> {
        let Change::Image { container, old, new } = &self.change else { return Ok(()) };
        let Some(set) = self.read(api)?.filter(|set| locate(set, container, old).is_some()) else { return Ok(()) };
        // Until then, a deleted Pod would return with the new image.
        if Some(Replicas::of(&set).observed_generation) < set.meta().generation {
            return Err(Error::Format { what: self.to_string(), why: "the controller has not seen it".to_owned() });
        }
        for name in &self.pods {
            let key = Key::new(Resource::Pod, &self.target.namespace, name);
            let Some(pod) = api.read(&key)? else { continue };
            let is_owned = items(&pod.meta().owner_references).any(|owner| owner.uid == self.uid);
            let is_unready = pod.downcast_ref::<Pod>().map(PodState::of) == Some(PodState::NotReady);
            if is_owned && is_unready && locate(&pod, container, new).is_some() {
                api.remove(&key)?;
            }
        }
        Ok(())
    }
}

pub fn ended_early(kind: &str, name: &str) -> Error {
    let why = format!("the helpers lost contact with the test and undid it, or someone else changed {kind} {name}");
    Error::format("the fault ended early", why)
}

/// The container's path in the Pod spec, if it has this image.
fn locate(object: &AnyObject, container: &str, image: &str) -> Option<String> {
    let spec = object.pod_spec()?;
    let index = objects::containers(spec).position(|one| one.name == container && text(&one.image) == image)?;
    Some(match index.checked_sub(spec.containers.len()) {
        Some(index) => format!("initContainers/{index}"),
        None => format!("containers/{index}"),
    })
}

/// The latest comes first.
fn pending(api: &dyn Api) -> Result<Vec<Reversal>> {
    let parse = |record: ConfigMap| serde_json::from_str(record.data?.get(DATA_KEY)?).ok();
    let mut all: Vec<Reversal> = api.records()?.into_iter().filter_map(parse).collect();
    all.sort_by_key(|reversal| Reverse(reversal.id));
    Ok(all)
}

/// Applies what a test on another machine has left, where the labels allow it. The caller holds the Lease.
pub fn finish_abandoned(context: &KubeContext) -> Result<()> {
    let (kubectl, mut finished) = (context.api(), Ok(()));
    for reversal in pending(kubectl)? {
        let allowed = Allowed::read(kubectl)?;
        let permitted = match reversal.change {
            Change::Cordon => allowed.require_node(&reversal.target.name),
            Change::Image { .. } => allowed.require_namespace(&reversal.target.namespace),
        };
        let skipped = |error: Error| Error::format(format!("skipped {reversal}"), printable(&error.to_string()));
        finished = finished.and(permitted.map_err(skipped).and_then(|()| reversal.finish(kubectl)));
    }
    finished
}

/// On a user's cluster, fails unless a helper can reach the API.
pub fn check_support(lab: &dyn ChaosTarget) -> Result<()> {
    let mut reached = Ok(());
    for node in lab.topology().nodes.iter().filter(|_| lab.remote().is_some()) {
        reached = helper::ask::<()>(lab, &node.name, &Request::CheckApi);
        if reached.is_ok() {
            break;
        }
    }
    let what = "no helper can reach the Service default/kubernetes to undo this fault if the connection is lost";
    reached.map_err(|error| Error::format(what, error))
}
