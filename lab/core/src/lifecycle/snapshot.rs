//! Named snapshots of a lab.
//!
//! Each is a directory below the lab's `snapshots`, with `snapshot.json` and whatever the backend saves. It is written
//! under a temporary name and renamed when it is complete, so a snapshot that is listed is whole.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Stdio},
    thread,
};

use jiff::Timestamp;
use rustix::fs::{CWD, RenameFlags};
use serde::Serialize;

use super::Exclusive;
pub use crate::backend::snapshot::{Snapshot, names};
use crate::{
    Error, Result,
    backend::{
        Backend, Lifecycle, Power,
        snapshot::{Manifest, VERSION, check_name, find, root},
    },
    base::{concurrency::in_parallel, files, layout::Layout, progress::Progress, topology::Node},
    machines::nodes_with,
};

/// The hidden subcommand that runs [`resume_on_exit`].
pub const RESUME_SUBCOMMAND: &str = "resume-on-exit";

/// A row of `snapshot list`. A damaged snapshot has only a name and an error.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Summary {
    /// The name that the user gave it.
    pub name: String,
    /// When it was saved.
    pub created: Option<Timestamp>,
    /// The nodes that the lab had.
    pub nodes: Vec<String>,
    /// Unknown for VMs, whose provider keeps the data.
    pub size_bytes: Option<u64>,
    /// Why it cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The lab's snapshots, oldest first.
#[must_use]
pub fn list(layout: &Layout) -> Vec<Summary> {
    let summarize = |name: &str| -> Result<Summary> {
        let snapshot = Snapshot::open(layout, name)?;
        let has_data = snapshot.directory.join("nodes").exists();
        Ok(Summary {
            name: name.to_owned(),
            created: Some(snapshot.manifest.created),
            nodes: snapshot.topology().nodes.iter().map(|node| node.name.clone()).collect(),
            size_bytes: has_data.then(|| files::allocated_bytes(&snapshot.directory)).transpose()?,
            error: None,
        })
    };
    let summaries = names(layout).into_iter().map(|name| {
        summarize(&name).unwrap_or_else(|error| Summary { name, error: Some(error.to_string()), ..Summary::default() })
    });
    let mut summaries: Vec<Summary> = summaries.collect();
    summaries.sort_by_key(|summary| summary.created);
    summaries
}

/// What `save` does if the name is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfExists {
    /// Fail.
    Refuse,
    /// Replace that snapshot, once the new one is complete.
    Replace,
}

/// Saves the lab, running or stopped, as of one instant.
pub fn save(lab: &dyn Lifecycle, name: &str, if_exists: IfExists, progress: &Progress) -> Result<()> {
    check_name(name)?;
    let exclusive = Exclusive::acquire(lab, progress)?;
    let lab = exclusive.lab.as_ref();
    let target = root(lab.lab_layout()).join(name);
    if target.exists() && if_exists == IfExists::Refuse {
        let what = format!("lab {} already has a snapshot {name}", lab.topology().name);
        return Err(Error::lacking(what, "pass --replace to replace it"));
    }
    discard_leftovers(lab)?;
    let saved = save_to(&exclusive, &target, progress);
    // Either the snapshot that failed, or the one that was replaced.
    let discarded = discard_leftovers(lab);
    saved.and(discarded)
}

fn save_to(exclusive: &Exclusive, target: &Path, progress: &Progress) -> Result<()> {
    let lab = exclusive.lab.as_ref();
    // Only the contents are private: shell completion reads the names without root.
    let parent = root(lab.lab_layout());
    fs::create_dir_all(&parent).map_err(Error::io(format!("create {}", parent.display())))?;
    let directory = files::temporary_path(&parent);
    files::create_private(&directory)?;
    let manifest = Manifest {
        version: VERSION,
        id: format!("{:016x}", rand::random::<u64>()),
        created: Timestamp::now(),
        topology: lab.topology().clone(),
        disk_bytes: BTreeMap::new(),
        network_disk_bytes: None,
        vms_with_disks: Vec::new(),
    };
    let mut snapshot = Snapshot { directory: directory.clone(), manifest };
    // Written first, so that the provider's part of an interrupted snapshot can be found.
    snapshot.write_manifest(&directory)?;

    progress.now("saving the nodes");
    let running = nodes_with(lab, Power::On)?;
    let watchdog = Watchdog::start(exclusive, &running)?;
    let saved = lab.save_machines(&mut snapshot, &running);
    drop(watchdog);
    saved?;

    snapshot.write_manifest(&directory)?;
    files::sync_tree(&directory)?;
    let flags = if target.exists() { RenameFlags::EXCHANGE } else { RenameFlags::empty() };
    let renamed = rustix::fs::renameat_with(CWD, &directory, CWD, target, flags);
    renamed.map_err(|errno| Error::io(format!("create {}", target.display()))(errno.into()))?;
    files::sync_parent(target)
}

