//! Defaults that Pods and Pod templates share. Each kind's own are in its strategy.

pub(crate) mod pod;

pub use crate::compat::{apply_defaults as apply, initial_status};
pub use pod::{image_pull_policy, tolerations};

/// The label that every Namespace carries: its own name, for namespaceSelectors.
pub const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";

#[cfg(test)]
mod tests;
