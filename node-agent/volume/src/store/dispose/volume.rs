//! Takes data out of a volume, and puts other data in its place.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{CWD, RenameFlags};

use super::{Disposal, Holder, entry, erase, remove_record, rename};
use crate::disk_image::DiskImage;
use crate::store::replacement::{NEW_DIRECTORY, NEW_IMAGE, OLD_DIRECTORY, OLD_IMAGE};
use crate::store::{
    Location, Owner, Replacement, Staging, StoreError, create_parent, exists, io_error, is_real_directory, sync,
    sync_parents,
};

impl Location {
    /// Creates an empty volume, unless there is one.
    pub fn create(&self) -> Result<(), StoreError> {
        let _lock = self.lock();
        if self.exists() {
            return Ok(());
        }
        let Staging { scratch, image, .. } = self.stage()?;
        if self.has_data() {
            return Err(StoreError::Occupied(self.path.clone()));
        }
        self.exchange(scratch.path(), image.as_ref())
    }

    /// Removes the data: all of it disappears at once. Does nothing if there is none, and fails while a Pod uses it.
    pub(crate) fn remove(&self, disposal: &Disposal) -> Result<(), StoreError> {
        let lock = self.lock();
        self.managed_name()?;
        self.check_unused()?;
        if self.store.is_unused_disk() {
            return Ok(());
        }
        let holder = match self.store.scratch() {
            Err(error) if error.is_disk_full() && (disposal.record().is_none() || !self.has_data()) => {
                return self.erase_in_place();
            }
            scratch => scratch?.into_holder(),
        };
        let moved = entry::add_pending(self, &holder.0, disposal).and_then(|()| self.move_to(&holder.0));
        drop(lock);
        let disposed = holder.dispose();
        moved.and(disposed)
    }

    /// Whether removing or replacing it may lose a file.
    pub(crate) fn has_data(&self) -> bool {
        !self.data_inodes().is_ok_and(|inodes| inodes.is_empty())
    }

    /// Of its directory, unless that is empty, and of its image, even if a directory hides that.
    pub(super) fn data_inodes(&self) -> Result<Vec<u64>, StoreError> {
        let is_empty = || fs::read_dir(&self.path).is_ok_and(|mut names| names.next().is_none());
        let directory = metadata_of(&self.path)?.filter(|found| found.is_dir() && !is_empty());
        let image = self.image_paths().map_or(Ok(None), |image| metadata_of(&image.file))?;
        Ok(directory.iter().chain(&image).map(Metadata::ino).collect())
    }

    /// For a disk that is too full for another directory.
    fn erase_in_place(&self) -> Result<(), StoreError> {
        if let Some(image) = self.image_paths().filter(|image| image.file.exists()) {
            image.unmount()?;
            fs::remove_file(&image.file).map_err(io_error("remove", &image.file))?;
            remove_record(&image.growing_marker)?;
        }
        if is_real_directory(&self.path) {
            erase(&self.path)?;
        } else {
            remove_record(&self.path)?;
        }
        sync(self.file_system())
    }

    fn move_to(&self, holder: &Path) -> Result<(), StoreError> {
        self.move_image_to(holder)?;
        if exists(&self.path) {
            rename(&self.path, &holder.join(OLD_DIRECTORY))?;
        }
        Ok(())
    }

    fn move_image_to(&self, holder: &Path) -> Result<(), StoreError> {
        let Some(image) = self.image_paths() else { return Ok(()) };
        if image.file.exists() {
            image.unmount()?;
            rename(&image.file, &holder.join(OLD_IMAGE))?;
        }
        remove_record(&image.growing_marker)
    }

    /// Installs the directory or image that is staged in `holder`, which gets the old content.
    pub(super) fn exchange(&self, holder: &Path, staged_image: Option<&DiskImage>) -> Result<(), StoreError> {
        let Some((staged, installed)) = staged_image.zip(self.image_paths()) else {
            let flags = if exists(&self.path) { RenameFlags::EXCHANGE } else { RenameFlags::empty() };
            let renamed = rustix::fs::renameat_with(CWD, holder.join(NEW_DIRECTORY), CWD, &self.path, flags);
            renamed.map_err(|error| io_error("replace", &self.path)(error.into()))?;
            sync_parents(&self.path)?;
            return self.move_image_to(holder);
        };
        staged.unmount()?;
        sync(&staged.file)?;
        if installed.file.exists() {
            installed.unmount()?;
            let kept = holder.join(OLD_IMAGE);
            fs::hard_link(&installed.file, &kept).map_err(io_error("link", &installed.file))?;
            sync_parents(&kept)?;
        }
        create_parent(&installed.file)?;
        rename(&staged.file, &installed.file)?;
        remove_record(&installed.growing_marker)?;
        if exists(&self.path) {
            rename(&self.path, &holder.join(OLD_DIRECTORY))?;
        }
        self.link_to(&installed)
    }

