//! Chaos tests on namespace nodes.

use std::{
    fs::{self, File},
    io::{Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    process::Command,
};

use super::Namespaces;
use crate::{
    Error, Result,
    backend::{
        Backend, ChaosBackend, Durability,
        chaos::{CLIENT_SUBCOMMAND, LOG_LIMIT_BYTES},
    },
    base::{layout::Layout, topology::networks::refuse_sites},
    disk,
    faults::kernel::Feature,
};

impl ChaosBackend for Namespaces {
    fn lab_layout(&self) -> &Layout {
        self.layout()
    }

    fn cli(&self) -> PathBuf {
        self.bin_dir().join("trellis")
    }

    fn client_command(&self, node: &str) -> Result<Command> {
        self.init_of(node)?;
        let mut command = Command::new(self.exe());
        // The node's file system need not contain this program.
        command.args(["--name", &self.topology().name, "exec", node, "--", "/proc/self/exe", CLIENT_SUBCOMMAND]);
        Ok(command)
    }

    fn outside_client_command(&self) -> Result<Command> {
        self.topology().routing.require_one_link("an outside client")?;
        refuse_sites(self.topology(), "an outside client")?;
        let mut command = Command::new(self.exe());
        command.args(["--name", &self.topology().name, "outside", "--", "/proc/self/exe", CLIENT_SUBCOMMAND]);
        Ok(command)
    }

    fn require_kernel(&self, feature: Feature) -> Result<()> {
        feature.require()
    }

    fn has_own_disk(&self, node: &str) -> bool {
        disk::is_mounted(&self.layout().node(node))
    }

    fn durability(&self, node: &str, path: &Path) -> Durability {
        self.durability_of(node, path)
    }

    fn log_position(&self, node: &str, daemon: &str) -> u64 {
        fs::metadata(self.log(node, daemon)).map_or(0, |metadata| metadata.len())
    }

    fn log_since(&self, node: &str, daemon: &str, position: u64) -> Result<Vec<u8>> {
        let path = self.log(node, daemon);
        let read = || {
            let mut file = File::open(&path)?;
            let start = position.max(file.metadata()?.len().saturating_sub(LOG_LIMIT_BYTES));
            file.seek(SeekFrom::Start(start))?;
            let mut bytes = Vec::new();
            file.take(LOG_LIMIT_BYTES).read_to_end(&mut bytes)?;
            Ok(bytes)
        };
        read().map_err(Error::io(path.display().to_string()))
    }
}
