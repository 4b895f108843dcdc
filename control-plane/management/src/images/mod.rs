//! The image catalog: which image a name stands for, its content digest, and who may use it.
//!
//! Entries are in the system keyspace, under `images/ARCHITECTURE/NAME`. Where an image is, is not in the catalog: each
//! Node lists its own in `status.images`. Image data never passes through a member.

mod catalog;
#[cfg(test)]
mod fixture_tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use memchr::memmem;
use rand::seq::SliceRandom as _;
use trellis_apiserver::cluster_config::to_json;
use trellis_apiserver::ops::{ApiError, Target, now_millis};
use trellis_apiserver::settings;
use trellis_base::agents::{AgentError, Agents};
use trellis_base::reader;
use trellis_model::capabilities::{Capabilities, Capability};
use trellis_model::k8s_openapi::api::core::v1::{Node, Pod};
use trellis_model::settings::IMAGE_SHARING;
use trellis_model::{Resource, Typed as _, images, node_labels};
use trellis_proto::api::node_images_client::NodeImagesClient;
use trellis_proto::api::{
    DescribeImageRequest, Image, ImageClaim, ImageLocation, ImagePeer, PublishImagesRequest, SharedImage,
    SyncImagesReply,
};
use trellis_proto::patience::stretched;
use trellis_proto::ports;
use trellis_store::{Command, Op, Store, SysWhen, Versioned};

use self::catalog::{Assignment, Entry, PUBLIC};

const PREFIX: &str = "images/";
const MAX_ENTRIES: usize = 4096;
const MAX_PEERS: usize = 4;
const MAX_OPS_PER_COMMAND: usize = 64;
/// A node lists an image shortly after the image enters the catalog.
const REPORT_GRACE_MILLIS: u64 = 60_000;
/// The node reads the whole image.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone, Debug)]
pub struct ImageOps {
    agents: Agents,
}

impl ImageOps {
    pub fn new(agents: Agents) -> Self {
        Self { agents }
    }

    fn store(&self) -> &Store {
        self.agents.ops().store()
    }

    fn is_sharing(&self) -> bool {
        settings::read(self.store()).get(&IMAGE_SHARING)
    }

    /// Records an import. Returns the other nodes that will copy it.
    pub async fn publish(&self, request: &PublishImagesRequest) -> Result<Vec<String>, AgentError> {
        self.agents.ops().backend().read_barrier().await?;
        if !self.is_sharing() {
            return Ok(Vec::new());
        }
        let nodes: BTreeMap<String, Node> =
            self.stored_nodes().iter().filter_map(|node| Some((node.key.name.clone(), sharing_node(node)?))).collect();
        let mut by_architecture: BTreeMap<&str, Vec<&Image>> = BTreeMap::new();
        for image in &request.images {
            if let Some(node) = nodes.get(&image.node) {
                by_architecture.entry(architecture(node)).or_default().push(image);
            }
        }
        // Later than every earlier import, whatever the members' clocks say.
        let imports = self.entries("").into_iter().filter(|(_, entry)| entry.imported);
        let unix_millis = imports.map(|(_, entry)| entry.unix_millis + 1).fold(now_millis(), u64::max);
        let is_worker = |name: &&str| {
            let labels = nodes.get(*name).and_then(|node| node.metadata.labels.as_ref());
            !labels.is_some_and(|labels| labels.contains_key(node_labels::CONTROL_PLANE))
        };
        let (mut ops, mut pending) = (Vec::new(), BTreeSet::new());
        for (arch, replies) in by_architecture {
            let agreed = catalog::agreed(&replies);
            for (name, (id, voters)) in &agreed {
                // A member's machine is trusted with everything already.
                let Some(node) = voters.iter().copied().min_by_key(is_worker) else { continue };
                let image = SharedImage {
                    name: (*name).to_owned(),
                    id: (*id).to_owned(),
                    grants: vec![PUBLIC.to_owned()],
                    ..self.describe(node, id).await?
                };
                let invalid = || ApiError::BadRequest(format!("node {node} reported an invalid image"));
                let entry = Entry::reported(image, node, unix_millis).ok_or_else(invalid)?;
                let entry = Entry { unix_millis, imported: true, all_nodes: request.all_nodes, ..entry };
                ops.push(Op::SysPut { key: key(arch, name), when: SysWhen::Always, value: to_json(&entry)? });
            }
            if request.all_nodes && !agreed.is_empty() {
                pending
                    .extend(nodes.iter().filter(|(_, node)| architecture(node) == arch).map(|(name, _)| name.clone()));
            }
        }
        self.write(ops).await?;
        pending.retain(|node| request.images.iter().all(|image| image.node != *node));
        Ok(pending.into_iter().collect())
    }