    /// `staged` must hold synced contents.
    pub(super) fn set_replacement(&self, staged: &Path, owner: &Owner) -> Result<(), StoreError> {
        owner.write_to(staged)?;
        let directory = self.replacement_directory()?;
        create_parent(&directory)?;
        rename(staged, &directory)
    }
}

/// Whether Pods may link to a volume while its content is replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pods {
    None,
    Stopped,
}

impl Staging {
    /// Syncs the content and puts it in place of whatever the volume has on this node. After a crash the volume has
    /// either all of its old or all of its new content. Close every file in it first. Fails while a Pod uses the volume.
    pub(crate) fn install(self, disposal: &Disposal) -> Result<(), StoreError> {
        self.sync_content()?;
        self.replace(disposal, Pods::None)
    }

    /// Like [`Self::install`] for content that is already synced, while Pods link to the volume but run no container.
    pub(crate) fn install_under_stopped_pods(self, disposal: &Disposal) -> Result<(), StoreError> {
        self.replace(disposal, Pods::Stopped)
    }

    /// Syncs the content and makes it the volume's replacement, of which it must have none.
    pub(crate) fn keep_for(self, owner: &Owner) -> Result<(), StoreError> {
        self.sync_content()?;
        if let Some(image) = &self.image {
            image.unmount()?;
            sync(&image.file)?;
        }
        self.target.set_replacement(self.scratch.path(), owner)
    }

    fn replace(self, disposal: &Disposal, pods: Pods) -> Result<(), StoreError> {
        let Self { target, scratch, image } = self;
        let holder = scratch.into_holder();
        let replace = || -> Result<(), StoreError> {
            let _lock = target.lock();
            if pods == Pods::None {
                target.check_unused()?;
            }
            entry::add_pending(&target, &holder.0, disposal)?;
            target.exchange(&holder.0, image.as_ref())?;
            if pods == Pods::Stopped {
                target.open_locked()?;
            }
            Ok(())
        };
        let outcome = replace();
        holder.dispose_or_warn();
        outcome
    }

    fn sync_content(&self) -> Result<(), StoreError> {
        let staged = self.path();
        File::open(&staged).and_then(|dir| Ok(rustix::fs::syncfs(dir)?)).map_err(io_error("sync", &staged))
    }
}

impl Replacement {
    /// Puts the new contents in place, or finishes doing so. No container may be using the volume.
    pub fn swap(&self, disposal: &Disposal) -> Result<(), StoreError> {
        let _lock = self.target.lock();
        if !self.is_swapped() {
            entry::add_pending(&self.target, &self.directory, disposal)?;
        }
        self.finish_swap()
    }

    /// Ends the hold. What was bound for the trash is there when this returns, and the result has the rest.
    pub fn release(self) -> Result<Holder, StoreError> {
        if !self.is_swapped() && (self.has(OLD_DIRECTORY) || self.has(OLD_IMAGE)) {
            let _lock = self.target.lock();
            self.finish_swap()?;
        }
        // Creates no directory, so that it works on a full disk.
        let holder = Holder(self.target.store.new_staging_path());
        rename(&self.directory, &holder.0)?;
        holder.move_to_trash()
    }

    /// The old contents have their pending entries by now.
    fn finish_swap(&self) -> Result<(), StoreError> {
        let target = &self.target;
        let image = target.image_paths().ok_or_else(|| StoreError::Unmanaged(target.path.clone()))?;
        if !self.is_swapped() {
            target.check_no_submounts()?;
            target.move_to(&self.directory)?;
            if self.has(NEW_IMAGE) {
                create_parent(&image.file)?;
                rename(&self.directory.join(NEW_IMAGE), &image.file)?;
            } else {
                rename(&self.directory.join(NEW_DIRECTORY), &target.path)?;
            }
        }
        sync(&self.directory)?;
        target.open_locked().map(drop)
    }
}

/// An I/O error is not taken for the absence of data.
fn metadata_of(path: &Path) -> Result<Option<Metadata>, StoreError> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some).map_err(io_error("read", path)),
    }
}
