//! Finds a chart and its dependencies in the input, or has helm download them. The input is never written to.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use semver::{Version, VersionReq};
use tempfile::TempDir;
use trellis_cli_core::manifest::Budget;
use trellis_cli_core::platform::symlink;

use super::CHART_FILE;
use crate::charts::elements;
use crate::input::gitops::text;
use crate::input::tools::BuildError;
use crate::input::{Reader, canonical};

/// Direct and indirect ones of one chart. This also ends a cycle.
const MAX_DEPENDENCIES: usize = 100;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Location {
    #[default]
    Unknown,
    Folder(PathBuf),
    /// Either may be empty. The version can be a range.
    Repository {
        url: String,
        version: String,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Reference {
    pub name: String,
    location: Location,
}

impl Reference {
    /// `chart` is a name in the repository, or a whole URL.
    pub fn published(repository: &str, chart: &str, version: &str) -> Self {
        let (prefix, name) = chart.rsplit_once('/').unwrap_or(("", chart));
        let url = if chart.contains("://") {
            prefix.to_owned()
        } else {
            format!("{}/{prefix}", repository.trim_end_matches('/'))
        };
        let location = Location::Repository { url: url.trim_end_matches('/').to_owned(), version: version.to_owned() };
        Self { name: name.to_owned(), location }
    }

    /// The chart at `path`, which is `folder` on this machine.
    pub fn at(path: &str, folder: Option<PathBuf>) -> Self {
        let folder = folder.filter(|folder| folder.join(CHART_FILE).is_file());
        let location = folder.map_or(Location::Unknown, |folder| Location::Folder(canonical(&folder)));
        Self { name: path.trim_end_matches('/').rsplit('/').next().unwrap_or(path).to_owned(), location }
    }

    pub fn folder(&self) -> Option<&Path> {
        match &self.location {
            Location::Folder(folder) => Some(folder),
            _ => None,
        }
    }
}

#[derive(Default)]
pub(in crate::input) struct Library {
    /// Folders and archives, by the chart's name.
    local: BTreeMap<String, Vec<(Version, PathBuf)>>,
    may_fetch: bool,
    /// `None` if the download has failed.
    fetched: BTreeMap<Reference, Option<TempDir>>,
    /// The canonical paths of the charts that something installs.
    pub installed: BTreeSet<PathBuf>,
    /// Those that were rendered, also as dependencies.
    pub rendered: BTreeSet<PathBuf>,
}

fn parse_version(text: &str) -> Option<Version> {
    Version::parse(text.trim_start_matches('v')).ok()
}

fn satisfies(version: &Version, wanted: &str) -> bool {
    // Unlike Cargo, Helm reads a bare version as exact, and also separates conditions with spaces.
    let holds = |range: &str| {
        let range = range.trim().trim_start_matches('v').replace(',', " ").replace(" <", ", <");
        let operator = if range.starts_with(|c: char| c.is_ascii_digit()) { "=" } else { "" };
        VersionReq::parse(&format!("{operator}{range}")).is_ok_and(|range| range.matches(version))
    };
    wanted.is_empty() || wanted.split("||").any(holds)
}

/// The name and version in `NAME-VERSION.tgz`.
pub(in crate::input) fn archived(file: &Path) -> Option<(&str, Version)> {
    let stem = file.file_name()?.to_str()?.strip_suffix(".tgz")?;
    stem.match_indices('-').find_map(|(at, _)| Some((&stem[..at], parse_version(&stem[at + 1..])?)))
}

pub(super) fn entries(folder: &Path) -> Vec<PathBuf> {
    folder.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

impl Library {
    pub(crate) fn among(files: &[PathBuf], may_fetch: bool, budget: &mut Budget) -> Self {
        let mut this = Self { may_fetch, ..Self::default() };
        for file in files {
            if let Some((name, version)) = archived(file) {
                this.local.entry(name.to_owned()).or_default().push((version, canonical(file)));
            } else if let Some(folder) = super::folder_of(file) {
                let content = budget.first_in(file);
                // A chart that wraps a published one often has the same name.
                let is_wrapper = elements(&content["dependencies"]).any(|other| other["name"] == content["name"]);
                if let Some(version) = parse_version(text(&content["version"])).filter(|_| !is_wrapper) {
                    this.local.entry(text(&content["name"]).to_owned()).or_default().push((version, folder));
                }
            }
        }
        this
    }
}

impl Reader<'_> {
    /// Links the chart, with every dependency, into the folder `parent`. `parts` gets the real path of each.
    pub(super) fn assemble(
        &mut self,
        chart: &Reference,
        parent: &Path,
        parts: &mut Vec<PathBuf>,
    ) -> Result<PathBuf, BuildError> {
        if parts.len() > MAX_DEPENDENCIES {
            return Err(BuildError::Dependencies(MAX_DEPENDENCIES));
        }
        let original = self.locate(chart)?;
        parts.push(original.clone());
        let linked = parent.join(format!("trellis-{}", parts.len()));
        if !original.is_dir() {
            let archive = linked.with_extension("tgz");
            symlink(&original, &archive)?;
            return Ok(archive);
        }
        let (subcharts, vendored) = (linked.join("charts"), entries(&original.join("charts")));
        fs::create_dir_all(&subcharts)?;
        for entry in entries(&original).iter().filter(|entry| !entry.ends_with("charts")).chain(&vendored) {
            symlink(entry, &linked.join(entry.strip_prefix(&original).map_err(std::io::Error::other)?))?;
        }
        let content = self.inputs.budget.first_in(&original.join(CHART_FILE));
        let mut dependencies = BTreeSet::new();
        for entry in elements(&content["dependencies"]) {
            let (name, url) = (text(&entry["name"]), text(&entry["repository"]));
            let is_it = |path: &PathBuf| path.ends_with(name) || archived(path).is_some_and(|(own, _)| own == name);
            if !vendored.iter().any(is_it) {
                dependencies.insert(match url.strip_prefix("file://") {
                    Some(path) => Reference::at(name, Some(original.join(path))),
                    None => Reference::published(url, name, text(&entry["version"])),
                });
            }
        }
        for dependency in &dependencies {
            self.assemble(dependency, &subcharts, parts)?;
        }
        Ok(linked)
    }

    fn locate(&mut self, chart: &Reference) -> Result<PathBuf, BuildError> {
        let (url, version) = match &chart.location {
            Location::Unknown => return Err(BuildError::NoRepository(chart.name.clone())),
            Location::Folder(folder) => return Ok(folder.clone()),
            Location::Repository { url, version } => (url, version),
        };
        let local = self.library.local.get(&chart.name).into_iter().flatten();
        if let Some((_, path)) = local.filter(|(own, _)| satisfies(own, version)).max() {
            return Ok(path.clone());
        }
        let title = format!("{} {version}", chart.name).trim_end().to_owned();
        if !["https://", "http://", "oci://"].iter().any(|scheme| url.starts_with(scheme)) {
            return Err(BuildError::NoRepository(title));
        }
        if !self.library.may_fetch {
            return Err(BuildError::NotFetched(title));
        }
        if !self.library.fetched.contains_key(chart) {
            self.library.fetched.insert(chart.clone(), None);
            let folder = self.pull(url, &chart.name, version)?;
            self.library.fetched.insert(chart.clone(), Some(folder));
        }
        let folder = self.library.fetched.get(chart).and_then(Option::as_ref);
        folder.and_then(|folder| entries(folder.path()).pop()).ok_or(BuildError::FetchFailed(title))
    }

    /// Returns a folder that has only the chart's archive.
    fn pull(&mut self, url: &str, name: &str, version: &str) -> Result<TempDir, BuildError> {
        let folder = tempfile::tempdir()?;
        let mut arguments: Vec<OsString> =
            vec!["pull".into(), "--destination".into(), folder.path().into(), format!("--version={version}").into()];
        if url.starts_with("oci://") || name.ends_with(".tgz") {
            arguments.push(format!("{url}/{name}").into());
        } else {
            arguments.extend([format!("--repo={url}").into(), "--".into(), name.into()]);
        }
        self.tools.helm(&arguments)?;
        let bytes: u64 =
            entries(folder.path()).iter().filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum();
        self.inputs.budget.charge_text(name, usize::try_from(bytes).unwrap_or(usize::MAX)).ok_or(BuildError::Budget)?;
        Ok(folder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_helm_does() {
        let version = Version::new(1, 4, 2);
        for wanted in
            ["", "*", "1.4.2", "v1.4.2", "1.4", "1.x", "^1.2.0", ">=1.0.0 <2.0.0", ">=1.0, <2", "0.9.0 || ~1.4"]
        {
            assert!(satisfies(&version, wanted), "{wanted}");
        }
        for wanted in ["1.4.1", "1.3", "2.x", ">=1.0.0 <1.4.0", "${VERSION}", "sha256:ab"] {
            assert!(!satisfies(&version, wanted), "{wanted}");
        }
        assert_eq!(archived(Path::new("a/k8s-web-2-v1.4.2.tgz")), Some(("k8s-web-2", version)));
    }
}
