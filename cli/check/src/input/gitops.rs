//! What the objects of Flux and Argo CD refer to: other objects, paths in their repository, and patches.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use serde_json::Value;
use trellis_cli_core::manifest::read_file;

use super::budget::Budget;
use super::{Document, Gap, Inputs};
use crate::charts::elements;

/// Objects of one kind and name that a reference is compared with.
const MAX_CANDIDATES: usize = 1000;
const ANY_KIND: &str = "";

/// Documents, with an index by kind and name.
#[derive(Debug, Default)]
pub(crate) struct Documents {
    pub all: Vec<Document>,
    index: BTreeMap<(String, String), Vec<usize>>,
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

impl Documents {
    pub(super) fn push(&mut self, document: Document) {
        let key = (document.kind().1.to_owned(), document.name().to_owned());
        self.index.entry(key).or_default().push(self.all.len());
        self.all.push(document);
    }

    /// The object that a reference with `kind`, `name` and perhaps `namespace` means, unless that is ambiguous.
    pub(super) fn referenced(&self, from: &Document, reference: &Value) -> Option<&Value> {
        let key = (text(&reference["kind"]).to_owned(), text(&reference["name"]).to_owned());
        let namespace = reference["namespace"].as_str().unwrap_or(from.namespace());
        let named = self.index.get(&key).filter(|named| named.len() <= MAX_CANDIDATES)?;
        let mut found: Vec<&Document> = named.iter().map(|i| &self.all[*i]).collect();
        // The tool that applies an object may set its namespace.
        found.retain(|one| namespace.is_empty() || ["", namespace].contains(&one.namespace()));
        if found.iter().any(|one| one.source == from.source) {
            found.retain(|one| one.source == from.source);
        }
        let (first, others) = found.split_first()?;
        let content = ["spec", "data", "stringData"];
        let agrees = |other: &&Document| content.iter().all(|field| other.value[*field] == first.value[*field]);
        others.iter().all(agrees).then_some(&first.value)
    }

    /// The URL of a Flux source; empty if it is unknown.
    pub(super) fn url(&self, from: &Document, reference: &Value) -> &str {
        self.referenced(from, reference).map_or("", |source| text(&source["spec"]["url"]))
    }
}

/// A path in the repository at `url`, if the document was read from a copy of that repository.
pub(super) fn in_repository(document: &Document, url: &str, path: &str) -> Option<PathBuf> {
    let path = Path::new(path.trim_start_matches('/'));
    if path.components().any(|part| part == Component::ParentDir) {
        return None;
    }
    let folders = document.source.as_ref()?.ancestors().filter(|folder| folder.is_dir() && folder.parent().is_some());
    let folders: Vec<&Path> = folders.collect();
    let root = folders.iter().position(|folder| folder.join(".git").exists());
    let candidates = match root {
        Some(root) if is_other_repository(folders[root], url) => return None,
        Some(root) => [&folders[root..=root], &folders[..root]].concat(),
        None => folders,
    };
    candidates.into_iter().find_map(|folder| folder.join(path).canonicalize().ok())
}

/// Compares only the repository's name, which mirrors, forks and protocols share.
fn is_other_repository(root: &Path, url: &str) -> bool {
    let name =
        |url: &str| url.trim_end_matches('/').trim_end_matches(".git").rsplit(['/', ':']).next().map(str::to_lowercase);
    let file = root.join(".git/config");
    let config =
        if file.is_file() { read_file(&file).map(|input| input.text).unwrap_or_default() } else { String::new() };
    let remotes: Vec<_> = config.lines().filter_map(|line| line.trim().strip_prefix("url = ")).map(name).collect();
    !url.is_empty() && !remotes.is_empty() && !remotes.contains(&name(url))
}

/// The sources of an Application, or of an ApplicationSet's template.
pub(super) fn argo_sources(spec: &Value) -> impl Iterator<Item = &Value> {
    let spec = spec.get("template").map_or(spec, |template| &template["spec"]);
    elements(&spec["sources"]).chain(spec.get("source"))
}

/// A folder that a GitOps tool applies.
struct Applied<'a> {
    url: &'a str,
    path: &'a str,
    /// Has `patches`, `components` and `images`.
    overlay: &'a Value,
}

