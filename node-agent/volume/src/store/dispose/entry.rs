//! Moves data into and out of the [trash](crate::store::trash).

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use trellis_model::storage::MIN_ENFORCED_BYTES;

use super::{Disposal, Holder, Removal, rename};
use crate::disk_image::DiskImage;
use crate::store::trash::{
    DATA, DIRECTORY, IMAGE, PENDING_PREFIX, Pending, StoredRecord, inode_of, pending_entries, write_record,
};
use crate::store::{
    Location, Owner, StoreError, TRASH_CHANGED, TrashEntry, create_parent, entries, io_error, sync_parents,
};

const ID_DIGITS: usize = 12;

/// Prepares `holder` for the volume's present data.
pub(super) fn add_pending(volume: &Location, holder: &Path, disposal: &Disposal) -> Result<(), StoreError> {
    let Some(record) = disposal.record() else { return Ok(()) };
    for inode in volume.data_inodes()? {
        if pending_entries(holder)?.iter().any(|pending| pending.stored.inode == inode) {
            continue;
        }
        let id = &uuid::Uuid::new_v4().simple().to_string()[..ID_DIGITS];
        let pending = holder.join(format!("{PENDING_PREFIX}{id}"));
        create_parent(&volume.store.root.join(DIRECTORY).join(id))?;
        fs::create_dir(&pending).map_err(io_error("create", &pending))?;
        write_record(&pending, &StoredRecord::new(inode, record))?;
        sync_parents(&pending)?;
    }
    Ok(())
}

/// Moves the pending entries whose data has arrived in `holder` into the trash. Nothing may be mounted in that data.
pub(super) fn complete_pending(holder: &Path) -> Result<(), StoreError> {
    let trash = holder.parent().unwrap_or(holder).with_file_name(DIRECTORY);
    for Pending { id, directory, stored } in pending_entries(holder)? {
        for path in entries(holder)? {
            let metadata = path.symlink_metadata().map_err(io_error("read", &path))?;
            if metadata.ino() == stored.inode && (metadata.is_dir() || !is_installed(&trash, stored.inode)?) {
                rename(&path, &directory.join(if metadata.is_dir() { DATA } else { IMAGE }))?;
            }
        }
        if entries(&directory)?.iter().any(|path| path.ends_with(DATA) || path.ends_with(IMAGE)) {
            let entry = trash.join(&id);
            create_parent(&entry)?;
            rename(&directory, &entry)?;
            TRASH_CHANGED.notify_one();
            tracing::info!(id, volume = stored.record.volume, "moved a volume's data to the trash");
        }
    }
    Ok(())
}

/// An image is linked into its holder before it is replaced.
fn is_installed(trash: &Path, image_inode: u64) -> Result<bool, StoreError> {
    let images = entries(&trash.with_file_name(crate::store::IMAGES))?;
    Ok(images.iter().any(|image| inode_of(image) == Some(image_inode)))
}

impl TrashEntry {
    /// Takes it out of the trash, unless it is in use or gone. Works on a full disk.
    pub fn take(&self, why: Removal<'_>) -> Result<Option<Holder>, StoreError> {
        let _lock = self.lock();
        if self.is_in_use() || !self.holder.exists() {
            return Ok(None);
        }
        let holder = Holder(self.disk.new_staging_path());
        create_parent(&holder.0)?;
        rename(&self.holder, &holder.0)?;
        match why {
            Removal::Expired => tracing::info!(id = self.id, volume = self.record.volume, "a trash entry has expired"),
            Removal::Purged => tracing::info!(id = self.id, volume = self.record.volume, "purging a trash entry"),
            Removal::Pressure { announce } => announce(),
        }
        Ok(Some(holder))
    }

    /// Makes it the replacement of `target`, which must have none. Returns false if it would have to be copied.
    pub(crate) fn stage_for(&self, target: &Location, owner: &Owner) -> Result<bool, StoreError> {
        let _lock = self.lock();
        let image = self.image();
        let has_same_kind = match (&image, target.limit_bytes) {
            (Some(image), Some(limit)) => {
                fs::metadata(&image.file).is_ok_and(|file| file.len() <= limit.max(MIN_ENFORCED_BYTES))
            }
            (image, limit) => image.is_none() && limit.is_none(),
        };
        if !has_same_kind || target.store.root != self.disk.root || self.is_in_use() {
            return Ok(false);
        }
        target.check_no_submounts()?;
        // A reader leaves it mounted if the agent crashes.
        image.as_ref().map_or(Ok(()), DiskImage::unmount)?;
        let name = if image.is_some() { IMAGE } else { DATA };
        let inode = inode_of(&self.holder.join(name)).ok_or_else(|| StoreError::Missing(self.holder.join(name)))?;
        write_record(&self.holder, &StoredRecord::new(inode, &self.record))?;

        let holder = self.disk.scratch()?.into_holder();
        let pending = holder.0.join(format!("{PENDING_PREFIX}{}", self.id));
        let stage = || {
            rename(&self.holder, &pending)?;
            rename(&pending.join(name), &holder.0.join(name))?;
            target.set_replacement(&holder.0, owner)
        };
        stage().inspect_err(|_| holder.dispose_or_warn())?;
        Ok(true)
    }
}
