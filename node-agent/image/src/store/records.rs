//! The images' records on disk: a file each, named by the image's id.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::Write,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use trellis_atomic_file::{AtomicFile, directory_of, sync_directory_of};

use super::{access::Origin, sharing::Packed};
use crate::{ImageConfiguration, ImageError, Reference, layer, lent::Lent};

/// What is kept of a complete image.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) version: u32,
    pub(super) id: String,
    pub(super) manifest_digest: String,
    /// Also the indexes; see [`Record::list_indexes`]. Releases before kept the latest only.
    #[serde(default)]
    pub(super) earlier_manifests: BTreeSet<String>,
    pub(super) names: BTreeSet<String>,
    /// By name, the digest of the manifest or index that its registry had there when that led to
    /// `manifest_digest`. Releases before did not keep it: such an image is fetched once more.
    #[serde(default)]
    pub(super) served: BTreeMap<String, String>,
    pub(super) size_bytes: u64,
    pub(super) diff_ids: Vec<String>,
    pub(super) layer_bytes: Vec<u64>,
    #[serde(default)]
    pub(super) imported: bool,
    /// By diff id, of the layers that leave folders out. Releases before did not know.
    #[serde(default)]
    pub(super) implied: BTreeMap<String, Vec<String>>,
    #[serde(default)]
    pub(super) lent: Vec<Lent>,
    /// Diff ids of the layers that need no [audit](super::audit).
    #[serde(default)]
    pub(super) complete_layers: BTreeSet<String>,
    /// `repository@digest` for each manifest and index that it came with. Unlike a name, these never move on.
    #[serde(default)]
    pub(super) repo_digests: BTreeSet<String>,
    #[serde(default)]
    pub(super) origin: Origin,
    /// For each layer, once it is known.
    #[serde(default)]
    pub(super) packed: Vec<Packed>,
    /// The layers of a copy that a pull or import has replaced. Containers may still have them mounted.
    #[serde(default)]
    pub(super) former_layers: BTreeSet<String>,
    /// By name, when it was last known to stand for this image, in Unix milliseconds.
    #[serde(default)]
    pub(super) named_at: BTreeMap<String, u64>,
    /// It is here only as a spare copy, and goes when that is no longer needed.
    #[serde(default)]
    pub(super) spare: bool,
    pub(super) config: serde_json::Value,
}

impl Record {
    pub(super) fn time_of(&self, name: &str) -> u64 {
        self.named_at.get(name).copied().unwrap_or(self.origin.unix_millis)
    }

    pub(super) fn remove_name(&mut self, name: &str) {
        self.names.remove(name);
        self.served.remove(name);
        self.named_at.remove(name);
    }

    /// A container's `imageID` has a digest from `served`. The image must stay while it runs, also when the name has moved
    /// on, and under 0.9.0, which compares only the manifests. Returns whether any was new.
    pub(super) fn list_indexes(&mut self) -> bool {
        let before = self.earlier_manifests.len();
        let indexes = self.served.values().filter(|digest| **digest != self.manifest_digest);
        self.earlier_manifests.extend(indexes.cloned());
        self.earlier_manifests.len() > before
    }

    /// Brings a record of a release before 0.5.0 up to date, in memory.
    fn upgrade(&mut self) {
        if self.repo_digests.is_empty() {
            let digests: Vec<&String> = self.served.values().chain([&self.manifest_digest]).collect();
            self.repo_digests = repo_digests(&self.names, &digests);
        }
        // Those releases stored the configuration as it came, and ignored keys in another case, such as `user`.
        let before = super::parse_config(&self.id, &self.config).ok();
        match super::read_config(&self.id, self.config.to_string().as_bytes()) {
            Ok((config, canonical)) => {
                let process = |image: &ImageConfiguration| {
                    let config = image.config().clone().unwrap_or_default();
                    (config.user().clone(), config.entrypoint().clone(), config.cmd().clone(), config.env().clone())
                };
                if before.is_some_and(|before| process(&before) != process(&config)) {
                    let message = "an older release misread this image's user, command or environment";
                    tracing::warn!(image = self.id, names = ?self.names, "{message}; restart its Pods to correct that");
                }
                self.config = canonical;
            }
            Err(error) => tracing::warn!(%error, names = ?self.names, "ignoring an invalid field; rebuild the image"),
        }
    }
}

/// `repository@digest` for these names with each of the digests, and with their own.
pub(super) fn repo_digests(names: &BTreeSet<String>, digests: &[&String]) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for name in names.iter().filter_map(|name| crate::parse(name).ok()) {
        let digests = digests.iter().map(|digest| digest.as_str()).chain(name.digest());
        all.extend(digests.map(|digest| repo_digest(&name, digest)));
    }
    all
}

pub(super) fn repo_digest(name: &Reference, digest: &str) -> String {
    format!("{}/{}@{digest}", name.registry(), name.repository())
}

pub(super) fn path_of(folder: &Path, id: &str) -> Result<PathBuf, ImageError> {
    layer::folder(&folder.join("images"), id).map(|p| p.with_extension("json"))
}

pub(super) fn write(path: &Path, record: &Record) -> Result<(), ImageError> {
    let bytes = serde_json::to_vec(record).map_err(|e| ImageError::io(path)(e.into()))?;
    replace(path, &bytes)
}

/// When this returns, the file is on disk, whole.
pub(super) fn replace(path: &Path, bytes: &[u8]) -> Result<(), ImageError> {
    let temporary = path.with_extension("tmp");
    let mut replacement = AtomicFile::recreate(&temporary, 0o666).map_err(ImageError::io(&temporary))?;
    // Not `persist`, so that an error names the path of the step that failed.
    replacement.write_all(bytes).and_then(|()| replacement.file().sync_all()).map_err(ImageError::io(&temporary))?;
    replacement.rename(path).map_err(ImageError::io(path))?;
    sync_directory_of(path).map_err(ImageError::io(directory_of(path)))
}

/// The records of images whose layers are all there, the oldest first. What is unfinished is removed.
pub(super) fn read(folder: &Path) -> Result<Vec<Record>, ImageError> {
    let images = folder.join("images");
    let mut records = Vec::new();
    for entry in fs::read_dir(&images).map_err(ImageError::io(&images))? {
        let path = entry.map_err(ImageError::io(&images))?.path();
        if path.extension().is_none_or(|e| e != "json") {
            fs::remove_file(&path).map_err(ImageError::io(path))?;
            continue;
        }
        let bytes = fs::read(&path).map_err(ImageError::io(&path))?;
        let mut record: Record = match serde_json::from_slice(&bytes) {
            Ok(record) => record,
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "an image record does not parse; its image is pulled again when needed");
                continue;
            }
        };
        let complete =
            record.diff_ids.iter().all(|d| layer::folder(&folder.join("layers"), d).is_ok_and(|p| p.is_dir()));
        if !complete {
            tracing::warn!(image = %record.id, "an image is missing a layer; it will be pulled again when needed");
            continue;
        }
        let written = fs::metadata(&path).and_then(|m| m.modified()).map_err(ImageError::io(&path))?;
        record.upgrade();
        records.push((written, record));
    }
    records.sort_by_key(|(written, _)| *written);
    Ok(records.into_iter().map(|(_, record)| record).collect())
}
