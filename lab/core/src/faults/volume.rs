//! The directories that disk faults may touch, and how their files are recognized from inside a container.

use std::{
    fmt, fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, ResolveFlags, StatxFlags, fstat, openat2, statx};
use serde::{Deserialize, Serialize};
use trellis_sandbox::mounts::{self, MountInfo};

/// Where a node's own disk is mounted. Any other mount may be a directory of the host.
const OWN_MOUNTS: [&str; 5] = ["/", "/var", "/var/lib", "/var/lib/trellis", "/var/lib/kubelet"];
/// Holds the mount points of size-limited volumes. Their images are on the file system of this directory.
const IMAGE_MOUNTS: &str = ".mounts";
const BLOCK_FILE_SYSTEMS: [&str; 5] = ["ext3", "ext4", "xfs", "btrfs", "zfs"];
const MAX_PATTERN_BYTES: usize = 256;

/// The major and minor number of a file system.
pub(super) type Device = (u32, u32);

/// A directory on the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    pub name: String,
    pub directory: PathBuf,
    pub(super) device: Device,
    /// From the root of its file system, which is the same in every mount namespace.
    pub(super) root: PathBuf,
}

impl Volume {
    pub fn open(name: &str, path: &Path) -> io::Result<Self> {
        let directory = fs::canonicalize(path)?;
        if !directory.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        let status = statx(CWD, &directory, AtFlags::empty(), StatxFlags::empty())?;
        let root = path_in_file_system(&mount_of(&directory)?, &directory).ok_or(io::ErrorKind::NotFound)?;
        Ok(Self { name: name.to_owned(), directory, device: (status.stx_dev_major, status.stx_dev_minor), root })
    }

    #[must_use]
    pub fn is_on_own_disk(&self) -> bool {
        is_on_own_disk(&self.directory)
    }

    /// Whether it is neither in memory nor on a file server.
    #[must_use]
    pub fn is_on_block_device(&self) -> bool {
        mount_of(&self.directory).is_ok_and(|mount| BLOCK_FILE_SYSTEMS.contains(&mount.fs_type.as_str()))
    }
}

/// This process's paths to the directory that another process has mounted at `mount_path`.
pub fn paths_of_mount(pid: i32, mount_path: &Path) -> io::Result<Vec<PathBuf>> {
    let root = fs::File::open(format!("/proc/{pid}/root"))?;
    let directory = openat2(root, mount_path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::IN_ROOT)?;
    let id = statx(&directory, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)?.stx_mnt_id;
    let (theirs, status) = (mounts::by_id(pid, id).ok_or(io::ErrorKind::NotFound)?, fstat(&directory)?);
    let own = mounts::all().map_err(io::Error::other)?.into_iter().filter(|own| own.fs_type == theirs.fs_type);
    let candidates = own.filter_map(|own| Some(own.mount_point.join(theirs.root.strip_prefix(&own.root).ok()?)));
    let is_same = |found: fs::Metadata| (found.dev(), found.ino()) == (status.st_dev, status.st_ino);
    Ok(candidates.filter(|path| fs::metadata(path).is_ok_and(is_same)).collect())
}

fn is_on_own_disk(path: &Path) -> bool {
    let Ok(MountInfo { mount_point, root, .. }) = mount_of(path) else { return false };
    match mount_point.parent() {
        Some(parent) if parent.ends_with(IMAGE_MOUNTS) && root == Path::new("/") => is_on_own_disk(parent),
        _ => OWN_MOUNTS.iter().any(|own| mount_point == Path::new(own)),
    }
}

fn mount_of(path: &Path) -> io::Result<MountInfo> {
    let id = statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID)?.stx_mnt_id;
    let mount = mounts::by_id(std::process::id().cast_signed(), id);
    mount.ok_or_else(|| io::Error::other("cannot find its mount; that needs Linux 5.8"))
}

pub(super) fn path_in_file_system(mount: &MountInfo, path: &Path) -> Option<PathBuf> {
    Some(mount.root.join(path.strip_prefix(&mount.mount_point).ok()?))
}

/// Selects files by their path in a volume or, if it has no slash, by their name. `*` matches any characters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct FilePattern(String);

#[derive(Debug, thiserror::Error)]
#[error("file must be a name or a path relative to the volume, of up to 256 bytes and without `..`, such as wal/*.log")]
pub struct InvalidPattern;

impl TryFrom<String> for FilePattern {
    type Error = InvalidPattern;

    fn try_from(text: String) -> Result<Self, InvalidPattern> {
        let is_relative = text.split('/').all(|part| !matches!(part, "" | "." | ".."));
        if !is_relative || text.len() > MAX_PATTERN_BYTES || text.contains(char::is_control) {
            return Err(InvalidPattern);
        }
        Ok(Self(text))
    }
}

impl Default for FilePattern {
    fn default() -> Self {
        Self("*".to_owned())
    }
}

impl fmt::Display for FilePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FilePattern {
    pub(super) fn matches(&self, relative: &Path) -> bool {
        let text = if self.0.contains('/') { relative.as_os_str() } else { relative.file_name().unwrap_or_default() };
        super::calls::matches_pattern(&self.0, &text.to_string_lossy())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_pattern_matches_a_name_or_a_whole_path() {
        let matches = |text: &str| FilePattern::try_from(text.to_owned()).unwrap().matches(Path::new("db/wal/1.log"));
        assert_eq!(["*", "1.log", "*.log", "db/*", "*/wal/*.l*"].map(matches), [true; 5]);
        assert_eq!(["1", "wal/*", "*.lo", "1.log*g", "db*"].map(matches), [false; 5]);
        for text in ["", "/data/log", "../log", "a/../../b", "a\n", &"a".repeat(257)] {
            assert!(FilePattern::try_from(text.to_owned()).is_err(), "{text}");
        }
    }

    #[test]
    fn another_mount_is_not_the_nodes_disk() {
        assert!(is_on_own_disk(Path::new("/")) && !is_on_own_disk(Path::new("/proc/sys")));
    }
}
