//! Reads which chart is installed with which values, from Flux, Argo CD, k3s and kustomize.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use trellis_cli_core::manifest::Budget;
use trellis_model::Typed;
use trellis_model::k8s_openapi::api::core::v1::Secret;

use super::library::Reference;
use crate::charts::{Chart, Coverage, elements};
use crate::input::Document;
use crate::input::gitops::{Documents, argo_sources, has_argo_override, in_repository, text};

/// An argument of `--set` or `--set-string`.
#[derive(Clone, Debug)]
pub(super) struct Setting {
    pub path: String,
    pub value: String,
    pub is_string: bool,
}

#[derive(Clone, Debug, Default)]
pub(in crate::input) struct Release {
    pub(super) chart: Reference,
    pub(super) name: String,
    pub(super) namespace: String,
    /// Later ones take precedence.
    pub(super) values: Vec<Value>,
    pub(super) settings: Vec<Setting>,
    /// Whether its test hooks are applied too.
    pub(super) has_tests: bool,
    /// What the real installation has in addition.
    pub(super) lacks: Option<String>,
}

fn scalar(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

impl Release {
    pub(super) fn new(chart: Reference, name: &str, namespace: &str) -> Self {
        Self { chart, name: name.to_owned(), namespace: namespace.to_owned(), ..Self::default() }
    }

    pub(crate) fn into_chart(self, coverage: Coverage) -> Chart {
        let mut values = self.values;
        values.extend(self.settings.into_iter().map(|setting| Value::from_iter([(setting.path, setting.value)])));
        Chart { name: self.chart.name, values, coverage }
    }

    fn add(&mut self, what: &str, values: Option<Vec<Value>>) {
        match values.filter(|values| values.iter().all(|one| one.is_object() && !one["sops"]["mac"].is_string())) {
            Some(values) => self.values.extend(values),
            None => self.lacks = Some(what.to_owned()),
        }
    }

    /// Values that are given as a mapping, or as YAML in a string.
    fn add_inline(&mut self, values: &Value, budget: &mut Budget) {
        let parsed = match values {
            Value::Null => return,
            Value::String(text) => budget.values(&self.name, text),
            _ => budget.keep(&self.name, values).map(|()| vec![values.clone()]),
        };
        self.add("its values, which are not a valid mapping", parsed);
    }

    fn add_file(&mut self, name: &str, file: Option<PathBuf>, budget: &mut Budget) {
        self.add(name, file.and_then(|file| budget.values_in(&file)));
    }

    fn cannot_apply(&mut self, owner: &Value, field: &str) {
        if owner[field].is_object() || elements(&owner[field]).next().is_some() {
            self.lacks = Some(format!("its {field}"));
        }
    }

    pub(super) fn of_document(document: &Document, documents: &Documents, budget: &mut Budget) -> Vec<Self> {
        match document.kind() {
            _ if document.is_repeated => Vec::new(),
            ("helm.toolkit.fluxcd.io", "HelmRelease") => vec![Self::of_flux(document, documents, budget)],
            ("helm.cattle.io", "HelmChart") => vec![Self::of_k3s(document, documents, budget)],
            ("argoproj.io", "Application" | "ApplicationSet") => argo_sources(&document.value["spec"])
                .filter_map(|source| Self::of_argo(document, source, budget))
                .collect(),
            _ => Vec::new(),
        }
    }

    fn of_flux(document: &Document, documents: &Documents, budget: &mut Budget) -> Self {
        let spec = &document.value["spec"];
        let referenced = documents.referenced(document, &spec["chartRef"]);
        let template = &referenced.unwrap_or(&spec["chart"])["spec"];
        let url = documents.url(document, &template["sourceRef"]);
        let path = template["chart"].as_str().or(spec["chartRef"]["name"].as_str()).unwrap_or(document.name());
        let chart = if let Some(url) = template["url"].as_str() {
            let version = ["semver", "tag", "digest"].iter().find_map(|field| template["ref"][*field].as_str());
            Reference::published("", url, version.unwrap_or_default())
        } else if template["sourceRef"]["kind"] == "HelmRepository" {
            Reference::published(url, path, text(&template["version"]))
        } else {
            Reference::at(path, template["chart"].as_str().and_then(|path| in_repository(document, url, path)))
        };
        let target = spec["targetNamespace"].as_str();
        let generated =
            target.map_or_else(|| document.name().to_owned(), |target| format!("{target}-{}", document.name()));
        let name = spec["releaseName"].as_str().unwrap_or(&generated);
        let mut this = Self::new(chart, name, target.unwrap_or(document.namespace()));
        for name in elements(&template["valuesFiles"]).chain(template.get("valuesFile")).map(text) {
            let file = this.chart.folder().and_then(|_| in_repository(document, url, name));
            this.add_file(name, file, budget);
        }
        for source in elements(&spec["valuesFrom"]) {
            let key = source["valuesKey"].as_str().unwrap_or("values.yaml");
            let what = format!("{key} of {} {}", text(&source["kind"]), text(&source["name"]));
            let owner = documents.referenced(document, source).filter(|owner| budget.keep(&what, owner).is_some());
            match (owner.and_then(|owner| entry(owner, key)), source["targetPath"].as_str()) {
                (Some(value), Some(path)) => {
                    this.settings.push(Setting { path: path.to_owned(), value, is_string: false })
                }
                (content, _) => this.add(&what, content.and_then(|content| budget.values(&what, &content))),
            }
        }
        this.add_inline(&spec["values"], budget);
        this.cannot_apply(spec, "postRenderers");
        this.has_tests = spec["test"]["enable"] == true;
        this
    }

    fn of_k3s(document: &Document, documents: &Documents, budget: &mut Budget) -> Self {
        let spec = &document.value["spec"];
        let chart = match spec["chart"].as_str().filter(|_| spec["chartContent"].is_null()) {
            Some(name) => Reference::published(text(&spec["repo"]), name, text(&spec["version"])),
            None => Reference::at(document.name(), None),
        };
        let mut this =
            Self::new(chart, document.name(), spec["targetNamespace"].as_str().unwrap_or(document.namespace()));
        let config = documents.referenced(document, &json!({"kind": "HelmChartConfig", "name": document.name()}));
        for spec in [spec].into_iter().chain(config.map(|config| &config["spec"])) {
            this.add_inline(&spec["valuesContent"], budget);
            this.add_inline(&spec["values"], budget);
            this.cannot_apply(spec, "valuesSecrets");
        }
        for (path, value) in spec["set"].as_object().into_iter().flatten() {
            let is_string = value.as_str().is_some_and(|text| !["true", "false", "null"].contains(&text));
            this.settings.push(Setting { path: path.clone(), value: scalar(value), is_string });
        }
        this
    }

    fn of_argo(document: &Document, source: &Value, budget: &mut Budget) -> Option<Self> {
        let (spec, helm, url) = (&document.value["spec"], &source["helm"], text(&source["repoURL"]));
        let chart = match (source["chart"].as_str(), source["path"].as_str()) {
            (Some(name), _) => {
                // Argo CD names a registry without a scheme.
                let scheme = if url.is_empty() || url.contains("://") { "" } else { "oci://" };
                Reference::published(&format!("{scheme}{url}"), name, text(&source["targetRevision"]))
            }
            (None, path) => Reference::at(path?, in_repository(document, url, path?)),
        };
        if source["chart"].is_null() && helm.is_null() && chart.folder().is_none() {
            return None;
        }
        let name = helm["releaseName"].as_str().unwrap_or(document.name());
        let mut this = Self::new(chart, name, text(&spec["destination"]["namespace"]));
        for name in elements(&helm["valueFiles"]).map(text) {
            let file = match name.strip_prefix('$').and_then(|name| name.split_once('/')) {
                Some((reference, path)) => argo_sources(spec)
                    .find(|source| source["ref"] == reference)
                    .and_then(|source| in_repository(document, text(&source["repoURL"]), path)),
                None if name.starts_with('/') => in_repository(document, url, name),
                None => this.chart.folder().map(|folder| folder.join(name)),
            };
            this.add_file(name, file, budget);
        }
        this.add_inline(helm.get("valuesObject").unwrap_or(&helm["values"]), budget);
        this.settings.extend(elements(&helm["parameters"]).map(|parameter| Setting {
            path: text(&parameter["name"]).to_owned(),
            value: scalar(&parameter["value"]),
            is_string: parameter["forceString"] == true,
        }));
        this.cannot_apply(helm, "fileParameters");
        this.cannot_apply(source, "plugin");
        this.cannot_apply(spec, "generators");
        if this.chart.folder().is_some_and(|folder| has_argo_override(document, folder)) {
            this.lacks = Some("its .argocd-source file".to_owned());
        }
        Some(this)
    }

    pub(crate) fn of_kustomization(content: &Value, folder: &Path, budget: &mut Budget) -> Vec<Self> {
        let home = folder.join(content["helmGlobals"]["chartHome"].as_str().unwrap_or("charts"));
        let release = |entry: &Value| {
            let name = text(&entry["name"]);
            let chart = match entry["repo"].as_str() {
                Some(url) => Reference::published(url, name, text(&entry["version"])),
                None => Reference::at(name, Some(home.join(name))),
            };
            let namespace = entry["namespace"].as_str().unwrap_or(text(&content["namespace"]));
            let mut this = Self::new(chart, entry["releaseName"].as_str().unwrap_or("release-name"), namespace);
            if let Some(name) = entry["valuesFile"].as_str() {
                this.add_file(name, Some(folder.join(name)), budget);
            }
            this.add_inline(&entry["valuesInline"], budget);
            for name in elements(&entry["additionalValuesFiles"]).map(text) {
                this.add_file(name, Some(folder.join(name)), budget);
            }
            this.has_tests = entry["skipTests"] != true;
            if entry["valuesMerge"].as_str().is_some_and(|mode| mode != "override") {
                this.lacks = Some("its valuesMerge".to_owned());
            }
            this
        };
        elements(&content["helmCharts"]).map(release).collect()
    }
}

/// One entry of a ConfigMap or Secret.
fn entry(owner: &Value, key: &str) -> Option<String> {
    let plain = if owner["kind"] == "Secret" { "stringData" } else { "data" };
    if let Some(text) = owner[plain][key].as_str() {
        return Some(text.to_owned());
    }
    String::from_utf8(Secret::from_manifest(owner).ok()?.data?.remove(key)?.0).ok()
}
