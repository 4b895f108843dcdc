//! Reads files and folders. Every file ends up as documents, in a built kustomization or rendered chart, skipped, or as
//! an error.

pub(crate) mod deployable;
mod documents;
mod gitops;
mod helm;
mod kustomization;
mod kustomizations;
pub(crate) mod tools;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use serde_json::Value;
use trellis_cli_core::error::CliError;
use trellis_cli_core::manifest::{Budget, Input, build_kustomization, read_file};
use trellis_model::yaml::compose::ComposeFile;

use self::gitops::{Documents, text};
use self::helm::Library;
use self::kustomizations::{Bases, Role};
use self::tools::{Installed, RUN_LIMITS, Tools};
use crate::charts::Chart;
use crate::report::{Reason, Skipped, Unreadable};

/// Files and folders below the given paths.
const MAX_ENTRIES: usize = 100_000;
const MANIFEST_EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
const TEMPLATE_EXTENSIONS: [&str; 10] =
    ["j2", "jinja", "jinja2", "tpl", "tmpl", "gotmpl", "tftpl", "jsonnet", "libsonnet", "cue"];
const ENCRYPTED_EXTENSIONS: [&str; 4] = ["age", "gpg", "enc", "sops"];
/// How files of git-crypt, Ansible Vault, age and PGP begin.
const ENCRYPTED_HEADERS: [&str; 5] =
    ["\0GITCRYPT", "$ANSIBLE_VAULT", "age-encryption.org", "-----BEGIN AGE ENCRYPTED", "-----BEGIN PGP MESSAGE"];

/// What to check.
#[derive(Debug, Default)]
pub struct Sources<'a> {
    /// Files, and folders with their subfolders.
    pub paths: Vec<PathBuf>,
    /// Text that is in no file.
    pub stdin: Option<Input>,
    /// A kustomization for which kustomize may download.
    pub kustomization: Option<&'a Path>,
    /// Whether helm may download the charts that are not among the files.
    pub fetch_charts: bool,
    /// Files with values for the charts that nothing in the input installs. Later ones take precedence.
    pub values: &'a [PathBuf],
    /// For charts that name none.
    pub namespace: &'a str,
}

/// Why an object may differ from the one that is applied, or may apply more than was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Gap {
    Patches,
    /// It comes from a chart whose values are incomplete.
    Values,
    /// It applies this folder, which is not in the input.
    Folder(String),
}

/// A document that is meant to be a Kubernetes object.
#[derive(Debug, Default)]
pub(crate) struct Document {
    pub origin: String,
    pub value: Value,
    /// The canonical path of its file or kustomization, or of its installer's.
    pub source: Option<PathBuf>,
    /// The kind of the object whose chart has yielded it.
    pub installer_kind: Option<String>,
    /// Whether it is that object again.
    pub is_repeated: bool,
    pub gap: Option<Gap>,
    /// The charts that it installs.
    pub charts: Vec<Chart>,
    /// The patches that it has a GitOps tool apply.
    pub patches: Vec<Value>,
}

/// What was read.
#[derive(Debug, Default)]
pub struct Inputs {
    pub(crate) documents: Documents,
    /// The charts of `Chart.yaml` files and kustomizations, with their origins.
    pub(crate) charts: Vec<(String, Chart)>,
    pub(crate) skipped: Vec<Skipped>,
    pub(crate) errors: Vec<Unreadable>,
    /// Their origins, until it is known whether the input has manifests too.
    compose_files: Vec<(String, ComposeFile)>,
    budget: Budget,
}

struct Reader<'a> {
    inputs: &'a mut Inputs,
    tools: &'a mut dyn Tools,
    library: Library,
    bases: Bases,
    namespace: &'a str,
    /// The custom APIs that the input uses. Charts look for them in `.Capabilities`.
    api_versions: BTreeSet<String>,
    /// From [`Sources::values`].
    values: Vec<Value>,
    /// Whether a chart has been given them.
    has_used_values: bool,
    /// How many of the documents have had their charts rendered.
    expanded: usize,
}

