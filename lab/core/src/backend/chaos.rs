//! What a chaos test needs from a backend in addition to its faults.

use std::{
    fs::File,
    path::{Path, PathBuf},
    process::Command,
};

use nix::{
    errno::Errno,
    fcntl::{Flock, FlockArg},
};

use super::{AsChaosTarget, Backend, ChaosTarget, Durability, KubeContext};
use crate::{
    Error, Result,
    base::layout::Layout,
    client::{Api, Client, Kubectl},
    faults::kernel::Feature,
};

/// In the lab's directory: the timing settings that a chaos test has replaced.
pub const CHAOS_TIMING_FILE: &str = "chaos-timing.json";
/// The hidden subcommand that sends a node's requests.
pub(super) const CLIENT_SUBCOMMAND: &str = "chaos-client";
/// A report keeps the end of a longer log.
pub(super) const LOG_LIMIT_BYTES: u64 = 16 << 20;
/// In memory, or emptied at boot.
const VOLATILE: [&str; 3] = ["/run", "/tmp", "/dev/shm"];

/// Two tests on one lab would heal each other's faults.
///
/// `Flock` unlocks when it is dropped. Closing is not enough: a child process shares the lock until it calls `exec`.
pub fn chaos_lock(lab: &dyn ChaosTarget) -> Result<Flock<File>> {
    let path = lab.lab_layout().root.join("chaos.lock");
    let file = File::create(&path).map_err(Error::io(path.display().to_string()))?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(lock),
        Err((_, Errno::EWOULDBLOCK)) => Err(test_is_running(&format!("lab {}", lab.topology().name))),
        Err((_, errno)) => Err(Error::errno(path.display().to_string())(errno)),
    }
}

pub(super) fn test_is_running(place: &str) -> Error {
    Error::lacking(format!("another chaos test is running on {place}"), "wait for it to finish")
}

/// A lab that chaos tests can run on, with all faults.
pub trait ChaosBackend: Backend + AsChaosTarget {
    /// Never set for a lab. See [`ChaosTarget::remote`].
    fn remote(&self) -> Option<&KubeContext> {
        None
    }

    /// The API of a [remote](ChaosBackend::remote) cluster.
    fn kubectl(&self) -> Option<&Kubectl> {
        self.remote().map(KubeContext::api)
    }

    /// The lab's directory.
    fn lab_layout(&self) -> &Layout;

    /// The `trellis` program on this machine.
    fn cli(&self) -> PathBuf;

    /// A command that runs `trellis-lab chaos-client` on the node, with its standard streams connected.
    fn client_command(&self, node: &str) -> Result<Command>;

    /// The same on a machine of the nodes' network that is not a node. For VMs, that is this machine.
    fn outside_client_command(&self) -> Result<Command> {
        Ok(local_client_command())
    }

    /// Fails if the nodes' kernel is known to lack the feature. That of a VM is found out when the fault is injected.
    fn require_kernel(&self, _feature: Feature) -> Result<()> {
        Ok(())
    }

    /// Whether the node's data directory can be filled without filling this machine's disk.
    fn has_own_disk(&self, node: &str) -> bool;

    /// Whether a kill drops the writes that the node has not synced, as a power cut does.
    fn loses_unsynced_writes(&self, node: &str) -> bool {
        self.has_own_disk(node)
    }

    /// What a power cut of the running node would do to a path, which has no symbolic links.
    fn durability(&self, _node: &str, path: &Path) -> Durability {
        let is_shared = self.topology().mounts.iter().any(|mount| path.starts_with(&mount.node));
        if is_shared { Durability::Shared } else { on_any_machine(path) }
    }

    /// The current end of a daemon's log, for [`ChaosBackend::log_since`].
    fn log_position(&self, node: &str, daemon: &str) -> u64;

    /// What a daemon has logged since `position`.
    fn log_since(&self, node: &str, daemon: &str, position: u64) -> Result<Vec<u8>>;
}

impl Client {
    /// Sends no request yet.
    pub fn open(lab: &dyn ChaosTarget) -> Result<Self> {
        Ok(match lab.kubectl() {
            Some(kubectl) => Self::Context(kubectl.clone()),
            None => Self::Lab(Box::new(Api::open(&lab.lab_layout().contexts())?)),
        })
    }
}

pub(super) fn on_any_machine(path: &Path) -> Durability {
    if VOLATILE.iter().any(|directory| path.starts_with(directory)) { Durability::Erased } else { Durability::Disk }
}

pub(super) fn local_client_command() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg(CLIENT_SUBCOMMAND);
    command
}
