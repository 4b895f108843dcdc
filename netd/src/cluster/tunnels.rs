//! The cluster settings that netd follows, and the tunnels that its Nodes publish.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use trellis_model::node_loss::MONITOR_GRACE_PERIOD;
use trellis_model::tunnel::{MODE_NAMESPACE, Mode, NodeTunnel};

use super::Cluster;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Tunnels {
    mode: Mode,
    pub(super) nodes: BTreeMap<String, NodeTunnel>,
    #[serde(skip)]
    mode_changed: bool,
    /// `node-monitor-grace-period` is set, so only the control plane declares a node dead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    ignore_gossip: bool,
}

impl Cluster {
    /// How Pod traffic must travel between nodes.
    pub fn mode(&self) -> Mode {
        self.tunnels.mode
    }

    /// What a Node has published.
    pub fn tunnel_of(&self, node: &str) -> Option<&NodeTunnel> {
        self.tunnels.nodes.get(node)
    }

    /// Whether a node that gossip reports dead loses its routes and endpoints.
    pub(crate) fn follows_gossip(&self) -> bool {
        !self.tunnels.ignore_gossip
    }

    pub(super) fn set_failure_detection(&mut self, namespace: &str, metadata: &ObjectMeta) {
        if namespace != MODE_NAMESPACE {
            return;
        }
        let ignore_gossip = metadata.annotations.as_ref().is_some_and(|all| all.contains_key(MONITOR_GRACE_PERIOD));
        self.changes += u64::from(self.tunnels.ignore_gossip != ignore_gossip);
        self.tunnels.ignore_gossip = ignore_gossip;
    }

    pub(crate) fn take_mode_changed(&mut self) -> bool {
        std::mem::take(&mut self.tunnels.mode_changed)
    }

    /// A missing or unknown mode leaves the previous one in force, so replacing the Namespace never ends encryption.
    pub(super) fn set_mode(&mut self, namespace: &str, metadata: &ObjectMeta) {
        if namespace == MODE_NAMESPACE
            && let Some(mode) = Mode::of(metadata)
            && std::mem::replace(&mut self.tunnels.mode, mode) != mode
        {
            self.tunnels.mode_changed = true;
            self.changes += 1;
        }
    }

    pub(super) fn set_tunnel(&mut self, node: &str, metadata: Option<&ObjectMeta>) {
        let tunnel = metadata.and_then(NodeTunnel::of);
        self.changes += u64::from(self.tunnel_of(node) != tunnel.as_ref());
        match tunnel {
            Some(tunnel) => self.tunnels.nodes.insert(node.to_owned(), tunnel),
            None => self.tunnels.nodes.remove(node),
        };
    }
}
