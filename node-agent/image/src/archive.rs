//! Importing archives: OCI image layouts and `docker save`, plain or compressed.
//!
//! The archive is first copied to a file (decompressed), then its parts are read in place by
//! offset; nothing of it is unpacked but the layers themselves.

mod oci;

use std::{
    collections::{BTreeMap, HashMap},
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    sync::Arc,
};

use serde::Deserialize;
use sha2::{Digest, Sha256};
use trellis_atomic_file::ignore_missing;
use trellis_sandbox::page_cache::Writeback;

use crate::{
    Image, ImageError, ImageStore, json, layer,
    members::{EntryType, Members},
    pull::{LAYERS_MAX, verify},
    store::{
        Held, NewImage,
        access::{Origin, PUBLIC},
        read_config,
    },
    unpack::{Limits, UnpackError, clean},
};

/// Manifests, indexes and configurations are a few kilobytes.
pub(crate) const DOCUMENT_MAX_BYTES: u64 = 8 << 20;
/// Parts of an archive: layers and documents of all its images.
const PARTS_MAX: usize = 100_000;
/// All their paths together; they are held in memory.
const PATHS_MAX_BYTES: usize = 16 << 20;
/// Images in one archive.
const IMAGES_MAX: usize = 256;
/// Manifests and indexes that are read to find them: some images have one for each platform.
const MANIFESTS_MAX: usize = 4096;
/// What is refused when it is no layer.
const ITSELF: &str = "(the archive itself)";

impl ImageStore {
    /// Imports every image of an archive file, each in the variant that fits this machine best. Blocking.
    ///
    /// All or nothing an image: one that is refused leaves those before it in place.
    pub fn import(&self, archive: &Path) -> Result<Vec<Arc<Image>>, ImageError> {
        let name = archive.file_name().map_or_else(String::new, |n| n.to_string_lossy().into_owned());
        let place = self.shared.ingest();
        let result = self.import_from(archive, &name, &place);
        ignore_missing(fs::remove_file(&place)).map_err(ImageError::io(place))?;
        result
    }

    fn import_from(&self, archive: &Path, name: &str, place: &Path) -> Result<Vec<Arc<Image>>, ImageError> {
        // The other half is for its layers, which are unpacked beside it.
        let plain = decompressed(archive, place, self.disk()?.available_bytes / 2)?;
        let parts = Parts::read(&plain, name, &self.shared.options.limits)?;
        let found = if parts.has("index.json") { oci::images(&parts)? } else { docker_images(&parts)? };
        if found.is_empty() {
            return Err(parts.malformed("the archive contains no container image".to_owned()));
        }
        parts.few_enough(found.len(), "images for this machine", IMAGES_MAX)?;
        found.into_iter().map(|image| self.import_one(&parts, image)).collect()
    }

    fn import_one(&self, parts: &Parts<'_>, image: Found) -> Result<Arc<Image>, ImageError> {
        parts.few_enough(image.layers.len(), "layers in one image", LAYERS_MAX)?;
        let bytes = parts.document(&image.config)?;
        let id = layer::digest(Sha256::new_with_prefix(&bytes));
        if let Some(expected) = image.config_digest.filter(|e| *e != id) {
            return Err(ImageError::Digest {
                name: parts.name.to_owned(),
                what: "the configuration",
                found: id,
                expected,
            });
        }
        let (parsed, config) = read_config(parts.name, &bytes)?;
        let diff_ids = parsed.rootfs().diff_ids().clone();
        if diff_ids.len() != image.layers.len() {
            let reason = format!("{} layers, {} in the configuration", image.layers.len(), diff_ids.len());
            return Err(parts.malformed(reason));
        }
        let mut held = Vec::new();
        for ((path, digest), diff_id) in image.layers.iter().zip(&diff_ids) {
            held.push(match self.shared.reuse(diff_id) {
                Some(held) => held,
                None => self.import_layer(parts, path, digest.as_deref(), diff_id)?,
            });
        }
        let names = image.names.iter().filter_map(|n| crate::normalize(n).ok()).collect();
        let manifest_digest = image.manifest_digest.unwrap_or_else(|| id.clone());
        let (index_digest, served) = (image.index_digest, BTreeMap::new());
        self.shared.commit(NewImage {
            id,
            manifest_digest,
            index_digest,
            names,
            served,
            diff_ids,
            config,
            imported: true,
            origin: Origin::verified(PUBLIC.to_owned()),
            packed: Vec::new(),
        })
    }

