//! The labels of a topology that a node may not give itself, such as `node-role.kubernetes.io/worker`.

use std::{collections::BTreeMap, time::Duration};

use serde_json::json;
use trellis_model::node_labels;
use trellis_proto::{node_config::Role, patience::stretched};

use crate::{
    Result,
    base::{topology::Node, wait},
    client::Api,
};

const REGISTRATION_LIMIT: Duration = Duration::from_secs(120);

/// Sets them as the administrator, as soon as the node has registered.
pub(super) fn set_restricted(api: &Api, node: &Node) -> Result<()> {
    let labels: BTreeMap<_, _> = node.labels.iter().filter(|(key, _)| node_labels::is_restricted(key)).collect();
    if labels.is_empty() || !node.roles.contains(&Role::Worker) {
        return Ok(());
    }
    let patch = json!({"metadata": {"labels": labels}});
    wait::until(&format!("node {} to register", node.name), stretched(REGISTRATION_LIMIT), || {
        api.patch("Node", "", &node.name, &patch).map_err(|error| error.to_string())
    })
}
