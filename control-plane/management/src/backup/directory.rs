//! The directory of scheduled backups, and the space that they must leave free.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use trellis_s3::Listed;

use super::retention::{Kind, Names};

/// A backup leaves 11% or 11 GiB free, whichever is less. By default, agents evict Pods at 10% or 10 GiB.
const RESERVED_PERCENT: u64 = 11;
const MAX_RESERVED_BYTES: u64 = 11 << 30;
/// Raft's own reserve is far below this.
const MIN_RESERVED_BYTES: u64 = 128 << 20;
/// Raft's fsync may have to wait for all unwritten data of the filesystem.
const SYNC_BYTES: usize = 8 << 20;

/// It may hold other files.
#[derive(Debug, Clone)]
pub(super) struct Directory {
    pub path: PathBuf,
}

impl Directory {
    /// Creates it, and removes what a crash has left of this cluster's backups.
    pub fn prepare(&self, names: &Names) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.path)?;
        let mut partial = self.list()?.into_iter().filter(|file| names.kind_of(&file.name) == Some(Kind::Partial));
        partial.try_for_each(|file| self.remove(&file.name))
    }

    /// The regular files.
    pub fn list(&self) -> io::Result<Vec<Listed>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            if let (Ok(name), Ok(metadata)) = (entry.file_name().into_string(), entry.metadata())
                && metadata.is_file()
            {
                files.push(Listed { name, bytes: metadata.len() });
            }
        }
        Ok(files)
    }

    pub fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }
}

/// Fails unless `bytes` more leave the reserve of the file's filesystem free.
pub(super) fn check_space(file: &File, bytes: u64) -> io::Result<()> {
    let filesystem = rustix::fs::fstatvfs(file)?;
    let size = filesystem.f_blocks.saturating_mul(filesystem.f_frsize);
    let available = filesystem.f_bavail.saturating_mul(filesystem.f_frsize);
    let reserved = (size / 100 * RESERVED_PERCENT).clamp(MIN_RESERVED_BYTES, MAX_RESERVED_BYTES);
    if available >= reserved.saturating_add(bytes) {
        return Ok(());
    }
    let [needed, available, reserved] = [bytes, available, reserved].map(|bytes| bytes.div_ceil(1 << 20));
    let message = match needed {
        0 => format!("not enough space: the disk is down to the {reserved} MiB that must stay free"),
        _ => format!("not enough space: {needed} MiB needed, {available} MiB free, {reserved} MiB must stay free"),
    };
    Err(io::Error::new(io::ErrorKind::StorageFull, message))
}

/// A file that refuses to use the reserve, and is synced as it grows.
pub(super) struct GuardedFile<'a> {
    file: &'a File,
    /// How much may be written before the next sync and check.
    allowance: usize,
}

impl<'a> GuardedFile<'a> {
    pub fn new(file: &'a File) -> Self {
        Self { file, allowance: 0 }
    }
}

impl Write for GuardedFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.allowance == 0 {
            self.file.sync_data()?;
            check_space(self.file, SYNC_BYTES as u64)?;
            self.allowance = SYNC_BYTES;
        }
        let written = self.file.write(&bytes[..bytes.len().min(self.allowance)])?;
        self.allowance -= written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use trellis_proto::backup::Partial;

    use super::*;

    #[test]
    fn only_this_clusters_partial_files_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory { path: dir.path().to_owned() };
        let (ours, theirs) = (Names::of_cluster("our CA"), Names::of_cluster("their CA"));
        let file = |names: &Names| dir.path().join(names.name(jiff::Timestamp::UNIX_EPOCH, Kind::Complete));
        fs::write(file(&ours), "").unwrap();
        let _in_progress = Partial::create(&file(&theirs)).unwrap();
        let files =
            || std::collections::BTreeSet::from_iter(directory.list().unwrap().into_iter().map(|file| file.name));
        let before = files();
        let _crashed = Partial::create(&file(&ours)).unwrap();
        assert_eq!(files().len(), 3);
        directory.prepare(&ours).unwrap();
        assert_eq!(files(), before);
    }

    #[test]
    fn a_backup_that_cannot_fit_is_refused_with_the_figures() {
        let refused = check_space(&tempfile::tempfile().unwrap(), 1 << 60).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::StorageFull);
        assert!(refused.to_string().contains("MiB must stay free"), "{refused}");
    }
}
