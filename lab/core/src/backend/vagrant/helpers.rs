//! The life cycle of the host's background processes: the disk controller, the NBD servers and the published ports.
//!
//! Users also start and destroy VMs with `vagrant` alone, so the Vagrantfile calls back into this program.

use std::{fs, os::unix::ffi::OsStrExt, process::Command};

use super::Vagrant;
use crate::{
    Error, Result,
    backend::{
        Lifecycle, Power,
        expose::{self, host_ports},
        network_disks,
    },
    base::{concurrency::in_parallel, error::ignore_missing, files},
    client::Api,
    machines::nodes_with,
};

/// Below `.vagrant`: the path of this program, once it has started a helper. `packaging/vagrant/helpers.rb` reads it.
const MARKER: &str = "trellis-helpers";

impl Vagrant {
    pub(super) fn registered_helper_command(&self) -> Result<Command> {
        let command = self.own_command()?;
        files::write_atomically(&self.state.join(MARKER), command.get_program().as_bytes())?;
        Ok(command)
    }

    /// Gives the running VMs the program that published ports need.
    pub fn prepare_tunnels(&self) -> Result<()> {
        in_parallel(&nodes_with(self, Power::On)?, |node| self.client_program(&node.name).map(drop))
    }

    /// Starts the helpers that do not run, as after a reboot of the host, and prepares new VMs for them.
    pub fn resume_helpers(&self) -> Result<()> {
        self.refuse_during_restore()?;
        network_disks::resume(self)?;
        host_ports::resume(self);
        // Without a quorum, a published port would be given up.
        let api = Api::open(&self.layout.contexts());
        if api.and_then(|api| api.ready_nodes()).is_ok() {
            expose::resume(self)?;
        }
        if expose::list(self)?.is_empty() { Ok(()) } else { self.prepare_tunnels() }
    }

    /// Ends all helpers, and deletes the network disks and the snapshots' copies of them. The cluster is gone.
    pub fn remove_helpers(&self) -> Result<()> {
        expose::stop_all(self)?;
        self.remove_storage()?;
        let marker = self.state.join(MARKER);
        fs::remove_file(&marker).or_else(ignore_missing).map_err(Error::io(marker.display().to_string()))
    }
}
