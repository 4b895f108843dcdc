//! One node of the namespaces backend: a machine made of namespaces, cgroups and folders.
//!
//! ```text
//! trellis-lab (any invocation)
//!   └ node-spawn   joins the node's cgroups, unshares all namespaces, starts the init, ends
//!       └ node-init  PID 1 of the node: root file system, then daemons and orphans until killed
//!           ├ trellis-control-plane, trellis-netd, trellis-node-agent
//!           └ …
//! ```
//! Power off is SIGKILL to node-init: the kernel then ends everything in its PID namespace.

pub mod control;
pub mod devices;
pub mod enter;
mod host_files;
pub(crate) mod identity;
pub mod init;
pub mod limits;
pub(crate) mod programs;
pub mod rootfs;
mod shared;
mod socket_store;
pub mod spawn;
mod supervisor;

use std::{net::Ipv4Addr, path::PathBuf};

use serde::{Deserialize, Serialize};

pub use crate::base::paths::NODE_PATH;
use crate::base::{cgroup::CgroupDir, topology::Mount};

/// Where the cluster's binaries are on a node.
pub const NODE_BIN: &str = "/opt/trellis/bin";
/// The ordinary user that the control plane runs as on a node; no machine has it already.
pub(crate) const TRELLIS_USER: u32 = 64_646;
/// The init's control socket below the node's `lab` folder.
pub(crate) const CONTROL_SOCKET: &str = "control.sock";

/// What node-spawn and node-init are told, as a file in the node's `lab` folder.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeSpec {
    /// Host name.
    pub name: String,
    /// The node's folder on this machine.
    pub root: PathBuf,
    /// All labs' folder, hidden from the node.
    pub labs: PathBuf,
    /// The directory of this machine that the node has at [`NODE_BIN`].
    pub bin_dir: PathBuf,
    /// The node's cgroups.
    pub cgroups: Vec<CgroupDir>,
    /// All nodes, for /etc/hosts.
    pub hosts: Vec<(Ipv4Addr, String)>,
    /// For /etc/resolv.conf; only a lab with egress has one.
    #[serde(default)]
    pub nameserver: Option<Ipv4Addr>,
    /// The host's shared folders.
    #[serde(default)]
    pub mounts: Vec<Mount>,
}
