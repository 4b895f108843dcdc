//! What transfers need from the node agent.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use trellis_model::note::Note;
use trellis_proto::client::Connection;

use super::gate::Gate;
use crate::csi::Csi;

/// The node on which transfers run.
pub struct Context {
    /// The control plane.
    pub conn: Connection,
    /// The node's name.
    pub node_name: String,
    /// `/var/lib/trellis/node-agent`
    pub data_dir: PathBuf,
    /// `/run/trellis`
    pub run_dir: PathBuf,
    /// The parent of the Pods' cgroups: "own", "/" or a path.
    pub cgroup_root: String,
    /// Shared with the code that starts containers.
    pub gate: Arc<Gate>,
    /// Knows and controls the node's Pods.
    pub agent: Arc<dyn Agent>,
}

/// A Pod that the agent has adopted.
pub struct LocalPod {
    /// As the agent last saw it.
    pub pod: Arc<Pod>,
    /// It has a sandbox with a network, or a container that is running or starting.
    pub is_active: bool,
}

impl LocalPod {
    pub(super) fn uid(&self) -> &str {
        self.pod.metadata.uid.as_deref().unwrap_or_default()
    }
}

/// The node agent, as transfers see it. Pods are identified by their uids.
pub trait Agent: Send + Sync {
    /// `None` if the agent has not adopted the Pod.
    fn pod(&self, uid: &str) -> Option<LocalPod>;

    /// All adopted Pods.
    fn pods(&self) -> Vec<LocalPod>;

    /// The directory with the Pod's links to its persistent volumes.
    fn volumes_dir(&self, uid: &str) -> PathBuf;

    /// The node's CSI volumes, if it can mount any.
    fn csi(&self) -> Option<Arc<Csi>> {
        None
    }

    /// Asks the Pod to stop until its volumes are released. The request can be lost, so callers repeat it.
    fn suspend(&self, uid: &str);

    /// Tells a Pod that a restore has released a volume.
    fn volumes_released(&self, uid: &str);

    /// Makes the Pod's saved state durable. Blocks.
    fn sync_state(&self, uid: &str) -> io::Result<()>;

    /// Records an Event about the Pod.
    fn record_event(&self, pod: &Pod, note: Note);

    /// Records an Event about the Node.
    fn record_node_event(&self, note: Note);

    /// The free bytes below which a data directory of this capacity is under disk pressure.
    fn reserved_bytes(&self, capacity: u64) -> u64;

    /// The same for inodes.
    fn reserved_inodes(&self, capacity: u64) -> u64;
}
