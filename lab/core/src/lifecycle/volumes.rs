//! The persistent data that would be lost with a node.

use std::{collections::BTreeSet, fs};

use trellis_model::{
    Resource, host_data,
    k8s_openapi::api::core::v1::{Node, PersistentVolume},
    storage,
};

use crate::{
    Error, Result,
    base::{error::if_exists, layout::NodeLayout},
    client::Api,
};

/// Describes each volume that only this node has, and each retained directory whose volume object is gone.
pub(super) fn on_node(api: &Api, directories: &[String], node: &str, except: &BTreeSet<String>) -> Result<Vec<String>> {
    let volumes: Vec<PersistentVolume> = api.list_typed()?;
    let nodes: Vec<Node> = api.list_typed()?;
    let mut found = Vec::new();
    for volume in volumes.iter().filter(|volume| is_only_on(volume, node, &nodes)) {
        let is_expendable = volume.metadata.name.as_ref().is_some_and(|name| except.contains(name));
        if !is_expendable && !storage::awaits_deletion(volume) && !is_ephemeral(api, volume)? {
            found.push(describe(volume));
        }
    }
    for directory in directories {
        // One that belongs to another node's volume is the stale copy of a move.
        if !volumes.iter().any(|volume| volume.metadata.name.as_ref() == Some(directory)) {
            found.push(format!("the retained directory {}", directory.escape_debug()));
        }
    }
    Ok(found)
}

/// Whether the volume's data is on this node, and no other can reach it.
#[must_use]
pub fn is_only_on(volume: &PersistentVolume, node: &str, nodes: &[Node]) -> bool {
    host_data::nodes_with_data(volume, nodes).contains(&node)
}

/// The claim's namespace and name.
fn claim_of(volume: &PersistentVolume) -> Option<(&str, &str)> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some((claim.namespace.as_deref()?, claim.name.as_deref()?))
}

/// Whether the volume is deleted with its Pod anyway.
fn is_ephemeral(api: &Api, volume: &PersistentVolume) -> Result<bool> {
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    let Some((namespace, name)) = claim_of(volume).filter(|_| policy == Some("Delete")) else { return Ok(false) };
    let Some(claim) = api.wait(api.objects(Resource::PersistentVolumeClaim, namespace).get_opt(name))? else {
        // The claim has just gone with its Pod, and the volume is about to be released.
        return Ok(storage::volume_phase(volume) == "Bound");
    };
    let mut owners = claim["metadata"]["ownerReferences"].as_array().into_iter().flatten();
    Ok(owners.any(|owner| owner["kind"] == "Pod" && owner["controller"] == true))
}

pub(super) fn describe(volume: &PersistentVolume) -> String {
    match claim_of(volume).filter(|_| storage::volume_phase(volume) == "Bound") {
        Some((namespace, name)) => format!("claim {namespace}/{name}"),
        None => format!("volume {}", volume.metadata.name.as_deref().unwrap_or_default()),
    }
}

/// The entries of the provisioner's directory, without its own hidden ones.
pub(super) fn directories(node: &NodeLayout) -> Result<Vec<String>> {
    let path = node.path("data").join("node-agent").join(storage::LOCAL_DIRECTORY);
    let entries = if_exists(fs::read_dir(&path)).map_err(Error::io(path.display().to_string()))?;
    let names = entries.into_iter().flatten().flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    Ok(names.filter(|name| !name.starts_with('.')).collect())
}
