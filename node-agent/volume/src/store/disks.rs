//! The disks that `nodePath` adds. Each has a [`Store`] of its own, in `<nodePath>/trellis-volumes`.
//!
//! An unmounted disk leaves an empty mount point. The agent therefore creates that directory only once, and records
//! it with a link in its data directory. From then on its absence means that the disk is missing.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};
use trellis_model::storage::{LOCAL_DIRECTORY, node_path};

use super::{Location, Store, StoreError, create_parent, entries, io_error, sync_parents};

impl Store {
    /// The store in the data directory, and then those on the other disks that are present.
    pub(crate) fn disks(&self) -> Vec<Self> {
        self.all_disks().into_iter().flatten().collect()
    }

    /// Like [`Self::disks`], with an error for each one that cannot be seen.
    pub(crate) fn all_disks(&self) -> Vec<Result<Self, StoreError>> {
        let follow = |link: &PathBuf| {
            let root = fs::read_link(link).map_err(io_error("read", link))?;
            if root.is_dir() { Ok(self.with_root(root)) } else { Err(StoreError::DiskMissing(root)) }
        };
        let mut disks = vec![Ok(self.with_root(self.sibling(LOCAL_DIRECTORY)))];
        match entries(&self.sibling(node_path::LINKS_DIRECTORY)) {
            Ok(links) => disks.extend(links.iter().map(follow)),
            Err(error) => disks.push(Err(error)),
        }
        disks
    }

    pub(super) fn with_root(&self, root: PathBuf) -> Self {
        Self { root, ..self.clone() }
    }

    /// The store of the recorded disk that holds `path`, or else that in the data directory.
    pub(super) fn disk_of(&self, path: &Path) -> Self {
        let roots = path.ancestors().filter(|ancestor| ancestor.ends_with(node_path::DIRECTORY));
        let recorded = roots.map(|root| self.with_root(root.to_owned())).find(Self::is_recorded);
        recorded.unwrap_or_else(|| self.with_root(self.sibling(LOCAL_DIRECTORY)))
    }

    /// Whether this is a `nodePath` at which the node has never had a volume.
    pub(super) fn is_unused_disk(&self) -> bool {
        self.node_path().is_some() && !self.is_recorded() && (!self.root.exists() || self.is_shared_disk())
    }

    fn is_shared_disk(&self) -> bool {
        let directories = std::env::var_os("TRELLIS_SHARED_DIRECTORIES").unwrap_or_default();
        self.node_path().is_some_and(|path| is_shared(path, &directories))
    }

    /// Creates and records the directory on a disk's first use. Fails if the disk is missing.
    pub(super) fn prepare_disk(&self) -> Result<(), StoreError> {
        self.check_disk()?;
        if self.node_path().is_none() || self.is_recorded() {
            return Ok(());
        }
        // Volumes are writable for everyone, so the node's users must not reach them.
        finish_creation(DirBuilder::new().mode(0o700).create(&self.root), &self.root)?;
        let link = self.disk_link();
        create_parent(&link)?;
        finish_creation(symlink(&self.root, &link), &link)
    }

    fn check_disk(&self) -> Result<(), StoreError> {
        let Some(path) = self.node_path() else { return Ok(()) };
        if self.is_shared_disk() {
            return Err(StoreError::SharedNodePath(path.to_owned()));
        }
        // In this order, because a concurrent first use creates the directory before the link.
        if self.is_recorded() && !self.root.is_dir() {
            return Err(StoreError::DiskMissing(self.root.clone()));
        }
        if path.is_dir() { Ok(()) } else { Err(StoreError::NoNodePath(path.to_owned())) }
    }

    pub(super) fn node_path(&self) -> Option<&Path> {
        self.root.parent().filter(|_| self.root.ends_with(node_path::DIRECTORY))
    }

    fn is_recorded(&self) -> bool {
        self.disk_link().is_symlink()
    }

    fn disk_link(&self) -> PathBuf {
        let digest = Sha256::digest(self.root.as_os_str().as_encoded_bytes());
        self.sibling(node_path::LINKS_DIRECTORY).join(trellis_proto::pki::hex(&digest[..16]))
    }
}

impl Location {
    /// Fails if the volume's disk is missing, in which case [`Self::exists`] says nothing about its data.
    pub(crate) fn check_disk(&self) -> Result<(), StoreError> {
        self.store.check_disk()
    }

    /// Like [`Self::check_disk`], and records a disk that came with data, as after the node was installed again.
    pub(crate) fn adopt_disk(&self) -> Result<(), StoreError> {
        if self.exists() { self.store.prepare_disk() } else { self.check_disk() }
    }

    /// An existing directory on the file system that holds the volume, or would hold it.
    pub(crate) fn file_system(&self) -> &Path {
        // A CSI volume's space is its application's, so copies of it go to the data directory.
        if self.path.starts_with("/proc/self/fd") {
            return self.store.pods.parent().unwrap_or(&self.store.pods);
        }
        self.path.ancestors().skip(1).find(|path| path.is_dir()).unwrap_or(&self.path)
    }
}

/// Whether the volumes of this `nodePath` would overlap one of the colon-separated `directories`.
fn is_shared(disk: &Path, directories: &OsStr) -> bool {
    let Ok(root) = disk.canonicalize().map(|disk| disk.join(node_path::DIRECTORY)) else { return false };
    let mut shared = std::env::split_paths(directories).filter_map(|directory| directory.canonicalize().ok());
    shared.any(|directory| root.starts_with(&directory) || directory.starts_with(&root))
}

fn finish_creation(created: io::Result<()>, path: &Path) -> Result<(), StoreError> {
    match created {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(io_error("create", path)(error)),
        _ => sync_parents(path),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_node_path_in_a_shared_directory_is_found_through_links() {
        let top = tempfile::tempdir().unwrap();
        let shared = top.path().join("shared");
        fs::create_dir_all(shared.join("inner")).unwrap();
        symlink("shared/inner", top.path().join("link")).unwrap();
        for (path, expected) in [("shared", true), ("link", true), (".", false)] {
            assert_eq!(is_shared(&top.path().join(path), shared.as_os_str()), expected, "{path}");
        }
        assert!(!is_shared(&shared, OsStr::new("")));
    }
}
