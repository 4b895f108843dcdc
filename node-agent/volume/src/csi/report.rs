//! What the control plane and the drivers' controllers learn about this node's drivers and volumes.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver, VolumeNodeResources};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde::Serialize;
use serde_json::json;
use trellis_client::{Error as ApiError, PostParams, node::objects};
use trellis_model::storage::csi;

use super::Csi;
use super::plugin::Plugin;

/// The annotation of a Node with its ID for each driver.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";
/// Others write to the Node too.
const MAX_CONFLICTS: usize = 8;

impl Csi {
    pub(super) async fn read_node(&self) -> Result<Node, ApiError> {
        objects::<Node>(&self.conn, "").get(&self.node).await
    }

    async fn write_node(&self, node: &Node, subresource: &str) -> Result<Node, ApiError> {
        let nodes = objects::<Node>(&self.conn, "");
        Ok(nodes.replace_subresource(subresource, &self.node, &PostParams::default(), node).await?.object)
    }

    /// Makes the Node show the volumes in use, and which of them are fenced.
    pub(super) async fn report_usage(&self) -> Result<(), ApiError> {
        let _reporting = self.reporting.lock().await;
        let mut conflicts = 0;
        loop {
            match self.write_usage().await {
                Err(ApiError::Conflict(_)) if conflicts < MAX_CONFLICTS => conflicts += 1,
                other => return other,
            }
        }
    }

    async fn write_usage(&self) -> Result<(), ApiError> {
        let mut node = self.read_node().await?;
        let in_use = self.mounter.in_use();
        let fenced = in_use.iter().filter_map(|(name, seconds)| Some((name.as_str(), (*seconds)?))).collect();
        if set_annotation(&mut node, csi::FENCED_VOLUMES, &fenced) {
            node = self.write_node(&node, "").await?;
        }
        let mut names: Vec<String> = in_use.into_keys().collect();
        if self.mounter.records.is_incomplete {
            names.extend_from_slice(csi::volumes_in_use(&node));
            names.sort();
            names.dedup();
        }
        if csi::volumes_in_use(&node) != names {
            node.status.get_or_insert_default().volumes_in_use = Some(names).filter(|names| !names.is_empty());
            self.write_node(&node, "status").await?;
        }
        Ok(())
    }

    /// Makes the Node's labels and the CSINode show the registered drivers. Labels are never removed.
    pub(super) async fn report_drivers(&self, mut node: Node) -> Result<(), ApiError> {
        let plugins = self.plugins.all();
        let had_drivers = node.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(NODE_IDS));
        if plugins.is_empty() {
            // The annotation goes last, because it says that there is a CSINode to update.
            if had_drivers {
                self.write_csi_node(&node, &plugins).await?;
            }
        } else {
            let labels = node.metadata.labels.get_or_insert_default();
            let count = labels.len();
            for (key, value) in plugins.iter().flat_map(|plugin| plugin.topology()) {
                labels.entry(key.clone()).or_insert_with(|| value.clone());
            }
            if labels.len() != count {
                node = self.write_node(&node, "").await?;
            }
        }
        let ids = plugins.iter().map(|plugin| (plugin.name.as_str(), plugin.info.node_id.as_str())).collect();
        if set_annotation(&mut node, NODE_IDS, &ids) {
            node = self.write_node(&node, "").await?;
        }
        if plugins.is_empty() { Ok(()) } else { self.write_csi_node(&node, &plugins).await }
    }

    async fn write_csi_node(&self, node: &Node, plugins: &[Arc<Plugin>]) -> Result<(), ApiError> {
        let csi_nodes = objects::<CSINode>(&self.conn, "");
        let drivers: Vec<CSINodeDriver> = plugins.iter().map(|plugin| entry(plugin)).collect();
        let owners = Some(vec![OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Node".to_owned(),
            name: self.node.clone(),
            uid: node.metadata.uid.clone().unwrap_or_default(),
            ..OwnerReference::default()
        }]);
        let Some(mut stored) = csi_nodes.get_opt(&self.node).await? else {
            let metadata = ObjectMeta { name: Some(self.node.clone()), owner_references: owners, ..Default::default() };
            let mut new = CSINode { metadata, ..CSINode::default() };
            new.spec.drivers = drivers;
            return csi_nodes.create(&new).await.map(drop);
        };
        // An entry is immutable, so one that has changed is removed first.
        if stored.spec.drivers.iter().any(|old| !drivers.contains(old)) {
            stored.spec.drivers.retain(|old| drivers.contains(old));
            stored = csi_nodes.replace(&self.node, &PostParams::default(), &stored).await?.object;
        }
        if stored.spec.drivers != drivers || stored.metadata.owner_references != owners {
            stored.spec.drivers = drivers;
            stored.metadata.owner_references = owners;
            csi_nodes.replace(&self.node, &PostParams::default(), &stored).await?;
        }
        Ok(())
    }
}

fn entry(plugin: &Plugin) -> CSINodeDriver {
    let keys: Vec<String> = plugin.topology().map(|(key, _)| key.clone()).collect();
    let limit = plugin.info.max_volumes_per_node;
    CSINodeDriver {
        name: plugin.name.clone(),
        node_id: plugin.info.node_id.clone(),
        topology_keys: Some(keys).filter(|keys| !keys.is_empty()),
        allocatable: (limit > 0).then(|| VolumeNodeResources { count: Some(limit.try_into().unwrap_or(i32::MAX)) }),
    }
}

/// Stores a map as JSON, or removes the annotation if the map is empty. Returns whether that is a change.
fn set_annotation<T: Serialize>(node: &mut Node, key: &str, map: &BTreeMap<&str, T>) -> bool {
    if map.is_empty() {
        return node.metadata.annotations.as_mut().and_then(|all| all.remove(key)).is_some();
    }
    let text = json!(map).to_string();
    node.metadata.annotations.get_or_insert_default().insert(key.to_owned(), text.clone()) != Some(text)
}
