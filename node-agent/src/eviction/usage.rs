//! Measures what a Pod has written to the node's disk. Every call blocks.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File, Metadata};
use std::ops::AddAssign;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod, Volume};
use trellis_model::storage;

use crate::state::persist::PodDir;
use crate::state::registry::{ContainerView, PodView};
use crate::volume::store::Store;

/// A longer directory name is replaced by a descriptor: the kernel takes no path above 4 KiB.
const PATH_BYTES: usize = 3_000;
/// A file that was changed within this time counts as recent.
const RECENT_SECONDS: i64 = 600;
/// Bounds a walk's memory. Beyond this many files with several links, each link counts for its share.
const MAX_LINKED_FILES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Written {
    /// Allocated blocks, so the holes of a sparse file do not count.
    pub bytes: u64,
    pub inodes: u64,
}

impl AddAssign for Written {
    fn add_assign(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.inodes += other.inodes;
    }
}

impl std::iter::Sum for Written {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        let mut sum = Self::default();
        all.for_each(|written| sum += written);
        sum
    }
}

/// A Pod's ephemeral storage.
#[derive(Clone, Debug, Default)]
pub(super) struct Ephemeral {
    /// Writable layers and logs, by container.
    pub containers: BTreeMap<String, Written>,
    /// emptyDirs, by volume.
    pub volumes: BTreeMap<String, Written>,
    /// `/etc/hosts` and the like, which all containers may write to.
    pub etc: Written,
}

impl Ephemeral {
    pub(super) fn measure(dir: &PodDir, view: &PodView) -> Self {
        let container = |container: &ContainerView| {
            let mut written = walk(&dir.logs().join(&container.name)).all;
            if !container.id.is_empty() {
                written += walk(&dir.containers().join(&container.id)).all;
            }
            (container.name.clone(), written)
        };
        let volumes = view.pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let empty_dirs = volumes.filter(|volume| volume.empty_dir.as_ref().is_some_and(is_on_disk));
        Self {
            containers: view.containers.iter().map(container).collect(),
            volumes: empty_dirs.map(|v| (v.name.clone(), walk(&dir.volumes().join(&v.name)).all)).collect(),
            etc: walk(&dir.etc()).all,
        }
    }

    pub(super) fn total(&self) -> Written {
        self.containers.values().chain(self.volumes.values()).chain([&self.etc]).copied().sum()
    }
}

pub(super) fn is_on_disk(source: &EmptyDirVolumeSource) -> bool {
    source.medium.as_deref() != Some("Memory")
}

/// The persistent volumes that a Pod can write to and that take space on the data directory's disk, by claim.
pub(super) fn claims(data_dir: &Path, dir: &PodDir, pod: &Pod) -> BTreeMap<String, Tree> {
    let mut found = BTreeMap::new();
    for (volume, claim) in storage::claims_of(pod) {
        if is_writable(pod, volume)
            && !found.contains_key(&claim)
            && let Some(tree) = measure_volume(data_dir, &dir.volumes().join(&volume.name))
        {
            found.insert(claim, tree);
        }
    }
    found
}

fn measure_volume(data_dir: &Path, link: &Path) -> Option<Tree> {
    let target = fs::read_link(link).ok()?;
    let image = Store::new(data_dir).containing(&target).and_then(|location| location.image_file());
    let path = image.unwrap_or(target).canonicalize().ok()?;
    let metadata = path.metadata().ok()?;
    // A hostPath above the data directory would be charged with what all other Pods have written.
    if metadata.dev() != data_dir.metadata().ok()?.dev() || data_dir.canonicalize().ok()?.starts_with(&path) {
        return None;
    }
    if metadata.is_dir() {
        return Some(walk(&path));
    }
    let mut tree = Tree::default();
    tree.add(&metadata, 1, recent_since());
    Some(tree)
}

