//! What the objects of Flux and Argo CD refer to: other objects, paths in their repository, and patches.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use serde_json::Value;
use trellis_cli_core::manifest::Budget;
use trellis_cli_core::manifest::read_file;

use super::{Document, Gap, Inputs, kustomization};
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

    /// The local folders that a document has a GitOps tool apply.
    pub(super) fn applied_folders(&self, document: &Document) -> Vec<PathBuf> {
        applied_by(document, self).iter().filter_map(|one| in_repository(document, one.url, one.path)).collect()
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

/// Whether a file in the folder overrides the source of this Application.
pub(super) fn has_argo_override(document: &Document, folder: &Path) -> bool {
    let names = [".argocd-source.yaml".to_owned(), format!(".argocd-source-{}.yaml", document.name())];
    document.kind().0 == "argoproj.io" && names.iter().any(|name| folder.join(name).is_file())
}

/// The namespace that a GitOps tool gives to objects.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Destination {
    Always(String),
    IfUnset(String),
}

impl Destination {
    fn new(applier: &Document, overlay: &Value) -> Self {
        match text(overlay.get("targetNamespace").unwrap_or(&overlay["namespace"])) {
            "" => {
                let spec = &applier.value["spec"];
                let spec = spec.get("template").map_or(spec, |template| &template["spec"]);
                Self::IfUnset(text(&spec["destination"]["namespace"]).to_owned())
            }
            namespace => Self::Always(namespace.to_owned()),
        }
    }

    /// `None` if the object stays as it is.
    fn change(&self, document: &Document) -> Option<&str> {
        // kustomize renames a Namespace.
        let own = if document.kind() == ("", "Namespace") { document.name() } else { document.namespace() };
        match self {
            Self::Always(namespace) => (namespace != own).then_some(namespace.as_str()),
            Self::IfUnset(namespace) => (own.is_empty() && !namespace.is_empty()).then_some(namespace.as_str()),
        }
    }
}

/// A folder that a GitOps tool applies.
struct Applied<'a> {
    url: &'a str,
    path: &'a str,
    /// Has `patches`, `components` and `images`.
    overlay: &'a Value,
    has_plugin: bool,
}

fn applied_by<'a>(document: &'a Document, documents: &'a Documents) -> Vec<Applied<'a>> {
    let spec = &document.value["spec"];
    let of_argo = |source: &'a Value| {
        Some(Applied {
            url: text(&source["repoURL"]),
            path: source["path"].as_str()?,
            overlay: &source["kustomize"],
            has_plugin: source["plugin"].is_object(),
        })
    };
    match document.kind() {
        ("kustomize.toolkit.fluxcd.io", "Kustomization") => {
            let (url, path) = (documents.url(document, &spec["sourceRef"]), spec["path"].as_str().unwrap_or("."));
            vec![Applied { url, path, overlay: spec, has_plugin: false }]
        }
        ("argoproj.io", "Application" | "ApplicationSet") => argo_sources(spec).filter_map(of_argo).collect(),
        _ => Vec::new(),
    }
}

/// The kinds of object that an overlay may change.
fn patched_kinds(overlay: &Value) -> impl Iterator<Item = String> {
    let lists = ["patches", "patchesJson6902", "patchesStrategicMerge", "components", "images"];
    let kinds = lists.into_iter().flat_map(|list| elements(&overlay[list])).map(|entry| text(&entry["target"]["kind"]));
    let fields = ["namePrefix", "nameSuffix", "commonMetadata", "commonLabels", "commonAnnotations", "replicas"];
    let kinds = kinds.chain(fields.iter().any(|field| !overlay[*field].is_null()).then_some(ANY_KIND));
    // A target can be a regular expression.
    kinds.map(|kind| if kind.chars().all(char::is_alphanumeric) { kind } else { ANY_KIND }.to_owned())
}

fn inline_patches(origin: &str, overlay: &Value, budget: &mut Budget) -> Vec<Value> {
    let patches = elements(&overlay["patches"]).filter_map(|entry| budget.values(origin, text(&entry["patch"])));
    patches.flatten().collect()
}

impl Inputs {
    /// Moves objects to the namespace that their folder is applied to. If there are several, they are not checked.
    pub(super) fn set_target_namespaces(&mut self) {
        let mut applied: BTreeMap<PathBuf, BTreeSet<Destination>> = BTreeMap::new();
        for document in &self.documents.all {
            for Applied { url, path, overlay, .. } in applied_by(document, &self.documents) {
                if let Some(folder) = in_repository(document, url, path) {
                    applied.entry(folder).or_default().insert(Destination::new(document, overlay));
                }
            }
        }
        for document in self.documents.all.iter_mut().filter(|document| document.installer_kind.is_none()) {
            let Some(source) = &document.source else { continue };
            let Some((folder, destinations)) = source.ancestors().find_map(|folder| applied.get_key_value(folder))
            else {
                continue;
            };
            let Some(namespace) = destinations.iter().find_map(|one| one.change(document)) else { continue };
            if folder != source && kustomization::exists_in(folder) {
                // It is not in that kustomization's output.
                continue;
            }
            if destinations.len() == 1 && document.charts.is_empty() && document.kind() != ("", "Namespace") {
                document.set_namespace(namespace);
            } else {
                document.gap.get_or_insert(Gap::Patches);
            }
        }
    }

    /// Marks the objects that apply a folder outside `roots`, and those that a GitOps tool would patch.
    pub(super) fn mark_overlays(&mut self, roots: &[PathBuf]) {
        let mut patched: BTreeMap<PathBuf, BTreeSet<String>> = BTreeMap::new();
        for i in 0..self.documents.all.len() {
            let (document, mut gap, mut patches) = (&self.documents.all[i], None, Vec::new());
            for Applied { url, path, overlay, has_plugin } in applied_by(document, &self.documents) {
                patches.extend(inline_patches(&document.origin, overlay, &mut self.budget));
                let is_read = |folder: &PathBuf| {
                    folder.join("Chart.yaml").is_file() || roots.iter().any(|root| folder.starts_with(root))
                };
                match in_repository(document, url, path).filter(is_read) {
                    Some(folder) if has_plugin || has_argo_override(document, &folder) => {
                        patched.entry(folder).or_default().insert(ANY_KIND.to_owned());
                        gap.get_or_insert(Gap::Patches);
                    }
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