fn applied_by<'a>(document: &'a Document, documents: &'a Documents) -> Vec<Applied<'a>> {
    let spec = &document.value["spec"];
    let of_argo = |source: &'a Value| {
        Some(Applied { url: text(&source["repoURL"]), path: source["path"].as_str()?, overlay: &source["kustomize"] })
    };
    match document.kind() {
        ("kustomize.toolkit.fluxcd.io", "Kustomization") => {
            let (url, path) = (documents.url(document, &spec["sourceRef"]), spec["path"].as_str().unwrap_or("."));
            vec![Applied { url, path, overlay: spec }]
        }
        ("argoproj.io", "Application" | "ApplicationSet") => argo_sources(spec).filter_map(of_argo).collect(),
        _ => Vec::new(),
    }
}

/// The kinds of object that an overlay may change.
fn patched_kinds(overlay: &Value) -> impl Iterator<Item = String> {
    let lists = ["patches", "patchesJson6902", "patchesStrategicMerge", "components", "images"];
    let kinds = lists.into_iter().flat_map(|list| elements(&overlay[list])).map(|entry| text(&entry["target"]["kind"]));
    // A target can be a regular expression.
    kinds.map(|kind| if kind.chars().all(char::is_alphanumeric) { kind } else { ANY_KIND }.to_owned())
}

fn inline_patches(origin: &str, overlay: &Value, budget: &mut Budget) -> Vec<Value> {
    let patches = elements(&overlay["patches"]).filter_map(|entry| budget.values(origin, text(&entry["patch"])));
    patches.flatten().collect()
}

impl Inputs {
    /// Marks the objects that apply a folder outside `roots`, and those that a GitOps tool would patch.
    pub(super) fn mark_overlays(&mut self, roots: &[PathBuf]) {
        let mut patched: BTreeMap<PathBuf, BTreeSet<String>> = BTreeMap::new();
        for i in 0..self.documents.all.len() {
            let (document, mut gap, mut patches) = (&self.documents.all[i], None, Vec::new());
            for Applied { url, path, overlay } in applied_by(document, &self.documents) {
                patches.extend(inline_patches(&document.origin, overlay, &mut self.budget));
                let is_read = |folder: &PathBuf| {
                    folder.join("Chart.yaml").is_file() || roots.iter().any(|root| folder.starts_with(root))
                };
                match in_repository(document, url, path).filter(is_read) {
                    Some(folder) if patched_kinds(overlay).next().is_some() => {
                        patched.entry(folder).or_default().extend(patched_kinds(overlay));
                        gap.get_or_insert(Gap::Patches);
                    }
                    Some(_) => {}
                    None => gap = Some(Gap::Folder(path.to_owned())),
                }
            }
            for renderer in elements(&document.value["spec"]["postRenderers"]) {
                patches.extend(inline_patches(&document.origin, &renderer["kustomize"], &mut self.budget));
            }
            let document = &mut self.documents.all[i];
            document.gap = gap.or(document.gap.take());
            document.patches = patches;
        }
        for document in &mut self.documents.all {
            // A patch reaches a chart's objects only through the object that installs it.
            let kind = document.installer_kind.as_deref().unwrap_or(document.kind().1);
            let folders = document.source.as_deref().into_iter().flat_map(Path::ancestors);
            let mut overlays = folders.filter_map(|folder| patched.get(folder));
            if overlays.any(|kinds| kinds.contains(ANY_KIND) || kinds.contains(kind)) {
                document.gap.get_or_insert(Gap::Patches);
            }
        }
    }
}
