//! Which `hostPath` volumes hold an application's data. A Pod that moves to another node would leave it behind.

use std::path::Path;

use k8s_openapi::api::core::v1::{HostPathVolumeSource, Node, PersistentVolume, PodSpec, Volume};

use crate::accessors::{Named, Parts};
use crate::{node_affinity, storage};

/// Every node has its own version of these, which serves a Pod equally well.
const SYSTEM_PATHS: &[&str] = &[
    "/dev",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/pki",
    "/etc/resolv.conf",
    "/etc/ssl",
    "/etc/timezone",
    "/lib/modules",
    "/proc",
    "/run",
    "/sys",
    "/usr/lib/modules",
    "/usr/share/ca-certificates",
    "/usr/share/zoneinfo",
    "/var/lib/kubelet",
    "/var/log",
    "/var/run",
];
/// Disks below a system path.
const DISK_PATHS: &[&str] = &["/dev/disk", "/run/media"];

/// The `hostPath` volumes with data that a container of the Pod can write.
pub fn volumes(spec: &PodSpec) -> impl Iterator<Item = &Volume> {
    let is_written = |volume: &&Volume| {
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let mut mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
        mounts.any(|mount| mount.name == volume.name && mount.read_only != Some(true))
    };
    spec.volumes.iter().flatten().filter(|volume| volume.host_path.as_ref().is_some_and(is_data)).filter(is_written)
}

/// Whether this is a `hostPath` volume that is neither tied to a node nor declared to be shared between nodes.
pub fn is_unpinned(volume: &PersistentVolume) -> bool {
    let Some(spec) = &volume.spec else { return false };
    let is_shared = spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany");
    spec.host_path.is_some() && spec.node_affinity.is_none() && !is_shared
}

/// The nodes that have data of the volume which no other node can reach. It names none for a path without node affinity,
/// whose data is wherever a Pod has used it.
pub fn nodes_with_data<'a>(volume: &'a PersistentVolume, nodes: impl IntoIterator<Item = &'a Node>) -> Vec<&'a str> {
    if let Some(owner) = storage::provisioned_on(volume) {
        return vec![owner];
    }
    let spec = volume.spec();
    let Some(selector) = spec.node_affinity.as_ref().and_then(|affinity| affinity.required.as_ref()) else {
        return Vec::new();
    };
    let is_selected = |node: &&Node| node_affinity::selector_matches(selector, node.name(), node.labels());
    let reaching: Vec<&str> = nodes.into_iter().filter(is_selected).map(Named::name).collect();
    // Each node that a local path matches has data of its own there.
    let is_path = spec.local.is_some() || spec.host_path.is_some();
    if is_path || reaching.len() == 1 { reaching } else { Vec::new() }
}

fn is_data(source: &HostPathVolumeSource) -> bool {
    let path = Path::new(&source.path);
    match source.type_.as_deref() {
        Some("Socket" | "CharDevice") => false,
        Some("BlockDevice") => true,
        _ if path.extension().is_some_and(|extension| extension == "sock") => false,
        _ => !is_system_path(path),
    }
}

pub(crate) fn is_system_path(path: &Path) -> bool {
    let is_below = |parents: &[&str]| parents.iter().any(|parent| path.starts_with(parent));
    is_below(SYSTEM_PATHS) && !is_below(DISK_PATHS)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_writable_paths_outside_the_system_hold_data() -> serde_json::Result<()> {
        for (path, type_, read_only, holds_data) in [
            ("/var/lib/notes", "", false, true),
            ("/var/lib/notes", "", true, false),
            ("/srv/notes.db", "File", false, true),
            ("/var/logbook", "", false, true),
            ("/run/media/disk", "", false, true),
            ("/dev/sdb", "BlockDevice", false, true),
            ("/dev/fuse", "", false, false),
            ("/etc//localtime", "", false, false),
            ("/var/log/notes/", "", false, false),
            ("/srv/agent", "Socket", false, false),
            ("/srv/agent.sock", "", false, false),
        ] {
            let spec = serde_json::from_value(json!({
                "containers": [{"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v", "readOnly": read_only}]}],
                "volumes": [{"name": "v", "hostPath": {"path": path, "type": type_}},
                    {"name": "unused", "hostPath": {"path": "/data"}}]}))?;
            assert_eq!(volumes(&spec).count(), usize::from(holds_data), "{path}");
        }
        Ok(())
    }
}