    async fn describe(&self, node: &str, id: &str) -> Result<SharedImage, AgentError> {
        let mut client = NodeImagesClient::new(self.agents.of_node_for_bulk(node).await?);
        let reply =
            tokio::time::timeout(stretched(DESCRIBE_TIMEOUT), client.describe(DescribeImageRequest { id: id.into() }));
        let timed_out = |_| AgentError::Unreachable { node: node.to_owned(), cause: "timed out".to_owned() };
        Ok(reply.await.map_err(timed_out)?.map_err(|status| AgentError::of_newer_call(node, status))?.into_inner())
    }

    /// Removes the entries of an image: all, or those with this name.
    pub async fn withdraw(&self, id: &str, name: Option<&str>) -> Result<(), ApiError> {
        self.agents.ops().backend().read_barrier().await?;
        let is_meant = |entry: &Entry| entry.id == id && name.is_none_or(|name| entry.name == name);
        let entries = self.entries("").into_iter().filter(|(_, entry)| is_meant(entry));
        self.write(entries.map(|(key, _)| Op::SysDelete { key, when: SysWhen::Always }).collect()).await
    }

    /// Records the images that `node` offers, as far as its Pods use them.
    pub async fn sync(&self, node: &str, offers: Vec<SharedImage>) -> Result<SyncImagesReply, ApiError> {
        self.agents.ops().backend().read_barrier().await?;
        if !self.is_sharing() {
            return Ok(SyncImagesReply { report_images: true, ..SyncImagesReply::default() });
        }
        let object = self.node(node)?;
        let arch = architecture(&object);
        let mut changes = BTreeMap::new();
        for offer in offers.into_iter().take(images::MAX_PER_NODE) {
            let Some(offer) = Entry::reported(offer, node, now_millis()) else { continue };
            let key = key(arch, &offer.name);
            let change = match self.entry(&key) {
                Some((old, revision)) => {
                    old.after_offer(&offer, || self.is_held(&old)).map(|new| (new, SysWhen::Revision(revision)))
                }
                None => Some((offer, SysWhen::Absent)),
            };
            changes.extend(change.map(|change| (key, change)));
        }
        if !changes.is_empty() {
            let users = self.users(node);
            changes.retain(|_, (entry, _)| users.contains_key(&entry.name));
            let (mut ops, mut room) = self.make_room(changes.len());
            for (key, (entry, when)) in changes {
                if when != SysWhen::Absent || room > 0 {
                    room -= usize::from(when == SysWhen::Absent);
                    ops.push(Op::SysPut { key, when, value: to_json(&entry)? });
                }
            }
            self.write(ops).await?;
        }
        let imports = self.imports(arch).map(SharedImage::from).collect();
        Ok(SyncImagesReply { report_images: true, sharing: true, imports })
    }

    /// The deletions of entries whose image no node has, if `wanted` more would not fit, and how many fit then.
    fn make_room(&self, wanted: usize) -> (Vec<Op>, usize) {
        let free = MAX_ENTRIES.saturating_sub(self.store().sys_list(PREFIX).len());
        if free >= wanted {
            return (Vec::new(), free);
        }
        let nodes: Vec<Node> = self.stored_nodes().iter().filter_map(|node| sharing_node(node)).collect();
        let held: BTreeSet<&str> = nodes.iter().flat_map(images::names_on).collect();
        let unheld =
            self.entries("").into_iter().filter(|(_, entry)| !is_recent(entry) && !held.contains(entry.id.as_str()));
        let ops: Vec<Op> = unheld.map(|(key, _)| Op::SysDelete { key, when: SysWhen::Always }).collect();
        let room = free + ops.len();
        (ops, room)
    }

    /// The image that `node` claims, if it may copy it.
    pub async fn authorize(&self, node: &str, claim: &ImageClaim) -> Result<SharedImage, ApiError> {
        Ok(self.assigned(node, claim).await?.0)
    }

    /// Like [`Self::authorize`], with the nodes to copy from.
    pub async fn locate(&self, node: &str, claim: &ImageClaim) -> Result<ImageLocation, ApiError> {
        let (image, entry) = self.assigned(node, claim).await?;
        let finder = memmem::Finder::new(&entry.id);
        let mut holders = self.stored_nodes();
        holders.retain(|other| other.key.name == entry.first_node || finder.find(&other.object.json).is_some());
        holders.retain(|other| other.key.name != node);
        holders.shuffle(&mut rand::rng());
        let peers = holders.iter().filter_map(|other| peer(&sharing_node(other)?)).take(MAX_PEERS).collect();
        Ok(ImageLocation { image: Some(image), peers })
    }

