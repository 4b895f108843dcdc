//! `up --restore`: a lab whose cluster comes from a backup.
//!
//! `trellis cluster restore` runs on this machine before the lab exists, so it can ask for the passphrase, and a bad
//! backup leaves nothing behind. The first node then gets the configuration that it wrote.

use std::{
    fs,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use ipnetwork::Ipv4Network;
use serde_json::Value;
use trellis_proto::{client::request_id, node_config::Role};

use super::up::{common, succeeded};
use crate::{Error, Result, backend::Output, layout::NodeLayout, topology::Topology};

/// The first node's configuration, in a private temporary directory that is removed on drop.
#[derive(Debug)]
pub struct Staged {
    dir: PathBuf,
    /// The backup's Pod CIDR.
    pub pod_cidr: Option<Ipv4Network>,
}

impl Staged {
    /// Verifies and unpacks `backup` with the program `trellis`.
    pub fn prepare(trellis: &Path, backup: &Path, topology: &Topology) -> Result<Self> {
        let first = topology.nodes.first().ok_or_else(|| Error::Topology("no nodes".to_owned()))?;
        let dir = std::env::temp_dir().join(format!("trellis-restore-{}", request_id()));
        fs::DirBuilder::new().mode(0o700).create(&dir).map_err(Error::io(dir.display().to_string()))?;
        let mut staged = Self { dir, pod_cidr: None };
        let mut command = Command::new(trellis);
        command.args(["cluster", "restore", "--no-start", "-o", "json", "--advertise-address"]);
        command.arg(first.address.to_string()).args(common(topology, first));
        command.args((!first.roles.contains(&Role::Worker)).then_some("--no-worker"));
        command.arg("--config-dir").arg(staged.dir.join("etc"));
        command.arg("--context-out").arg(staged.dir.join("lab/config.json")).arg("--").arg(backup);
        let ran = command.stdin(Stdio::inherit()).output().map_err(Error::io(trellis.display().to_string()))?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let output =
            Output { code: ran.status.code().unwrap_or(-1), stdout: text(&ran.stdout), stderr: text(&ran.stderr) };
        succeeded("trellis cluster restore", &output)?;
        let described: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        staged.pod_cidr = described["podCIDRs"][0].as_str().and_then(|cidr| cidr.parse().ok());
        Ok(staged)
    }

    /// Copies the configuration and the administrator's context to a node whose daemons are not running yet.
    pub(super) fn install(&self, node: &NodeLayout) -> Result<()> {
        let copy = |name: &str| copy_tree(&self.dir.join(name), &node.path(name));
        copy("etc").and_then(|()| copy("lab")).map_err(Error::io("copy the restored configuration"))
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            eprintln!("cannot remove {}, which holds the cluster's keys: {error}", self.dir.display());
        }
    }
}

fn copy_tree(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
