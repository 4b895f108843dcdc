//! One kustomization file, and what it needs.

use std::path::{Path, PathBuf};

use serde_json::Value;
use trellis_cli_core::manifest::Budget;

use super::canonical;
use super::helm::Release;
use crate::charts::elements;

const FILE_NAMES: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "Kustomization"];
const PATH_LISTS: [&str; 6] =
    ["components", "patchesStrategicMerge", "configurations", "transformers", "validators", "crds"];
/// The fields that can change an object's verdict.
const PATCH_LISTS: [&str; 8] = [
    "patches",
    "patchesStrategicMerge",
    "patchesJson6902",
    "components",
    "transformers",
    "replacements",
    "images",
    "vars",
];

/// Its paths are canonical, except `folder`.
#[derive(Default)]
pub(super) struct Kustomization {
    pub folder: PathBuf,
    pub file: PathBuf,
    pub is_component: bool,
    pub has_patches: bool,
    pub namespace: Option<String>,
    /// The folders of the kustomizations that it includes.
    pub children: Vec<PathBuf>,
    pub resources: Vec<PathBuf>,
    /// Patches, and the inputs of generators.
    pub auxiliary: Vec<PathBuf>,
    pub charts: Vec<Release>,
    /// Remote or missing resources and inputs of generators, and generator plugins. The rest can be built without them.
    pub omitted: Vec<String>,
    /// The local resources among those. Unlike the input of a generator, these are seldom kept out of Git on purpose.
    pub missing: Vec<String>,
    /// Its content without `charts` and `omitted`.
    pub local_content: Value,
    /// A remote or missing entry that may change the other objects.
    pub obstacle: Option<String>,
}

/// The folder of a kustomization file.
pub(super) fn folder_of(file: &Path) -> Option<&Path> {
    let folder = file.parent().filter(|_| FILE_NAMES.iter().any(|name| file.ends_with(name)))?;
    Some(if folder.as_os_str().is_empty() { Path::new(".") } else { folder })
}

pub(super) fn exists_in(folder: &Path) -> bool {
    FILE_NAMES.iter().any(|name| folder.join(name).is_file())
}

fn is_remote(entry: &str) -> bool {
    entry.contains(':') || entry.contains("?ref=") || entry.starts_with("github.com/")
}

fn unavailable(entry: &str) -> String {
    format!("{entry} ({})", if is_remote(entry) { "remote; -k DIR downloads it" } else { "not found" })
}

fn required_paths(content: &Value) -> Vec<&str> {
    let listed = PATH_LISTS.iter().flat_map(|list| elements(&content[*list])).filter_map(Value::as_str);
    // These lists can also hold inline documents.
    let mut paths: Vec<&str> = listed.filter(|entry| !entry.contains('\n')).collect();
    for list in ["patches", "patchesJson6902", "replacements"] {
        paths.extend(elements(&content[list]).filter_map(|entry| entry["path"].as_str().or(entry.as_str())));
    }
    paths.extend(content["openapi"]["path"].as_str());
    paths
}

/// Removes the strings that `keep` refuses from a field, which is a list or one string.
fn retain(owner: &mut Value, field: &str, mut keep: impl FnMut(&str) -> bool) {
    let Some(value) = owner.get_mut(field) else { return };
    if let Some(list) = value.as_array_mut() {
        list.retain(|entry| entry.as_str().is_none_or(&mut keep));
    } else if !value.as_str().is_none_or(keep) {
        *value = Value::Null;
    }
}

#[derive(Clone, Copy)]
enum Entry {
    Resource,
    Auxiliary,
}

impl Kustomization {
    /// `None` if the folder has no kustomization. Flux's objects of that kind often have the same file name.
    pub fn read(folder: &Path, budget: &mut Budget) -> Option<Self> {
        let file = FILE_NAMES.iter().map(|name| folder.join(name)).find(|file| file.is_file())?;
        let mut content = budget.first_in(&file);
        let is_other_api = content["apiVersion"].as_str().is_some_and(|api| !api.starts_with("kustomize.config."));
        if !content.is_object() || is_other_api {
            return None;
        }
        let mut this = Self {
            folder: folder.to_owned(),
            file: canonical(&file),
            is_component: content["kind"] == "Component",
            has_patches: PATCH_LISTS.iter().any(|list| elements(&content[*list]).next().is_some()),
            namespace: content["namespace"].as_str().map(str::to_owned),
            charts: Release::of_kustomization(&content, folder, budget),
            ..Self::default()
        };
        for entry in required_paths(&content) {
            if !this.resolve(entry, Entry::Auxiliary) {
                this.obstacle = Some(unavailable(entry));
            }
        }
        for values in elements(&content["helmCharts"]).filter_map(|chart| chart["valuesFile"].as_str()) {
            this.resolve(values, Entry::Auxiliary);
        }
        this.omit_unavailable(&mut content, budget);
        content["helmCharts"] = Value::Null;
        this.local_content = content;
        Some(this)
    }

    fn omit_unavailable(&mut self, content: &mut Value, budget: &mut Budget) {
        for list in ["resources", "bases"] {
            retain(content, list, |entry| self.resolve(entry, Entry::Resource));
        }
        for list in ["configMapGenerator", "secretGenerator"] {
            for generator in content.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
                for field in ["files", "envs", "env"] {
                    retain(generator, field, |entry| {
                        self.resolve(entry.split_once('=').map_or(entry, |(_, path)| path), Entry::Auxiliary)
                    });
                }
            }
        }
        retain(content, "generators", |entry| {
            let is_local = entry.contains('\n') || self.resolve(entry, Entry::Auxiliary);
            let generator = budget.first_in(&self.folder.join(entry));
            let is_plugin = generator["apiVersion"].as_str().is_some_and(|api| api != "builtin");
            if is_plugin {
                self.omitted.push(format!("{entry} (a plugin)"));
            }
            is_local && !is_plugin
        });
    }

    /// Records an entry, and returns whether it is a local file or folder.
    fn resolve(&mut self, entry: &str, role: Entry) -> bool {
        match (self.folder.join(entry).canonicalize(), role) {
            (Ok(path), _) if path.is_dir() => self.children.push(path),
            (Ok(path), Entry::Resource) if path.is_file() => self.resources.push(path),
            (Ok(path), Entry::Auxiliary) if path.is_file() => self.auxiliary.push(path),
            _ => {
                self.missing.extend((matches!(role, Entry::Resource) && !is_remote(entry)).then(|| entry.to_owned()));
                self.omitted.push(unavailable(entry));
                return false;
            }
        }
        true
    }

    pub fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.resources.iter().chain(&self.auxiliary).chain([&self.file])
    }

    pub fn origin(&self) -> String {
        self.folder.join(self.file.file_name().unwrap_or_default()).display().to_string()
    }
}
