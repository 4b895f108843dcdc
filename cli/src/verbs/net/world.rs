//! Reduces a cluster or manifests to the workloads and policies that decide connectivity.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::Ipv4Network;
use serde_json::{Value, json};
pub use trellis_diagnose::net::world::*;
use trellis_model::AnyObject;
use trellis_model::apply::LAST_APPLIED;
use trellis_model::policy::PodView;
use trellis_model::yaml::compose;

use super::policies::{if_readable, refuse_if_labels_matter, validation_warnings, with_defaults};
use crate::error::CliError;
use crate::kinds::{Kind, builtin};
use crate::manifest::Input;
use crate::object::typed;
use crate::session::{Query, Session, identity};
use crate::yaml;

/// Ownership chains are short; this ends a cycle.
const MAX_OWNER_DEPTH: usize = 8;
const WORKLOADS: [&str; 7] =
    ["Deployment", "ReplicaSet", "ReplicationController", "StatefulSet", "DaemonSet", "Job", "CronJob"];

fn id_of(object: &Value) -> Id {
    let (namespace, name) = identity(object);
    Id { namespace: namespace.into(), name: name.into(), kind: object["kind"].as_str().unwrap_or_default().into() }
}

/// The objects of the relevant kinds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Objects {
    all: BTreeMap<Id, Value>,
    /// Workloads whose template replaces their running Pods.
    replaced: BTreeSet<Id>,
    /// What `apply` would not accept in the manifests.
    warnings: BTreeSet<String>,
    /// The only namespace that was read, because the user may not read all.
    pub only: Option<String>,
}

fn kinds() -> impl Iterator<Item = Kind> {
    let wanted = |name: &str| WORKLOADS.contains(&name) || ["Pod", "Namespace", "NetworkPolicy"].contains(&name);
    builtin::all().iter().filter(move |kind| wanted(kind.name()))
}

impl Objects {
    pub(crate) async fn of_cluster(session: &Session) -> Result<Self, CliError> {
        let served = session.kinds().await?;
        let list = async |query: Query| {
            let kinds = kinds().filter(|kind| served.iter().any(|other| other == *kind));
            let kinds = kinds.filter(|kind| kind.namespaced() || query.namespace.is_none());
            let lists = futures::future::try_join_all(kinds.map(|kind| session.list(kind, &query))).await;
            lists.map(|lists| lists.into_iter().flat_map(|(items, _)| items))
        };
        if let Some(all) = if_readable(list(Query::default()).await)? {
            return Ok(Self::of_list(all));
        }
        let name = &session.namespace;
        let namespace = if_readable(session.get(Kind::NAMESPACE, "", name).await)?;
        let objects = list(Query::in_namespace(name)).await?.chain(namespace);
        eprintln!("Warning: you may not read all namespaces, so connections with Pods outside {name} are not checked");
        Ok(Self { only: Some(name.clone()), ..Self::of_list(objects) })
    }

    pub(crate) fn of_list(objects: impl IntoIterator<Item = Value>) -> Self {
        let all = objects.into_iter().map(|object| (id_of(&object), object)).collect();
        Self { all, ..Self::default() }
    }

    /// Documents of other kinds are skipped. One that is not YAML is an error, because it may be a policy.
    pub(crate) fn of_manifests(inputs: &[Input], namespace: &str) -> Result<Self, CliError> {
        let mut objects = Self::default();
        for input in inputs {
            for document in yaml::documents(&input.text) {
                let added = document.and_then(|document| objects.add(document.value, namespace));
                added.map_err(|why| CliError::Local(format!("{}: {why}", input.origin)))?;
            }
        }
        Ok(objects)
    }

