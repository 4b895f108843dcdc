//! What a power cut does to the files below a path of a node.

use std::path::Path;

use trellis_sandbox::mountinfo::MountTable;

use super::directories;
use crate::{
    backend::{Backend, Durability, Namespaces, chaos::on_any_machine},
    base::topology::mount::real_path,
    node::rootfs,
};

/// Directories of the host.
const SHARED: [&str; 2] = ["/var/log/trellis", "/run/lab"];
const DATA: &str = "/var/lib/trellis";

impl Namespaces {
    pub(super) fn durability_of(&self, node: &str, path: &Path) -> Durability {
        let is_legacy = directories::is_legacy(&self.layout().node(node));
        if self.topology().mounts.iter().any(|mount| path.starts_with(real_path(&mount.node))) {
            Durability::Shared
        } else if SHARED.iter().any(|directory| path.starts_with(directory)) {
            Durability::Unaffected
        } else if on_any_machine(path) == Durability::Erased {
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
