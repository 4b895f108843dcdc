//! The node's plugin list: the first usable file in the configuration directory, by name.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{Error, discovery};

/// The type of the plugin that stands for netd.
pub(crate) const BUILT_IN: &str = "trellis";
/// In ascending order. Results before 0.3.0 cannot be chained.
pub(crate) const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
const MAX_FILE_BYTES: u64 = 1 << 20;
const MAX_PLUGINS: usize = 32;

/// Plugins that create the interface that they are given. Their `ADD` would fail, and their `DEL` would delete netd's.
const CREATE_INTERFACE: [&str; 16] = [
    "antrea",
    "bridge",
    "calico",
    "cilium-cni",
    "dummy",
    "flannel",
    "host-device",
    "ipvlan",
    "kube-ovn",
    "loopback",
    "macvlan",
    "ovn-k8s-cni-overlay",
    "ptp",
    "tap",
    "vlan",
    "weave-net",
];
/// What k3s, Podman and other networks chain to their own plugin by default.
const USUAL_COMPANIONS: [&str; 5] = ["bandwidth", "dnsname", "firewall", "portmap", "tuning"];

/// What is wrong with a configuration file.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum ConfigError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Json(#[from] serde_json::Error),
    #[error("it is larger than {} bytes", MAX_FILE_BYTES)]
    TooLarge,
    #[error("the name {0:?} must start with a letter or digit, and contain only those, '_', '.' and '-'")]
    Name(String),
    #[error("cniVersion {0:?} is not one of {supported}", supported = VERSIONS.join(", "))]
    Version(String),
    #[error("it has {0} plugins, but must have 1 to {max}", max = MAX_PLUGINS)]
    PluginCount(usize),
    #[error("the type {0:?} is not a file name")]
    Type(String),
    #[error(
        "the plugin {0:?} would create eth0, which netd does. Remove the file if another network left it, or use \
         Multus for a second interface"
    )]
    CreatesInterface(String),
}

/// One plugin's configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Plugin {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    #[serde(flatten)]
    pub(crate) fields: Map<String, Value>,
}

impl Plugin {
    pub(crate) fn is_built_in(&self) -> bool {
        self.kind == BUILT_IN
    }

    pub(crate) fn is_multus(&self) -> bool {
        self.kind == "multus" || self.is_thick_multus()
    }

    pub(crate) fn is_thick_multus(&self) -> bool {
        self.kind == "multus-shim"
    }

    pub(crate) fn has_capability(&self, name: &str) -> bool {
        self.fields.get("capabilities").is_some_and(|all| all[name] == true)
    }

    fn creates_interface(&self) -> bool {
        CREATE_INTERFACE.contains(&self.kind.as_str())
    }
}

/// A network configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct List {
    pub(crate) file: PathBuf,
    pub(crate) name: String,
    pub(crate) cni_version: String,
    pub(crate) plugins: Vec<Plugin>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Header {
    name: String,
    #[serde(default)]
    cni_version: String,
    #[serde(default)]
    cni_versions: Vec<String>,
    #[serde(default)]
    load_only_inlined_plugins: bool,
    #[serde(default)]
    plugins: Vec<Plugin>,
}

impl List {
    pub(crate) fn load(file: &Path) -> Result<Self, ConfigError> {
        let bytes = read(file)?;
        let header: Header = serde_json::from_slice(&bytes)?;
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
        if !header.name.starts_with(|c: char| c.is_ascii_alphanumeric()) || !header.name.chars().all(is_allowed) {
            return Err(ConfigError::Name(header.name));
        }
        let mut plugins = header.plugins;
        if !has_extension(file, &["conflist"]) {
            plugins = vec![serde_json::from_slice(&bytes)?];
        } else if !header.load_only_inlined_plugins {
            for extra in files(&file.with_file_name(&header.name), &["conf"])? {
                plugins.push(serde_json::from_slice(&read(&extra)?)?);
            }
        }
        let is_offered =
            |version: &&str| header.cni_version == *version || header.cni_versions.iter().any(|v| v == version);
        let newest = VERSIONS.into_iter().rfind(is_offered);
        let cni_version = newest.map_or(header.cni_version, str::to_owned);
        Ok(Self { file: file.to_owned(), name: header.name, cni_version, plugins })
    }

    /// Whether this is the unchanged configuration of another network, which adds nothing to netd's.
    pub(crate) fn is_foreign(&self) -> bool {
        self.plugins.split_first().is_some_and(|(first, rest)| {
            first.creates_interface() && rest.iter().all(|plugin| USUAL_COMPANIONS.contains(&plugin.kind.as_str()))
        })
    }

    fn validate(&self) -> Result<(), ConfigError> {
        if !VERSIONS.contains(&self.cni_version.as_str()) {
            return Err(ConfigError::Version(self.cni_version.clone()));
        }
        if !(1..=MAX_PLUGINS).contains(&self.plugins.len()) {
            return Err(ConfigError::PluginCount(self.plugins.len()));
        }
        for plugin in &self.plugins {
            if plugin.kind.is_empty() || plugin.kind.contains(['/', '\\', '\0']) {
                return Err(ConfigError::Type(plugin.kind.clone()));
            }
            if plugin.creates_interface() {
                return Err(ConfigError::CreatesInterface(plugin.kind.clone()));
            }
        }
        Ok(())
    }

    /// The plugins that are programs of their own.
    pub(crate) fn external(&self) -> impl Iterator<Item = &Plugin> {
        self.plugins.iter().filter(|plugin| !plugin.is_built_in())
    }

    pub(crate) fn is_at_least(&self, version: &str) -> bool {
        self.cni_version.as_str() >= version
    }
}

/// The list for new Pods. A broken file is an error, since skipping it could start Pods outside their mesh.
pub(crate) fn active(dir: &Path) -> Result<Option<List>, Error> {
    let candidates = files(dir, &["conf", "conflist", "json"]).map_err(Error::io(dir))?;
    for file in candidates.into_iter().filter(|file| !discovery::is_list_link(file)) {
        let invalid = |source| Error::Config { file: file.clone(), source };
        let list = List::load(&file).map_err(invalid)?;
        if !list.is_foreign() {
            list.validate().map_err(invalid)?;
            return Ok(Some(list));
        }
    }
    Ok(None)
}

fn has_extension(file: &Path, extensions: &[&str]) -> bool {
    file.extension().is_some_and(|found| extensions.iter().any(|wanted| found == *wanted))
}

/// Sorted by name.
pub(crate) fn files(dir: &Path, extensions: &[&str]) -> io::Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(Vec::new());
        }
        entries => entries?,
    };
    let mut found = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    // A dangling link is a broken list, not an absent one.
    found.retain(|path| has_extension(path, extensions) && (path.is_file() || !path.exists()));
    found.sort();
    Ok(found)
}

fn read(file: &Path) -> Result<Vec<u8>, ConfigError> {
    let mut bytes = Vec::new();
    File::open(file)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES { Err(ConfigError::TooLarge) } else { Ok(bytes) }
}

#[cfg(test)]
#[path = "config_tests.rs"]
mod tests;