    fn add(&mut self, mut object: Value, namespace: &str) -> Result<(), String> {
        let name = object["kind"].as_str().unwrap_or_default().to_owned();
        if let Some(item_kind) = name.strip_suffix("List")
            && let Some(Value::Array(items)) = object.get_mut("items").map(Value::take)
        {
            return items.into_iter().filter(Value::is_object).try_for_each(|mut item| {
                for (field, default) in [("kind", json!(item_kind)), ("apiVersion", object["apiVersion"].clone())] {
                    if item[field].is_null() {
                        item[field] = default;
                    }
                }
                self.add(item, namespace)
            });
        }
        let Some(kind) = kinds().find(|kind| kind.name() == name) else {
            self.warnings.extend(unknown_kind(&object));
            self.warnings.extend(compose::reject(&object).err().map(|error| format!("skipping a file: {error}")));
            return Ok(());
        };
        let version = object["apiVersion"].as_str().unwrap_or_default();
        let group = version.split_once('/').map_or("", |(group, _)| group);
        if group != kind.group() && group != "extensions" {
            if kind == Kind::NETWORK_POLICY {
                return Err(format!("Trellis does not enforce a NetworkPolicy of {version:?}"));
            }
            return Ok(());
        }
        if identity(&object).1.is_empty() {
            return Err(format!("a {name} has no metadata.name"));
        }
        object["apiVersion"] = kind.api_version().into();
        if !kind.namespaced() || identity(&object).0.is_empty() {
            object["metadata"]["namespace"] = if kind.namespaced() { namespace } else { "" }.into();
        }
        if let Ok(resource) = AnyObject::kind_of_value(&object) {
            let subject = format!("{name} {:?}", identity(&object).1);
            let decoded = AnyObject::from_value(resource, &object);
            let (_, unknown) = decoded.map_err(|why| format!("{subject} is invalid: {why}"))?;
            self.warnings.extend(unknown.iter().map(|field| format!("{subject} has the unknown field {field:?}")));
        }
        self.all.insert(id_of(&object), object);
        Ok(())
    }

    /// These objects once `changes` are applied and rolled out.
    pub(crate) fn with(&self, changes: Self) -> Self {
        let mut next = self.clone();
        next.warnings = changes.warnings;
        for (id, mut object) in changes.all {
            let old = self.all.get(&id);
            // Only a stored object has a UID. Manifests under --base are replaced as a whole.
            if let Some(live) = old.filter(|old| old["metadata"]["uid"].is_string()) {
                keep_unapplied(live, &mut object);
            }
            match id.kind.as_str() {
                "Pod" => object["status"] = old.map_or_else(|| json!({}), |old| old["status"].clone()),
                _ if old.is_some_and(|old| template_pod(&id, old).ok() != template_pod(&id, &object).ok()) => {
                    next.replaced.insert(self.workload_of(&object));
                }
                _ => {}
            }
            next.all.insert(id, object);
        }
        next
    }

    /// The topmost owner, which need not be among the objects.
    fn workload_of(&self, object: &Value) -> Id {
        let (mut id, mut current) = (id_of(object), Some(object));
        for _ in 0..MAX_OWNER_DEPTH {
            let Some(owner) = current.and_then(owner_of) else { break };
            id = owner;
            current = self.all.get(&id);
        }
        id
    }

