//! `apply --prune`: deletes what an earlier apply created and the manifests no longer have.

use std::collections::BTreeSet;

use serde_json::Value;
use trellis_client::{DeleteParams, Preconditions};
use trellis_model::apply::LAST_APPLIED;

use crate::error::CliError;
use crate::kinds::{Kind, Kinds};
use crate::manifest::Manifest;
use crate::session::{Query, Session, identity};
use crate::verbs::printer::Printer;
use crate::verbs::write::Options;

/// kubectl's list, without Namespaces and PersistentVolumes.
const DEFAULT_KINDS: [&str; 14] = [
    "core/v1/ConfigMap",
    "core/v1/Endpoints",
    "core/v1/PersistentVolumeClaim",
    "core/v1/Pod",
    "core/v1/ReplicationController",
    "core/v1/Secret",
    "core/v1/Service",
    "batch/v1/Job",
    "batch/v1/CronJob",
    "networking.k8s.io/v1/Ingress",
    "apps/v1/DaemonSet",
    "apps/v1/Deployment",
    "apps/v1/ReplicaSet",
    "apps/v1/StatefulSet",
];

pub(super) struct Prune {
    kinds: Vec<Kind>,
    namespaces: BTreeSet<String>,
    selector: String,
    applied: BTreeSet<Key>,
}

/// Group and kind, namespace, and name.
type Key = ((&'static str, &'static str), String, String);

fn key(kind: Kind, object: &Value) -> Key {
    let (namespace, name) = identity(object);
    (kind.id(), if kind.namespaced() { namespace.to_owned() } else { String::new() }, name.to_owned())
}

fn kind_named(kinds: &Kinds, text: &str) -> Option<Kind> {
    let (api_version, name) = text.rsplit_once('/')?;
    kinds.of_manifest(api_version.strip_prefix("core/").unwrap_or(api_version), name)
}

impl Prune {
    /// `manifests` are all that were read, also those that the selector leaves out.
    pub fn new(kinds: &Kinds, allowlist: &[String], selector: &str, manifests: &[Manifest]) -> Result<Self, CliError> {
        let named = |text: &String| {
            let unknown = || format!("--prune-allowlist={text:?}: expected a served kind, such as core/v1/ConfigMap");
            kind_named(kinds, text).ok_or_else(|| CliError::Usage(unknown()))
        };
        let kinds = if allowlist.is_empty() {
            DEFAULT_KINDS.iter().filter_map(|text| kind_named(kinds, text)).collect()
        } else {
            allowlist.iter().map(named).collect::<Result<_, _>>()?
        };
        let applied = manifests.iter().map(|manifest| key(manifest.kind, &manifest.object)).collect();
        Ok(Self { kinds, namespaces: BTreeSet::new(), selector: selector.to_owned(), applied })
    }

    /// Limits the search to the Namespaces of these manifests.
    pub(crate) fn within(mut self, manifests: &[Manifest]) -> Self {
        let namespaced = manifests.iter().filter(|manifest| manifest.kind.namespaced());
        self.namespaces = namespaced.map(|manifest| identity(&manifest.object).0.to_owned()).collect();
        self
    }

    fn is_obsolete(&self, kind: Kind, object: &Value) -> bool {
        let metadata = &object["metadata"];
        // A controller may copy its owner's annotations.
        let is_controlled =
            crate::verbs::items(&object["metadata"]["ownerReferences"]).any(|o| o["controller"] == true);
        metadata["annotations"][LAST_APPLIED].is_string()
            && !is_controlled
            && !self.applied.contains(&key(kind, object))
    }

    pub(crate) async fn run(&self, session: &Session, options: &Options) -> Result<(), CliError> {
        let mut printer = Printer::new(options.output.as_ref(), options.dry_run);
        for &kind in &self.kinds {
            let scopes =
                if kind.namespaced() { self.namespaces.iter().cloned().map(Some).collect() } else { vec![None] };
            for namespace in scopes {
                let query = Query { namespace, labels: self.selector.clone(), ..Query::default() };
                let (objects, _) = session.list(kind, &query).await?;
                for object in objects.into_iter().filter(|object| self.is_obsolete(kind, object)) {
                    let preconditions = Preconditions::uid(object["metadata"]["uid"].as_str().unwrap_or_default());
                    let how =
                        DeleteParams { preconditions, dry_run: options.dry_run.is_on(), ..DeleteParams::default() };
                    let (namespace, name) = identity(&object);
                    let deleted = session.run(session.api(kind, namespace)?.delete(name, &how)).await;
                    match deleted {
                        Err(error) if error.is_not_found() => {}
                        deleted => deleted.and_then(|_| printer.add(kind, object, "pruned"))?,
                    }
                }
            }
        }
        printer.end()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::kinds::builtin;

    fn applied(name: &str) -> Value {
        json!({"metadata": {"name": name, "namespace": "shop", "annotations": {LAST_APPLIED: "{}"}}})
    }

    #[test]
    fn only_applied_objects_that_no_manifest_has_are_obsolete() {
        let manifests = [Manifest { kind: Kind::SECRET, object: applied("kept"), origin: String::new() }];
        let prune = Prune::new(builtin::all(), &[], "", &manifests).unwrap();
        assert!(prune.kinds.len() == DEFAULT_KINDS.len() && prune.kinds.iter().all(|kind| kind.namespaced()));
        assert!(
            prune.is_obsolete(Kind::SECRET, &applied("gone")) && prune.is_obsolete(Kind::SERVICE, &applied("kept"))
        );
        let mut controlled = applied("copy");
        controlled["metadata"]["ownerReferences"] = json!([{"controller": true}]);
        for object in [applied("kept"), controlled, json!({"metadata": {"name": "created", "namespace": "shop"}})] {
            assert!(!prune.is_obsolete(Kind::SECRET, &object), "{object}");
        }
    }

    #[test]
    fn the_allowlist_names_served_kinds() {
        let kinds = |text: &str| Prune::new(builtin::all(), &[text.to_owned()], "", &[]).ok().map(|prune| prune.kinds);
        assert_eq!(kinds("core/v1/Namespace"), Some(vec![Kind::NAMESPACE]));
        assert_eq!((kinds("namespaces"), kinds("apps/v1/Secret")), (None, None));
    }
}
