//! What the daemons must agree on about the trash, in which nodes keep deleted and replaced volume data.

use k8s_openapi::api::core::v1::PersistentVolume;

/// The annotation of a provisioned volume with the UID of its claim's Namespace, whose users own the data. The node
/// needs it when the Namespace is already gone.
pub const NAMESPACE_UID: &str = "trellis.dev/namespace-uid";

/// The value of [`NAMESPACE_UID`].
pub fn namespace_uid(volume: &PersistentVolume) -> Option<&str> {
    volume.metadata.annotations.as_ref()?.get(NAMESPACE_UID).map(String::as_str)
}
