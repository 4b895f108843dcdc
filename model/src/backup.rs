//! What the control plane, the agent and the CLI must agree on about restoring volumes.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume};

/// The annotation of a PersistentVolume whose data `trellis cluster restore` has not written yet. No Pod starts on it.
pub const RESTORE_PENDING: &str = "trellis.dev/restore-pending";
/// The annotation of a PersistentVolume that is part of a restore in progress; the value is the restore's ID.
/// Meanwhile the volume is not moved, imported, expanded or deleted.
pub const RESTORE: &str = "trellis.dev/restore";
/// The annotation of a restored PersistentVolume that may have moved since the backup, whose revision is the value.
/// No Pod starts on it until the nodes have been asked.
pub const UNLOCATED: &str = "trellis.dev/unlocated";
/// Beside [`UNLOCATED`]: the node that may have a newer copy, and has not answered.
pub const AWAITED_NODE: &str = "trellis.dev/awaited-node";
/// The annotation of a Namespace whose objects are being restored; the value is the restore's ID. Controllers leave the
/// Namespace alone meanwhile.
pub const PAUSED_BY_RESTORE: &str = "trellis.dev/paused-by-restore";
/// The annotation of a PersistentVolume that the restore of a Namespace has created, until it gets its data.
pub const RESTORE_PLACEHOLDER: &str = "trellis.dev/restore-placeholder";
/// The annotation of a PersistentVolume that a restore has provisioned; the value is the backup's volume that it replaces.
pub const RESTORED_FROM: &str = "trellis.dev/restored-from";
/// The annotation of a PersistentVolume whose data was given up, and has not been put back; the value is the time.
pub const ABANDONED_AT: &str = "trellis.dev/abandoned-at";
/// The taint of a Node that was down during a restore. Other nodes have no route to its Pods, which may have newer data.
pub const MISSED_RESTORE: &str = "trellis.dev/missed-restore";
/// The Namespace of the Secret with the passphrase of scheduled backups, and of their Events.
pub const NAMESPACE: &str = "kube-system";
/// The annotation of a claim that takes it out of its Namespace's backup group, and into the one that it names.
pub const GROUP: &str = "trellis.dev/backup-group";
/// The annotation or label of a claim or Namespace that says whether backups include the data of its volumes.
pub const INCLUDE: &str = "trellis.dev/backup";
/// The key of the passphrase in that Secret.
pub const PASSPHRASE_KEY: &str = "passphrase";

/// Whether the volume has the annotation [`RESTORE_PENDING`].
pub fn awaits_restore(volume: &PersistentVolume) -> bool {
    volume.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(RESTORE_PENDING))
}

/// Whether a restore has created the volume, and has not given it any data.
pub fn is_placeholder(volume: &PersistentVolume) -> bool {
    volume.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(RESTORE_PLACEHOLDER))
}

/// The value of the annotation [`RESTORED_FROM`].
pub fn restored_from(volume: &PersistentVolume) -> Option<&str> {
    volume.metadata.annotations.as_ref()?.get(RESTORED_FROM).map(String::as_str)
}

/// The value of the annotation [`ABANDONED_AT`].
pub fn abandoned_at(volume: &PersistentVolume) -> Option<Timestamp> {
    volume.metadata.annotations.as_ref()?.get(ABANDONED_AT)?.parse().ok()
}

/// The value of the annotation [`RESTORE`].
pub fn restore_of(volume: &PersistentVolume) -> Option<&str> {
    volume.metadata.annotations.as_ref()?.get(RESTORE).map(String::as_str)
}

/// The value of the annotation [`PAUSED_BY_RESTORE`]. A terminating Namespace is never paused.
pub fn paused_by(namespace: &Namespace) -> Option<&str> {
    let id = namespace.metadata.annotations.as_ref()?.get(PAUSED_BY_RESTORE)?;
    namespace.metadata.deletion_timestamp.is_none().then_some(id)
}

/// The value of the annotation [`UNLOCATED`].
pub fn unlocated_since(volume: &PersistentVolume) -> Option<u64> {
    volume.metadata.annotations.as_ref()?.get(UNLOCATED)?.parse().ok()
}

/// Whether the Node has the taint [`MISSED_RESTORE`].
pub fn has_missed_restore(node: &Node) -> bool {
    node.spec.iter().flat_map(|spec| spec.taints.iter().flatten()).any(|taint| taint.key == MISSED_RESTORE)
}

/// Says why Pods cannot use a volume that awaits its restore, and how to go on.
pub fn explain_pending(volume: &str) -> String {
    format!(
        "volume {volume} is waiting for its data from a backup; see `trellis cluster restore-status`, continue with \
         `trellis cluster restore FILE --volumes-only`, or run `trellis cluster restore-cancel`"
    )
}
