//! What the control plane, the agent and the CLI must agree on about restoring volumes.

use k8s_openapi::api::core::v1::PersistentVolume;

/// The annotation of a PersistentVolume whose data `trellis cluster restore` has not written yet. No Pod starts on it.
pub const RESTORE_PENDING: &str = "trellis.dev/restore-pending";
/// The Namespace of the Secret with the passphrase of scheduled backups, and of their Events.
pub const NAMESPACE: &str = "kube-system";
/// The key of the passphrase in that Secret.
pub const PASSPHRASE_KEY: &str = "passphrase";

/// Whether the volume has the annotation [`RESTORE_PENDING`].
pub fn awaits_restore(volume: &PersistentVolume) -> bool {
    volume.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(RESTORE_PENDING))
}

/// Says why Pods cannot use a volume that awaits its restore, and how to go on.
pub fn explain_pending(volume: &str) -> String {
    format!(
        "volume {volume} is waiting for its data from a backup; run `trellis cluster restore FILE --volumes-only`, or \
         cancel with `trellis annotate pv {volume} {RESTORE_PENDING}-`"
    )
}
