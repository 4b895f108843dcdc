//! The commands that work on this machine as a node, which need Linux: `node`, and parts of `cluster`.

mod backups;
mod check;
mod check_rollback;
pub mod cluster;
mod disks;
mod reset;
mod set_address;

use crate::error::CliError;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis node check
  sudo trellis node check         # also tests the firewall and cluster DNS
  sudo trellis node check-rollback
  sudo trellis node set-address --member n1=10.1.0.11    # after all machines have moved
  sudo trellis node reset         # undo `cluster init` or `cluster join` here";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Action {
    /// Check that this machine can be a node: kernel, cgroups, ports, clock, memory, disk, firewall and DNS
    Check(check::Args),
    /// Check that this machine can return to the previous release; exits with 4 if not, and 5 if that is unknown
    CheckRollback(check_rollback::Args),
    /// Stop this machine's Pods and remove its configuration, keys, network setup and data
    Reset(reset::Args),
    /// Set this machine's address, or tell it the members' new ones, keeping its Pods and volumes
    SetAddress(set_address::Args),
}

/// Does what was asked.
pub(crate) async fn run(action: Action) -> Result<(), CliError> {
    match action {
        Action::Check(a) => check::run(&a).await,
        Action::CheckRollback(a) => check_rollback::run(&a).await,
        Action::Reset(a) => reset::run(&a),
        Action::SetAddress(a) => set_address::run(&a),
    }
}
