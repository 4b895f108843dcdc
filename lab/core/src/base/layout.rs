//! Where a lab lies on disk, and the one file that says what belongs to it.
//!
//! ```text
//! /var/lib/trellis-lab/<lab>/
//!   unfinished               who makes it: written first; gone when it is up
//!   lab.json                 written before anything else is made: `down` needs nothing more
//!   config.json              contexts with the administrator's certificate
//!   bin/                     the nodes' /opt/trellis/bin: the programs, or empty files to mount them on
//!   underlay.pid             who holds the underlay's network namespace
//!   relay.*, egress.*, expose-<port>.*, host-port-<port>.*   process IDs and logs of the helpers in [`crate::backend::namespaces::outside`]
//!   disks/, disk-controller.*   see [`crate::backend::network_disks`]
//!   snapshots/<name>/        see [`crate::lifecycle::snapshot`]
//!   peer/                    see [`crate::backend::namespaces::peer::create_disk`]
//!   restoring/               a snapshot's copy, while it replaces `nodes`
//!   nodes/<node>/data.ext4   the node's disk; missing in a lab without disks
//!               /disk        its mount point, or the directory that stands in for it
//!               /etc         a link into `disk`: the node's /etc/trellis
//!               /data        likewise, its /var/lib/trellis
//!               /kubelet     likewise, its /var/lib/kubelet
//!               /layers      likewise, all else that it has written to its root
//!               /run         the node's /run/trellis without its shims, emptied when the node starts
//!               /logs        the node's /var/log/trellis, a file a daemon
//!               /lab         the node's /run/lab: the sockets of its init and of the pull relay, and its network disks
//!               /init.pid    its init, as this machine numbers it
//! ```

use std::{
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    process::Command,
};

use serde::{Deserialize, Serialize};
use trellis_atomic_file::AtomicFile;

use crate::{
    Error, Result,
    base::{
        cgroup::CgroupDir,
        error::{if_exists, ignore_missing},
        paths,
        process::Process,
        topology::Topology,
    },
};

const VERSION: u32 = 1;
const UNFINISHED: &str = "unfinished";
/// … and while a whole one is powered on again, with what is in it as it was.
const RESTARTING: &str = "restarting";

/// What is written in `lab.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LabFile {
    /// Format version.
    pub version: u32,
    /// What was asked for.
    pub topology: Topology,
    /// The cluster's binaries.
    pub bin_dir: PathBuf,
    /// The lab's cgroups, one in each hierarchy, whether made yet or not.
    pub cgroups: Vec<CgroupDir>,
    /// What may leave the lab.
    #[serde(default)]
    pub outbound: Outbound,
}

/// Whether a lab is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Made {
    /// It is not.
    Not,
    /// Its making was interrupted, or failed.
    Half,
    /// It came up.
    Whole,
}

/// Paths of one lab.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The lab's folder.
    pub root: PathBuf,
    /// The lab's name.
    pub name: String,
}

/// Paths of one node of a lab.
#[derive(Clone, Debug)]
pub struct NodeLayout {
    /// The node's folder.
    pub root: PathBuf,
}

impl Layout {
    /// Where all labs of this machine lie.
    #[must_use]
    pub fn base() -> PathBuf {
        paths::labs_directory()
    }

    /// The lab of that name, there or not.
    #[must_use]
    pub fn of(name: &str) -> Self {
        Self { root: Self::base().join(name), name: name.to_owned() }
    }

    /// Names of the labs that there are, and of those whose making had but begun.
    pub fn all() -> Result<Vec<String>> {
        let base = Self::base();
        let entries = if_exists(fs::read_dir(&base)).map_err(Error::io(base.display().to_string()))?;
        let Some(entries) = entries else { return Ok(Vec::new()) };
        let mut names: Vec<_> = entries
            .filter_map(std::result::Result::ok)
            .filter(|e| ["lab.json", UNFINISHED].iter().any(|name| e.path().join(name).exists()))
            .map(|e| e.file_name().to_string_lossy().into_owned())
            .collect();
        names.sort();
        Ok(names)
    }