fn is_writable(pod: &Pod, volume: &Volume) -> bool {
    if volume.persistent_volume_claim.as_ref().is_some_and(|source| source.read_only == Some(true)) {
        return false;
    }
    let Some(spec) = &pod.spec else { return false };
    let regular = spec.containers.iter().chain(spec.init_containers.iter().flatten()).map(|c| &c.volume_mounts);
    let ephemeral = spec.ephemeral_containers.iter().flatten().map(|c| &c.volume_mounts);
    let mut mounts = regular.chain(ephemeral).flatten().flatten();
    mounts.any(|mount| mount.name == volume.name && mount.read_only != Some(true))
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tree {
    pub all: Written,
    /// The part that was changed in the last minutes.
    pub recent: Written,
}

impl Tree {
    fn add(&mut self, metadata: &Metadata, shares: u64, recent_since: i64) {
        let written = Written { bytes: metadata.blocks() * 512 / shares, inodes: 1 };
        self.all += written;
        // Unlike the modification time, a program cannot set this one back.
        if metadata.ctime() >= recent_since {
            self.recent += written;
        }
    }
}

fn recent_since() -> i64 {
    jiff::Timestamp::now().as_second() - RECENT_SECONDS
}

/// What is below a directory, without other file systems. A file that disappears meanwhile counts as nothing.
pub(super) fn walk(root: &Path) -> Tree {
    let mut tree = Tree::default();
    let Ok(device) = root.symlink_metadata().map(|metadata| metadata.dev()) else { return tree };
    let recent_since = recent_since();
    let mut linked = HashSet::new();
    // Each with the open ancestor that its name goes through, if any.
    let mut directories: Vec<(PathBuf, Option<Arc<File>>)> = vec![(root.to_owned(), None)];
    while let Some((mut directory, mut anchor)) = directories.pop() {
        if directory.as_os_str().len() > PATH_BYTES {
            let Ok(opened) = File::open(&directory) else { continue };
            directory = PathBuf::from(format!("/proc/self/fd/{}", opened.as_raw_fd()));
            anchor = Some(Arc::new(opened));
        }
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.dev() != device || linked.contains(&metadata.ino()) {
                continue;
            }
            let mut shares = 1;
            if metadata.is_dir() {
                directories.push((entry.path(), anchor.clone()));
            } else if metadata.nlink() > 1 && linked.len() < MAX_LINKED_FILES {
                linked.insert(metadata.ino());
            } else {
                shares = metadata.nlink().max(1);
            }
            tree.add(&metadata, shares, recent_since);
        }
    }
    tree
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::symlink;

    use serde_json::json;

    use super::*;

    const ONE_FILE: std::ops::Range<u64> = 1 << 20..3 << 19;

    #[test]
    fn hard_links_count_once_and_holes_and_symlink_targets_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("a/b");
        fs::create_dir_all(&deep).unwrap();
        fs::write(deep.join("file"), vec![7; 1 << 20]).unwrap();
        for name in ["one", "a/two", "a/b/three"] {
            fs::hard_link(deep.join("file"), dir.path().join(name)).unwrap();
        }
        File::create(deep.join("sparse")).unwrap().set_len(1 << 30).unwrap();
        symlink("/", dir.path().join("link")).unwrap();
        let tree = walk(dir.path());
        assert!(ONE_FILE.contains(&tree.all.bytes), "{tree:?}");
        assert_eq!((tree.all.inodes, tree.recent), (5, tree.all));
        assert_eq!(walk(&dir.path().join("none")), Tree::default());
    }

    #[test]
    fn nothing_is_hidden_below_a_path_that_is_too_long_to_name() {
        let dir = tempfile::tempdir().unwrap();
        let name = "d".repeat(250);
        let mut folder = File::open(dir.path()).unwrap();
        for _ in 0..40 {
            rustix::fs::mkdirat(&folder, &name, 0o700.into()).unwrap();
            let flags = rustix::fs::OFlags::DIRECTORY;
            folder = rustix::fs::openat(&folder, &name, flags, 0.into()).unwrap().into();
        }
        let here = PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd()));
        fs::write(here.join("file"), vec![7; 1 << 20]).unwrap();
        let written = walk(dir.path()).all;
        assert!(written.inodes == 41 && written.bytes >= 1 << 20, "{written:?}");
        drop(folder);
        trellis_sandbox::remove_tree(dir.path()).unwrap();
    }

    #[test]
    fn a_claim_counts_for_the_pods_that_can_write_to_it() {
        let data = tempfile::tempdir().unwrap();
        let volume = data.path().join("persistent-volumes/pvc-1");
        let dir = PodDir::new(data.path(), "u");
        fs::create_dir_all(&volume).unwrap();
        fs::create_dir_all(dir.volumes()).unwrap();
        fs::write(volume.join("file"), vec![7; 1 << 20]).unwrap();
        let targets = [("written", &*volume), ("read", &volume), ("unmounted", &volume), ("everything", data.path())];
        for (name, target) in targets {
            symlink(target, dir.volumes().join(name)).unwrap();
        }
        let volumes = targets.map(|(name, _)| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        let mount = |name| json!({"name": name, "mountPath": "/", "readOnly": name == "read"});
        let mounts = ["written", "read", "everything"].map(mount);
        let spec = json!({"volumes": volumes, "containers": [{"name": "c", "volumeMounts": mounts}]});
        let found = claims(data.path(), &dir, &serde_json::from_value(json!({"spec": spec})).unwrap());
        assert_eq!(found.keys().collect::<Vec<_>>(), ["written"]);
        assert!(ONE_FILE.contains(&found["written"].all.bytes), "{found:?}");
    }
}
