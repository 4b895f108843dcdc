//! What a power cut does to the files below a path of a node.

use std::path::Path;

use serde::Serialize;
use trellis_sandbox::mountinfo::MountTable;

use super::{Backend, Namespaces, directories};
use crate::{node::rootfs, topology::mount::real_path};

/// In memory, or emptied at boot.
const VOLATILE: [&str; 3] = ["/run", "/tmp", "/dev/shm"];
/// Directories of the host.
const SHARED: [&str; 2] = ["/var/log/trellis", "/run/lab"];
const DATA: &str = "/var/lib/trellis";

/// What a power cut does to a node's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// They are on the node's disk, or in the directory that stands in for it.
    Disk,
    /// Even synced writes are lost.
    Erased,
    /// Even unsynced writes stay.
    Unaffected,
    /// They are in a shared folder of the host, which a wipe does not affect either.
    Shared,
}

impl Durability {
    pub(super) fn on_any_machine(path: &Path) -> Self {
        if VOLATILE.iter().any(|directory| path.starts_with(directory)) { Self::Erased } else { Self::Disk }
    }
}

impl Namespaces {
    pub(super) fn durability_of(&self, node: &str, path: &Path) -> Durability {
        let is_legacy = directories::is_legacy(&self.layout().node(node));
        if self.topology().mounts.iter().any(|mount| path.starts_with(real_path(&mount.node))) {
            Durability::Shared
        } else if SHARED.iter().any(|directory| path.starts_with(directory)) {
            Durability::Unaffected
        } else if Durability::on_any_machine(path) == Durability::Erased {
            Durability::Erased
        } else if is_legacy && !path.starts_with(DATA) {
            Durability::Unaffected
        } else if !rootfs::is_in_folder(path) && self.has_root_in_memory(node) {
            Durability::Erased
        } else {
            Durability::Disk
        }
    }

    pub(super) fn has_root_in_memory(&self, node: &str) -> bool {
        let Ok(init) = self.init_of(node) else { return false };
        let upper = format!("/{}/{},", rootfs::LAYERS, rootfs::ROOT_UPPER);
        MountTable::of(init.pid).is_ok_and(|table| !table.mounts().any(|mount| mount.super_options.contains(&upper)))
    }
}
