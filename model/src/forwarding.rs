//! What netd's probes say about a node, and which optional features the control plane has enabled in netd.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

/// Holds a Node's [`Forwarding`]. A node without it answers no probes.
pub const NODE_ANNOTATION: &str = "trellis.dev/forwarding";
/// Holds the [`Features`] as JSON, on [`crate::tunnel::MODE_NAMESPACE`].
pub const FEATURES_ANNOTATION: &str = "trellis.dev/network-features";
/// The reason of the condition `NetworkUnavailable` when a node's probes fail.
pub const PROBES_FAILED: &str = "PodTrafficDropped";

/// A node's own verdict on its Pod traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Forwarding {
    /// Single paths may still be broken.
    Working,
    /// Packets between its own Pods are dropped.
    Blocked,
    /// It does not reach the Pods of most other nodes.
    Isolated,
}

impl Forwarding {
    /// The value of [`NODE_ANNOTATION`].
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Working => "Working",
            Self::Blocked => "Blocked",
            Self::Isolated => "Isolated",
        }
    }

    /// The inverse of [`Self::as_str`].
    pub fn parse(text: &str) -> Option<Self> {
        [Self::Working, Self::Blocked, Self::Isolated].into_iter().find(|state| state.as_str() == text)
    }

    /// `None` if the Node has published nothing valid.
    pub fn of(node: &ObjectMeta) -> Option<Self> {
        Self::parse(node.annotations.as_ref()?.get(NODE_ANNOTATION)?)
    }

    /// Whether most of these nodes fail. The network is then at fault, and no node is taken out of use.
    pub fn most_fail(nodes: impl Iterator<Item = Self>) -> bool {
        nodes.map(|node| if node == Self::Working { -1 } else { 1 }).sum::<i64>() > 0
    }
}

/// Copies of cluster settings, which netd cannot read itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Features {
    /// See [`crate::settings::ADJUST_HOST_NETWORK`].
    pub adjust_host_network: bool,
    /// See [`crate::settings::RESET_LOST_CONNECTIONS`].
    pub reset_lost_connections: bool,
    /// Omitted unless it is set, because earlier releases do not write it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    no_path_probes: bool,
}

impl Features {
    /// See [`crate::settings::PATH_PROBES`].
    pub fn path_probes(self) -> bool {
        !self.no_path_probes
    }

    /// Sets [`Self::path_probes`].
    pub fn set_path_probes(&mut self, enabled: bool) {
        self.no_path_probes = !enabled;
    }
}