impl Reader<'_> {
    fn read(&mut self, files: &[PathBuf], sources: &Sources<'_>) -> Result<(), CliError> {
        let prebuilt = sources.kustomization.map(canonical);
        let kustomized = self.build_kustomizations(files, prebuilt.as_ref());
        let chart_folders: BTreeSet<PathBuf> = files.iter().filter_map(|file| helm::folder_of(file)).collect();
        let (mut charts, mut templates) = (Vec::new(), Vec::new());
        for file in files {
            let path = canonical(file);
            match (kustomized.roles.get(&path), helm::folder_of(file)) {
                (Some(Role::Handled), _) => {}
                (Some(Role::Auxiliary), _) => self.inputs.skip(file.display(), Reason::Patch, ""),
                (Some(Role::Resource { namespace }), _) => self.inputs.add_file(file, namespace.as_deref()),
                (None, Some(folder)) => charts.push((folder, file)),
                _ if helm::archived(file).is_some() => templates.push(file),
                _ if sources.paths.contains(file) || kustomization::folder_of(file).is_some() => {
                    self.inputs.add_file(file, None);
                }
                _ if helm::owners(&path).any(|owner| chart_folders.contains(owner)) => templates.push(file),
                _ => self.inputs.add_by_extension(file),
            }
        }
        for document in &mut self.inputs.documents.all {
            if document.source.as_ref().is_some_and(|source| kustomized.unpatched.contains(source)) {
                document.gap = Some(Gap::Patches);
            }
        }
        if let Some(input) = &sources.stdin {
            self.inputs.add_documents(&input.origin, &input.text);
        }
        if let Some(folder) = sources.kustomization {
            let input = build_kustomization(folder, Some(RUN_LIMITS))?;
            for document in self.inputs.add_documents(&input.origin, &input.text) {
                document.source.clone_from(&prebuilt);
            }
        }
        self.render_releases();
        // A chart comes before those inside it.
        charts.sort();
        for (folder, file) in charts {
            self.render_unused(file, &folder);
        }
        for file in &sources.paths {
            self.render_archive(file);
        }
        for file in templates {
            let path = canonical(file);
            if !helm::owners(&path).chain([path.as_path()]).any(|owner| self.library.rendered.contains(owner)) {
                self.inputs.add_by_extension(file);
            }
        }
        self.render_releases();
        let roots: Vec<PathBuf> = sources.paths.iter().map(|path| canonical(path)).chain(prebuilt).collect();
        self.inputs.mark_overlays(&roots);
        Ok(())
    }
}

impl Inputs {
    /// Reads the sources, and builds their kustomizations and charts with the programs on `PATH`.
    ///
    /// # Errors
    /// A path does not exist, there are too many files, or [`Sources::kustomization`] cannot be built.
    pub fn read(sources: &Sources<'_>) -> Result<Self, CliError> {
        Self::read_with(sources, &mut Installed::default())
    }

    pub(crate) fn read_with(sources: &Sources<'_>, tools: &mut dyn Tools) -> Result<Self, CliError> {
        let mut inputs = Self::default();
        inputs.add_sources(sources, tools)?;
        Ok(inputs)
    }

    fn add_sources(&mut self, sources: &Sources<'_>, tools: &mut dyn Tools) -> Result<(), CliError> {
        let files = self.list(&sources.paths)?;
        let library = Library::among(&files, sources.fetch_charts, &mut self.budget);
        let values = sources.values.iter().map(|file| self.read_values(file)).collect::<Result<_, _>>()?;
        let mut reader = Reader {
            values,
            has_used_values: false,
            expanded: self.documents.all.len(),
            inputs: self,
            tools,
            library,
            bases: Bases::default(),
            namespace: sources.namespace,
            api_versions: BTreeSet::new(),
        };
        reader.read(&files, sources)?;
        if !sources.values.is_empty() && !reader.has_used_values {
            let why = "--values has no effect: the input has no chart, or only charts that its objects install";
            return Err(CliError::Usage(why.to_owned()));
        }
        self.report_compose_files();
        if let Some((origin, limit)) = self.budget.exceeded.take() {
            self.errors.push(Unreadable { origin, message: format!("{limit}; the rest was not read") });
        }
        Ok(())
    }

    fn read_values(&mut self, file: &Path) -> Result<Value, CliError> {
        let Input { origin, text } = read_file(file)?;
        let documents = self.budget.parse(&origin, &text).unwrap_or_default();
        self.budget.check()?;
        match &documents[..] {
            [] => Ok(Value::Object(serde_json::Map::new())),
            [Ok(document)] if document.value.is_object() => Ok(document.value.clone()),
            [Err(why), ..] => Err(CliError::Local(format!("{origin}: {why}"))),
            _ => Err(CliError::Local(format!("{origin}: a values file must have one mapping"))),
        }
    }

