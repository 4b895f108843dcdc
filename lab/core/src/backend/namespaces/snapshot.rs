//! Snapshots of namespace nodes: copies of their disks and of the network disks, without their memory.
//!
//! A restore copies the snapshot to a temporary directory, powers the lab off, and commits by renaming that directory
//! to `restoring`. From there on every step can be repeated, and no node starts until the directory is gone.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::{directories, outside};
use crate::{
    Error, Result,
    backend::{Backend, Namespaces, Power, network_disks, snapshot::Snapshot},
    base::{cgroup, concurrency::in_parallel, files, layout::NodeLayout, progress::Progress, topology::Node},
    client::contexts,
    disk::{
        self,
        images::{self, Images},
    },
};

const NODES: &str = "nodes";
const CONTEXTS: &str = "config.json";
/// Files in the lab's directory that describe its cluster.
const CLUSTER_FILES: [&str; 2] = [CONTEXTS, crate::backend::CHAOS_TIMING_FILE];

fn node_in(directory: &Path, name: &str) -> NodeLayout {
    NodeLayout { root: directory.join(NODES).join(name) }
}

impl Namespaces {
    pub(super) fn save(&self, snapshot: &mut Snapshot, running: &[&Node]) -> Result<()> {
        if self.layout().contexts().exists() {
            // After a CA rotation, this brings the file up to date.
            contexts::read(&self.layout().contexts())?;
        }
        let copied = self.copy_paused(snapshot.directory(), running);
        let resumed = in_parallel(running, |node| match self.resume(&node.name) {
            Err(Error::Off { .. }) => Ok(()),
            resumed => resumed,
        });
        copied.and(resumed)?;
        for node in &self.topology().nodes {
            if let Some(bytes) = disk::size_bytes(&node_in(snapshot.directory(), &node.name)) {
                snapshot.manifest.disk_bytes.insert(node.name.clone(), bytes);
            }
        }
        snapshot.record_network_disks()
    }

    /// No copy begins before the last node has stopped, so no member forgets what another has heard from it.
    fn copy_paused(&self, target: &Path, running: &[&Node]) -> Result<()> {
        let nodes: Vec<&Node> = self.topology().nodes.iter().collect();
        nodes.iter().try_for_each(|node| self.refuse_root_in_memory(&node.name))?;
        // Most of the writing is then done before the pause.
        in_parallel(running, |node| self.flush(&node.name))?;
        in_parallel(running, |node| self.pause(&node.name))?;
        in_parallel(&nodes, |node| {
            self.flush(&node.name)?;
            let source = self.layout().node(&node.name);
            let copy = node_in(target, &node.name);
            let _frozen = disk::freeze(&source)?;
            directories::copy(&source, &copy)
        })?;
        Images::of(self.layout()).copy_to(target)?;
        for node in &nodes {
            if self.power(&node.name)? == Power::On {
                let what = format!("node {} was started or resumed during the snapshot", node.name);
                return Err(Error::Lacking { what, how: "save it again".to_owned() });
            }
        }
        let cluster_files = CLUSTER_FILES.iter().map(|name| self.layout().root.join(name));
        files::copy_into(cluster_files.filter(|path| path.exists()), target)
    }

    pub(super) fn restore(&self, snapshot: &Snapshot, progress: &Progress) -> Result<()> {
        check_complete(snapshot)?;
        progress.now("copying the snapshot");
        let staged = files::Temporary::create(&self.layout().root)?;
        let nodes: Vec<&Node> = snapshot.topology().nodes.iter().collect();
        in_parallel(&nodes, |node| {
            files::copy_into([node_in(snapshot.directory(), &node.name).root], &staged.path().join(NODES))?;
            node_in(staged.path(), &node.name).create()
        })?;
        let names = CLUSTER_FILES.into_iter().chain([images::DIRECTORY]);
        let cluster_files = names.map(|name| snapshot.directory().join(name));
        files::copy_into(cluster_files.filter(|path| path.exists()), staged.path())?;
        snapshot.write_manifest(staged.path())?;
        files::sync_tree(staged.path())?;

        progress.now("powering off");
        self.release_nodes()?;
        files::rename(staged.path(), &self.restoring())?;
        self.finish_restore()
    }

