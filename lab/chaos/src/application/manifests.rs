//! A scenario's manifests in a cluster. Only new objects are created, so deleting those restores the cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs,
    path::PathBuf,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use trellis_model::{
    k8s_openapi::{
        api::{apps::v1::ReplicaSet, core::v1::Pod},
        apimachinery::pkg::apis::meta::v1::ObjectMeta,
    },
    selector::LabelSelector,
};
use trellis_proto::{file, patience::stretched};

use super::run_cli;
use crate::{
    Error, Result,
    backend::{
        ChaosTarget, KubeContext,
        context::guard::{self, Allowed},
    },
    cluster::Client,
    objects::{items, text},
    output::console::say,
    wait,
};

/// Tells the test's object from a later one of the same name.
pub(crate) const CREATED_BY: &str = "trellis.dev/chaos-test";
const CALL_LIMIT: Duration = Duration::from_secs(120);
/// For all members to serve a new kind.
const DEFINITION_LIMIT: Duration = Duration::from_secs(10);
const RECORD_VERSION: u32 = 1;

/// An object of any kind, also a custom one.
#[derive(Clone, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Object {
    pub api_version: String,
    pub kind: String,
    pub metadata: Meta,
    #[serde(flatten)]
    content: Map<String, Value>,
}

#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct Meta {
    name: String,
    /// Empty for a cluster-scoped kind, once `kubectl` has read the object.
    #[serde(default)]
    pub namespace: String,
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

impl Object {
    pub fn group(&self) -> &str {
        self.api_version.rsplit_once('/').map_or("", |(group, _)| group)
    }

    fn key(&self) -> [&str; 4] {
        [self.group(), &self.kind, &self.metadata.namespace, &self.metadata.name]
    }

    /// Whether the cluster returns `stored` for it. An object of a cluster-scoped kind loses its Namespace there.
    fn is(&self, stored: &Self) -> bool {
        let [group, kind, namespace, name] = self.key();
        [namespace, ""].into_iter().any(|namespace| stored.key() == [group, kind, namespace, name])
    }

    fn is_definition(&self) -> bool {
        self.group() == "apiextensions.k8s.io" && self.kind == "CustomResourceDefinition"
    }

    pub(super) fn name(&self) -> &str {
        &self.metadata.name
    }

    pub(super) fn is_namespace(&self) -> bool {
        self.group().is_empty() && self.kind == "Namespace"
    }

    /// The selector by which it adopts Pods, or ReplicaSets if it is a Deployment.
    fn adopting_selector(&self) -> Option<LabelSelector> {
        let spec = self.content.get("spec")?;
        let selector = match (self.group(), self.kind.as_str()) {
            ("", "ReplicationController") => {
                json!({"matchLabels": spec.get("selector").or(spec.pointer("/template/metadata/labels"))?})
            }
            ("apps" | "batch", _) => spec.get("selector")?.clone(),
            _ => return None,
        };
        LabelSelector::from_k8s(&serde_json::from_value(selector).ok()?).ok()
    }

    pub(crate) fn would_adopt(&self, other: &ObjectMeta) -> bool {
        text(&other.namespace) == self.metadata.namespace
            && !items(&other.owner_references).any(|owner| owner.controller == Some(true))
            && self.adopting_selector().is_some_and(|selector| selector.matches(&other.labels))
    }

    /// Without the content, which may be secret.
    fn reference(&self) -> Self {
        let Meta { name, namespace, .. } = self.metadata.clone();
        Self { metadata: Meta { name, namespace, ..Meta::default() }, content: Map::new(), ..self.clone() }
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Meta { name, namespace, .. } = &self.metadata;
        write!(f, "{} {namespace}{}{name}", self.kind, if namespace.is_empty() { "" } else { "/" })
    }
}

/// Adds the object, or the items of a list.
pub(crate) fn flatten(mut document: Value, objects: &mut Vec<Object>) -> serde_json::Result<()> {
    if let Some(Value::Array(items)) = document.get_mut("items") {
        return items.drain(..).try_for_each(|item| flatten(item, objects));
    }
    objects.push(serde_json::from_value(document)?);
    Ok(())
}

