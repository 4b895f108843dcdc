//! Copying an image from the store of one node to that of another.
//!
//! A store keeps layers unpacked, so it cannot serve the registry's blobs. It packs them again, and an image's
//! [`Contents`] list the hashes of those archives. The receiver checks everything against the hash of that list, the
//! *content digest*, which it must have from somewhere that it trusts.
//!
//! A copied layer is stored under the hash of its archive, not under its diff ID. So it never stands in for a layer of
//! an image that comes from a registry.

mod pack;
mod pax;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    sync::Arc,
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream, stream::BoxStream};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::sync::oneshot;
use tokio_util::io::{StreamReader, SyncIoBridge};

pub use self::pax::append_pax_record;
pub use super::access::{PRELOADED, PUBLIC, grant, secret_grant};
use super::{Held, Image, ImageStore, NewImage, Record, access::Origin, parse_config};
use crate::{
    ImageError, layer,
    pull::{Keyed, LAYERS_MAX, blocking},
    unpack::Limits,
};

/// A layer's archive, in pieces.
pub type LayerStream = BoxStream<'static, io::Result<Bytes>>;

/// An image as other nodes and the control plane see it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// Digest of its configuration.
    pub id: String,
    /// In full form.
    pub names: Vec<String>,
    /// `repository@digest` for its manifests and indexes.
    pub repo_digests: Vec<String>,
    /// Digest of its manifest.
    pub manifest_digest: String,
    /// By name, the digest of what the registry had there.
    pub served: BTreeMap<String, String>,
    /// Uncompressed size of all layers.
    pub size_bytes: u64,
    /// Who may use it; see [`grant`].
    pub grants: Vec<String>,
    /// When the first node pulled or imported it; 0 if that is not known. If it was looked up by a name: when that name
    /// was last known to stand for it.
    pub unix_millis: u64,
    /// Garbage collection keeps it as long as it has a name.
    pub imported: bool,
}

impl From<&Record> for Summary {
    fn from(record: &Record) -> Self {
        Self {
            id: record.id.clone(),
            names: record.names.iter().cloned().collect(),
            repo_digests: record.repo_digests.iter().cloned().collect(),
            manifest_digest: record.manifest_digest.clone(),
            served: record.served.clone(),
            size_bytes: record.size_bytes,
            grants: record.grants(),
            unix_millis: record.origin.unix_millis,
            imported: record.imported,
        }
    }
}

/// The hash and length of a layer's canonical archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Packed {
    digest: String,
    bytes: u64,
}

/// An image's configuration and the hashes of its unpacked layers.
#[derive(Debug, Serialize, Deserialize)]
pub struct Contents {
    config: serde_json::Value,
    layers: Vec<Packed>,
}

impl Contents {
    fn new(mut config: serde_json::Value, layers: Vec<Packed>) -> Self {
        config.sort_all_objects();
        Self { config, layers }
    }

    /// Decodes what another node has sent, if it has this content digest.
    pub fn verified(json: &[u8], digest: &str) -> Result<Self, ImageError> {
        let found = layer::digest(Sha256::new_with_prefix(json));
        if found != digest {
            return Err(mismatch("its list of contents", &found, digest));
        }
        serde_json::from_slice(json).map_err(|error| invalid(digest, error.to_string()))
    }

    /// The same on every node that has the image.
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        // Strings and numbers always encode.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// The content digest.
    #[must_use]
    pub fn digest(&self) -> String {
        layer::digest(Sha256::new_with_prefix(self.to_json()))
    }
}

/// The layers of an image, kept from garbage collection until [`ImageStore::add_copy`] records it.
pub struct Received {
    config: serde_json::Value,
    packed: Vec<Packed>,
    layers: Vec<Held>,
}

impl ImageStore {
    /// All images, ordered by ID. It is cheaper than [`ImageStore::list`].
    #[must_use]
    pub fn summaries(&self) -> Vec<Summary> {
        self.shared.index().by_id.values().map(Summary::from).collect()
    }

    /// The image with this name or ID.
    #[must_use]
    pub fn summary(&self, name: &str) -> Option<Summary> {
        let index = self.shared.index();
        let record = index.by_id.get(&index.find(name).ok()??)?;
        Some(Summary { unix_millis: record.time_of(&crate::normalize(name).ok()?), ..record.into() })
    }

    /// Whether the image with this full name came from its registry by way of another node.
    #[must_use]
    pub fn is_copy_of_pull(&self, name: &str) -> bool {
        let index = self.shared.index();
        let record = index.names.get(name).and_then(|id| index.by_id.get(id));
        record.is_some_and(|record| record.origin.copied && record.served.contains_key(name))
    }

