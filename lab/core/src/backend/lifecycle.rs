//! Operations on all machines of a lab at once. [`crate::lifecycle`] serializes them.

use std::{process::Command, time::Duration};

use super::{ChaosBackend, Power};
use crate::{
    Result,
    backend::snapshot::Snapshot,
    base::{
        progress::Progress,
        shared_network::SharedNetwork,
        topology::{Node, Topology},
    },
};

/// A backend whose machines can be stopped, started, saved and restored together.
pub trait Lifecycle: ChaosBackend {
    /// The lab as it is now, after completing a restore that was interrupted.
    fn reopen(&self) -> Result<Box<dyn Lifecycle>>;

    /// A command that runs `trellis-lab` for these machines.
    fn own_command(&self) -> Result<Command>;

    /// A command that runs `program` where the lab's background processes run.
    fn host_command(&self, program: &str) -> Result<Command> {
        Ok(Command::new(program))
    }

    /// [`Lifecycle::own_command`] for a background process.
    fn helper_command(&self) -> Result<Command>;

    /// The nodes' network, if the host has an address in it.
    fn shared_network(&self) -> Option<SharedNetwork> {
        None
    }

    /// Whether a control-plane node is on or paused.
    fn has_running_member(&self) -> Result<bool> {
        for member in self.topology().control_planes() {
            if self.power(&member.name)? != Power::Off {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Records the topology's storage and classes, and returns the lab with them.
    fn store_storage(&self, topology: Topology) -> Result<Box<dyn Lifecycle>>;

    /// Fails if the running node cannot mount network disks.
    fn check_disk_plugin(&self, node: &str) -> Result<()>;

    /// Keeps the plugin for network disks running on the node.
    fn start_disk_plugin(&self, node: &str) -> Result<()>;

    /// Shuts all machines down. Containers get `grace` after their stop signal.
    fn stop_machines(&self, grace: Duration, progress: &Progress) -> Result<()>;

    /// Starts or resumes all machines and their daemons.
    fn start_machines(&self, progress: &Progress) -> Result<()>;

    /// Completes a start once the API server answers.
    fn finish_start(&self) -> Result<()> {
        Ok(())
    }

    /// Saves all machines as of one instant. The `running` ones are paused meanwhile.
    fn save_machines(&self, snapshot: &mut Snapshot, running: &[&Node]) -> Result<()>;

    /// Replaces all machines with the snapshot's, and ends all network faults. [`Lifecycle::reopen`] must follow.
    fn restore_machines(&self, snapshot: &Snapshot, progress: &Progress) -> Result<()>;

    /// Deletes what the snapshot keeps outside its directory.
    fn discard_machines(&self, _snapshot: &Snapshot) -> Result<()> {
        Ok(())
    }
}
