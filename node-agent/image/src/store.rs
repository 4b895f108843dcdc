//! The node's images on disk and their index in memory.
//!
//! `images/<hex of config digest>.json` names a complete image; `layers/<hex of diff id>/` is one
//! unpacked layer. A layer is renamed into place when it is complete; an image's record is written
//! after `syncfs`, so that after a power cut every layer a record names is whole.

pub(crate) mod access;
mod audit;
mod records;
pub mod sharing;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Instant,
};

use oci_spec::image::ImageConfiguration;
use serde::Deserialize;
use tokio::sync::{Mutex as AsyncMutex, Semaphore};

use audit::Integrity;
use records::Record;

use crate::{
    ImageError,
    layer::{self, Unpacked},
    lent::{self, Lent},
    partial,
    rate_limit::Blocked,
    unpack::Limits,
};

/// The format this build writes and reads.
const VERSION: &str = "1\n";

/// How a store behaves.
#[derive(Clone, Debug)]
pub struct Options {
    /// Registries, by `host[:port]`, to try over unverified HTTPS and then plain HTTP.
    pub insecure_registries: Vec<String>,
    /// Bounds on each layer.
    pub limits: Limits,
    /// Layers unpacked at once over all images: unpacking is bound by CPU and disk.
    pub layers_at_once: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self { insecure_registries: Vec::new(), limits: Limits::default(), layers_at_once: 3 }
    }
}

/// A complete image of this node.
#[derive(Clone, Debug)]
pub struct Image {
    /// Digest of its configuration: `sha256:…`.
    pub id: String,
    /// Digest of its manifest, the latest if it came with several.
    pub manifest_digest: String,
    /// Digests of its indexes, and of the manifests that it came with before: a container may know it by one of them.
    pub earlier_manifests: Vec<String>,
    /// By name, the digest of the manifest or index that its registry had there.
    pub served: BTreeMap<String, String>,
    /// In full form, sorted.
    pub names: Vec<String>,
    /// Uncompressed size of all layers.
    pub size_bytes: u64,
    /// Folders, lowest first.
    pub layers: Vec<PathBuf>,
    /// Uncompressed size of each.
    pub layer_bytes: Vec<u64>,
    /// It came (also) from an archive: no registry need have it.
    pub imported: bool,
    /// Folders that a container's writable layer begins with; see [`Image::lend`].
    pub lent: Vec<Lent>,
    /// What to run, as whom, where.
    pub config: Arc<ImageConfiguration>,
}

impl Image {
    /// The layers as an overlay takes them: topmost first. A layer that the image names more than
    /// once (an empty one, often) stands where it is topmost: overlayfs takes no folder twice, and
    /// below itself a layer shows nothing that it does not show above.
    #[must_use]
    pub fn stack(&self) -> Vec<PathBuf> {
        let mut seen = BTreeSet::new();
        self.layers.iter().rev().filter(|layer| seen.insert(*layer)).cloned().collect()
    }
}

/// The images of a node. Clones share it.
#[derive(Clone)]
pub struct ImageStore {
    pub(crate) shared: Arc<Shared>,
}

impl std::fmt::Debug for ImageStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ImageStore").field("folder", &self.shared.folder).finish_non_exhaustive()
    }
}

pub(crate) struct Shared {
    pub folder: PathBuf,
    pub options: Options,
    pub registry_config: OnceLock<PathBuf>,
    pub blocked: Arc<Blocked>,
    pub slots: Arc<Semaphore>,
    /// For layers from other nodes, so that a slow peer holds up no pull.
    pub copy_slots: Arc<Semaphore>,
    index: Mutex<Index>,
    /// One pull of a name at a time; the entry goes with its last waiter.
    pub pulls: Mutex<HashMap<String, Arc<AsyncMutex<()>>>>,
    /// One unpacking of a layer at a time; likewise.
    pub unpacking: Mutex<HashMap<String, Arc<AsyncMutex<()>>>>,
}