    /// `lab.json`.
    #[must_use]
    pub fn file(&self) -> PathBuf {
        self.root.join("lab.json")
    }

    /// The contexts file with the administrator's certificate.
    #[must_use]
    pub fn contexts(&self) -> PathBuf {
        self.root.join("config.json")
    }

    /// A command that runs the `trellis` at `program` against this lab's cluster.
    #[must_use]
    pub fn cli_command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.env("TRELLIS_CONFIG", self.contexts()).env_remove("TRELLIS_CONTEXT");
        command
    }

    /// The directory that the nodes have their programs in.
    #[must_use]
    pub fn bin(&self) -> PathBuf {
        self.root.join("bin")
    }

    /// Who holds the underlay.
    #[must_use]
    pub fn underlay_pid(&self) -> PathBuf {
        self.root.join("underlay.pid")
    }

    /// The folder of a node.
    #[must_use]
    pub fn node(&self, name: &str) -> NodeLayout {
        NodeLayout { root: self.root.join("nodes").join(name) }
    }

    /// The directory of a benchmark's peer, which has a disk like a node.
    pub(crate) fn peer(&self) -> NodeLayout {
        NodeLayout { root: self.root.join("peer") }
    }

    fn unfinished(&self) -> PathBuf {
        self.root.join(UNFINISHED)
    }

    /// There while all nodes are powered on again: who is interrupted at that begins anew.
    pub fn restarting(&self) -> PathBuf {
        self.root.join(RESTARTING)
    }

    fn part(&self) -> PathBuf {
        self.root.join("lab.json.part")
    }

    /// Notes that this process makes the lab; refuses one that is there.
    pub fn begin(&self) -> Result<()> {
        self.refuse_twice()?;
        fs::create_dir_all(&self.root).map_err(Error::io(self.root.display().to_string()))?;
        self.note_unfinished()
    }

    /// Notes that this process makes or removes the lab: until [`Layout::finished`] it is no whole one.
    pub(crate) fn note_unfinished(&self) -> Result<()> {
        match Process::of(std::process::id().cast_signed()) {
            Some(me) => me.store(&self.unfinished()),
            None => Ok(()),
        }
    }

    /// Notes that it is up.
    pub fn finished(&self) -> Result<()> {
        fs::remove_file(self.unfinished())
            .or_else(ignore_missing)
            .map_err(Error::io(self.unfinished().display().to_string()))
    }

    /// Whether it is there, as a whole; an error while somebody is making it.
    pub fn made(&self) -> Result<Made> {
        if !self.file().exists() {
            return Ok(Made::Not);
        }
        if !self.unfinished().exists() {
            return Ok(Made::Whole);
        }
        match Process::load(&self.unfinished()) {
            None => Ok(Made::Half),
            Some(maker) => Err(self.being_made_by(maker)),
        }
    }

    fn being_made_by(&self, maker: Process) -> Error {
        Error::lacking(format!("lab {} is being created by process {}", self.name, maker.pid), "wait for it")
    }

    /// Removes the folder of a lab whose maker was killed before `lab.json` was written, so that nothing else was
    /// made; false when there is no such folder.
    pub fn sweep(&self) -> Result<bool> {
        let is_empty = || fs::read_dir(&self.root).is_ok_and(|mut entries| entries.next().is_none());
        if self.file().exists() || !(self.unfinished().exists() || is_empty()) {
            return Ok(false);
        }
        if let Some(maker) = Process::load(&self.unfinished()) {
            return Err(self.being_made_by(maker));
        }
        for file in [self.part(), self.unfinished()] {
            fs::remove_file(&file).or_else(ignore_missing).map_err(Error::io(format!("remove {}", file.display())))?;
        }
        // Whatever else lies in it is not the lab's: it stays, and is told of.
        fs::remove_dir(&self.root).map_err(Error::io(format!("remove {}", self.root.display())))?;
        self.sweep_base();
        Ok(true)
    }

    /// Removes the folder with all that is in it, `lab.json` last, and then the note that it is not whole: a removal
    /// that is interrupted can be repeated.
    pub fn remove(&self) -> Result<()> {
        let what = || format!("remove {}", self.root.display());
        let done = |result: std::io::Result<()>| result.or_else(ignore_missing).map_err(Error::io(what()));
        let Some(entries) = if_exists(fs::read_dir(&self.root)).map_err(Error::io(what()))? else { return Ok(()) };
        for entry in entries {
            let path = entry.map_err(Error::io(what()))?.path();
            if path == self.file() || path == self.unfinished() {
                continue;
            }
            let is_dir = fs::symlink_metadata(&path).is_ok_and(|m| m.is_dir());
            done(if is_dir { trellis_sandbox::cleanup::remove_tree(&path) } else { fs::remove_file(&path) })?;
        }
        done(fs::remove_file(self.file()))?;
        done(fs::remove_dir_all(&self.root))?;
        self.sweep_base();
        Ok(())
    }

    /// The folder of all labs goes with the last one.
    fn sweep_base(&self) {
        if let Some(base) = self.root.parent() {
            // Refused while there are others.
            let _ = fs::remove_dir(base);
        }
    }

    /// Held until it is dropped; whoever else wants it waits.
    pub fn lock(&self) -> Result<File> {
        let io = || Error::io(format!("lock {}", self.root.display()));
        let folder = File::open(&self.root).map_err(io())?;
        folder.lock().map_err(io())?;
        Ok(folder)
    }

    fn refuse_twice(&self) -> Result<()> {
        if self.file().exists() {
            return Err(Error::Exists { name: self.name.clone(), path: self.root.clone() });
        }
        // `down` would delete them.
        let has_files = fs::read_dir(&self.root).is_ok_and(|mut entries| entries.next().is_some());
        if has_files && !self.unfinished().exists() {
            let what = format!("{} has files that belong to no lab", self.root.display());
            return Err(Error::lacking(what, "move them away, or choose another --name or TRELLIS_LAB_DIR"));
        }
        Ok(())
    }

    /// Makes the folder and writes `lab.json`; refuses a lab that is there.
    pub fn create(&self, file: &LabFile) -> Result<()> {
        self.refuse_twice()?;
        fs::create_dir_all(&self.root).map_err(Error::io(self.root.display().to_string()))?;
        self.store(file)
    }

    /// Replaces `lab.json` as a whole.
    pub fn store(&self, file: &LabFile) -> Result<()> {
        let shown = |p: &Path| p.display().to_string();
        let text = serde_json::to_vec_pretty(file).map_err(|e| Error::format(shown(&self.file()), e))?;
        let part = self.part();
        let mut replacement = AtomicFile::recreate(&part, 0o666).map_err(Error::io(shown(&part)))?;
        replacement.write_all(&text).and_then(|()| replacement.file().sync_all()).map_err(Error::io(shown(&part)))?;
        replacement.rename(&self.file()).map_err(Error::io(shown(&self.file())))
    }

    /// Reads `lab.json`.
    pub fn load(&self) -> Result<LabFile> {
        let path = self.file();
        let bad = |why: String| Error::format(path.display(), why);
        let bytes = if_exists(fs::read(&path)).map_err(Error::io(path.display().to_string()))?;
        let bytes = bytes.ok_or_else(|| Error::NoLab { name: self.name.clone(), path: self.root.clone() })?;
        let file: LabFile = serde_json::from_slice(&bytes).map_err(|e| bad(e.to_string()))?;
        if file.version > VERSION {
            return Err(bad(format!("format version {} is newer than {VERSION}", file.version)));
        }
        Ok(file)
    }

    /// What [`Layout::create`] writes.
    #[must_use]
    pub fn file_of(topology: Topology, bin_dir: PathBuf, cgroups: Vec<CgroupDir>) -> LabFile {
        LabFile { version: VERSION, topology, bin_dir, cgroups, outbound: Outbound::Offline }
    }
}

