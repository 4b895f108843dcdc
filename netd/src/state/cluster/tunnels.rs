//! The cluster settings that netd follows, and the tunnels that its Nodes publish.

use std::collections::BTreeMap;

use ipnetwork::Ipv4Network;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use trellis_model::forwarding::{FEATURES_ANNOTATION, Features};
use trellis_model::node_loss::MONITOR_GRACE_PERIOD;
use trellis_model::tunnel::{MODE_NAMESPACE, Mode, NodeTunnel};

use super::Cluster;

/// The control plane lists the cluster's Pod ranges here, separated by commas.
const POD_CIDRS_ANNOTATION: &str = "trellis.dev/pod-cidrs";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Tunnels {
    mode: Mode,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pod_network: Vec<Ipv4Network>,
    pub(super) nodes: BTreeMap<String, NodeTunnel>,
    #[serde(skip)]
    mode_changed: bool,
    /// `node-monitor-grace-period` is set, so only the control plane declares a node dead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    ignore_gossip: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    features: Option<Features>,
}

impl Cluster {
    /// How Pod traffic must travel between nodes.
    pub fn mode(&self) -> Mode {
        self.tunnels.mode
    }

    /// The ranges from which nodes get their Pod CIDRs; below feature level 7, empty without WireGuard.
    pub(crate) fn pod_network(&self) -> &[Ipv4Network] {
        &self.tunnels.pod_network
    }

    /// `None` while the cluster can be rolled back to a netd that has none of them.
    pub(crate) fn features(&self) -> Option<Features> {
        self.tunnels.features
    }

    /// Whether the feature level and the setting `path-probes` allow probes.
    pub(crate) fn has_path_probes(&self) -> bool {
        self.features().is_some_and(Features::path_probes)
    }

    /// What a Node has published.
    pub(crate) fn tunnel_of(&self, node: &str) -> Option<&NodeTunnel> {
        self.tunnels.nodes.get(node)
    }

    /// Whether this node loses its routes and endpoints when gossip reports it dead.
    pub(crate) fn follows_gossip(&self, node: &str) -> bool {
        !self.nodes.get(node).and_then(|node| node.ignore_gossip).unwrap_or(self.tunnels.ignore_gossip)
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
        if namespace != MODE_NAMESPACE {
            return;
        }
        let mut changed = false;
        if let Some(mode) = Mode::of(metadata) {
            changed |= std::mem::replace(&mut self.tunnels.mode, mode) != mode;
        }
        if let Some(text) = metadata.annotations.as_ref().and_then(|all| all.get(POD_CIDRS_ANNOTATION)) {
            let ranges = text.split(',').filter_map(|range| range.parse::<Ipv4Network>().ok());
            let ranges: Vec<_> = ranges.filter(|range| range.ip() == range.network()).collect();
            changed |= self.tunnels.pod_network != ranges;
            self.tunnels.pod_network = ranges;
        }
        if let Some(json) = metadata.annotations.as_ref().and_then(|all| all.get(FEATURES_ANNOTATION))
            && let Ok(features) = serde_json::from_str(json)
        {
            changed |= self.tunnels.features.replace(features) != Some(features);
        }
        self.tunnels.mode_changed |= changed;
        self.changes += u64::from(changed);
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
