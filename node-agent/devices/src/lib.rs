//! Gives containers the node's devices: the kubelet's device plugin API, and the Container Device Interface (CDI).
//!
//! Plugins register with the [`Manager`] and list their devices. It allocates them to Pods, and saves each plugin's
//! answer in the Pod's directory. When a container starts, [`Injection`] applies those answers to its OCI spec.
#![forbid(unsafe_code)]

mod allocator;
mod authority;
mod cdi;
mod error;
mod injection;
mod inventory;
mod manager;
mod node_status;
mod nvidia;
mod plugin;
mod record;
mod registration;
pub mod test_plugin;
#[cfg(test)]
mod tests;

#[allow(missing_docs, dead_code, clippy::all, rust_2018_idioms)]
mod api {
    tonic::include_proto!("v1beta1");

    pub const VERSION: &str = "v1beta1";
    pub const HEALTHY: &str = "Healthy";
    /// Below the kubelet directory.
    pub const DIRECTORY: &str = "device-plugins";
    pub(crate) const AGENT_SOCKET: &str = "kubelet.sock";
}

pub use allocator::requested_resources;
pub use cdi::CdiError;
pub use error::DeviceError;
pub use injection::{Injection, NVIDIA_HANDLER};
pub use manager::{Claim, Manager};
pub use node_status::NodeReport;