impl NodeLayout {
    /// A file or folder of the node.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// The API's unix socket of a control-plane node, as this machine sees it.
    #[must_use]
    pub fn api_socket(&self) -> PathBuf {
        self.root.join("run/api.sock")
    }

    /// netd's membership socket, as this machine sees it.
    #[must_use]
    pub fn membership_socket(&self) -> PathBuf {
        self.root.join("run/netd-public/membership.sock")
    }

    /// A daemon's log.
    #[must_use]
    pub fn log(&self, daemon: &str) -> PathBuf {
        self.root.join("logs").join(format!("{daemon}.log"))
    }

    /// Makes the node's folders that are not on its disk.
    pub fn create(&self) -> Result<()> {
        for name in ["run", "logs", "lab", "root"] {
            let path = self.path(name);
            fs::create_dir_all(&path).map_err(Error::io(path.display().to_string()))?;
        }
        Ok(())
    }
}

/// What may leave a lab. Chosen when the lab is created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outbound {
    /// Nothing.
    #[default]
    Offline,
    /// The node agents' image pulls.
    Pulls,
    /// Image pulls, and all traffic of nodes and Pods.
    Egress,
}

impl Outbound {
    /// One line for the user.
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Self::Offline => "offline: nodes cannot pull from registries outside the lab; use `trellis image import`",
            Self::Pulls => "nodes pull images through this machine; Pods have no outbound access (see --egress)",
            Self::Egress => "nodes pull images through this machine; Pods have outbound access",
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_lab_whose_making_was_interrupted_is_told_from_one_that_is_up() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout { root: dir.path().join("l"), name: "l".to_owned() };
        let file = Layout::file_of(Topology::simple("l", 1, 0).unwrap(), "/".into(), Vec::new());
        assert_eq!(layout.made().unwrap(), Made::Not);
        layout.begin().unwrap();
        layout.create(&file).unwrap();
        let told = layout.made().unwrap_err().to_string();
        assert!(told.contains("is being created by process"), "{told}");
        // As a maker leaves it that was killed.
        fs::write(layout.unfinished(), "1 0\n").unwrap();
        assert_eq!(layout.made().unwrap(), Made::Half);
        layout.finished().unwrap();
        assert_eq!(layout.made().unwrap(), Made::Whole);
        assert!(layout.begin().is_err() && layout.create(&file).is_err(), "it is there");
        assert_eq!(layout.made().unwrap(), Made::Whole, "and stays whole");
    }

    #[test]
    fn a_lab_whose_making_had_but_begun_is_swept_away_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        // A base of its own: it goes with the last lab.
        let layout = Layout { root: dir.path().join("base/l"), name: "l".to_owned() };
        assert!(!layout.sweep().unwrap(), "there is nothing");
        layout.begin().unwrap();
        let told = layout.sweep().unwrap_err().to_string();
        assert!(told.contains("is being created by process"), "{told}");
        // As a maker leaves it that was killed, a little earlier or later.
        for files in [&[][..], &["unfinished"], &["unfinished", "lab.json.part"]] {
            fs::create_dir_all(&layout.root).unwrap();
            let _ = fs::remove_file(layout.unfinished());
            for file in files {
                fs::write(layout.root.join(file), "1 0\n").unwrap();
            }
            assert!(layout.sweep().unwrap(), "{files:?}");
            assert!(!layout.root.exists(), "{files:?}");
        }
        assert!(!dir.path().join("base").exists(), "nor is the folder of all labs left");
        // A folder that is nobody's lab, and a lab.
        fs::create_dir_all(&layout.root).unwrap();
        fs::write(layout.root.join("mine"), "").unwrap();
        assert!(!layout.sweep().unwrap());
        fs::write(layout.unfinished(), "1 0\n").unwrap();
        assert!(layout.sweep().is_err(), "what else is in it stays");
        assert!(layout.root.join("mine").exists());
        let file = Layout::file_of(Topology::simple("l", 1, 0).unwrap(), "/".into(), Vec::new());
        assert!(layout.create(&file).is_err(), "its removal would take the other file along");
        fs::remove_file(layout.root.join("mine")).unwrap();
        layout.create(&file).unwrap();
        assert!(!layout.sweep().unwrap());
        layout.remove().unwrap();
        assert!(!dir.path().join("base").exists());
        layout.remove().unwrap();
    }
}