    /// The IDs of the images that are here only as spare copies, whether or not those are still needed.
    #[must_use]
    pub fn spare_only(&self) -> BTreeSet<String> {
        self.shared.index().by_id.values().filter(|record| record.spare).map(|record| record.id.clone()).collect()
    }

    /// Adds an image to [`ImageStore::spare_only`], unless this node pulled or imported it, or takes it out.
    pub async fn set_spare_only(&self, id: &str, spare: bool) -> Result<(), ImageError> {
        let wanted = move |record: &Record| spare && record.origin.copied && !record.imported;
        if self.shared.index().by_id.get(id).is_none_or(|record| record.spare == wanted(record)) {
            return Ok(());
        }
        let (shared, id) = (Arc::clone(&self.shared), id.to_owned());
        let change = move |record: &mut Record| {
            record.spare = wanted(record);
            true
        };
        blocking(move || shared.update(&id, change)).await.map(drop)
    }

    /// Marks the images that garbage collection removes first when the disk is full, and otherwise keeps.
    pub fn set_spares(&self, ids: BTreeSet<String>) {
        self.shared.index().spares = ids;
    }

    pub(crate) fn spares(&self) -> BTreeSet<String> {
        self.shared.index().spares.clone()
    }

    /// Cost: the first call for an image that was not copied reads those of its layers that no other call has read.
    pub async fn contents(&self, id: &str) -> Result<Contents, ImageError> {
        let lock = Keyed::lock(&self.shared.pulls, format!("contents of {id}"));
        let _one = lock.mutex.lock().await;
        let (config, mut packed, layers) = {
            let index = self.shared.index();
            let record = index.by_id.get(id).ok_or_else(|| absent(id))?;
            (record.config.clone(), record.packed.clone(), record.diff_ids.clone())
        };
        if packed.len() != layers.len() {
            if !self.shared.is_complete(id).await {
                return Err(invalid(id, "an older release unpacked it, and it may lack files".to_owned()));
            }
            let (store, id) = (self.clone(), id.to_owned());
            packed = blocking(move || store.hash_layers(&id, &layers)).await?;
        }
        Ok(Contents::new(config, packed))
    }

    fn hash_layers(&self, id: &str, layers: &[String]) -> Result<Vec<Packed>, ImageError> {
        let known = |layer: &String| {
            let index = self.shared.index();
            // A copy's hashes are only another node's word about the layers that were already here.
            let own = index.by_id.values().filter(|record| !record.origin.copied);
            let mut all = own.flat_map(|record| record.diff_ids.iter().zip(&record.packed));
            all.find(|(other, _)| *other == layer).map(|(_, packed)| packed.clone())
        };
        let mut packed = Vec::new();
        for layer in layers {
            packed.push(match known(layer) {
                Some(known) => known,
                None => {
                    let mut hasher = layer::LayerHash::new();
                    self.pack_layer(layer, &mut hasher)?;
                    Packed { bytes: hasher.bytes, digest: hasher.digest() }
                }
            });
        }
        self.shared.update(id, |record| {
            let is_same = record.diff_ids == layers;
            if is_same {
                record.packed.clone_from(&packed);
            }
            is_same
        })?;
        Ok(packed)
    }

    /// Writes an image's layer, counted from the lowest, as a tar archive. Blocking.
    pub fn write_layer(&self, id: &str, index: usize, out: &mut dyn Write) -> Result<(), ImageError> {
        let layer = self.shared.index().by_id.get(id).and_then(|record| record.diff_ids.get(index).cloned());
        self.pack_layer(&layer.ok_or_else(|| absent(id))?, out)
    }

    fn pack_layer(&self, layer: &str, out: &mut dyn Write) -> Result<(), ImageError> {
        let _held = self.shared.hold(layer).ok_or_else(|| absent(layer))?;
        let implied = self.shared.index().layers.get(layer).map(|layer| layer.implied.clone()).unwrap_or_default();
        let root = self.shared.layer(layer)?;
        pack::pack(&root, &implied, out).map_err(ImageError::io(root))
    }