/// Replaces the lab's state with the snapshot's, and starts it. Returns the lab, whose nodes may be others now.
pub fn restore(lab: &dyn Lifecycle, name: &str, progress: &Progress) -> Result<Box<dyn Lifecycle>> {
    let exclusive = Exclusive::acquire(lab, progress)?;
    let snapshot = Snapshot::open(lab.lab_layout(), name)?;
    exclusive.lab.restore_machines(&snapshot, progress)?;
    progress.done(&format!("{} nodes restored", snapshot.topology().nodes.len()));
    let restored = exclusive.lab.reopen()?;
    thread::scope(|scope| {
        // The replaced disks are deleted while the cluster elects its leader.
        scope.spawn(|| files::remove_leftovers(&lab.lab_layout().root));
        super::start(restored.as_ref(), progress)
    })?;
    Ok(restored)
}

/// Also deletes a damaged snapshot.
pub fn delete(lab: &dyn Lifecycle, name: &str, progress: &Progress) -> Result<()> {
    let exclusive = Exclusive::acquire(lab, progress)?;
    files::discard(&find(lab.lab_layout(), name)?)?;
    discard_leftovers(exclusive.lab.as_ref())
}

fn discard_leftovers(lab: &dyn Lifecycle) -> Result<()> {
    let root = root(lab.lab_layout());
    for snapshot in files::leftovers(&root).iter().filter_map(|directory| Snapshot::read(directory).ok()) {
        lab.discard_machines(&snapshot)?;
    }
    files::remove_leftovers(&root);
    Ok(())
}

/// A process that resumes the paused nodes if this one dies, even of SIGKILL. Dropping this ends it.
struct Watchdog(Child);

impl Watchdog {
    fn start(exclusive: &Exclusive, nodes: &[&Node]) -> Result<Self> {
        let io = || Error::io("start the snapshot's watchdog");
        let mut command = exclusive.lab.own_command()?;
        command.arg(RESUME_SUBCOMMAND).args(nodes.iter().map(|node| &node.name));
        // It shares the lock, so that it cannot resume the nodes during the next snapshot.
        command.stdout(exclusive.lock.try_clone().map_err(io())?);
        command.stdin(Stdio::piped()).stderr(Stdio::null()).process_group(0);
        command.spawn().map(Self).map_err(io())
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // Both fail only if it has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The body of the watchdog: waits until its standard input is closed, and then resumes the nodes.
pub fn resume_on_exit(lab: &dyn Backend, names: &[String]) -> Result<()> {
    let nodes = names.iter().map(|name| lab.topology().node(name)).collect::<Result<Vec<_>>>()?;
    io::copy(&mut io::stdin(), &mut io::sink()).map_err(Error::io("wait for the snapshot"))?;
    in_parallel(&nodes, |node| lab.resume(&node.name))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::backend::snapshot::{MANIFEST, MAX_NAME_BYTES};

    #[test]
    fn a_name_cannot_leave_the_directory_or_look_temporary() {
        for name in ["before", "v1.2_B-3", &"a".repeat(MAX_NAME_BYTES)] {
            check_name(name).unwrap();
        }
        for name in ["", "..", ".tmp-1", "a/b", "-a", "a b", "é", &"a".repeat(MAX_NAME_BYTES + 1)] {
            assert!(check_name(name).is_err(), "{name}");
        }
    }

    #[test]
    fn the_list_omits_partial_snapshots_and_explains_unreadable_ones() {
        let directory = tempfile::tempdir().unwrap();
        let layout = Layout { root: directory.path().to_owned(), name: "l".to_owned() };
        assert!(Snapshot::open(&layout, "a").unwrap_err().to_string().contains("it has none"));
        for name in [".tmp-1", "newer"] {
            fs::create_dir_all(root(&layout).join(name)).unwrap();
            fs::write(root(&layout).join(name).join(MANIFEST), r#"{"version": 3}"#).unwrap();
        }
        let [only] = &list(&layout)[..] else { panic!("{:?}", list(&layout)) };
        assert!(only.error.as_ref().unwrap().contains("format version 3 is newer"), "{only:?}");
        assert!(Snapshot::open(&layout, "a").unwrap_err().to_string().contains("it has newer"));
    }
}