    fn list(&mut self, paths: &[PathBuf]) -> Result<Vec<PathBuf>, CliError> {
        let mut files = Vec::new();
        let mut remaining = MAX_ENTRIES;
        for path in paths {
            let metadata = path.metadata().map_err(|error| CliError::Local(format!("{}: {error}", path.display())))?;
            if metadata.is_dir() {
                self.walk(path, &mut files, &mut remaining)?;
            } else {
                files.push(path.clone());
            }
        }
        let mut seen = BTreeSet::new();
        files.retain(|file| seen.insert(canonical(file)));
        Ok(files)
    }

    fn walk(&mut self, folder: &Path, files: &mut Vec<PathBuf>, remaining: &mut usize) -> Result<(), CliError> {
        let listed =
            folder.read_dir().and_then(|entries| entries.map(|entry| entry.map(|entry| entry.path())).collect());
        let mut entries: Vec<PathBuf> = match listed {
            Ok(entries) => entries,
            Err(error) => {
                self.fail(folder.display(), error);
                return Ok(());
            }
        };
        let too_many = || CliError::Local(format!("{}: more than {MAX_ENTRIES} files and folders", folder.display()));
        *remaining = remaining.checked_sub(entries.len()).ok_or_else(too_many)?;
        entries.sort();
        for path in entries.into_iter().filter(|path| !path.ends_with(".git")) {
            if path.is_file() {
                files.push(path);
            } else if path.is_dir() && !path.is_symlink() {
                self.walk(&path, files, remaining)?;
            } else {
                self.skip(path.display(), Reason::Special, "");
            }
        }
        Ok(())
    }

    fn add_by_extension(&mut self, file: &Path) {
        match reason_by_extension(file) {
            Some(reason) => self.skip(file.display(), reason, ""),
            None => self.add_file(file, None),
        }
    }

    fn add_file(&mut self, file: &Path, namespace: Option<&str>) {
        if self.budget.exceeded.is_some() {
            return;
        }
        let origin = file.display().to_string();
        match read_file(file) {
            Ok(input) => {
                let source = canonical(file);
                for document in self.add_documents(&origin, &input.text) {
                    document.source = Some(source.clone());
                    if let Some(namespace) = namespace {
                        document.set_namespace(namespace);
                    }
                }
            }
            Err(_) if file.is_file() && is_encrypted(&header(file)) => self.skip(origin, Reason::Encrypted, ""),
            Err(CliError::Local(why)) => {
                self.fail(&origin, why.strip_prefix(&format!("{origin}: ")).unwrap_or(&why));
            }
            Err(error) => self.fail(origin, error),
        }
    }

    fn skip(&mut self, origin: impl ToString, reason: Reason, detail: &str) {
        let origin = origin.to_string();
        if self.budget.keep(&origin, &detail.into()).is_some() {
            self.skipped.push(Skipped::new(&origin, reason, detail.to_owned()));
        }
    }

    fn fail(&mut self, origin: impl ToString, why: impl ToString) {
        let (origin, message) = (origin.to_string(), why.to_string());
        if self.budget.keep(&origin, &message.as_str().into()).is_some() {
            self.errors.push(Unreadable { origin, message });
        }
    }
}

impl Document {
    /// Its API group and kind.
    fn kind(&self) -> (&str, &str) {
        (text(&self.value["apiVersion"]).split_once('/').map_or("", |(group, _)| group), text(&self.value["kind"]))
    }

    fn name(&self) -> &str {
        text(&self.value["metadata"]["name"])
    }

    fn namespace(&self) -> &str {
        text(&self.value["metadata"]["namespace"])
    }

    fn set_namespace(&mut self, namespace: &str) {
        if let Some(Value::Object(metadata)) = self.value.get_mut("metadata") {
            metadata.insert("namespace".to_owned(), namespace.into());
        }
    }
}

fn canonical(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

/// Why a file in a folder is not read.
fn reason_by_extension(file: &Path) -> Option<Reason> {
    let extension = file.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    match extension.as_str() {
        known if MANIFEST_EXTENSIONS.contains(&known) => None,
        known if TEMPLATE_EXTENSIONS.contains(&known) => Some(Reason::Templated),
        known if ENCRYPTED_EXTENSIONS.contains(&known) => Some(Reason::Encrypted),
        _ if helm::archived(file).is_some() => Some(Reason::Chart),
        _ => Some(Reason::OtherFile),
    }
}

fn header(file: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    // An unreadable file has no header.
    let _ = File::open(file).and_then(|file| file.take(64).read_to_end(&mut bytes));
    bytes
}

fn is_encrypted(content: &[u8]) -> bool {
    ENCRYPTED_HEADERS.iter().any(|header| content.starts_with(header.as_bytes()))
}