    /// Powers all nodes off and unmounts their disks. They lose nothing, in case the restore goes no further.
    fn release_nodes(&self) -> Result<()> {
        let nodes: Vec<&Node> = self.topology().nodes.iter().collect();
        // It must not apply what it has read from this cluster to the snapshot's disks.
        network_disks::controller::stop(self.layout())?;
        let _cut = self.announce_power_cut(&Vec::from_iter(nodes.iter().map(|node| node.name.clone())));
        self.freeze_together(&nodes)?;
        in_parallel(&nodes, |node| {
            // A broken disk is a reason to restore, and must not prevent it.
            let _ = self.flush(&node.name);
            self.cut_power(&node.name)?;
            cgroup::destroy(&self.cgroups_of(&node.name)?)?;
            disk::unmount(&self.layout().node(&node.name))
        })
    }

    fn restoring(&self) -> PathBuf {
        self.layout().root.join("restoring")
    }

    pub(super) fn is_restoring(&self) -> bool {
        self.restoring().exists()
    }

    pub(super) fn refuse_during_restore(&self) -> Result<()> {
        if self.is_restoring() { Err(crate::machines::unfinished_restore(self)) } else { Ok(()) }
    }

    /// Does nothing unless a restore has committed.
    pub(super) fn finish_restore(&self) -> Result<()> {
        let (root, staged) = (&self.layout().root, self.restoring());
        if !staged.exists() {
            return Ok(());
        }
        let topology = Snapshot::read(&staged)?.manifest.topology;
        let replaced = staged.join("replaced");
        if staged.join(NODES).exists() {
            // `kill` and `wipe` mount a disk again.
            for node in &self.reload()?.topology().nodes {
                disk::unmount(&self.layout().node(&node.name))?;
            }
            images::replace(root, &staged)?;
            if root.join(NODES).exists() {
                files::rename(&root.join(NODES), &replaced)?;
            }
            files::rename(&staged.join(NODES), &root.join(NODES))?;
        }
        for node in &topology.nodes {
            // Logs are not part of a snapshot. A node that had been removed has none.
            let _ = fs::rename(replaced.join(&node.name).join("logs"), self.layout().node(&node.name).path("logs"));
        }
        if staged.join(CONTEXTS).exists()
            && let Err(error) = contexts::follow_restored(self.layout(), &staged.join(CONTEXTS))
        {
            eprintln!("Warning: cannot update your context: {error}");
        }
        for name in CLUSTER_FILES {
            files::replace_or_remove(&staged.join(name), &root.join(name))?;
        }
        let lab = self.store_topology(topology)?;
        lab.forget_faults()?;
        outside::follow_nodes(&lab)?;
        files::discard(&staged).map(drop)
    }
}

/// Refuses a snapshot that has lost files, before anything is changed.
fn check_complete(snapshot: &Snapshot) -> Result<()> {
    for node in &snapshot.topology().nodes {
        let saved = node_in(snapshot.directory(), &node.name);
        if !directories::is_complete(&saved, snapshot.manifest.disk_bytes.get(&node.name).copied()) {
            return Err(snapshot.damaged(&saved.root));
        }
    }
    snapshot.check_network_disks()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::process::Command;

    use super::*;
    use crate::base::layout::Layout;

    /// See `tests/fixtures/README.md`.
    #[test]
    fn a_released_snapshot_is_complete_and_its_disk_mounts() {
        assert_mounts(3, &["data/note"]);
        for level in [4, 5, 6, 7, 8, 9] {
            assert_mounts(level, &["data/note", "layers/root/upper/etc/note", "layers/root/upper/mnt/note"]);
        }
    }

    fn assert_mounts(level: u32, notes: &[&str]) {
        let dir = tempfile::tempdir().unwrap();
        let archive = format!("{}/../../tests/fixtures/level-{level}/lab/snapshots.tar.gz", env!("CARGO_MANIFEST_DIR"));
        assert!(Command::new("tar").arg("-xzf").arg(archive).current_dir(dir.path()).status().unwrap().success());
        let layout = Layout { root: dir.path().to_owned(), name: "fixtures".to_owned() };
        let snapshot = Snapshot::open(&layout, "saved").unwrap();
        assert_eq!(snapshot.manifest.disk_bytes["n1"], 1 << 30);
        check_complete(&snapshot).unwrap();

        if !nix::unistd::geteuid().is_root() || !Path::new("/dev/loop-control").exists() {
            return eprintln!(
                "SKIPPED: a_released_snapshot_is_complete_and_its_disk_mounts: needs root and loop devices"
            );
        }
        let node = node_in(snapshot.directory(), "n1");
        fs::create_dir(node.path(if level < 4 { "data" } else { disk::MOUNT_POINT })).unwrap();
        disk::mount(&node).unwrap();
        let found: std::io::Result<String> = notes.iter().map(|note| fs::read_to_string(node.path(note))).collect();
        disk::unmount(&node).unwrap();
        assert_eq!(found.unwrap(), "on the disk\n".repeat(notes.len()));
    }
}
