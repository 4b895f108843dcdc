//! A snapshot's directory and manifest, which are the same for every backend.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use trellis_proto::file::{self, FileError};

use crate::{
    Error, Result,
    base::{layout::Layout, topology::Topology},
    disk::images,
};

pub(crate) const MANIFEST: &str = "snapshot.json";
/// In version 1, a node's disk had only its `/var/lib/trellis`.
pub(crate) const VERSION: u32 = 2;
pub(crate) const MAX_NAME_BYTES: usize = 63;

/// The contents of `snapshot.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) version: u32,
    /// Unique, unlike the name, which a later snapshot may take over.
    pub id: String,
    pub(crate) created: Timestamp,
    pub topology: Topology,
    /// The size of each disk image, by node.
    #[serde(default)]
    pub disk_bytes: BTreeMap<String, u64>,
    /// The size of each network disk, by handle. Absent if the lab did not have their driver.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_disk_bytes: Option<BTreeMap<String, u64>>,
    /// The VMs that had a network disk attached.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms_with_disks: Vec<String>,
}

/// One snapshot.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub(crate) directory: PathBuf,
    pub(crate) manifest: Manifest,
}

impl Snapshot {
    /// Fails with the names of the lab's snapshots if it has no such one.
    pub fn open(layout: &Layout, name: &str) -> Result<Self> {
        Self::read(&find(layout, name)?)
    }

    pub(crate) fn read(directory: &Path) -> Result<Self> {
        let path = directory.join(MANIFEST);
        let missing = || FileError::io(&path)(io::ErrorKind::NotFound.into());
        let manifest = file::read(&path, VERSION).and_then(|manifest| manifest.ok_or_else(missing));
        let unreadable = |error: FileError| Error::format("cannot read the snapshot", error);
        Ok(Self { directory: directory.to_owned(), manifest: manifest.map_err(unreadable)? })
    }

    pub(crate) fn write_manifest(&self, directory: &Path) -> Result<()> {
        file::write(&directory.join(MANIFEST), &self.manifest)
            .map_err(|error| Error::format("cannot write the snapshot", error))
    }

    /// The name that the user gave it.
    #[must_use]
    pub fn name(&self) -> &str {
        self.directory.file_name().and_then(|name| name.to_str()).unwrap_or_default()
    }

    /// The nodes that the lab had.
    #[must_use]
    pub fn topology(&self) -> &Topology {
        &self.manifest.topology
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Notes the sizes of the network disks that were copied into it.
    pub(crate) fn record_network_disks(&mut self) -> Result<()> {
        let directory = self.directory.join(images::DIRECTORY);
        if directory.exists() {
            self.manifest.network_disk_bytes = Some(images::sizes_in(&directory)?);
        }
        Ok(())
    }

    pub(crate) fn check_network_disks(&self) -> Result<()> {
        let Some(expected) = &self.manifest.network_disk_bytes else { return Ok(()) };
        let directory = self.directory.join(images::DIRECTORY);
        if directory.exists() && images::sizes_in(&directory)? == *expected {
            return Ok(());
        }
        Err(self.damaged(&directory))
    }

    pub(crate) fn damaged(&self, directory: &Path) -> Error {
        let why = format!("files in {} are missing or truncated; the lab was not changed", directory.display());
        Error::format(format!("snapshot {} is damaged", self.name()), why)
    }
}

pub(crate) fn root(layout: &Layout) -> PathBuf {
    layout.root.join("snapshots")
}

pub(crate) fn check_name(name: &str) -> Result<()> {
    let has_valid_bytes = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if has_valid_bytes && name.starts_with(|first: char| first.is_ascii_alphanumeric()) && name.len() <= MAX_NAME_BYTES
    {
        return Ok(());
    }
    let why =
        format!("expected 1 to {MAX_NAME_BYTES} letters, digits, '-', '_' or '.', starting with a letter or digit");
    Err(Error::format(format!("snapshot name {name:?}"), why))
}

/// The names of the lab's snapshots, sorted.
#[must_use]
pub fn names(layout: &Layout) -> Vec<String> {
    let entries = fs::read_dir(root(layout)).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.retain(|name| check_name(name).is_ok());
    names.sort();
    names
}

pub(crate) fn find(layout: &Layout, name: &str) -> Result<PathBuf> {
    check_name(name)?;
    let directory = root(layout).join(name);
    if directory.exists() {
        return Ok(directory);
    }
    let known = names(layout);
    let how = if known.is_empty() { "it has none".to_owned() } else { format!("it has {}", known.join(", ")) };
    Err(Error::lacking(format!("lab {} has no snapshot {name:?}", layout.name), how))
}