    fn import_layer(
        &self,
        parts: &Parts<'_>,
        path: &str,
        blob: Option<&str>,
        diff_id: &str,
    ) -> Result<Held, ImageError> {
        let place = self.shared.ingest();
        let unpacked = layer::unpack_into(parts.open(path)?, &place, &self.shared.options.limits)
            .map_err(|source| ImageError::Unpack { name: parts.name.to_owned(), layer: path.to_owned(), source })?;
        let blob = blob.map_or_else(|| unpacked.blob_digest.clone(), str::to_owned);
        let done = verify(parts.name, &unpacked, &blob, diff_id)
            .and_then(|()| self.shared.install(&place, diff_id, &unpacked));
        if place.exists() {
            trellis_sandbox::remove_tree(&place).map_err(ImageError::io(place))?;
        }
        done
    }
}

/// An image of the archive, by the paths of its parts.
struct Found {
    names: Vec<String>,
    config: String,
    config_digest: Option<String>,
    manifest_digest: Option<String>,
    /// What `index.json` names: the manifest, or an index that leads to it.
    index_digest: Option<String>,
    /// Path, and the blob's digest where the format states one.
    layers: Vec<(String, Option<String>)>,
}

/// Copies the archive to `place` if it is compressed; else it is read where it lies.
fn decompressed(archive: &Path, place: &Path, room_bytes: u64) -> Result<PathBuf, ImageError> {
    let file = File::open(archive).map_err(ImageError::io(archive))?;
    let (compression, reader) = layer::decompress(file).map_err(ImageError::io(archive))?;
    if compression == layer::Compression::None {
        return Ok(archive.to_owned());
    }
    let out = File::create(place).map_err(ImageError::io(place))?;
    let copied = Writeback::default().copy(reader.take(room_bytes + 1), &out).map_err(ImageError::io(archive))?;
    if copied > room_bytes {
        let reason = format!(
            "decompresses to more than {room_bytes} bytes, half of what is free on the node's disk: a decompression \
             bomb, or make room"
        );
        return Err(ImageError::Malformed { name: archive.display().to_string(), reason });
    }
    Ok(place.to_owned())
}

fn normalized(path: &[u8]) -> String {
    clean(path).to_string_lossy().into_owned()
}

/// Where each file of the archive lies.
struct Parts<'a> {
    path: &'a Path,
    name: &'a str,
    files: HashMap<String, (u64, u64)>,
    links: HashMap<String, String>,
}

impl<'a> Parts<'a> {
    fn read(path: &'a Path, name: &'a str, limits: &Limits) -> Result<Self, ImageError> {
        let broken = |source: UnpackError| match source {
            UnpackError::Stream(e) => {
                ImageError::Malformed { name: name.to_owned(), reason: format!("not a tar archive: {e}") }
            }
            source => ImageError::Unpack { name: name.to_owned(), layer: ITSELF.to_owned(), source },
        };
        let file = File::open(path).map_err(ImageError::io(path))?;
        let mut members = Members::seeking(file, limits.extension_bytes);
        let mut parts = Self { path, name, files: HashMap::new(), links: HashMap::new() };
        let mut path_bytes = 0;
        while let Some(member) = members.next().map_err(broken)? {
            let at = normalized(&member.path);
            path_bytes += at.len() + member.link_target.len();
            match member.kind {
                EntryType::File if member.sparse.is_none() => {
                    parts.files.insert(at, (member.offset, member.size));
                }
                // `docker save` of old links equal layers to each other.
                EntryType::Symlink => {
                    let target = normalized(&[at.as_bytes(), b"/../", &member.link_target].concat());
                    parts.links.insert(at, target);
                }
                EntryType::HardLink => {
                    parts.links.insert(at, normalized(&member.link_target));
                }
                _ => {}
            }
            if parts.files.len() + parts.links.len() > PARTS_MAX {
                return Err(parts.malformed(format!("more than {PARTS_MAX} files")));
            }
            if path_bytes > PATHS_MAX_BYTES {
                return Err(parts.malformed(format!("more than {PATHS_MAX_BYTES} bytes of paths")));
            }
        }
        Ok(parts)
    }