#[derive(Default)]
struct Index {
    by_id: BTreeMap<String, Record>,
    /// Name → id.
    names: HashMap<String, String>,
    /// By diff id; layers whose folder is complete.
    layers: HashMap<String, Layer>,
    /// Layers unpacked for an image that has no record yet: not to be collected.
    held: HashMap<String, usize>,
    /// Image id → when it came or was last taken. Of images from before this process' start: then.
    used: HashMap<String, Instant>,
    /// Ids of the spare copies.
    spares: BTreeSet<String>,
}

impl Index {
    /// The id of the image with this name, id or, whatever the tag, `repository@digest`.
    fn find(&self, name: &str) -> Result<Option<String>, ImageError> {
        let reference = crate::parse(name)?;
        let by_digest = || {
            let wanted = records::repo_digest(&reference, reference.digest()?);
            self.by_id.values().find(|record| record.repo_digests.contains(&wanted))
        };
        let by_name = self.names.get(&reference.whole());
        Ok(by_name.or_else(|| self.by_id.get(name).or_else(by_digest).map(|record| &record.id)).cloned())
    }

    /// Gives an image these names; answers which others had one of them until now.
    fn give(&mut self, names: &BTreeSet<String>, id: &str) -> BTreeSet<String> {
        let mut before = BTreeSet::new();
        for name in names {
            if let Some(old) = self.names.insert(name.clone(), id.to_owned())
                && old != id
                && let Some(record) = self.by_id.get_mut(&old)
            {
                record.remove_name(name);
                before.insert(old);
            }
        }
        before
    }
}

#[derive(Clone, Default)]
struct Layer {
    /// Uncompressed size.
    bytes: u64,
    /// Folders that it leaves out.
    implied: Vec<String>,
    integrity: Integrity,
    /// Who has downloaded it since the agent started, also for a pull that has not finished.
    readers: BTreeSet<access::Reader>,
}

/// A layer kept from collection until its image has a record; let go when it is dropped, whoever
/// has it then: a pull that was given up, too.
pub(crate) struct Held {
    shared: Arc<Shared>,
    diff_id: String,
}

impl Drop for Held {
    fn drop(&mut self) {
        self.shared.release(&self.diff_id);
    }
}

/// What a finished pull or import stores.
pub(crate) struct NewImage {
    pub id: String,
    pub manifest_digest: String,
    /// The index of an archive that led to the manifest.
    pub index_digest: Option<String>,
    pub names: Vec<String>,
    /// By name, the digest of what its registry has there; of an archive none.
    pub served: BTreeMap<String, String>,
    pub diff_ids: Vec<String>,
    pub config: serde_json::Value,
    pub imported: bool,
    pub origin: access::Origin,
    /// Empty unless it is a copy.
    pub packed: Vec<sharing::Packed>,
}

