//! The protocols between the node agent and CSI drivers. The `Debug` output of a request includes its secrets.

use sha2::{Digest, Sha256};

/// The CSI Node service (`csi.v1`).
#[allow(missing_docs, clippy::all, rust_2018_idioms)]
pub mod node {
    tonic::include_proto!("csi.v1");
}

/// The kubelet's plugin registration.
#[allow(missing_docs, clippy::all, rust_2018_idioms)]
pub mod registration {
    tonic::include_proto!("pluginregistration");
}

/// The hexadecimal SHA-256 of the concatenated parts, from which Kubernetes derives names for CSI volumes.
#[must_use]
pub fn digest(parts: &[&str]) -> String {
    format!("{:x}", Sha256::digest(parts.concat()))
}

/// The name of a volume's VolumeAttachment for a node. Some drivers compute it themselves.
#[must_use]
pub fn attachment_name(driver: &str, handle: &str, node: &str) -> String {
    format!("csi-{}", digest(&[handle, driver, node]))
}
