//! Operations on all machines of a lab at once. [`crate::lifecycle`] serializes them.

use std::{process::Command, time::Duration};

use super::ChaosBackend;
use crate::{
    Result,
    backend::snapshot::Snapshot,
    base::{progress::Progress, topology::Node},
};

/// A backend whose machines can be stopped, started, saved and restored together.
pub trait Lifecycle: ChaosBackend {
    /// The lab as it is now, after completing a restore that was interrupted.
    fn reopen(&self) -> Result<Box<dyn Lifecycle>>;

    /// A command that runs `trellis-lab` for these machines.
    fn own_command(&self) -> Result<Command>;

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
