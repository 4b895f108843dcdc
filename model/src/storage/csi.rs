//! What the control plane, the agent and the CLI must agree on about CSI volumes.
//!
//! A node uses a volume only after these steps, in this order:
//!
//! 1. The attach controller permits it: with an [`Assignment`] if the volume is for a single node, and with a
//!    VolumeAttachment if the driver needs one.
//! 2. The agent lists the volume in `status.volumesInUse` of its Node.
//! 3. The agent reads the permission again, linearizably.
//!
//! The controller withdraws a permission only in a transaction that checks the Node's revision. Either it sees step 2,
//! or the agent sees the withdrawal in step 3.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, Node, PersistentVolume, SecretReference};
use k8s_openapi::api::storage::v1::CSIDriver;

use super::{LOCAL_PROVISIONER, PROVISIONED_BY, is_local_provisioner};

/// The annotation of a PersistentVolume that holds its [`Assignment`]. Only the attach controller can change it.
pub const ASSIGNED_NODE: &str = "trellis.dev/assigned-node";
/// The annotation of a PersistentVolume that asks for it on a node, for a backup, restore, export or import: `NODE/ID`.
/// It counts like a Pod on that node, unless a real Pod needs the volume elsewhere.
pub const TRANSFER_NODE: &str = "trellis.dev/transfer-node";
/// The directory at the top of a CSI volume in which new contents are staged. No archive has it.
pub const STAGING_DIRECTORY: &str = ".trellis-restore";
/// The feature level from which Trellis transfers the data of CSI volumes.
pub const TRANSFER_LEVEL: u32 = 10;
/// The annotation of a Node with its [`fenced_volumes`].
pub const FENCED_VOLUMES: &str = "trellis.dev/fenced-volumes";
/// The annotations of a claim that ask an external provisioner for a volume.
pub const STORAGE_PROVISIONER: [&str; 2] =
    ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"];

/// The one node that may use a single-node volume.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Assignment {
    /// The Node's name.
    pub node: String,
    /// Differs each time, so that a node notices that the volume has been elsewhere since it mounted it.
    pub id: u64,
}

impl Assignment {
    /// See the fields.
    pub fn new(node: &str, id: u64) -> Self {
        Self { node: node.to_owned(), id }
    }

    /// The volume's current assignment.
    pub fn of(volume: &PersistentVolume) -> Option<Self> {
        let (node, id) = volume.metadata.annotations.as_ref()?.get(ASSIGNED_NODE)?.split_once('/')?;
        Some(Self::new(node, id.parse().ok()?))
    }
}

/// Sets or removes the volume's assignment.
pub fn assign(volume: &mut PersistentVolume, assignment: Option<&Assignment>) {
    let annotations = &mut volume.metadata.annotations;
    match assignment {
        Some(Assignment { node, id }) => {
            annotations.get_or_insert_default().insert(ASSIGNED_NODE.to_owned(), format!("{node}/{id}"));
        }
        None => {
            if annotations.as_mut().and_then(|all| all.remove(ASSIGNED_NODE)).is_some() {
                annotations.take_if(|all| all.is_empty());
            }
        }
    }
}

/// The node in the annotation [`TRANSFER_NODE`].
pub fn transfer_node(volume: &PersistentVolume) -> Option<&str> {
    let (node, _) = volume.metadata.annotations.as_ref()?.get(TRANSFER_NODE)?.split_once('/')?;
    Some(node)
}

/// Removes the annotation [`TRANSFER_NODE`].
pub fn end_transfer(volume: &mut PersistentVolume) {
    if let Some(annotations) = &mut volume.metadata.annotations {
        annotations.remove(TRANSFER_NODE);
    }
}

/// Whether the volume is a raw device, without a file system.
pub fn is_block(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref()) == Some("Block")
}

/// `spec.csi`.
pub fn source(volume: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    volume.spec.as_ref()?.csi.as_ref()
}

/// The name of a volume in a Node's status. PersistentVolumes with the same driver and handle are one volume.
pub fn unique_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

/// Whether all of the volume's access modes restrict it to one node.
pub fn is_single_node(volume: &PersistentVolume) -> bool {
    let mut modes = volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    !modes.any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
}

/// Whether a driver's volumes need a VolumeAttachment. They do if it has no CSIDriver object.
pub fn requires_attach(driver: Option<&CSIDriver>) -> bool {
    driver.is_none_or(|driver| driver.spec.attach_required != Some(false))
}

/// The Secrets that a node passes to the driver.
pub fn node_secrets(source: &CSIPersistentVolumeSource) -> impl Iterator<Item = &SecretReference> {
    [&source.node_stage_secret_ref, &source.node_publish_secret_ref, &source.node_expand_secret_ref]
        .into_iter()
        .flatten()
}

/// `status.volumesInUse`: the [`unique_name`]s of the volumes that the node may have mounted.
pub fn volumes_in_use(node: &Node) -> &[String] {
    node.status.as_ref().and_then(|status| status.volumes_in_use.as_deref()).unwrap_or_default()
}

/// The volumes in use whose Pods on this node all have `fence-after`, with the longest of those times in seconds.
pub fn fenced_volumes(node: &Node) -> BTreeMap<String, u32> {
    let text = node.metadata.annotations.as_ref().and_then(|all| all.get(FENCED_VOLUMES));
    text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// Whether a program outside Trellis can serve a StorageClass with this provisioner.
pub fn is_external_provisioner(name: &str) -> bool {
    !is_local_provisioner(name) && !name.starts_with("kubernetes.io/")
}

/// Whether a program outside Trellis deletes the volume's data when it is `Released` with policy `Delete`.
pub fn is_reclaimed_externally(volume: &PersistentVolume) -> bool {
    match volume.metadata.annotations.as_ref().and_then(|all| all.get(PROVISIONED_BY)) {
        Some(provisioner) => provisioner != LOCAL_PROVISIONER,
        None => source(volume).is_some(),
    }
}