    /// Unpacks and verifies the layers that this store lacks, up to `at_once` at a time. `open` gives a layer's archive.
    pub async fn receive(
        &self,
        contents: Contents,
        at_once: usize,
        open: &(dyn Fn(usize) -> LayerStream + Sync),
    ) -> Result<Received, ImageError> {
        let Contents { config, layers: packed } = contents;
        let diff_ids = parse_config("a copied image", &config)?.rootfs().diff_ids().clone();
        if diff_ids.len() != packed.len() || packed.len() > LAYERS_MAX {
            return Err(invalid(
                "a copied image",
                format!("{} layers, {} in the configuration", packed.len(), diff_ids.len()),
            ));
        }
        // Not `map` over the stream: its closure would make this future not Send.
        let mut layers = Vec::new();
        for (index, (diff_id, packed)) in diff_ids.into_iter().zip(&packed).enumerate() {
            layers.push(self.receive_layer(diff_id, packed.clone(), index, open));
        }
        let mut layers: Vec<(usize, Held)> =
            stream::iter(layers).buffer_unordered(at_once.max(1)).try_collect().await?;
        layers.sort_by_key(|(index, _)| *index);
        Ok(Received { config, packed, layers: layers.into_iter().map(|(_, held)| held).collect() })
    }

    async fn receive_layer(
        &self,
        diff_id: String,
        packed: Packed,
        index: usize,
        open: &(dyn Fn(usize) -> LayerStream + Sync),
    ) -> Result<(usize, Held), ImageError> {
        let lock = Keyed::lock(&self.shared.unpacking, format!("copy of {}", packed.digest));
        let _one = lock.mutex.lock().await;
        let (shared, digest) = (Arc::clone(&self.shared), packed.digest.clone());
        if let Some(held) = blocking(move || Ok(shared.reuse(&diff_id).or_else(|| shared.reuse(&digest)))).await? {
            return Ok((index, held));
        }
        let shared = Arc::clone(&self.shared);
        let slot = Arc::clone(&shared.copy_slots).acquire_owned().await;
        // The unpacking thread stops when this future is dropped.
        let (_waiting, cancelled) = oneshot::channel::<()>();
        let reader = SyncIoBridge::new(StreamReader::new(open(index).take_until(cancelled)));
        let held = blocking(move || {
            let (_slot, place, limits) = (slot, shared.ingest(), &shared.options.limits);
            let limits = Limits { layer_bytes: limits.layer_bytes.min(packed.bytes), ..limits.clone() };
            let failed = |error| invalid(&packed.digest, format!("cannot unpack the layer: {error}"));
            let unpacked = layer::unpack_into(reader, &place, &limits).map_err(failed)?;
            let installed = if unpacked.diff_id == packed.digest {
                shared.install(&place, &packed.digest, &unpacked)
            } else {
                Err(mismatch("a layer", &unpacked.diff_id, &packed.digest))
            };
            if place.exists() {
                trellis_sandbox::remove_tree(&place).map_err(ImageError::io(place))?;
            }
            installed
        });
        Ok((index, held.await?))
    }

    /// The layers of an image that is already here, to give it another name or grant. Fails unless it has this content
    /// digest: knowing an ID gives no right to the image.
    pub async fn reuse_image(&self, id: &str, content_digest: &str) -> Result<Received, ImageError> {
        let contents = self.contents(id).await?;
        if contents.digest() != content_digest {
            return Err(mismatch("this node's image with the same ID", &contents.digest(), content_digest));
        }
        let keys = self.shared.index().by_id.get(id).ok_or_else(|| absent(id))?.diff_ids.clone();
        let layers =
            keys.iter().map(|key| self.shared.hold(key).ok_or_else(|| absent(id))).collect::<Result<_, _>>()?;
        Ok(Received { config: contents.config, packed: contents.layers, layers })
    }

    /// Records a received image. Its `repo_digests` and `size_bytes` are computed here.
    pub async fn add_copy(&self, image: Summary, received: Received) -> Result<Arc<Image>, ImageError> {
        let shared = Arc::clone(&self.shared);
        blocking(move || {
            let Received { config, packed, layers } = received;
            let diff_ids: Vec<String> = layers.iter().map(|held| held.diff_id.clone()).collect();
            shared.commit(NewImage {
                id: image.id,
                manifest_digest: image.manifest_digest,
                index_digest: None,
                names: image.names,
                served: image.served,
                diff_ids,
                config,
                imported: image.imported,
                origin: Origin { grants: image.grants, unix_millis: image.unix_millis, copied: true },
                packed,
            })
        })
        .await
    }
}

fn invalid(name: &str, reason: String) -> ImageError {
    ImageError::Malformed { name: name.to_owned(), reason }
}

fn absent(id: &str) -> ImageError {
    invalid(id, "it is not on this node".to_owned())
}

fn mismatch(what: &str, found: &str, expected: &str) -> ImageError {
    invalid(expected, format!("{what} has the digest {found} instead"))
}
