//! Renders the charts that the input installs or contains, with `helm template`.

mod library;
mod lookup;
mod release;

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use trellis_cli_core::platform;
use trellis_model::Resource;
use trellis_model::resource::is_custom_group;

use self::library::Reference;
pub(super) use self::library::{Library, archived};
pub(super) use self::release::Release;
use self::release::Setting;
use super::gitops::text;
use super::tools::BuildError;
use super::{Gap, Reader, canonical};
use crate::charts::{Chart, Coverage};
use crate::report::Reason;

const CHART_FILE: &str = "Chart.yaml";
/// A chart's schema can name URLs, which helm would download.
const TEMPLATE: [&str; 4] = ["template", "--kube-version=1.37.0", "--include-crds", "--skip-schema-validation"];
/// Charts whose objects install further charts.
const MAX_DEPTH: usize = 4;
const MAX_API_VERSIONS: usize = 1000;
const MAX_RELEASE_NAME_CHARS: usize = 53;

/// The canonical folder of a `Chart.yaml`.
pub(super) fn folder_of(file: &Path) -> Option<PathBuf> {
    file.ends_with(CHART_FILE).then(|| canonical(&file.with_file_name(".")))
}

/// The chart folders to which a canonical path would belong as values, a template, definition or dependency.
pub(super) fn owners(path: &Path) -> impl Iterator<Item = &Path> {
    let is_content =
        |folder: &&Path| ["templates", "crds", "charts", "values.yaml"].iter().any(|name| folder.ends_with(name));
    path.ancestors().filter(is_content).filter_map(Path::parent)
}

