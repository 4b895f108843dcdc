//! All that a wipe would erase, for a person who is about to confirm one.
//!
//! It is what [`stored_on`] finds, and also the trash. Host paths are named after the claim or the Pod that uses them.

use std::{collections::BTreeSet, path::Path};

use serde::Serialize;
use trellis_client::object::{Named, Parts};
use trellis_model::{
    host_data,
    k8s_openapi::api::core::v1::{Node, PersistentVolume},
    storage,
};

use super::{
    node_data::{self, Expendable, stored_on},
    volumes,
};
use crate::{
    Result,
    backend::{ChaosBackend, Durability, Power},
    client::Api,
};

/// The data on one node's disk.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Inventory {
    /// A few words for each item.
    data: Vec<String>,
    /// The PersistentVolumes without node affinity that have files there.
    host_volumes: Vec<String>,
    /// Why there may be more.
    gap: Option<String>,
}

impl Inventory {
    /// It changes no node's power, so for one that is off or paused it has only what the cluster's objects show.
    pub fn of(lab: &dyn ChaosBackend, api: &Api, node: &str) -> Result<Self> {
        lab.topology().node(node)?;
        let is_on = lab.power(node)? == Power::On;
        let mut inventory = Self::default();
        let paths = inventory.add_host_paths(lab, api, node, is_on)?;
        let host_paths = std::mem::take(&mut inventory.data);
        if is_on {
            inventory.data = stored_on(lab, api, node, &Expendable { paths, ..Expendable::default() })?;
            inventory.data.extend(host_paths);
            inventory.add_trash(api, node)?;
        } else {
            inventory.data = volumes::on_node(api, &[], node, &BTreeSet::new())?;
            inventory.data.extend(node_data::empty_dirs(api, node, &BTreeSet::new())?);
            inventory.data.extend(host_paths);
            inventory.gap = Some(format!("{node} is not running"));
        }
        Ok(inventory)
    }

    /// Returns the paths whose data is named by its volume or Pod.
    fn add_host_paths(
        &mut self,
        lab: &dyn ChaosBackend,
        api: &Api,
        node: &str,
        is_on: bool,
    ) -> Result<BTreeSet<String>> {
        let may_have_data = |path: &str| -> Result<bool> {
            if Path::new(path) == Path::new("/") {
                Ok(false)
            } else if is_on {
                Ok(node_data::first_file(lab, node, path, &[])?.is_some())
            } else {
                Ok(!matches!(lab.durability(node, Path::new(path)), Durability::Shared | Durability::Erased))
            }
        };
        let nodes: Vec<Node> = api.list_typed()?;
        let mut named = BTreeSet::new();
        for volume in api.list_typed::<PersistentVolume>()? {
            let Some(path) = storage::data_path(&volume) else { continue };
            let path = path.to_string_lossy().into_owned();
            if volumes::is_only_on(&volume, node, &nodes) {
                named.insert(path);
            } else if volume.spec().node_affinity.is_none() && may_have_data(&path)? {
                let what = volumes::describe(&volume);
                if is_on {
                    self.data.push(what);
                    self.host_volumes.push(volume.name().to_owned());
                } else {
                    self.data.push(format!("whatever {what} has on this node"));
                }
                named.insert(path);
            }
        }
        for pod in node_data::pods_on(api, node)? {
            for source in host_data::volumes(pod.spec()).filter_map(|volume| volume.host_path.as_ref()) {
                if may_have_data(&source.path)? {
                    let path = source.path.escape_debug();
                    self.data.push(format!("the hostPath {path} of Pod {}/{}", pod.namespace(), pod.name()));
                    named.insert(source.path.clone());
                }
            }
        }
        Ok(named)
    }

    fn add_trash(&mut self, api: &Api, node: &str) -> Result<()> {
        let trash = api.trash()?;
        for entry in trash.entries.iter().filter(|entry| entry.node == node) {
            self.data.push(format!("claim {}/{} in the trash", entry.namespace, entry.claim));
        }
        if trash.omitted > 0 || trash.unreachable.iter().any(|unreachable| unreachable.node == node) {
            self.gap = Some("its trash cannot be listed".to_owned());
        }
        Ok(())
    }
}
