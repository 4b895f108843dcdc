//! Chaos tests on VMs. The clients report over ssh, which uses Vagrant's own network and so crosses partitions.

use std::{
    fs::File,
    path::PathBuf,
    process::{Command, Stdio},
    time::{SystemTime, UNIX_EPOCH},
};

use super::Vagrant;
use crate::{
    Error, Result,
    backend::{
        ChaosBackend,
        chaos::{CLIENT_SUBCOMMAND, LOG_LIMIT_BYTES},
    },
    base::{error::require_success, layout::Layout},
};

/// Where this program is copied to on a VM whose own `trellis-lab` has no client.
const COPY: &str = "/usr/local/lib/trellis-lab-chaos";
/// A shell word for the program that [`Vagrant::client_program`] has found or copied.
pub(super) const FIND_PROGRAM: &str = "$(command -v /usr/local/lib/trellis-lab-chaos || command -v trellis-lab)";

impl Vagrant {
    /// A `trellis-lab` of this version on the VM.
    pub(super) fn client_program(&self, node: &str) -> Result<String> {
        // Another release's client would ignore the fields of a check that it does not know.
        let is_current = format!("$p --version 2>/dev/null | grep -qF ' {}'", env!("CARGO_PKG_VERSION"));
        let script = format!("p={FIND_PROGRAM} || exit 0; if {is_current}; then echo $p; fi");
        let found = self.as_root(node, &script)?;
        if !found.trim().is_empty() {
            return Ok(found.trim().to_owned());
        }
        let what = format!("copy trellis-lab to {node}");
        let program = File::open("/proc/self/exe").map_err(Error::io(what.clone()))?;
        let script = format!(
            "sudo sh -ec 'cat >{COPY}.new; chmod 755 {COPY}.new; {COPY}.new --version; mv {COPY}.new {COPY}; sync'"
        );
        let output = self.ssh_command(node, &script).stdin(program).stdout(Stdio::null()).output();
        let output = output.map_err(Error::io(what.clone()))?;
        require_success(what, output, |stderr| format!(": {}", stderr.trim()))?;
        Ok(COPY.to_owned())
    }
}

impl ChaosBackend for Vagrant {
    fn lab_layout(&self) -> &Layout {
        self.layout()
    }

    fn cli(&self) -> PathBuf {
        let beside = std::env::current_exe().map(|exe| exe.with_file_name("trellis"));
        beside.ok().filter(|path| path.is_file()).unwrap_or_else(|| "trellis".into())
    }

    fn client_command(&self, node: &str) -> Result<Command> {
        let program = self.client_program(node)?;
        Ok(self.ssh_command(node, &format!("sudo {program} {CLIENT_SUBCOMMAND}")))
    }

    fn has_own_disk(&self, _: &str) -> bool {
        true
    }

    /// Seconds since the epoch.
    fn log_position(&self, _: &str, _: &str) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
    }

    fn log_since(&self, node: &str, daemon: &str, position: u64) -> Result<Vec<u8>> {
        let script =
            format!("journalctl -q -o cat -u trellis-{daemon} --since @{position} | tail -c {LOG_LIMIT_BYTES}");
        self.as_root(node, &script).map(String::into_bytes)
    }
}
