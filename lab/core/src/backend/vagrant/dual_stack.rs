//! Remembers `up --dual-stack` for the Vagrantfile, which gives the VMs and the cluster their IPv6 addresses.

use std::{fs, path::Path};

use super::Vagrant;
use crate::{
    Error, Result,
    base::{error::ignore_missing, files},
};

/// An empty file below `.vagrant`.
const MARKER: &str = "trellis-dual-stack";

pub(super) fn is_recorded(state: &Path) -> bool {
    state.join(MARKER).exists()
}

impl Vagrant {
    /// Before `up`: records the flag for new VMs, and refuses it for those that were created without it.
    pub fn record_dual_stack(&self, is_wanted: bool) -> Result<()> {
        if self.has_machines() {
            if !is_wanted || self.topology.dual_stack {
                return Ok(());
            }
            let how =
                "turn IPv6 on with `trellis cluster settings set ipv6=auto`, or remove them and create them again";
            return Err(Error::lacking("the VMs exist and were created without --dual-stack", how));
        }
        if !is_wanted {
            return self.forget_dual_stack();
        }
        fs::create_dir_all(&self.state).map_err(Error::io(self.state.display().to_string()))?;
        files::write_atomically(&self.state.join(MARKER), b"")
    }

    pub(super) fn forget_dual_stack(&self) -> Result<()> {
        let path = self.state.join(MARKER);
        fs::remove_file(&path).or_else(ignore_missing).map_err(Error::io(path.display().to_string()))
    }
}