impl ImageStore {
    /// Opens the store, makes it if there is none, and sweeps what a crash left. Blocking.
    ///
    /// Cost: one small file read an image.
    pub fn open(folder: &Path, options: Options) -> Result<Self, ImageError> {
        for sub in ["images", "layers", "ingest"] {
            let path = folder.join(sub);
            fs::create_dir_all(&path).map_err(ImageError::io(path))?;
        }
        let version = folder.join("version");
        match fs::read_to_string(&version) {
            Ok(found) if found == VERSION => {}
            // Written by a release that did not wait for the disk, and then the power was cut.
            Ok(found) if found.is_empty() => records::replace(&version, VERSION.as_bytes())?,
            Ok(found) => return Err(ImageError::TooNew { path: folder.to_owned(), found: found.trim().to_owned() }),
            Err(_) => records::replace(&version, VERSION.as_bytes())?,
        }
        let index = load(folder)?;
        sweep(folder, &index)?;
        let [slots, copy_slots] = [(); 2].map(|()| Arc::new(Semaphore::new(options.layers_at_once.max(1))));
        let shared = Shared {
            folder: folder.to_owned(),
            options,
            registry_config: OnceLock::new(),
            blocked: Arc::default(),
            slots,
            copy_slots,
            index: Mutex::new(index),
            pulls: Mutex::default(),
            unpacking: Mutex::default(),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Reads mirrors and certificates from this `registries.json` at every pull. The file need not exist. Only the
    /// first call on a store has an effect.
    #[must_use]
    pub fn with_registry_config(self, file: PathBuf) -> Self {
        self.shared.registry_config.get_or_init(|| file);
        self
    }

    /// The image of this name (in any form), if the node has it.
    pub fn get(&self, name: &str) -> Result<Option<Arc<Image>>, ImageError> {
        let index = self.shared.index();
        let found = index.find(name)?;
        found.and_then(|id| index.by_id.get(&id)).map(|r| self.shared.image(r).map(Arc::new)).transpose()
    }

    /// All images, ordered by id.
    pub fn list(&self) -> Result<Vec<Image>, ImageError> {
        self.shared.index().by_id.values().map(|r| self.shared.image(r)).collect()
    }

    /// The image of this name for a container that is about to be made: it counts as used now.
    pub fn take(&self, name: &str) -> Result<Option<Arc<Image>>, ImageError> {
        let mut index = self.shared.index();
        let Some(id) = index.find(name)? else { return Ok(None) };
        index.used.insert(id.clone(), Instant::now());
        index.by_id.get(&id).map(|r| self.shared.image(r).map(Arc::new)).transpose()
    }

    /// All images, each with the time when it came or was last taken.
    pub fn uses(&self) -> Result<Vec<(Image, Instant)>, ImageError> {
        let index = self.shared.index();
        let now = Instant::now();
        let all = index.by_id.values();
        all.map(|r| Ok((self.shared.image(r)?, index.used.get(&r.id).copied().unwrap_or(now)))).collect()
    }

    /// Removes one of an image's names. Returns false, and changes nothing, unless it has this name and another. Blocking.
    pub fn remove_name(&self, name: &str) -> Result<bool, ImageError> {
        let name = crate::normalize(name)?;
        let mut index = self.shared.index();
        let record = index.names.get(&name).and_then(|id| index.by_id.get(id));
        let Some(mut record) = record.filter(|record| record.names.len() > 1).cloned() else { return Ok(false) };
        record.remove_name(&name);
        records::write(&self.shared.record(&record.id)?, &record)?;
        index.names.remove(&name);
        index.by_id.insert(record.id.clone(), record);
        Ok(true)
    }

    /// Removes these images, but for those used after `as_of`, and the layers that nobody needs
    /// then; answers which went. Blocking.
    pub fn remove(&self, ids: &[String], as_of: Instant) -> Result<Vec<String>, ImageError> {
        let (gone, doomed) = {
            let mut index = self.shared.index();
            let mut gone = Vec::new();
            for id in ids {
                if !index.by_id.contains_key(id) || index.used.get(id).is_some_and(|at| *at > as_of) {
                    continue;
                }
                let path = self.shared.record(id)?;
                fs::remove_file(&path).map_err(ImageError::io(path))?;
                index.by_id.remove(id);
                index.used.remove(id);
                gone.push(id.clone());
            }
            index.names.retain(|_, id| !gone.contains(id));
            let used: BTreeSet<String> =
                index.by_id.values().flat_map(|r| r.diff_ids.iter().chain(&r.former_layers)).cloned().collect();
            let unused: Vec<String> =
                index.layers.keys().filter(|l| !used.contains(*l) && !index.held.contains_key(*l)).cloned().collect();
            let mut doomed = Vec::new();
            for diff_id in unused {
                index.layers.remove(&diff_id);
                // Out of the way under the lock; the slow removal comes after.
                let from = self.shared.layer(&diff_id)?;
                let to = self.shared.ingest();
                fs::rename(&from, &to).map_err(ImageError::io(from))?;
                doomed.push(to);
            }
            (gone, doomed)
        };
        for path in doomed {
            trellis_sandbox::remove_tree(&path).map_err(ImageError::io(path))?;
        }
        Ok(gone)
    }
}

impl Shared {
    fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn layer(&self, diff_id: &str) -> Result<PathBuf, ImageError> {
        layer::folder(&self.folder.join("layers"), diff_id)
    }

    fn record(&self, id: &str) -> Result<PathBuf, ImageError> {
        records::path_of(&self.folder, id)
    }

    /// A fresh path for something unfinished.
    pub fn ingest(&self) -> PathBuf {
        use std::sync::atomic::{AtomicU64, Ordering};
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let n = NEXT.fetch_add(1, Ordering::Relaxed);
        self.folder.join("ingest").join(format!("{}-{n}", std::process::id()))
    }

    /// The ID of the image with this full name, and the digest of what its registry had there.
    pub fn served(&self, name: &str) -> Option<(String, String)> {
        let index = self.index();
        let record = index.by_id.get(index.names.get(name)?)?;
        Some((record.id.clone(), record.served.get(name)?.clone()))
    }

    /// Gives the full name to the image that has come from its repository with this digest, if there is one. Blocking.
    pub(crate) fn name_by_digest(&self, name: &str, digest: &str) -> Result<(), ImageError> {
        let wanted = records::repo_digest(&crate::parse(name)?, digest);
        let mut index = self.index();
        let found = index.by_id.values().find(|record| record.repo_digests.contains(&wanted));
        let Some(mut record) = found.cloned() else { return Ok(()) };
        record.names.insert(name.to_owned());
        record.served.insert(name.to_owned(), digest.to_owned());
        record.list_indexes();
        records::write(&self.record(&record.id)?, &record)?;
        let older = index.give(&record.names, &record.id);
        index.by_id.insert(record.id.clone(), record);
        write_older(&self.folder, &index, &older);
        Ok(())
    }

    /// Holds the layer if its folder is complete.
    pub fn hold(self: &Arc<Self>, diff_id: &str) -> Option<Held> {
        let mut index = self.index();
        index.layers.contains_key(diff_id).then(|| self.count(&mut index, diff_id))
    }

    /// Moves an unpacked layer into its place, also in place of a doubtful one, and holds it. Blocking.
    pub fn install(self: &Arc<Self>, place: &Path, diff_id: &str, unpacked: &Unpacked) -> Result<Held, ImageError> {
        let to = self.layer(diff_id)?;
        let integrity = |index: &Index| index.layers.get(diff_id).map(|layer| layer.integrity);
        let replaces = integrity(&self.index()) == Some(Integrity::Doubtful);
        if replaces {
            // Records already name this layer.
            audit::sync(&self.folder)?;
        }
        let mut index = self.index();
        match integrity(&index) {
            None => fs::rename(place, &to).map_err(ImageError::io(to))?,
            Some(Integrity::Doubtful) if replaces => audit::replace(&to, place)?,
            Some(_) => return Ok(self.count(&mut index, diff_id)),
        }
        let (bytes, implied) = (unpacked.bytes, unpacked.implied.clone());
        let layer = Layer { bytes, implied, integrity: Integrity::Complete, ..Layer::default() };
        index.layers.insert(diff_id.to_owned(), layer);
        Ok(self.count(&mut index, diff_id))
    }

    fn count(self: &Arc<Self>, index: &mut Index, diff_id: &str) -> Held {
        *index.held.entry(diff_id.to_owned()).or_default() += 1;
        Held { shared: Arc::clone(self), diff_id: diff_id.to_owned() }
    }

    fn release(&self, diff_id: &str) {
        let mut index = self.index();
        if let Some(count) = index.held.get_mut(diff_id) {
            *count -= 1;
            if *count == 0 {
                index.held.remove(diff_id);
            }
        }
    }

    /// Records a complete image; a name it takes leaves the image that had it before. Blocking:
    /// waits for the disk.
    pub(crate) fn commit(&self, new: NewImage) -> Result<Arc<Image>, ImageError> {
        // A copy that only adds a name or a grant has written no layer, and a failover may be waiting for it.
        let has_same_layers = self.index().by_id.get(&new.id).is_some_and(|before| before.diff_ids == new.diff_ids);
        if new.packed.is_empty() || !has_same_layers {
            audit::sync(&self.folder)?;
        }
        let known: Vec<Layer> = {
            let index = self.index();
            new.diff_ids.iter().map(|d| index.layers.get(d).cloned().unwrap_or_default()).collect()
        };
        let layer_bytes: Vec<u64> = known.iter().map(|l| l.bytes).collect();
        let complete = new.diff_ids.iter().zip(&known).filter(|(_, layer)| layer.integrity == Integrity::Complete);
        let complete_layers = complete.map(|(diff_id, _)| diff_id.clone()).collect();
        let implied: Vec<Vec<String>> = known.into_iter().map(|l| l.implied).collect();
        let folders: Vec<PathBuf> = new.diff_ids.iter().map(|d| self.layer(d)).collect::<Result<_, _>>()?;
        // Not under the lock; the layers are held.
        let lent = lent::find(&folders, &implied).map_err(ImageError::io(self.folder.join("layers")))?;
        let implied = new.diff_ids.iter().cloned().zip(implied).filter(|(_, paths)| !paths.is_empty()).collect();
        let mut index = self.index();
        let mut names: BTreeSet<String> = new.names.into_iter().collect();
        let digests: Vec<&String> =
            new.served.values().chain(&new.index_digest).chain([&new.manifest_digest]).collect();
        let mut repo_digests = records::repo_digests(&names, &digests);
        let mut imported = new.imported;
        let mut earlier_manifests = BTreeSet::new();
        let mut served = BTreeMap::new();
        let (mut origin, mut packed, mut former_layers) = (new.origin, new.packed, BTreeSet::new());
        let mut named_at: BTreeMap<_, _> = names.iter().map(|name| (name.clone(), origin.unix_millis)).collect();
        let mut spare = false;
        if let Some(before) = index.by_id.get(&new.id) {
            if origin.copied {
                if before.diff_ids != new.diff_ids {
                    let reason = "it was stored while it was being copied".to_owned();
                    return Err(ImageError::Malformed { name: new.id, reason });
                }
                origin.copied = before.origin.copied;
                spare = before.spare && !imported;
            }
            for name in &before.names {
                let time = named_at.entry(name.clone()).or_default();
                *time = before.time_of(name).max(*time);
            }
            origin.succeed(&before.origin);
            if before.diff_ids == new.diff_ids && !before.origin.copied {
                packed.clone_from(&before.packed);
            }
            let layers = before.diff_ids.iter().chain(&before.former_layers);
            former_layers.extend(layers.filter(|layer| !new.diff_ids.contains(layer)).cloned());
            names.extend(before.names.iter().cloned());
            repo_digests.extend(before.repo_digests.iter().cloned());
            imported |= before.imported;
            earlier_manifests.extend(before.earlier_manifests.iter().chain([&before.manifest_digest]).cloned());
            earlier_manifests.remove(&new.manifest_digest);
            // Another name's registry may have the image with another manifest.
            if before.manifest_digest == new.manifest_digest {
                served.extend(before.served.clone());
            }
        }
        served.extend(new.served);
        let mut record = Record {
            version: 1,
            id: new.id.clone(),
            manifest_digest: new.manifest_digest,
            earlier_manifests,
            names,
            served,
            size_bytes: layer_bytes.iter().sum(),
            diff_ids: new.diff_ids,
            layer_bytes,
            imported,
            implied,
            lent,
            complete_layers,
            repo_digests,
            origin,
            packed,
            former_layers,
            named_at,
            spare,
            config: new.config,
        };
        record.list_indexes();
        let image = self.image(&record)?;
        // Before the names leave the older images: whatever fails, each leads to an image.
        records::write(&self.record(&new.id)?, &record)?;
        let older = index.give(&record.names, &new.id);
        index.used.insert(new.id.clone(), Instant::now());
        index.by_id.insert(new.id, record);
        write_older(&self.folder, &index, &older);
        Ok(Arc::new(image))
    }

    fn image(&self, record: &Record) -> Result<Image, ImageError> {
        let config = parse_config(&record.id, &record.config)?;
        Ok(Image {
            id: record.id.clone(),
            manifest_digest: record.manifest_digest.clone(),
            earlier_manifests: record.earlier_manifests.iter().cloned().collect(),
            served: record.served.clone(),
            names: record.names.iter().cloned().collect(),
            size_bytes: record.size_bytes,
            layers: record.diff_ids.iter().map(|d| self.layer(d)).collect::<Result<_, _>>()?,
            layer_bytes: record.layer_bytes.clone(),
            imported: record.imported,
            lent: record.lent.clone(),
            config: Arc::new(config),
        })
    }
}

/// Decodes an image's configuration. The second result is its canonical form, for [`NewImage::config`].
pub(crate) fn read_config(name: &str, bytes: &[u8]) -> Result<(ImageConfiguration, serde_json::Value), ImageError> {
    let malformed = |e| ImageError::Malformed { name: name.to_owned(), reason: format!("image configuration: {e}") };
    let config: ImageConfiguration = crate::json::from_slice(bytes).map_err(malformed)?;
    let canonical = serde_json::to_value(&config).map_err(malformed)?;
    Ok((config, canonical))
}

pub(crate) fn parse_config(name: &str, config: &serde_json::Value) -> Result<ImageConfiguration, ImageError> {
    ImageConfiguration::deserialize(config)
        .map_err(|e| ImageError::Malformed { name: name.to_owned(), reason: format!("image configuration: {e}") })
}

/// Writes the records of images that lost a name to a newer one, or were brought up to date. Nothing fails where that cannot be:
/// of two records with one name the newer has it at the next start.
fn write_older(folder: &Path, index: &Index, ids: &BTreeSet<String>) {
    for record in ids.iter().filter_map(|id| index.by_id.get(id)) {
        if let Err(error) = records::path_of(folder, &record.id).and_then(|path| records::write(&path, record)) {
            tracing::warn!(image = %record.id, %error, "cannot update an image's record");
        }
    }
}

fn load(folder: &Path) -> Result<Index, ImageError> {
    let mut index = Index::default();
    let mut older = BTreeSet::new();
    // A crash may have left a name with the image that had it before, too: the newest record has it.
    for mut record in records::read(folder)? {
        if record.list_indexes() {
            older.insert(record.id.clone());
        }
        for (diff_id, bytes) in record.diff_ids.iter().zip(&record.layer_bytes) {
            let implied = record.implied.get(diff_id).cloned().unwrap_or_default();
            let complete = record.complete_layers.contains(diff_id);
            if complete || !index.layers.contains_key(diff_id) {
                let integrity = if complete { Integrity::Complete } else { Integrity::Unchecked };
                index.layers.insert(diff_id.clone(), Layer { bytes: *bytes, implied, integrity, ..Layer::default() });
            }
        }
        for former in &record.former_layers {
            if layer::folder(&folder.join("layers"), former).is_ok_and(|path| path.is_dir()) {
                // Nothing else is recorded about it, so it is not reused.
                index
                    .layers
                    .entry(former.clone())
                    .or_insert(Layer { integrity: Integrity::Doubtful, ..Layer::default() });
            }
        }
        older.extend(index.give(&record.names, &record.id));
        index.used.insert(record.id.clone(), Instant::now());
        index.by_id.insert(record.id.clone(), record);
    }
    write_older(folder, &index, &older);
    Ok(index)
}

/// Removes unfinished work and layers that no record names.
fn sweep(folder: &Path, index: &Index) -> Result<(), ImageError> {
    let used: BTreeSet<PathBuf> =
        index.layers.keys().filter_map(|d| layer::folder(&folder.join("layers"), d).ok()).collect();
    let retired = audit::retired_prefix();
    for sub in ["ingest", "layers"] {
        let dir = folder.join(sub);
        for entry in fs::read_dir(&dir).map_err(ImageError::io(&dir))? {
            let path = entry.map_err(ImageError::io(&dir))?.path();
            let may_be_mounted = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&retired));
            if used.contains(&path) || may_be_mounted || partial::is_partial(&path) {
                continue;
            }
            let is_dir = path.is_dir() && !path.is_symlink();
            let removed = if is_dir { trellis_sandbox::remove_tree(&path) } else { fs::remove_file(&path) };
            removed.map_err(ImageError::io(path))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
