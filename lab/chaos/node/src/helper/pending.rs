//! The record on a node of the changes that would outlive the helper that made them.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    clock,
    containers::{self, Containers},
    load,
};
use crate::{
    Error, Result,
    backend::context::helpers::node::HelperPod,
    cgroup,
    fault::{calls, isolation},
    netns,
    process::Process,
};

/// One file per pending [`Undo`], in case its helper is killed. A reboot ends these faults and empties the directory.
const PENDING: &str = "/run/trellis-chaos";

/// Reverses one change. It succeeds if the change was never made or its Pod is gone.
#[derive(Serialize, Deserialize)]
pub(super) enum Undo {
    Thaw(Containers),
    Reconnect {
        pod_uid: String,
    },
    ReleaseNat {
        pod_uid: String,
    },
    EndLoad(load::Spec),
    RestoreClock {
        base: f64,
        protected_kernel: String,
        #[serde(default)]
        services: clock::TimeServices,
    },
}

impl Undo {
    fn run(&self) -> Result<()> {
        match self {
            Self::Thaw(containers) => containers.thaw(),
            Self::Reconnect { pod_uid } => in_pod_network(pod_uid, isolation::reconnect),
            Self::ReleaseNat { pod_uid } => in_pod_network(pod_uid, calls::release_nat),
            Self::EndLoad(spec) => cgroup::destroy(&spec.cgroups()),
            Self::RestoreClock { base, protected_kernel, services } => {
                // The clock goes first, because systemd-timesyncd saves the time at which it starts.
                let restored = clock::set_base(*base, protected_kernel);
                restored.and(services.start())
            }
        }
    }
}

/// Does nothing if the Pod is gone.
fn in_pod_network(pod_uid: &str, undo: fn() -> Result<()>) -> Result<()> {
    containers::process_in_pod_network(pod_uid).map_or(Ok(()), |pid| netns::inside(pid, undo))
}

/// The files of this process.
#[derive(Default)]
pub(super) struct Pending(Vec<PathBuf>);

impl Pending {
    /// Call it before the change.
    pub fn remember(&mut self, undo: &Undo) -> Result<()> {
        // Otherwise the janitor could undo this change with the record of a killed predecessor.
        if HelperPod::current().is_some() {
            let _ = undo_orphans();
        }
        let file = Path::new(PENDING).join(format!("{}-{}.json", std::process::id(), self.0.len()));
        let written = fs::create_dir_all(PENDING).and_then(|()| fs::write(&file, json!(undo).to_string()));
        written.map_err(Error::io(file.display().to_string()))?;
        self.0.push(file);
        Ok(())
    }

    pub fn undo(self) -> Result<()> {
        undo_all(self.0.iter().rev())
    }
}

/// Also undoes the changes of helpers that still run.
pub(super) fn undo_everything() -> Result<()> {
    undo_all(files())
}

/// Undoes the changes of helpers that were killed.
pub(super) fn undo_orphans() -> Result<()> {
    let Ok(directory) = File::open(PENDING) else { return Ok(()) };
    let _lock = Flock::lock(directory, FlockArg::LockExclusive).map_err(|(_, errno)| Error::errno(PENDING)(errno))?;
    let owner = |file: &Path| Process::of(file.file_name()?.to_str()?.split_once('-')?.0.parse().ok()?);
    undo_all(files().filter(|file| owner(file).is_none()))
}

/// Returns false while a change is pending.
pub(super) fn remove_directory() -> bool {
    fs::remove_dir(PENDING).is_ok() || !Path::new(PENDING).exists()
}

fn files() -> impl Iterator<Item = PathBuf> {
    fs::read_dir(PENDING).into_iter().flatten().flatten().map(|file| file.path())
}

/// One failure does not keep the other changes from being undone.
fn undo_all(files: impl Iterator<Item = impl AsRef<Path>>) -> Result<()> {
    let mut result = Ok(());
    for file in files {
        // Another helper may have undone it, or been killed before it wrote the file and made the change.
        let undo = fs::read(&file).ok().and_then(|bytes| serde_json::from_slice::<Undo>(&bytes).ok());
        let undone = undo.map_or(Ok(()), |undo| undo.run());
        if undone.is_ok() {
            let _ = fs::remove_file(&file);
        }
        result = result.and(undone);
    }
    result
}
