//! Reads a scenario's files, charts, kustomizations and standard input with the loader of `trellis check`.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use serde_json::{Value, json};
use trellis_check::{Inputs, Sources};
use trellis_cli_core::{error::CliError, manifest::read_stdin};
use trellis_model::Resource;

use crate::{
    Error, Result,
    environment::redaction,
    output::console::say,
    scenario::{Scenario, manifest::STDIN},
};

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    manifests: Vec<PathBuf>,
    values: Vec<PathBuf>,
    namespace: Option<String>,
}

/// Standard input can be read only once, and a chart may render another password each time.
static LOADED: Mutex<BTreeMap<Key, Arc<[Value]>>> = Mutex::new(BTreeMap::new());

/// The objects that the scenario deploys. They are the same throughout the process.
pub(crate) fn objects(scenario: &Scenario) -> Result<Arc<[Value]>> {
    if scenario.manifests.is_empty() {
        return Ok(Arc::default());
    }
    let canonical = |path: &PathBuf| path.canonicalize().unwrap_or_else(|_| path.clone());
    let key = Key {
        manifests: scenario.manifests.iter().map(canonical).collect(),
        values: scenario.values.iter().map(canonical).collect(),
        namespace: scenario.namespace.clone(),
    };
    let mut loaded = LOADED.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(objects) = loaded.get(&key) {
        return Ok(Arc::clone(objects));
    }
    let objects = load(scenario)?;
    redaction::learn_manifests(&objects);
    Ok(Arc::clone(loaded.entry(key).or_insert(objects.into())))
}

/// Fails if the scenario's manifests cannot be read or rendered.
pub fn check_manifests(scenario: &Scenario) -> Result<()> {
    objects(scenario).map(drop)
}

fn load(scenario: &Scenario) -> Result<Vec<Value>> {
    let unusable = |why: String| Error::format("cannot deploy the manifests", why);
    let unreadable = |error: CliError| unusable(error.to_string().trim_start_matches("error: ").to_owned());
    let is_stdin = |path: &&PathBuf| *path == Path::new(STDIN);
    let has_stdin = scenario.manifests.iter().any(|path| is_stdin(&path));
    let sources = Sources {
        paths: scenario.manifests.iter().filter(|path| !is_stdin(path)).cloned().collect(),
        stdin: if has_stdin { Some(read_stdin().map_err(unreadable)?) } else { None },
        values: &scenario.values,
        namespace: scenario.namespace.as_deref().unwrap_or("default"),
        ..Sources::default()
    };
    let inputs = Inputs::read(&sources).map_err(unreadable)?;
    let mut deployable = inputs.into_deployable(&sources.paths).map_err(|error| unusable(error.to_string()))?;
    if deployable.objects.is_empty() {
        return Err(unusable("they have no object".to_owned()));
    }
    for origin in &deployable.ignored {
        say(&format!("{origin} is not a manifest, and is not deployed"));
    }
    if let Some(namespace) = &scenario.namespace {
        place_in(namespace, &mut deployable.objects);
    }
    Ok(deployable.objects)
}

/// Gives the Namespace to the objects that name none, and adds it if they need it.
fn place_in(namespace: &str, objects: &mut Vec<Value>) {
    let mut is_used = false;
    for object in objects.iter_mut() {
        let kind = Resource::ALL.iter().find(|kind| object["kind"] == kind.name());
        let is_namespaced = kind.is_none_or(|kind| kind.namespaced());
        let Some(Value::Object(metadata)) = object.get_mut("metadata") else { continue };
        if is_namespaced && metadata.get("namespace").is_none_or(|own| own.is_null() || own == "") {
            metadata.insert("namespace".to_owned(), namespace.into());
        }
        is_used |= metadata.get("namespace").is_some_and(|own| own == namespace);
    }
    let is_described = objects.iter().any(|one| one["kind"] == "Namespace" && one["metadata"]["name"] == namespace);
    if is_used && !is_described {
        objects.insert(0, json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}));
    }
}

/// Every string in the objects.
pub(crate) fn strings(objects: &[Value]) -> Vec<&str> {
    let mut pending = Vec::from_iter(objects);
    let mut strings = Vec::new();
    while let Some(value) = pending.pop() {
        match value {
            Value::String(text) => strings.push(text.as_str()),
            Value::Array(items) => pending.extend(items),
            Value::Object(fields) => pending.extend(fields.values()),
            _ => {}
        }
    }
    strings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_objects_without_a_namespace_get_the_tests() {
        let object = |kind: &str, namespace: Value| json!({"kind": kind, "metadata": {"namespace": namespace}});
        let mut objects =
            vec![object("Service", Value::Null), object("ClusterRole", Value::Null), object("Secret", "own".into())];
        place_in("shop", &mut objects);
        let namespaces = Vec::from_iter(objects.iter().map(|object| &object["metadata"]["namespace"]));
        assert_eq!(json!(namespaces), json!([null, "shop", null, "own"]));
        assert_eq!(objects[0]["metadata"]["name"], "shop");
    }
}
