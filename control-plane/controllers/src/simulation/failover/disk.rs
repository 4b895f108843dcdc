//! A network disk whose detach cuts the old node off, with its attacher and a node's mount of it.

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use serde_json::{Value, json};
use trellis_model::storage::csi::{self, Assignment};
use trellis_model::storage::detach::DETACH_FENCES;

use crate::reconcile::{Cache, Item};
use crate::simulation::Sim;

const DRIVER: &str = "disk.test";
const HANDLE: &str = "disk";

pub(super) fn source() -> Value {
    json!({"driver": DRIVER, "volumeHandle": HANDLE})
}

/// The CSIDriver, and a CSINode for each node.
pub(super) fn driver(nodes: usize) -> impl Iterator<Item = Value> {
    let object = |kind: &str, metadata: Value, spec: Value| json!({"apiVersion": "storage.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec});
    let driver = object("CSIDriver", json!({"name": DRIVER, "annotations": {DETACH_FENCES: "true"}}), json!({}));
    let registrations = (0..nodes).map(move |index| {
        let name = format!("n{index}");
        object("CSINode", json!({"name": name}), json!({"drivers": [{"name": DRIVER, "nodeID": name}]}))
    });
    [driver].into_iter().chain(registrations)
}

/// Attaches and detaches at once.
pub(super) fn attach(sim: &mut Sim) {
    let all = sim.engine.cache().all::<VolumeAttachment>();
    let pending = all.filter(|attachment| attachment.deleting() || !is_attached(attachment));
    for name in pending.map(|attachment| attachment.name().to_owned()).collect::<Vec<_>>() {
        sim.update("", &name, |new: &mut VolumeAttachment| {
            let is_wanted = new.metadata.deletion_timestamp.is_none();
            new.metadata.finalizers = is_wanted.then(|| vec!["external-attacher/disk-test".to_owned()]);
            new.status.get_or_insert_default().attached = is_wanted;
        });
    }
}

fn is_attached(attachment: &Item<VolumeAttachment>) -> bool {
    attachment.object.status.as_ref().is_some_and(|status| status.attached)
}

/// The UID of the VolumeAttachment through which a node reaches the disk.
fn connection<'a>(cache: &'a Cache, node: &str) -> Option<&'a str> {
    let mut all = cache.all::<VolumeAttachment>();
    Some(all.find(|attachment| attachment.object.spec.node_name == node && is_attached(attachment))?.uid())
}

/// What one node has of the disk.
#[derive(Default)]
pub(super) struct Mount {
    /// The [`connection`] at the time of mounting.
    through: Option<String>,
    /// The agent's record, which outlasts a power cut.
    is_recorded: bool,
}

impl Mount {
    pub(crate) fn can_write(&self, cache: &Cache, node: &str) -> bool {
        self.through.is_some() && self.through.as_deref() == connection(cache, node)
    }

    pub fn exists(&self) -> bool {
        self.through.is_some()
    }

    /// Returns whether a Pod can start.
    pub fn mount(&mut self, cache: &Cache, node: &str) -> bool {
        let mut assignments = cache.all::<PersistentVolume>().filter_map(|volume| Assignment::of(&volume.object));
        let is_detaching = cache.all::<VolumeAttachment>().any(|attachment| attachment.deleting());
        if self.through.is_none() && !is_detaching && assignments.any(|assignment| assignment.node == node) {
            self.through = connection(cache, node).map(str::to_owned);
            self.is_recorded |= self.through.is_some();
        }
        self.can_write(cache, node)
    }

    pub(crate) fn lose_power(&mut self) {
        self.through = None;
    }

    pub fn unmount(&mut self) {
        *self = Self::default();
    }

    /// Keeps the Node's `volumesInUse` current.
    pub fn report(&self, sim: &mut Sim, node: &Item<Node>) {
        if csi::volumes_in_use(&node.object).is_empty() == self.is_recorded {
            let in_use = self.is_recorded.then(|| vec![csi::unique_name(DRIVER, HANDLE)]);
            sim.update("", node.name(), |node: &mut Node| node.status.as_mut().unwrap().volumes_in_use = in_use);
        }
    }
}
