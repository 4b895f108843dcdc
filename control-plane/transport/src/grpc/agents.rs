//! For services that pass calls on to node agents.

use tonic::Status;
use trellis_base::agents::{self, AgentError};
pub use trellis_base::agents::{Agents, Dial, PodAgent};
use trellis_model::k8s_openapi::api::core::v1::Pod;

use super::status::{agent_status, status};

/// An agent's own error unchanged, or an error that names the node if the connection broke.
pub(crate) fn explain(node: &str, refused: Status) -> Status {
    agent_status(AgentError::of_call(node, refused))
}

/// See [`agents::container`].
///
/// # Errors
/// INVALID_ARGUMENT, with the Pod's containers.
pub fn container(pod: &Pod, asked: &str) -> Result<String, Status> {
    agents::container(pod, asked).map_err(status)
}
