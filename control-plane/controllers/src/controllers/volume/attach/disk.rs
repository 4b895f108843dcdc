//! What the node controller needs to know about a Pod's single-node CSI volumes.

use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, Node};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use trellis_model::storage::csi;
use trellis_model::storage::detach::{self, Fencing};
use trellis_proto::csi::attachment_name;

use crate::reconcile::builtin::node_of;
use crate::reconcile::{Cache, Item, PodSummary};
use crate::storage::volume_of;

/// A single-node CSI volume that a Pod's successor would need.
#[derive(Clone, Copy)]
pub(crate) struct Disk<'a> {
    /// The name of the Pod's claim.
    pub claim: &'a str,
    /// The Pod's node.
    node: Option<&'a Item<Node>>,
    source: &'a CSIPersistentVolumeSource,
    cache: &'a Cache,
}

impl<'a> Disk<'a> {
    /// Leaves out ephemeral volumes, because a successor gets its own.
    pub(crate) fn all_of(pod: &'a Item<PodSummary>, cache: &'a Cache) -> impl Iterator<Item = Self> {
        pod.object.claims.iter().filter(|claim| !claim.ephemeral).filter_map(move |claim| {
            let node = node_of(pod).and_then(|name| cache.get::<Node>("", name)).map(|node| &**node);
            let volume = &volume_of(cache, cache.get(pod.namespace(), &claim.name)?)?.object;
            let source = csi::source(volume)?;
            csi::is_single_node(volume).then_some(Self { claim: &claim.name, node, source, cache })
        })
    }

    pub fn driver(self) -> &'a str {
        &self.source.driver
    }

    /// On the Pod's node.
    pub fn fencing(self) -> Fencing {
        let object = self.cache.get::<CSIDriver>("", self.driver());
        let declared = Fencing::of(self.driver(), object.map(|driver| &driver.object));
        let attachment = self.node.and_then(|node| self.attachment(node));
        declared.on(self.node.map(|node| &node.object), &self.unique_name(), attachment.map(|item| &item.object))
    }

    pub(crate) fn is_used_by(self, pod: &Item<PodSummary>) -> bool {
        Disk::all_of(pod, self.cache).any(|other| other.unique_name() == self.unique_name())
    }

    /// Whether the node has the volume attached or mounted, as far as the API knows.
    pub(crate) fn is_on(self, node: &Item<Node>) -> bool {
        self.attachment(node).is_some() || self.is_in_use(node)
    }

    /// Whether the node has unmounted the volume, or the driver has detached it.
    pub(crate) fn is_released_by(self, node: &Item<Node>) -> bool {
        !self.is_in_use(node) || self.is_detached_from(node)
    }

    /// A missing VolumeAttachment alone proves nothing about a mounted volume, because a restore can lose the object,
    /// and one that no attacher holds vanishes without a detach.
    pub(crate) fn is_detached_from(self, node: &Item<Node>) -> bool {
        let was_held = detach::was_held(&node.object, &self.unique_name());
        self.attachment(node).is_none() && (was_held || !self.is_in_use(node))
    }

    fn is_in_use(self, node: &Item<Node>) -> bool {
        csi::volumes_in_use(&node.object).contains(&self.unique_name())
    }

    fn attachment(self, node: &Item<Node>) -> Option<&'a Item<VolumeAttachment>> {
        let name = attachment_name(self.driver(), &self.source.volume_handle, node.name());
        self.cache.get::<VolumeAttachment>("", &name).map(|attachment| &**attachment)
    }

    fn unique_name(self) -> String {
        csi::unique_name(self.driver(), &self.source.volume_handle)
    }
}

/// Whether a single-node volume of the Pod is in use on `node`, and its driver has not been asked to detach it.
pub(crate) fn holds_attachment(pod: &Item<PodSummary>, node: &Item<Node>, cache: &Cache) -> bool {
    Disk::all_of(pod, cache)
        .any(|disk| disk.is_in_use(node) && disk.attachment(node).is_some_and(|attachment| !attachment.deleting()))
}
