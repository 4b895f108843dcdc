//! Why a call to a node agent failed.

use tonic::{Code, Status};
use trellis_apiserver::ops::ApiError;
use trellis_proto::status::{details, is_broken_connection};

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AgentError {
    /// The agent's address could not be looked up.
    #[error(transparent)]
    Lookup(#[from] ApiError),
    #[error("the agent of node {node} cannot be reached ({cause}): the node may be down (see `trellis get nodes`)")]
    Unreachable { node: String, cause: String },
    #[error("node {node} does not support this; upgrade its agent")]
    Unsupported { node: String },
    /// The agent's own reply, which clients get unchanged.
    #[error("{}", .0.message())]
    Replied(Status),
}

impl AgentError {
    /// Tells a broken connection from an agent's own errors, which have details.
    pub fn of_call(node: &str, status: Status) -> Self {
        match status.code() {
            Code::Unavailable | Code::Unknown if details(&status).is_none() => Self::unreachable(node, &status),
            _ if is_broken_connection(&status) => Self::unreachable(node, &status),
            _ => Self::Replied(status),
        }
    }

    /// Like [`Self::of_call`], for a method that older agents lack.
    pub fn of_newer_call(node: &str, status: Status) -> Self {
        match status.code() {
            Code::Unimplemented => Self::Unsupported { node: node.to_owned() },
            _ => Self::of_call(node, status),
        }
    }

    /// Like [`Self::of_call`], with the further codes of a connection that breaks in mid-stream.
    pub fn of_transfer(node: &str, status: Status) -> Self {
        match status.code() {
            Code::Internal | Code::Cancelled if details(&status).is_none() => Self::unreachable(node, &status),
            _ => Self::of_call(node, status),
        }
    }

    fn unreachable(node: &str, status: &Status) -> Self {
        Self::Unreachable { node: node.to_owned(), cause: status.message().to_owned() }
    }

    /// Whether the agent did not answer, is stopping, or lost the connection.
    pub fn is_unreachable(&self) -> bool {
        match self {
            Self::Lookup(error) => matches!(error, ApiError::Unreachable(_) | ApiError::Unavailable { .. }),
            Self::Unreachable { .. } => true,
            Self::Unsupported { .. } => false,
            Self::Replied(status) => details(status).is_some_and(|details| details.reason == "ServiceUnavailable"),
        }
    }

    /// Whether the agent reported something that waiting is unlikely to cure, such as a full disk.
    pub fn is_persistent(&self) -> bool {
        let Self::Replied(status) = self else { return false };
        matches!(status.code(), Code::Internal | Code::InvalidArgument | Code::NotFound)
    }
}