    /// A refusal does not tell whether the image exists.
    async fn assigned(&self, node: &str, claim: &ImageClaim) -> Result<(SharedImage, Entry), ApiError> {
        self.agents.ops().backend().read_barrier().await?;
        let not_found =
            || ApiError::NotFound { plural: "images".to_owned(), name: claim.name.chars().take(256).collect() };
        let object = self.node(node)?;
        let found = self.entry(&key(architecture(&object), &claim.name)).filter(|_| self.is_sharing());
        let (entry, _) = found.ok_or_else(not_found)?;
        let assignment = Assignment {
            is_spare: images::listed(&object, images::SPARE_IMAGES).contains(&claim.name),
            namespaces: self.users(node).remove(&claim.name).unwrap_or_default(),
        };
        Ok((entry.for_node(&claim.grants, &assignment).ok_or_else(not_found)?, entry))
    }

    /// For each image of the node's Pods, their Namespaces.
    fn users(&self, node: &str) -> BTreeMap<String, BTreeSet<String>> {
        let mut users: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for stored in self.store().by_field((Resource::Pod.group(), Resource::Pod.name()), "spec.nodeName", node) {
            let spec = Pod::from_json(&stored.object.json).ok().and_then(|pod| pod.spec);
            for name in spec.iter().flat_map(images::used_by_pod) {
                users.entry(name).or_default().insert(stored.key.namespace.clone());
            }
        }
        users
    }

    fn is_held(&self, entry: &Entry) -> bool {
        let finder = memmem::Finder::new(&entry.id);
        is_recent(entry) || self.stored_nodes().iter().any(|node| finder.find(&node.object.json).is_some())
    }

    fn node(&self, name: &str) -> Result<Node, ApiError> {
        let stored = self.store().get(&Target::new(Resource::Node, "", name).key());
        stored.and_then(|node| sharing_node(&node)).ok_or_else(|| ApiError::not_found(Resource::Node, name))
    }

    fn stored_nodes(&self) -> Vec<Arc<Versioned>> {
        reader::all(self.store(), Resource::Node)
    }

    fn entry(&self, key: &str) -> Option<(Entry, u64)> {
        let stored = self.store().sys_get(key)?;
        Some((serde_json::from_slice(&stored.value).ok()?, stored.revision))
    }

    fn entries(&self, prefix: &str) -> Vec<(String, Entry)> {
        let stored = self.store().sys_list(&format!("{PREFIX}{prefix}")).into_iter();
        stored.filter_map(|(key, stored)| Some((key, serde_json::from_slice(&stored.value).ok()?))).collect()
    }

    /// Every node asks for these once a minute, so the other entries are not decoded.
    fn imports(&self, architecture: &str) -> impl Iterator<Item = Entry> {
        let stored = self.store().sys_list(&key(architecture, "")).into_iter().map(|(_, stored)| stored.value);
        let finder = memmem::Finder::new(r#""imported":true"#);
        stored.filter(move |json| finder.find(json).is_some()).filter_map(|json| serde_json::from_slice(&json).ok())
    }

    async fn write(&self, ops: Vec<Op>) -> Result<(), ApiError> {
        for ops in ops.chunks(MAX_OPS_PER_COMMAND) {
            let outcome = self.agents.ops().backend().propose(Command::new(now_millis(), ops.to_vec())).await?;
            if outcome.done().is_none() {
                let why = "it was changed concurrently".to_owned();
                return Err(ApiError::Conflict { plural: "images".to_owned(), name: "catalog".to_owned(), why });
            }
        }
        Ok(())
    }
}

fn key(architecture: &str, name: &str) -> String {
    format!("{PREFIX}{architecture}/{name}")
}

fn is_recent(entry: &Entry) -> bool {
    now_millis().saturating_sub(entry.unix_millis) < REPORT_GRACE_MILLIS
}

/// `None` if its agent does not share images.
fn sharing_node(stored: &Versioned) -> Option<Node> {
    Node::from_json(&stored.object.json)
        .ok()
        .filter(|node| Capabilities::of_node(node).contains(Capability::ImageSharing))
}

/// The node reports it, and a slash in it would lead to the key of another name.
fn architecture(node: &Node) -> &str {
    let reported = node.status.as_ref().and_then(|status| status.node_info.as_ref()).map(|info| &*info.architecture);
    reported
        .filter(|name| name.len() <= 16 && name.bytes().all(|byte| byte.is_ascii_alphanumeric()))
        .unwrap_or_default()
}

/// `None` unless the node is Ready: a copy must not wait for a dead one.
fn peer(node: &Node) -> Option<ImagePeer> {
    let status = node.status.as_ref()?;
    status.conditions.iter().flatten().find(|condition| condition.type_ == "Ready" && condition.status == "True")?;
    let ip: IpAddr =
        status.addresses.iter().flatten().find(|address| address.type_ == "InternalIP")?.address.parse().ok()?;
    Some(ImagePeer { node: node.metadata.name.clone()?, address: SocketAddr::new(ip, ports::AGENT).to_string() })
}