    /// `pod_cidr` supplies addresses for the Pods that have none.
    pub(crate) fn world(&self, pod_cidr: Ipv4Network) -> Result<World, CliError> {
        let mut world = World { warnings: self.warnings.iter().cloned().collect(), ..World::default() };
        let mut pods: Vec<(Id, PodView)> = Vec::new();
        for (id, object) in &self.all {
            match id.kind.as_str() {
                "Namespace" => world.policies.add_namespace(&typed(object)?),
                "NetworkPolicy" => {
                    world.policies.add_policy(&with_defaults(object)?).map_err(CliError::local)?;
                    world.warnings.extend(validation_warnings(object)?);
                }
                "Pod" if !matches!(object["status"]["phase"].as_str(), Some("Succeeded" | "Failed")) => {
                    pods.push((self.workload_of(object), PodView::from_pod(&typed(object)?)));
                }
                _ => {}
            }
        }
        if let Some(only) = &self.only {
            if let Some(other) = self.all.keys().find(|id| ![only.as_str(), ""].contains(&id.namespace.as_str())) {
                return Err(CliError::Local(format!("namespace {} was not read; choose it with -n", other.namespace)));
            }
            if !self.all.keys().any(|id| id.kind == "Namespace" && id.name == *only) {
                refuse_if_labels_matter(&world.policies, only)?;
            }
        }
        pods.retain(|(workload, _)| !self.replaced.contains(workload));
        let running: BTreeSet<Id> = pods.iter().map(|(workload, _)| workload.clone()).collect();
        for (id, object) in self.all.iter().filter(|(id, _)| WORKLOADS.contains(&id.kind.as_str())) {
            let workload = self.workload_of(object);
            // An owner that is among the objects has the current template.
            if owner_of(object).is_none_or(|owner| !self.all.contains_key(&owner)) && !running.contains(&workload) {
                pods.push((workload, template_pod(id, object)?));
            }
        }
        world.add_members(pods, pod_cidr).map_err(|error| match error {
            WorldError::TooFewAddresses(_) => CliError::Usage(format!("--pod-cidr {error}")),
            _ => CliError::local(error),
        })?;
        Ok(world)
    }
}

/// A warning for a document whose kind its built-in API version does not have. It may be a misspelt policy.
fn unknown_kind(object: &Value) -> Option<String> {
    let (version, name) = (object["apiVersion"].as_str()?, object["kind"].as_str().unwrap_or_default());
    let is_built_in = builtin::all().iter().any(|kind| kind.api_version() == version);
    let is_known = builtin::all().iter().any(|kind| kind.name() == name);
    (is_built_in && !is_known).then(|| format!("skipping {:?}: {version} has no kind {name:?}", identity(object).1))
}

/// Like `apply`, keeps the owners and labels that did not come from the last applied manifest.
fn keep_unapplied(live: &Value, object: &mut Value) {
    if object["metadata"]["ownerReferences"].is_null() {
        object["metadata"]["ownerReferences"] = live["metadata"]["ownerReferences"].clone();
    }
    let applied = live["metadata"]["annotations"][LAST_APPLIED].as_str();
    let applied: Value = applied.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    for path in ["/metadata", "/spec/template/metadata"] {
        let Some(found) = live.pointer(path).and_then(|metadata| metadata["labels"].as_object()) else { continue };
        let Some(metadata) = object.pointer_mut(path).and_then(Value::as_object_mut) else { continue };
        let Some(labels) = metadata.entry("labels").or_insert_with(|| json!({})).as_object_mut() else { continue };
        for (key, value) in found {
            if applied.pointer(path).is_none_or(|metadata| metadata["labels"].get(key).is_none()) {
                labels.entry(key.clone()).or_insert_with(|| value.clone());
            }
        }
    }
}

fn owner_of(object: &Value) -> Option<Id> {
    let owners = object["metadata"]["ownerReferences"].as_array()?;
    let owner = owners.iter().find(|owner| owner["controller"] == true).or(owners.first())?;
    let text = |field: &str| owner[field].as_str().unwrap_or_default().to_owned();
    Some(Id { namespace: identity(object).0.into(), name: text("name"), kind: text("kind") })
}

fn template(workload: &Value) -> Option<&Value> {
    workload.pointer("/spec/template").or(workload.pointer("/spec/jobTemplate/spec/template"))
}

/// What policies see of a Pod made from the workload's template.
fn template_pod(id: &Id, workload: &Value) -> Result<PodView, CliError> {
    let (labels, spec) = template(workload).map(|t| (&t["metadata"]["labels"], &t["spec"])).unzip();
    let metadata = json!({"name": id.name, "namespace": id.namespace, "labels": labels});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
    Ok(PodView::from_pod(&typed(&pod)?))
}
