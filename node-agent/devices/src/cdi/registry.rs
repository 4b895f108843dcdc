//! Finds devices by name in the node's CDI specifications.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use trellis_model::yaml;

use super::{CdiError, Edits};

const MAX_FILES: usize = 1024;
const MAX_FILE_BYTES: u64 = 4 << 20;
const MAX_REPORTED_FILES: usize = 3;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Specification {
    cdi_version: String,
    /// `VENDOR/CLASS`
    kind: String,
    devices: Vec<Device>,
    /// Applied once if any of the devices is.
    #[serde(default)]
    container_edits: Option<Edits>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Device {
    name: String,
    container_edits: Edits,
}

#[derive(Debug, thiserror::Error)]
enum FileError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error("it is larger than {} MiB", MAX_FILE_BYTES >> 20)]
    TooLarge,
    #[error(transparent)]
    Syntax(#[from] yaml::Error),
    #[error(transparent)]
    Fields(#[from] serde_json::Error),
    #[error("cdiVersion {0:?} is not supported")]
    Version(String),
}

#[derive(Debug)]
struct Loaded {
    path: PathBuf,
    priority: usize,
    specification: Specification,
}

/// The specifications as they are now. Drivers rewrite them at any time, so each container start loads them anew.
#[derive(Debug)]
pub(crate) struct Registry {
    directories: String,
    loaded: Vec<Loaded>,
    /// One vendor's broken file does not affect the others.
    ignored: Vec<(PathBuf, FileError)>,
}

impl Registry {
    /// A device in a later directory replaces that of an earlier one.
    pub fn load(directories: &[&Path]) -> Self {
        let names: Vec<String> = directories.iter().map(|directory| directory.display().to_string()).collect();
        let mut registry = Self { directories: names.join(" or "), loaded: Vec::new(), ignored: Vec::new() };
        for (priority, directory) in directories.iter().enumerate() {
            let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
            let has_extension = |path: &PathBuf| path.extension().is_some_and(|end| end == "json" || end == "yaml");
            let files: BTreeSet<PathBuf> = paths.filter(has_extension).filter(|path| path.is_file()).collect();
            for path in files.into_iter().take(MAX_FILES) {
                match read(&path) {
                    Ok(specification) => registry.loaded.push(Loaded { path, priority, specification }),
                    Err(error) => registry.ignored.push((path, error)),
                }
            }
        }
        registry
    }

    /// The edits for devices named `VENDOR/CLASS=NAME`, in the order in which to apply them.
    pub(crate) fn edits(&self, names: &[String]) -> Result<Vec<&Edits>, CdiError> {
        let (mut edits, mut seen_names, mut seen_files) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
        for name in names.iter().filter(|name| seen_names.insert(*name)) {
            let (file, device) = self.find(name)?;
            if seen_files.insert(&file.path) {
                edits.extend(&file.specification.container_edits);
            }
            edits.push(&device.container_edits);
        }
        Ok(edits)
    }

    fn find(&self, name: &str) -> Result<(&Loaded, &Device), CdiError> {
        let (kind, device_name) = name.split_once('=').ok_or_else(|| CdiError::invalid("CDI name", name))?;
        let mut found = Vec::new();
        for file in self.loaded.iter().filter(|file| file.specification.kind == kind) {
            let devices = file.specification.devices.iter().filter(|device| device.name == device_name);
            found.extend(devices.map(|device| (file, device)));
        }
        match found[..] {
            [.., (first, _), (second, _)] if first.priority == second.priority => Err(CdiError::Ambiguous {
                name: name.to_owned(),
                first: first.path.clone(),
                second: second.path.clone(),
            }),
            [.., last] => Ok(last),
            [] => {
                let reported = self.ignored.iter().take(MAX_REPORTED_FILES);
                let ignored = reported.map(|(path, error)| format!("; ignored {}: {error}", path.display())).collect();
                Err(CdiError::Undefined { name: name.to_owned(), directories: self.directories.clone(), ignored })
            }
        }
    }
}

fn read(path: &Path) -> Result<Specification, FileError> {
    let text = io::read_to_string(File::open(path)?.take(MAX_FILE_BYTES + 1))?;
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(FileError::TooLarge);
    }
    let value = if path.extension().is_some_and(|extension| extension == "json") {
        serde_json::from_str(&text)?
    } else {
        yaml::Reader::default().text_keys(&["name", "cdiVersion"]).document(&text)?.value
    };
    let specification: Specification = serde_json::from_value(value)?;
    match specification.cdi_version.trim_start_matches('v').split_once('.') {
        Some(("0" | "1", _)) => Ok(specification),
        _ => Err(FileError::Version(specification.cdi_version)),
    }
}
