//! Data that was deleted or replaced, and that the node keeps for a while on the same file system.
//!
//! | In `.trash/ID` | Holds |
//! |---|---|
//! | `record` | the [`TrashRecord`] |
//! | `data` or `image` | the volume's directory, or the image of a size-limited volume |
//!
//! Data that leaves its volume is always renamed into a holding directory, in `.staging` or `.restores`. Before that,
//! the holding directory gets a *pending entry*, `trash-ID/record`, which names the data's inode. Whoever removes a
//! holding directory, also after a crash, first moves each pending entry whose data has arrived into the trash.
//! An undelete takes the same way back, so its data returns to the trash unless it is swapped in.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use trellis_proto::file::{self, FileError};

use super::locks::PathLock;
use super::{DiskImage, Layout, Pin, Store, StoreError, entries, io_error, is_real_directory, replacement};

pub(super) const DIRECTORY: &str = ".trash";
pub(super) const PENDING_PREFIX: &str = "trash-";
const RECORD: &str = "record";
/// The same names as in a staged replacement.
pub(super) const DATA: &str = replacement::NEW_DIRECTORY;
pub(super) const IMAGE: &str = replacement::NEW_IMAGE;
const VERSION: u32 = 1;

/// Notified when an entry has arrived.
pub(crate) static TRASH_CHANGED: Notify = Notify::const_new();

/// Why data is in the trash.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TrashReason {
    #[default]
    Deleted,
    Import,
    Restore,
    Superseded,
}