impl Reader<'_> {
    /// Renders the charts of the documents that were added since the last call, and of those that they yield.
    pub(super) fn render_releases(&mut self) {
        for depth in 0..=MAX_DEPTH {
            if self.expanded == self.inputs.documents.all.len() {
                break;
            }
            self.build_applied_bases();
            self.inputs.set_target_namespaces();
            let new = self.expanded..self.inputs.documents.all.len();
            self.expanded = new.end;
            for document in &self.inputs.documents.all[new.clone()] {
                let ((group, kind), api) = (document.kind(), text(&document.value["apiVersion"]));
                if is_custom_group(group) && self.api_versions.len() < MAX_API_VERSIONS {
                    self.api_versions.extend([api.to_owned(), format!("{api}/{kind}")]);
                }
            }
            for i in new {
                let documents = &self.inputs.documents;
                for release in Release::of_document(&documents.all[i], documents, &mut self.inputs.budget) {
                    let chart = match depth {
                        MAX_DEPTH => {
                            release.into_chart(Coverage::Unrendered(format!("it is below {MAX_DEPTH} other charts")))
                        }
                        _ => self.install(release, i),
                    };
                    self.inputs.documents.all[i].charts.push(chart);
                }
            }
        }
    }

    /// Adds the objects of a release that the document with this index describes.
    fn install(&mut self, release: Release, installer: usize) -> Chart {
        let namespace = release.namespace.clone();
        let (text, chart) = self.render(release);
        let installer = &self.inputs.documents.all[installer];
        let origin = format!("{}, chart {}", installer.origin, chart.name);
        let (source, kind, own) = (installer.source.clone(), installer.kind().1.to_owned(), installer.value.clone());
        let is_partial = installer.gap.is_some() || matches!(chart.coverage, Coverage::Partial(_));
        if text.trim().is_empty() {
            return chart;
        }
        for document in self.inputs.add_documents(&origin, &text) {
            // An application of applications can include itself.
            document.is_repeated =
                document.value["spec"] == own["spec"] && document.value["metadata"]["name"] == own["metadata"]["name"];
            document.source.clone_from(&source);
            document.installer_kind = Some(kind.clone());
            document.gap = is_partial.then_some(Gap::Values);
            if document.namespace().is_empty() && !namespace.is_empty() {
                document.set_namespace(&namespace);
            }
        }
        chart
    }

    /// Renders the chart of a `Chart.yaml` with the user's values, unless something else uses it.
    pub(super) fn render_unused(&mut self, file: &Path, folder: &Path) {
        let is_rendered = owners(folder).chain([folder]).any(|owner| self.library.rendered.contains(owner));
        if is_rendered || self.library.installed.contains(folder) {
            return;
        }
        let (origin, content) = (file.display().to_string(), self.inputs.budget.first_in(file));
        let Some(name) = content["name"].as_str() else { return self.inputs.add_file(file, None) };
        if content["type"] == "library" {
            self.library.rendered.insert(folder.to_owned());
            return self.inputs.skip(origin, Reason::NotKubernetes, "a library chart");
        }
        let (text, chart) = self.render_alone(Reference::at(name, Some(folder.to_owned())));
        let values = self.inputs.budget.first_in(&file.with_file_name("values.yaml"));
        let is_partial = chart.coverage != Coverage::Complete;
        for chart in chart.or_dependencies(&content, values) {
            self.inputs.charts.push((origin.clone(), chart));
        }
        self.add_rendered(&origin, &text, folder, is_partial.then_some(Gap::Values));
    }

    /// The same for a packaged chart. Any other file is left alone.
    pub(super) fn render_archive(&mut self, file: &Path) {
        let Some((name, version)) = archived(file) else { return };
        let path = canonical(file);
        if self.library.installed.contains(&path) || self.library.rendered.contains(&path) {
            return;
        }
        let origin = file.display().to_string();
        let (text, chart) = self.render_alone(Reference::published("", name, &version.to_string()));
        let gap = (chart.coverage != Coverage::Complete).then_some(Gap::Values);
        self.inputs.charts.push((origin.clone(), chart));
        self.add_rendered(&origin, &text, &path, gap);
    }

    /// The release has the chart's name.
    fn render_alone(&mut self, chart: Reference) -> (String, Chart) {
        let name = chart.name.clone();
        self.has_used_values = true;
        self.render(Release { values: self.values.clone(), ..Release::new(chart, &name, "") })
    }

    fn add_rendered(&mut self, origin: &str, text: &str, source: &Path, gap: Option<Gap>) {
        if !text.trim().is_empty() {
            for document in self.inputs.add_documents(origin, text) {
                document.source = Some(source.to_owned());
                document.gap.clone_from(&gap);
            }
        }
        self.render_releases();
    }

    /// The text is empty if the chart cannot be rendered.
    pub(super) fn render(&mut self, release: Release) -> (String, Chart) {
        let mut parts = Vec::new();
        let result = self.template(&release, &mut parts);
        self.library.installed.extend(parts.first().cloned());
        if result.is_ok() {
            self.library.rendered.extend(parts.iter().cloned());
        }
        let (text, coverage) = match (result, &release.lacks) {
            (Ok(text), None) => (text, self.coverage(&release, &parts)),
            (Ok(text), Some(what)) => (text, Coverage::Partial(format!("rendered without {what}"))),
            (Err(why), _) => (String::new(), Coverage::Unrendered(why.to_string())),
        };
        (text, release.into_chart(coverage))
    }

    /// Whether the output of a chart that has all of its values is what would be installed.
    fn coverage(&mut self, release: &Release, parts: &[PathBuf]) -> Coverage {
        let settings = release.settings.iter().map(|setting| setting.value.clone());
        let values: Vec<String> = release.values.iter().map(ToString::to_string).chain(settings).collect();
        // Flux reads `$${` as a literal `${`.
        if values.iter().any(|text| text.replace("$${", "").contains("${")) {
            return Coverage::Partial("its values have a ${ } placeholder".to_owned());
        }
        match self.uses_lookup(parts, &values) {
            Ok(false) => Coverage::Complete,
            Ok(true) => Coverage::Partial("it reads the cluster with `lookup`".to_owned()),
            Err(why) => Coverage::Partial(format!("cannot search it for `lookup`: {why}")),
        }
    }

    fn template(&mut self, release: &Release, parts: &mut Vec<PathBuf>) -> Result<String, BuildError> {
        self.inputs.budget.keep(&release.name, &serde_json::Value::Null).ok_or(BuildError::Budget)?;
        let scratch = platform::private_temporary_directory()?;
        let chart = self.assemble(&release.chart, scratch.path(), parts)?;
        let namespace = if release.namespace.is_empty() { self.namespace } else { release.namespace.as_str() };
        let mut arguments: Vec<OsString> = TEMPLATE.map(OsString::from).into();
        arguments.push(format!("--namespace={namespace}").into());
        arguments.extend((!release.has_tests).then(|| "--skip-tests".into()));
        for resource in Resource::ALL {
            let (api, kind) = (resource.api_version(), resource.name());
            arguments.extend([format!("--api-versions={api}").into(), format!("--api-versions={api}/{kind}").into()]);
        }
        arguments.extend(self.api_versions.iter().map(|api| format!("--api-versions={api}").into()));
        for (i, values) in release.values.iter().enumerate() {
            let file = scratch.path().join(format!("values-{i}.json"));
            fs::write(&file, values.to_string())?;
            arguments.extend(["--values".into(), file.into()]);
        }
        for Setting { path, value, is_string } in &release.settings {
            let flag = if *is_string { "--set-string" } else { "--set" };
            let is_list = value.starts_with('{') && value.ends_with('}');
            let value = if is_list { value.clone() } else { value.replace("\\,", ",").replace(',', "\\,") };
            arguments.push(format!("{flag}={path}={value}").into());
        }
        let name: String = release.name.chars().take(MAX_RELEASE_NAME_CHARS).collect();
        arguments.extend(["--".into(), name.trim_end_matches(['-', '.']).into(), chart.into()]);
        self.tools.helm(&arguments)
    }
}
