//! Test devices. A node that has some runs a device plugin as a fourth daemon.

use std::{collections::BTreeMap, path::PathBuf};

pub use crate::base::topology::MAX_DEVICES as MAX_PER_NODE;
use crate::{base::layout::NodeLayout, node::control::DaemonSpec};

/// The extended resource that Pods request.
pub const RESOURCE: &str = "trellis.dev/test-device";
/// Every test device is this device, which is harmless, and which a container cannot open by default.
pub const HOST_PATH: &str = "/dev/fuse";
/// On the node. A device is unhealthy while this directory has a file that is named after it.
pub const UNHEALTHY_DIR: &str = "/run/lab/unhealthy-devices";

/// Where this machine sees the node's [`UNHEALTHY_DIR`].
#[must_use]
pub fn unhealthy_dir(node: &NodeLayout) -> PathBuf {
    node.path("lab").join("unhealthy-devices")
}

/// The ID of a node's device.
#[must_use]
pub fn id(index: usize) -> String {
    format!("test-{index}")
}

/// The IDs of a node's devices.
#[must_use]
pub fn ids(count: usize) -> Vec<String> {
    (0..count).map(id).collect()
}

pub(crate) fn daemon(count: usize) -> DaemonSpec {
    // The node's init is `trellis-lab`, which the node's file system need not contain.
    let argv = ["/proc/self/exe", "device-plugin", &count.to_string()].map(str::to_owned).to_vec();
    DaemonSpec { name: "device-plugin".to_owned(), argv, env: BTreeMap::new(), user: None }
}