pub(super) fn list_of(objects: &[Object]) -> String {
    json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()
}

fn call(lab: &dyn ChaosTarget, args: &[&str], objects: &[Object]) -> Result<Vec<Object>> {
    let mut returned = Vec::new();
    if objects.is_empty() {
        return Ok(returned);
    }
    let args = [args, &["--filename=-", "--output=json"]].concat();
    let printed = run_cli(lab, &args, &list_of(objects), stretched(CALL_LIMIT))?;
    let mut documents = serde_json::Deserializer::from_str(&printed).into_iter();
    let read = documents.try_for_each(|document| flatten(document?, &mut returned));
    read.map_err(|error| Error::Format { what: format!("the output of `{}`", args[0]), why: error.to_string() })?;
    Ok(returned)
}

#[derive(Default)]
pub(crate) struct Manifests {
    pub new: Vec<Object>,
    pub existing: Vec<Object>,
}

fn decode(manifests: &[Value]) -> Result<Vec<Object>> {
    let mut objects = Vec::new();
    for manifest in manifests {
        let name = crate::scenario::manifest::name_of(manifest);
        flatten(manifest.clone(), &mut objects).map_err(|error| Error::format(name, error))?;
    }
    // A scenario's names do not depend on the context's namespace.
    for object in objects.iter_mut().filter(|object| object.metadata.namespace.is_empty()) {
        "default".clone_into(&mut object.metadata.namespace);
    }
    Ok(objects)
}

/// Creates the objects that the lab lacks, and adds them to `created` first.
pub(super) fn create_in_lab(lab: &dyn ChaosTarget, manifests: &[Value], created: &mut Vec<Object>) -> Result<()> {
    let (definitions, others): (Vec<Object>, Vec<Object>) =
        decode(manifests)?.into_iter().partition(Object::is_definition);
    for objects in [definitions, others] {
        if !created.is_empty() {
            let are_served = || Manifests::sort(lab, objects.clone()).map(drop).map_err(|error| error.to_string());
            wait::until("the kinds of the manifests", stretched(DEFINITION_LIMIT), are_served)?;
        }
        let manifests = Manifests::sort(lab, objects)?;
        manifests.refuse_adoptions(&Client::open(lab)?)?;
        manifests.announce_existing();
        created.extend(manifests.new.iter().map(Object::reference));
        call(lab, &["apply"], &manifests.new)?;
    }
    Ok(())
}

impl Manifests {
    pub fn read(context: &KubeContext, manifests: &[Value]) -> Result<Self> {
        Self::sort(context, call(context, &["create", "--dry-run=client", "--validate=false"], &decode(manifests)?)?)
    }

    fn sort(lab: &dyn ChaosTarget, objects: Vec<Object>) -> Result<Self> {
        let found = call(lab, &["get", "--ignore-not-found"], &objects)?;
        let new = objects.into_iter().filter(|object| !found.iter().any(|one| object.is(one))).collect();
        Ok(Self { new, existing: found.iter().map(Object::reference).collect() })
    }

    fn announce_existing(&self) {
        for object in &self.existing {
            say(&format!("{object} exists, and is used as it is"));
        }
    }

    /// What a new workload adopts would be deleted with it.
    pub(crate) fn refuse_adoptions(&self, api: &Client) -> Result<()> {
        let owners = Vec::from_iter(self.new.iter().filter(|object| object.adopting_selector().is_some()));
        if owners.is_empty() {
            return Ok(());
        }
        let pods = Vec::from_iter(api.list::<Pod>("", "")?.into_iter().map(|pod| pod.metadata));
        let sets = Vec::from_iter(api.list::<ReplicaSet>("", "")?.into_iter().map(|set| set.metadata));
        for owner in owners {
            let (kind, others) = if owner.kind == "Deployment" { ("ReplicaSet", &sets) } else { ("Pod", &pods) };
            if let Some(other) = others.iter().find(|other| owner.would_adopt(other)) {
                let what = format!("{owner} would adopt {kind} {}, and the cleanup would delete it", text(&other.name));
                return Err(Error::lacking(what, "change its selector, or create it yourself before the test"));
            }
        }
        Ok(())
    }

