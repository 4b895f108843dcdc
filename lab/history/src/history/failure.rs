//! Why an operation of a client did not succeed.

use serde::{Deserialize, Serialize};

use crate::history::Completion;

pub const MAX_OUTPUT_BYTES: usize = 32 << 20;
/// The shell's exit codes for a program that cannot be executed or found.
const NOT_RUNNABLE: [u8; 2] = [126, 127];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Failure {
    #[error("the client Pod is not connected{0}")]
    NotStarted(String),
    /// The request was not sent, or the server rejected it.
    #[error("{0}")]
    Refused(String),
    /// A conflict rolled the transaction back, as happens in a healthy database.
    #[error("{0}")]
    Aborted(String),
    /// An error after which the request may still take effect.
    #[error("{0}")]
    Uncertain(String),
    /// The client cannot be trusted, which ends the test without a pass.
    #[error("{0}")]
    Protocol(String),
    #[error("exit code {code}: {output}")]
    Exited { code: u8, output: String },
    #[error("timed out")]
    TimedOut,
    #[error("the output exceeds the limit of {} MiB", MAX_OUTPUT_BYTES >> 20)]
    TooLong,
    #[error("the client stopped or lost its connection during the operation")]
    Disconnected,
}

impl Failure {
    pub fn completion(&self) -> Completion {
        match self {
            Self::NotStarted(_) => Completion::NotStarted,
            Self::Refused(_) | Self::Aborted(_) => Completion::Failed,
            _ => Completion::Unknown,
        }
    }

    /// Whether the client has reported an error, as opposed to nothing.
    pub fn is_error_reply(&self) -> bool {
        matches!(self, Self::Exited { .. } | Self::Refused(_) | Self::Aborted(_) | Self::Uncertain(_))
    }

    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Exited { code, .. } => NOT_RUNNABLE.contains(code),
            other => matches!(other, Self::Protocol(_)),
        }
    }
}
