//! What an operator carries over when a new machine replaces a node: its images, labels and taints.

use std::time::Duration;

use serde_json::json;
use trellis_client::object::{Named, Parts};
use trellis_model::{Resource, Typed, k8s_openapi::api::core::v1::Node, storage};
use trellis_proto::{api::Image, node_config::Role, patience::stretched};

use super::{images, node_data::shell, nodes_with};
use crate::{
    Error, Result,
    backend::{ChaosBackend, Power},
    base::wait,
    client::Api,
    cluster::voters::wait_for_voters,
};

/// For the new node to register, and for a node to copy all images.
const LIMIT: Duration = Duration::from_secs(300);
/// Taints with these prefixes describe the old machine's health.
const CLUSTERS_TAINTS: [&str; 2] = ["node.kubernetes.io/", "trellis.dev/"];
const WAKE_ANNOTATION: &str = "lab.trellis.dev/copy-images";

/// A node as it was before it was wiped.
pub struct Replacement {
    name: String,
    /// `None` if it runs no Pods.
    object: Option<Node>,
    /// Those that no registry has.
    imported: Vec<Image>,
}

impl Replacement {
    /// Returns once another node has each image that was imported to this one.
    pub fn prepare(lab: &dyn ChaosBackend, api: &Api, name: &str) -> Result<Self> {
        let object = api.wait(api.any(Resource::Node, "").get_opt(name))?.and_then(Node::from_owned);
        let imported = if object.is_some() { imported_images(lab, api, name)? } else { Vec::new() };
        let replacement = Self { name: name.to_owned(), object, imported };
        replacement.share_images(lab, api)?;
        Ok(replacement)
    }

    /// The Node for [`restore_labels`], in case [`Replacement::finish`] is never called.
    #[must_use]
    pub fn node(&self) -> Option<&Node> {
        self.object.as_ref()
    }

    /// Call it when the new machine has joined. Returns once it has the images and, if it is a member, votes.
    pub fn finish(&self, lab: &dyn ChaosBackend, api: &Api) -> Result<()> {
        let name = &self.name;
        if let Some(old) = &self.object {
            restore_labels(api, old)?;
        }
        self.wait_for_images(api, &[name.as_str()])?;
        if lab.topology().node(name)?.is_control_plane() { wait_for_voters(api, &[name]) } else { Ok(()) }
    }

    fn share_images(&self, lab: &dyn ChaosBackend, api: &Api) -> Result<()> {
        if self.imported.is_empty() {
            return Ok(());
        }
        let running = nodes_with(lab, Power::On)?;
        let workers = running.iter().filter(|node| node.roles.contains(&Role::Worker));
        let others = Vec::from_iter(workers.map(|node| node.name.as_str()).filter(|other| *other != self.name));
        let refusal = |why: String| Error::format(format!("cannot keep the images of node {}", self.name), why);
        if others.is_empty() {
            return Err(refusal("no other node runs Pods".to_owned()));
        }
        // An overlapping fault may keep a node from answering.
        for theirs in others.iter().filter_map(|other| imported_images(lab, api, other).ok()).flatten() {
            let mut different = self.imported.iter().filter(|own| own.id != theirs.id).flat_map(|own| &own.names);
            if let Some(name) = different.find(|name| theirs.names.contains(name)) {
                return Err(refusal(format!("{} has another {name}; import one of them to all nodes", theirs.node)));
            }
        }
        api.import_to_all_nodes(self.imported.clone())?;
        others.iter().try_for_each(|other| wake_agent(api, other))?;
        self.wait_for_images(api, &others)
    }

    /// Until each image is on one of the nodes, with all of its names.
    fn wait_for_images(&self, api: &Api, nodes: &[&str]) -> Result<()> {
        if self.imported.is_empty() {
            return Ok(());
        }
        wait::until(&format!("the imported images on {}", nodes.join(" or ")), stretched(LIMIT), || {
            let present = Vec::from_iter(nodes.iter().filter_map(|node| api.images(node).ok()).flatten());
            for image in &self.imported {
                let is_present = |name| present.iter().any(|copy| copy.id == image.id && copy.names.contains(name));
                if let Some(name) = image.names.iter().find(|name| !is_present(name)) {
                    return Err(format!("{name} is missing"));
                }
            }
            Ok(())
        })
    }
}

/// Gives a new Node the labels, taints and cordon of the `old` one, once it has registered.
pub fn restore_labels(api: &Api, old: &Node) -> Result<()> {
    let what = format!("the labels of node {}", old.name());
    wait::until(&what, stretched(LIMIT), || copy_labels(api, old).map_err(|error| error.to_string()))
}

fn copy_labels(api: &Api, old: &Node) -> Result<()> {
    let nodes = api.objects(Resource::Node, "");
    let new = api.wait(nodes.get(old.name()))?;
    let mut taints = new["spec"]["taints"].as_array().cloned().unwrap_or_default();
    for taint in old.spec().taints.iter().flatten() {
        let is_users = !CLUSTERS_TAINTS.iter().any(|prefix| taint.key.starts_with(prefix));
        if is_users && !taints.contains(&json!(taint)) {
            taints.push(json!(taint));
        }
    }
    let labels = old.metadata.labels.clone().unwrap_or_default();
    // The version makes it fail if a controller has changed the taints meanwhile.
    let patch = json!({
        "metadata": {"labels": labels, "resourceVersion": new["metadata"]["resourceVersion"]},
        "spec": {"taints": taints, "unschedulable": old.spec().unschedulable},
    });
    api.patch("Node", "", old.name(), &patch)
}

/// An agent looks for missed imports once a minute, and when its Node changes.
fn wake_agent(api: &Api, node: &str) -> Result<()> {
    for value in [Some("true"), None] {
        let patch = json!({"metadata": {"annotations": {WAKE_ANNOTATION: value}}});
        api.patch("Node", "", node, &patch)?;
    }
    Ok(())
}

/// Only the agent's records tell an imported image from a pulled one, which must not become public.
fn imported_images(lab: &dyn ChaosBackend, api: &Api, node: &str) -> Result<Vec<Image>> {
    let directory = format!("{}/images/images", storage::AGENT_DATA_DIRECTORY);
    let script = r#"test ! -d "$1" || find "$1" -ignore_readdir_race -name '*.json' -exec cat {} +"#;
    let ids = images::imported_ids(&shell(lab, node, script, &[&directory])?)?;
    let mut all = api.images(node)?;
    all.retain(|image| ids.contains(&image.id) && !image.names.is_empty());
    Ok(all.into_iter().map(|image| Image { node: node.to_owned(), ..image }).collect())
}
