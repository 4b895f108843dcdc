//! The objects of an input, for a program that deploys them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::{Document, Inputs, canonical, reason_by_extension};
use crate::charts::Coverage;
use crate::report::{Reason, Skipped, title};

/// What an installation of the input creates.
#[derive(Debug, Default)]
pub struct Deployable {
    /// In the order of the input.
    pub objects: Vec<Value>,
    /// The files that are no manifests but may stand for some, such as templates.
    pub ignored: Vec<String>,
}

/// Why deploying the input would not give the whole application.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum Undeployable {
    #[error("{origin}: {why}")]
    Unreadable { origin: String, why: String },
    #[error("{origin}: {why}; render it yourself, and pipe it to `-`")]
    Unrendered { origin: String, why: String },
    #[error("{object} differs between {first} and {second}; name only one of them")]
    Conflict { object: String, first: String, second: String },
}

impl Inputs {
    /// `paths` are those that were read. An object in a file among them replaces an earlier one of its name.
    pub fn into_deployable(self, paths: &[PathBuf]) -> Result<Deployable, Undeployable> {
        if let Some(error) = self.errors.into_iter().next() {
            return Err(Undeployable::Unreadable { origin: error.origin, why: error.message });
        }
        for (origin, chart) in self.charts {
            // A chart that calls `lookup` renders as it does in a first installation.
            if let Coverage::Unrendered(why) = chart.coverage {
                return Err(Undeployable::Unrendered { origin, why });
            }
        }
        let is_named = |skipped: &&Skipped| paths.iter().any(|path| path == Path::new(&skipped.origin));
        let mut named = self.skipped.iter().filter(is_named);
        if let Some(skipped) = named.find(|skipped| skipped.reason == Reason::NotKubernetes) {
            let why = "it has no object".to_owned();
            return Err(Undeployable::Unreadable { origin: skipped.origin.clone(), why });
        }
        let mut ignored = Vec::new();
        for skipped in self.skipped.into_iter().filter(|skipped| skipped.reason.is_gap()) {
            match obstacle(&skipped) {
                Some(why) => return Err(Undeployable::Unrendered { origin: skipped.origin, why }),
                None => ignored.push(skipped.origin),
            }
        }
        // Flux, Argo CD or k3s installs the charts that its objects describe.
        let own = self.documents.all.into_iter().filter(|document| document.installer_kind.is_none());
        let documents = without_repeats(own.filter(is_installed), paths)?;
        Ok(Deployable { objects: documents.into_iter().map(|document| document.value).collect(), ignored })
    }
}

fn obstacle(skipped: &Skipped) -> Option<String> {
    let is_other_format = reason_by_extension(Path::new(&skipped.origin)) == Some(skipped.reason);
    match skipped.reason {
        Reason::Kustomization => Some(format!("the kustomization was not built in full ({})", skipped.detail)),
        Reason::Templated if !is_other_format => Some("it is a template".to_owned()),
        Reason::Encrypted if !is_other_format => Some("it is encrypted".to_owned()),
        _ => None,
    }
}

/// Helm runs its other hooks only for a test, an upgrade, a rollback or a deletion.
fn is_installed(document: &Document) -> bool {
    let hooks = document.value["metadata"]["annotations"]["helm.sh/hook"].as_str();
    hooks.is_none_or(|hooks| hooks.split(',').any(|hook| matches!(hook.trim(), "pre-install" | "post-install")))
}

fn without_repeats(
    documents: impl Iterator<Item = Document>,
    paths: &[PathBuf],
) -> Result<Vec<Document>, Undeployable> {
    let named = Vec::from_iter(paths.iter().filter(|path| path.is_file()).map(|path| canonical(path)));
    let mut unique: Vec<Document> = Vec::new();
    let mut positions = BTreeMap::new();
    for document in documents {
        let (group, kind) = document.kind();
        let object = title(kind, document.namespace(), document.name());
        let position = *positions.entry((group.to_owned(), object.clone())).or_insert(unique.len());
        let Some(earlier) = unique.get_mut(position) else {
            unique.push(document);
            continue;
        };
        let overrides = document.source == earlier.source || document.source.iter().all(|file| named.contains(file));
        if !overrides && earlier.value != document.value {
            return Err(Undeployable::Conflict { object, first: earlier.origin.clone(), second: document.origin });
        }
        *earlier = document;
    }
    Ok(unique)
}
