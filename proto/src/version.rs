//! The version that Trellis reports to Kubernetes clients.

/// The minor version of the Kubernetes release whose API is served.
pub const KUBERNETES_MINOR: &str = "35";

/// The version of the API server and of the kubelet. Clients compare it with Kubernetes releases, so Trellis' own version
/// is build metadata.
#[must_use]
pub fn git_version() -> String {
    format!("v1.{KUBERNETES_MINOR}.0+trellis-{}", env!("CARGO_PKG_VERSION"))
}
