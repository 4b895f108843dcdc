//! Layers that a release before 0.5.0 unpacked.
//!
//! Those releases skipped the entries after a link or directory whose header had a size, dropped ACLs and device nodes,
//! and applied the umask to FIFOs. The archive is gone, but its length was recorded. A layer whose files add up to
//! that length is complete. Any other is *doubtful*: it stays in use with a warning, until a pull or import replaces it.

use std::{
    collections::HashSet,
    fs::{self, File},
    io,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{Held, Image, ImageStore, Shared, records};
use crate::{ImageError, pull::blocking};

const BLOCK_BYTES: u64 = 512;
const END_MARKER_BYTES: u64 = 2 * BLOCK_BYTES;
/// GNU tar and Python pad an archive to a multiple of this.
const RECORD_BYTES: u64 = 10240;
/// The longest name or link target that fits a header's field.
const NAME_FIELD_BYTES: u64 = 100;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Integrity {
    #[default]
    Unchecked,
    Complete,
    Doubtful,
}

impl ImageStore {
    /// A warning if an older release unpacked one of the image's layers, and may have left out files.
    ///
    /// Cost: the first call for such a layer reads the metadata of all its files.
    pub async fn unpack_warning(&self, image: &Image) -> Option<String> {
        if self.shared.is_complete(&image.id).await {
            return None;
        }
        let name = image.names.first().unwrap_or(&image.id);
        let remedy = if image.imported { "import it again" } else { "pull it again with imagePullPolicy: Always" };
        Some(format!("image {name} was unpacked by a release before 0.5.0, and may lack files; {remedy}"))
    }
}

impl Shared {
    /// Whether none of the image's layers is doubtful.
    pub async fn is_complete(self: &Arc<Self>, id: &str) -> bool {
        let open: Vec<String> = {
            let index = self.index();
            let diff_ids = index.by_id.get(id).into_iter().flat_map(|record| &record.diff_ids);
            let is_open = |d: &&String| index.layers.get(*d).is_some_and(|l| l.integrity != Integrity::Complete);
            diff_ids.filter(is_open).cloned().collect()
        };
        if open.is_empty() {
            return true;
        }
        let shared = Arc::clone(self);
        blocking(move || Ok(open.iter().all(|diff_id| shared.reuse(diff_id).is_some()))).await.unwrap_or(false)
    }

    /// Holds the layer unless it is missing or doubtful. Blocking.
    pub fn reuse(self: &Arc<Self>, diff_id: &str) -> Option<Held> {
        let held = self.hold(diff_id)?;
        let layer = self.index().layers.get(diff_id)?.clone();
        if layer.integrity == Integrity::Unchecked {
            let complete = accounts_for(&self.layer(diff_id).ok()?, &layer.implied, layer.bytes);
            self.record_audit(diff_id, complete.unwrap_or(false));
        }
        let integrity = self.index().layers.get(diff_id)?.integrity;
        (integrity == Integrity::Complete).then_some(held)
    }

    fn record_audit(&self, diff_id: &str, complete: bool) {
        let mut index = self.index();
        // An import may have replaced it during the audit.
        let Some(layer) = index.layers.get_mut(diff_id).filter(|l| l.integrity == Integrity::Unchecked) else { return };
        if !complete {
            layer.integrity = Integrity::Doubtful;
            return tracing::warn!(layer = diff_id, "a layer that an older release unpacked may lack files");
        }
        layer.integrity = Integrity::Complete;
        for record in index.by_id.values_mut().filter(|record| record.diff_ids.iter().any(|d| d == diff_id)) {
            record.complete_layers.insert(diff_id.to_owned());
            if let Err(error) = self.record(&record.id).and_then(|path| records::write(&path, record)) {
                tracing::warn!(image = record.id, %error, "cannot record that a layer is complete");
            }
        }
    }
}

/// Puts `new` in the place of `layer`. Running containers still have the old directory mounted, so that stays until
/// the next boot.
pub(super) fn replace(layer: &Path, new: &Path) -> Result<(), ImageError> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let retired = layer.with_file_name(format!("{}{now}", retired_prefix()));
    fs::rename(new, &retired).map_err(ImageError::io(&retired))?;
    renameat_with(CWD, &retired, CWD, layer, RenameFlags::EXCHANGE).map_err(|e| ImageError::io(layer)(e.into()))
}

/// How the names of the layers that were replaced since this boot begin.
pub(super) fn retired_prefix() -> String {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    format!("replaced-{}-", boot.trim())
}

pub(super) fn sync(folder: &Path) -> Result<(), ImageError> {
    let root = File::open(folder).map_err(ImageError::io(folder))?;
    rustix::fs::syncfs(&root).map_err(|e| ImageError::io(folder)(e.into()))
}

/// Whether an archive of `archive_bytes` has no room for more than the files below `root`.
fn accounts_for(root: &Path, implied: &[String], archive_bytes: u64) -> io::Result<bool> {
    let implied: HashSet<&Path> = implied.iter().map(Path::new).collect();
    let mut inodes = HashSet::new();
    // Headers and contents; extension headers that the entries may have had; what sizes on hard links would skip.
    let (mut entry_bytes, mut extension_bytes, mut link_bytes) = (0, 0, 0);
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(root.join(&directory))? {
            let entry = entry?;
            let (path, metadata) = (directory.join(entry.file_name()), entry.metadata()?);
            let kind = metadata.file_type();
            if kind.is_fifo() {
                return Ok(false);
            }
            if kind.is_dir() {
                directories.push(path.clone());
            }
            let has_xattrs = rustix::fs::llistxattr(entry.path(), &mut [0_u8; 0][..]).is_ok_and(|length| length > 0);
            let is_implied = implied.contains(path.as_path());
            // With `./` before it, and `/` after it.
            let long_path = path.as_os_str().len() as u64 + 3 > NAME_FIELD_BYTES;
            let long_target = kind.is_symlink() && metadata.len() > NAME_FIELD_BYTES;
            let precise_time = metadata.mtime_nsec() != 0 && !is_implied && !kind.is_char_device();
            if has_xattrs || long_path || long_target || precise_time {
                extension_bytes += 2 * BLOCK_BYTES;
            }
            if !is_implied {
                entry_bytes += BLOCK_BYTES;
            }
            if kind.is_file() {
                let is_link = metadata.nlink() > 1 && !inodes.insert(metadata.ino());
                *(if is_link { &mut link_bytes } else { &mut entry_bytes }) +=
                    metadata.len().next_multiple_of(BLOCK_BYTES);
            }
        }
    }
    let surplus = archive_bytes.saturating_sub(entry_bytes);
    let links_could_hide = link_bytes > 0 && link_bytes <= surplus && surplus > END_MARKER_BYTES;
    // An entry for the root and padding leave no trace.
    let padding = if archive_bytes.is_multiple_of(RECORD_BYTES) { RECORD_BYTES } else { 0 };
    Ok(!links_could_hide && surplus <= END_MARKER_BYTES + BLOCK_BYTES + padding + extension_bytes)
}