    /// Adds the new Namespaces, and refuses a new object outside of the allowed ones.
    pub fn admit(&self, allowed: &mut Allowed) -> Result<()> {
        let (namespaces, others): (Vec<&Object>, Vec<&Object>) = self.new.iter().partition(|one| one.is_namespace());
        allowed.namespaces.extend(namespaces.iter().map(|namespace| namespace.metadata.name.clone()));
        if let Some(object) = others.iter().find(|object| object.metadata.namespace.is_empty()) {
            let how = "create it yourself before the test";
            return Err(Error::lacking(format!("{object} would affect the whole cluster"), how));
        }
        for object in others.into_iter().chain(&self.existing).filter(|object| !object.metadata.namespace.is_empty()) {
            allowed.require_namespace(&object.metadata.namespace).map_err(at(&object.to_string()))?;
        }
        Ok(())
    }
}

/// What the test has created. It is written to this machine first, so that another process can remove it.
#[derive(Deserialize, Serialize)]
pub(crate) struct Record {
    version: u32,
    token: String,
    objects: Vec<Object>,
    /// The UIDs of the claims and StatefulSets that existed before.
    pub older: BTreeSet<String>,
}

impl Record {
    /// Creates the new objects of the manifests.
    pub fn create(context: &KubeContext, manifests: &[Value], older: BTreeSet<String>) -> Result<()> {
        let mut manifests = Manifests::read(context, manifests)?;
        manifests.admit(&mut Allowed::read(context.api())?)?;
        manifests.announce_existing();
        let token = format!("{:08x}", rand::random::<u32>());
        for object in &mut manifests.new {
            object.metadata.annotations.get_or_insert_default().insert(CREATED_BY.to_owned(), token.clone());
            if object.is_namespace() {
                object.metadata.labels.get_or_insert_default().insert(guard::LABEL.to_owned(), guard::VALUE.to_owned());
            }
        }
        let objects = manifests.new.iter().map(Object::reference).collect();
        let record = Self { version: RECORD_VERSION, token, objects, older };
        file::write_compact(&Self::path(context), &record).map_err(|error| unusable(&error))?;
        call(context, &["apply"], &manifests.new).map(drop)
    }

    /// The record, with those of its objects that exist and are the test's.
    pub fn load(context: &KubeContext) -> Result<Option<Self>> {
        let record = file::read::<Self>(&Self::path(context), RECORD_VERSION).map_err(|error| unusable(&error))?;
        let Some(mut record) = record else { return Ok(None) };
        let mut found = call(context, &["get", "--ignore-not-found"], &record.objects)?;
        found
            .retain(|one| one.metadata.annotations.as_ref().and_then(|all| all.get(CREATED_BY)) == Some(&record.token));
        record.objects = found.iter().map(Object::reference).collect();
        Ok(Some(record))
    }

    pub fn objects(&self) -> &[Object] {
        &self.objects
    }

    pub(crate) fn has_stateful_set(&self, namespace: &str, name: &str) -> bool {
        self.objects.iter().any(|object| object.key() == ["apps", "StatefulSet", namespace, name])
    }

    pub fn forget(context: &KubeContext) {
        let _ = fs::remove_file(Self::path(context));
    }

    fn path(context: &KubeContext) -> PathBuf {
        context.lab_layout().root.join("created.json")
    }
}

fn unusable(error: &file::FileError) -> Error {
    Error::Format { what: "the record of the test's objects".to_owned(), why: error.to_string() }
}

/// For `map_err`: adds where the error comes from.
pub(crate) fn at(origin: &str) -> impl FnOnce(Error) -> Error {
    move |error| Error::Format { what: origin.to_owned(), why: error.to_string() }
}
