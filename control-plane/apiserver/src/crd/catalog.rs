//! The custom kinds of one member, derived on demand from the definitions in its replica.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use bytes::Bytes;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinitionStatus;
use serde::Deserialize;
use serde::de::IgnoredAny;
use sha2::{Digest as _, Sha256};
use trellis_model::resource::{CustomKinds, CustomSchema};
use trellis_model::{Resource, conditions};
use trellis_store::{Key, Store, Versioned};

use super::schema::Schema;
use super::version::{Spec, VersionSchema};
use crate::encode::key_of;

const CRD: Resource = Resource::CustomResourceDefinition;

/// One revision of a CustomResourceDefinition.
pub struct Definition {
    /// Its key in the store.
    pub key: Key,
    /// Its revision.
    pub revision: u64,
    /// Whether it is being deleted.
    pub terminating: bool,
    /// It need not be served.
    pub(crate) storage_version: Option<String>,
    /// The served versions, the preferred one first. Empty until it is established.
    versions: Vec<(Resource, Arc<VersionSchema>)>,
}

impl Definition {
    /// The served versions, the preferred one first.
    pub fn resources(&self) -> impl Iterator<Item = Resource> {
        self.versions.iter().map(|(resource, _)| *resource)
    }

    /// A served version; the preferred one if `version` is empty.
    pub fn version(&self, version: &str) -> Option<Resource> {
        self.resources().find(|resource| version.is_empty() || resource.version() == version)
    }

    /// The `openAPIV3Schema` of a served version, with its descriptions.
    pub fn schema_json(&self, version: &str) -> Option<Bytes> {
        let (_, schema) = self.versions.iter().find(|(resource, _)| resource.version() == version)?;
        Some(schema.json.clone())
    }

    /// Compiles the schemas on another thread, so that their first use does not hold up an async one.
    pub async fn compile(&self) {
        for (_, version) in self.versions.iter().filter(|(_, version)| !version.is_compiled()) {
            let version = version.clone();
            crate::background::run(move || _ = version.schema()).await;
        }
    }
}

impl std::fmt::Debug for Definition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at revision {}", self.key, self.revision)
    }
}

/// Caches each definition until its revision changes. Clones share the cache.
#[derive(Debug, Clone, Default)]
pub struct Catalog(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    kinds: CustomKinds,
    by_name: HashMap<String, Arc<Definition>>,
    /// By the digest of their JSON, so that a change of status or metadata compiles nothing.
    schemas: HashMap<[u8; 32], Weak<OnceLock<Schema>>>,
}

impl Catalog {
    /// The definition named `PLURAL.GROUP`.
    pub fn get(&self, store: &Store, name: &str) -> Option<Arc<Definition>> {
        // The store is read under the lock, so an older revision never replaces a newer one.
        let mut state = self.state();
        let Some(stored) = store.get(&key_of(CRD, "", name)) else {
            state.by_name.remove(name);
            return None;
        };
        Some(state.current(&stored))
    }

    /// All definitions, by name. O(definitions).
    pub fn all(&self, store: &Store) -> Vec<Arc<Definition>> {
        let mut state = self.state();
        let (stored, _) = store.list_kinds(&[(CRD.group(), CRD.name())]);
        let all: Vec<Arc<Definition>> = stored.iter().flatten().map(|stored| state.current(stored)).collect();
        if state.by_name.len() > all.len() {
            state.by_name = all.iter().map(|definition| (definition.key.name.clone(), definition.clone())).collect();
        }
        all
    }

    /// The definition that serves a kind. O(definitions).
    pub fn of_kind(&self, store: &Store, group: &str, kind: &str) -> Option<Arc<Definition>> {
        let serves = |resource: Resource| resource.name() == kind && resource.group() == group;
        self.all(store).into_iter().find(|definition| definition.version("").is_some_and(serves))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The parts of a stored definition that serving needs. Schemas stay unparsed.
#[derive(Deserialize)]
struct Stored<'a> {
    metadata: Metadata,
    #[serde(borrow)]
    spec: Spec<'a>,
    #[serde(default)]
    status: CustomResourceDefinitionStatus,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    deletion_timestamp: Option<IgnoredAny>,
}

impl State {
    fn current(&mut self, stored: &Versioned) -> Arc<Definition> {
        if let Some(known) = self.by_name.get(&stored.key.name).filter(|known| known.revision == stored.revision) {
            return known.clone();
        }
        let mut definition = Definition {
            key: stored.key.clone(),
            revision: stored.revision,
            terminating: false,
            storage_version: None,
            versions: Vec::new(),
        };
        match serde_json::from_slice(&stored.object.json) {
            Ok(crd) => self.serve(crd, stored, &mut definition),
            Err(error) => tracing::error!(name = stored.key.name, %error, "cannot decode a CustomResourceDefinition"),
        }
        let definition = Arc::new(definition);
        self.by_name.insert(stored.key.name.clone(), definition.clone());
        definition
    }

    fn shared_schema(&mut self, json: &str) -> Arc<OnceLock<Schema>> {
        if self.schemas.len() == self.schemas.capacity() {
            self.schemas.retain(|_, schema| schema.strong_count() > 0);
        }
        let known = self.schemas.entry(Sha256::digest(json).into()).or_default();
        let schema = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&schema);
        schema
    }

    fn serve(&mut self, crd: Stored<'_>, stored: &Versioned, definition: &mut Definition) {
        let Stored { metadata, mut spec, status } = crd;
        definition.terminating = metadata.deletion_timestamp.is_some();
        definition.storage_version = spec.storage_version().map(str::to_owned);
        let is_established = conditions::is_true(status.conditions.as_ref(), "Established");
        if !is_established || !trellis_model::resource::is_custom_group(&spec.group) {
            return;
        }
        let accepted = status.accepted_names.unwrap_or_default();
        let mut versions = std::mem::take(&mut spec.versions);
        versions.sort_by_cached_key(|version| (Reverse(version_priority(&version.name)), version.name.clone()));
        for version in versions.into_iter().filter(|version| version.served) {
            let info = version.info(&spec, &accepted);
            let compiled = self.shared_schema(version.schema_json());
            let schema = Arc::new(VersionSchema::new(version, stored, compiled));
            match self.kinds.intern(info, &(schema.clone() as Arc<dyn CustomSchema>)) {
                Some(resource) => definition.versions.push((resource, schema)),
                None => tracing::error!(
                    name = definition.key.name,
                    "cannot serve a CustomResourceDefinition: the names of past and present definitions exceed {} \
                     bytes; restart this member",
                    CustomKinds::MAX_BYTES
                ),
            }
        }
    }
}

/// Kubernetes' order of versions: stable above beta above alpha, then by number. Other names rank lowest.
pub fn version_priority(version: &str) -> Option<(u8, u32, u32)> {
    let rest = version.strip_prefix('v')?;
    for (stability, word) in [(0, "alpha"), (1, "beta")] {
        if let Some((major, minor)) = rest.split_once(word) {
            return Some((stability, major.parse().ok()?, minor.parse().ok()?));
        }
    }
    Some((2, rest.parse().ok()?, 0))
}

#[cfg(test)]
mod tests {
    #[test]
    fn versions_rank_as_in_kubernetes() {
        let ranked =
            ["v10", "v2", "v1", "v11beta2", "v3beta10", "v3beta1", "v12alpha1", "foo1"].map(super::version_priority);
        assert!(ranked.is_sorted_by(|a, b| a > b), "{ranked:?}");
    }
}