    fn has(&self, path: &str) -> bool {
        self.files.contains_key(path)
    }

    fn find(&self, path: &str) -> Result<(u64, u64), ImageError> {
        let key = normalized(path.as_bytes());
        let linked = || self.files.get(self.links.get(&key)?);
        self.files.get(&key).or_else(linked).copied().ok_or_else(|| self.missing(path))
    }

    fn missing(&self, path: &str) -> ImageError {
        self.malformed(format!("{path:?} is referenced but missing from the archive"))
    }

    fn open(&self, path: &str) -> Result<io::Take<File>, ImageError> {
        let (offset, size) = self.find(path)?;
        let mut file = File::open(self.path).map_err(ImageError::io(self.path))?;
        file.seek(SeekFrom::Start(offset)).map_err(ImageError::io(self.path))?;
        Ok(file.take(size))
    }

    fn document(&self, path: &str) -> Result<Vec<u8>, ImageError> {
        let (_, size) = self.find(path)?;
        if size > DOCUMENT_MAX_BYTES {
            return Err(self.malformed(format!("{path:?} has {size} bytes, the limit is {DOCUMENT_MAX_BYTES}")));
        }
        let mut bytes = Vec::new();
        self.open(path)?.read_to_end(&mut bytes).map_err(ImageError::io(self.path))?;
        Ok(bytes)
    }

    fn json<T: serde::de::DeserializeOwned>(&self, path: &str) -> Result<T, ImageError> {
        json::from_slice(&self.document(path)?).map_err(|e| self.malformed(format!("{path}: {e}")))
    }

    /// A document named by its digest, which is checked.
    fn blob<T: serde::de::DeserializeOwned>(&self, digest: &str) -> Result<T, ImageError> {
        let path = self.blob_path(digest)?;
        let bytes = self.document(&path)?;
        let found = layer::digest(Sha256::new_with_prefix(&bytes));
        if found != digest {
            let expected = digest.to_owned();
            return Err(ImageError::Digest { name: self.name.to_owned(), what: "a manifest", found, expected });
        }
        json::from_slice(&bytes).map_err(|e| self.malformed(format!("{path}: {e}")))
    }

    fn blob_path(&self, digest: &str) -> Result<String, ImageError> {
        layer::folder(Path::new("blobs/sha256"), digest).map(|p| p.display().to_string())
    }

    fn few_enough(&self, count: usize, what: &str, limit: usize) -> Result<(), ImageError> {
        match count <= limit {
            true => Ok(()),
            false => Err(self.malformed(format!("it exceeds the limit of {limit} {what}"))),
        }
    }

    fn malformed(&self, reason: String) -> ImageError {
        ImageError::Malformed { name: self.name.to_owned(), reason }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerImage {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

fn docker_images(parts: &Parts<'_>) -> Result<Vec<Found>, ImageError> {
    if !parts.has("manifest.json") {
        return Err(parts.malformed("it contains neither index.json (OCI) nor manifest.json (Docker)".to_owned()));
    }
    let images: Vec<DockerImage> = parts.json("manifest.json")?;
    Ok(images
        .into_iter()
        .map(|image| Found {
            names: image.repo_tags.unwrap_or_default(),
            config: image.config,
            config_digest: None,
            manifest_digest: None,
            index_digest: None,
            layers: image.layers.into_iter().map(|l| (l, None)).collect(),
        })
        .collect())
}
