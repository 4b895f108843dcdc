//! The shared folders of VMs.
//!
//! The Vagrantfile mounts them. Those of `up --mount` are kept in a file for it, because every later `vagrant up`
//! attaches them again.

use std::{fs, path::Path};

use super::{Vagrant, environment, topology_with};
use crate::{
    Error, Result,
    backend::Power,
    base::{
        error::if_exists,
        files,
        topology::{Mount, MountError, Options, Purpose, mount::real_path},
    },
    machines::nodes_with,
};

/// Below `.vagrant`: one `HOST:NODE[:ro]` on each line.
const FILE: &str = "trellis-mounts";

pub(super) fn recorded(state: &Path) -> Result<Vec<Mount>> {
    let path = state.join(FILE);
    let text = if_exists(fs::read_to_string(&path)).map_err(Error::io(path.display().to_string()))?;
    Ok(text.unwrap_or_default().lines().map(str::parse).collect::<Result<_, MountError>>()?)
}

impl Vagrant {
    /// Before `up`: checks the topology of new VMs, and records the folders of `--mount`.
    pub fn prepare(&self, flags: &[Mount]) -> Result<()> {
        let resolve = |mount: &Mount| mount.relative_to(Path::new("")).resolve();
        let mounts = flags.iter().map(resolve).collect::<Result<Vec<_>, _>>()?;
        if self.has_machines() {
            let Some(new) = mounts.iter().find(|mount| !self.topology.mounts.contains(mount)) else { return Ok(()) };
            let how = "remove them with `trellis-lab --vagrant down` and create them again";
            return Err(Error::lacking(format!("the VMs exist and were created without --mount {new}"), how));
        }
        let text: String = mounts.iter().map(|mount| format!("{mount}\n")).collect();
        // A resolved path may have gained a colon.
        let mounts = text.lines().map(str::parse).collect::<Result<_, MountError>>()?;
        let topology =
            topology_with(environment, Options { mounts, purpose: Purpose::CreateCluster, ..Options::default() })?;
        if let Some(mount) = topology.mounts.iter().find(|mount| mount.host.is_file()) {
            return Err(MountError::FileWithVms(mount.host.clone()).into());
        }
        let managed = real_path(&self.state);
        if let Some(mount) = topology.mounts.into_iter().find(|mount| mount.host.starts_with(&managed)) {
            return Err(MountError::Managed { path: mount.host, managed }.into());
        }
        if text.is_empty() {
            return self.forget_mounts();
        }
        fs::create_dir_all(&self.state).map_err(Error::io(self.state.display().to_string()))?;
        files::write_atomically(&self.state.join(FILE), text.as_bytes())
    }

    pub(super) fn forget_mounts(&self) -> Result<()> {
        let path = self.state.join(FILE);
        if path.exists() { fs::remove_file(&path).map_err(Error::io(path.display().to_string())) } else { Ok(()) }
    }

    /// Restored processes would continue to write at their old positions, in files that have changed since.
    pub(super) fn refuse_to_save_open_files(&self) -> Result<()> {
        if self.topology.mounts.is_empty() || nodes_with(self, Power::Off)?.len() == self.topology.nodes.len() {
            return Ok(());
        }
        let how = "run `trellis-lab --vagrant stop` first";
        Err(Error::lacking("cannot save running VMs that have shared folders", how))
    }
}