/// Whose data an entry is, and what its volume was like.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TrashRecord {
    pub namespace: String,
    pub namespace_uid: String,
    pub claim: String,
    pub claim_uid: String,
    pub volume: String,
    pub reason: TrashReason,
    pub deleted_at_millis: u64,
    pub storage_class: String,
    pub access_modes: Vec<String>,
    pub capacity: String,
    pub reclaim_policy: String,
    /// `None` until the files have been counted.
    pub size: Option<TrashSize>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TrashSize {
    pub bytes: u64,
    pub inodes: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct StoredRecord {
    version: u32,
    /// Of the data. Only a pending entry depends on it.
    pub inode: u64,
    #[serde(flatten)]
    pub record: TrashRecord,
}

impl StoredRecord {
    pub fn new(inode: u64, record: &TrashRecord) -> Self {
        Self { version: VERSION, inode, record: record.clone() }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct TrashEntry {
    pub id: String,
    pub record: TrashRecord,
    pub(super) disk: Store,
    /// Has the data: the entry's own directory, or that of a replacement.
    pub(super) holder: PathBuf,
}

/// An entry that is being read. It stays in the trash until this is dropped.
pub(crate) struct OpenTrashEntry {
    entry: TrashEntry,
    pin: Option<Pin>,
}

impl Store {
    /// The entries on this disk, in no order.
    pub(crate) fn trash_entries(&self) -> Result<Vec<TrashEntry>, StoreError> {
        let mut found = Vec::new();
        for directory in self.trash_directories()? {
            let record = match read_record(&directory) {
                Ok(Some(stored)) => stored.record,
                Err(error @ FileError::Io { .. }) => return Err(file_error("read", &directory)(error)),
                // Nobody can claim such an entry, but it must still expire and give way.
                Ok(None) | Err(_) => {
                    let Ok(metadata) = fs::metadata(&directory) else { continue };
                    TrashRecord { deleted_at_millis: metadata.mtime().unsigned_abs() * 1000, ..TrashRecord::default() }
                }
            };
            let id = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
            found.push(TrashEntry { id, record, disk: self.clone(), holder: directory });
        }
        Ok(found)
    }

    /// The entries on this disk that an undelete has staged, and not swapped in yet.
    pub(crate) fn staged_trash_entries(&self) -> Result<Vec<TrashEntry>, StoreError> {
        let mut found = Vec::new();
        for holder in entries(&self.root.join(replacement::DIRECTORY))? {
            let staged = inode_of(&holder.join(DATA)).or_else(|| inode_of(&holder.join(IMAGE)));
            for Pending { id, stored, .. } in pending_entries(&holder)? {
                if staged == Some(stored.inode) {
                    found.push(TrashEntry { id, record: stored.record, disk: self.clone(), holder: holder.clone() });
                }
            }
        }
        Ok(found)
    }

    /// Whether this disk has an entry that can be deleted now. Reads no record.
    pub(crate) fn has_purgeable_trash(&self) -> bool {
        self.trash_directories().unwrap_or_default().iter().any(|directory| !Pin::is_held(directory))
    }

    /// Whether this disk has an entry, or may have one. Reads no record.
    pub(crate) fn has_trash(&self) -> bool {
        !self.trash_directories().is_ok_and(|directories| directories.is_empty())
    }

    fn trash_directories(&self) -> Result<Vec<PathBuf>, StoreError> {
        let mut directories = entries(&self.root.join(DIRECTORY))?;
        directories.retain(|path| is_real_directory(path));
        Ok(directories)
    }

    /// The directory with this disk's volumes.
    pub(crate) fn root(&self) -> &Path {
        &self.root
    }
}

impl TrashEntry {
    /// The `nodePath` of its disk.
    pub(crate) fn node_path(&self) -> Option<&Path> {
        self.disk.node_path()
    }

    /// Its image, if it was a size-limited volume.
    pub fn image_file(&self) -> Option<PathBuf> {
        self.image().map(|image| image.file)
    }

    /// Its files, if it was a directory.
    pub(crate) fn data_directory(&self) -> PathBuf {
        self.holder.join(DATA)
    }

    /// Whether an undelete is reading it or has staged it.
    pub(crate) fn is_in_use(&self) -> bool {
        self.holder != self.directory() || Pin::is_held(&self.holder)
    }

    pub(crate) fn save_size(&self, size: TrashSize) -> Result<(), StoreError> {
        let _lock = self.lock();
        let Ok(Some(mut stored)) = read_record(&self.directory()) else { return Ok(()) };
        stored.record.size = Some(size);
        write_record(&self.directory(), &stored)
    }

    pub fn open(&self) -> Result<OpenTrashEntry, StoreError> {
        let _lock = self.lock();
        if !self.directory().exists() {
            return Err(StoreError::Missing(self.directory()));
        }
        self.image().map_or(Ok(()), |image| image.mount())?;
        Ok(OpenTrashEntry { entry: self.clone(), pin: Some(Pin::new(&self.holder)) })
    }

    fn directory(&self) -> PathBuf {
        self.disk.root.join(DIRECTORY).join(&self.id)
    }

    pub(super) fn image(&self) -> Option<DiskImage> {
        let path = |name| self.holder.join(name);
        let image = DiskImage { file: path(IMAGE), mount_point: path("mount"), growing_marker: path("growing") };
        image.file.is_file().then_some(image)
    }

    pub(super) fn lock(&self) -> PathLock {
        PathLock::acquire(&self.directory())
    }
}

impl OpenTrashEntry {
    pub fn root(&self) -> PathBuf {
        self.entry.image().map_or_else(|| self.entry.data_directory(), |image| image.data())
    }

    pub fn layout(&self) -> Option<Layout> {
        Layout::of(&self.entry.image()?.file)
    }
}

impl Drop for OpenTrashEntry {
    fn drop(&mut self) {
        let _lock = self.entry.lock();
        drop(self.pin.take());
        if let Some(image) = self.entry.image().filter(|_| !self.entry.is_in_use())
            && let Err(error) = image.unmount()
        {
            tracing::warn!(%error, "cannot unmount an entry of the trash");
        }
    }
}

pub(super) struct Pending {
    pub id: String,
    pub directory: PathBuf,
    pub stored: StoredRecord,
}

pub(super) fn pending_entries(holder: &Path) -> Result<Vec<Pending>, StoreError> {
    let mut found = Vec::new();
    for directory in entries(holder)? {
        let name = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let Some(id) = name.strip_prefix(PENDING_PREFIX) else { continue };
        if let Some(stored) = read_record(&directory).map_err(file_error("read", &directory))? {
            found.push(Pending { id: id.to_owned(), directory, stored });
        }
    }
    Ok(found)
}

fn read_record(directory: &Path) -> Result<Option<StoredRecord>, FileError> {
    file::read(&directory.join(RECORD), VERSION)
}

pub(super) fn write_record(directory: &Path, stored: &StoredRecord) -> Result<(), StoreError> {
    file::write(&directory.join(RECORD), stored).map_err(file_error("write to", directory))
}

/// Keeps the kind of an I/O error.
fn file_error(verb: &'static str, path: &Path) -> impl FnOnce(FileError) -> StoreError + use<> {
    let wrap = io_error(verb, path);
    move |error| match error {
        FileError::Io { source, .. } => wrap(source),
        other => wrap(io::Error::other(other)),
    }
}

pub(super) fn inode_of(path: &Path) -> Option<u64> {
    path.symlink_metadata().ok().map(|metadata| metadata.ino())
}
