//! What the operations need from below: a store to read and somebody to propose to. The raft
//! layer is one; tests apply straight to a store.

use futures::future::BoxFuture;
use trellis_store::raft::{Consensus, LeaderError, MemberError, ProposeError};
use trellis_store::{Command, Outcome, Store};

use crate::counters;
use crate::error::ApiError;

/// Proposes transactions and tells when reads are fresh.
pub trait Backend: Send + Sync + 'static {
    /// The local replica.
    fn store(&self) -> &Store;

    /// Answers once the command is applied here, so that the caller reads its own write.
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, ApiError>>;

    /// Answers once every write acknowledged before the call is applied here.
    fn read_barrier(&self) -> BoxFuture<'_, Result<(), ApiError>>;
}

/// One member in memory, without a log: for tests of what lies above.
#[derive(Debug, Default)]
pub struct InMemory {
    store: Store,
}

impl InMemory {
    /// With an empty store.
    pub fn new() -> Self {
        Self::default()
    }
}

impl Backend for InMemory {
    fn store(&self) -> &Store {
        &self.store
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, ApiError>> {
        Box::pin(async move {
            let bytes = command.encode().map_err(|e| ApiError::Internal(e.to_string()))?;
            let outcome = self.store.apply([(1, &bytes[..])]).pop();
            outcome.ok_or_else(|| ApiError::Internal("nothing was applied".into()))
        })
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async { Ok(()) })
    }
}

impl Backend for Consensus {
    fn store(&self) -> &Store {
        Consensus::store(self)
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, ApiError>> {
        let repeatable = command.request_id.is_some();
        Box::pin(async move {
            // An Event waits on purpose, which would look like a slow disk in the metrics.
            let written = if command.records_event() {
                Consensus::propose(self, command).await
            } else {
                counters::write(Consensus::propose(self, command)).await
            };
            written.map_err(|e| propose_error(e, repeatable))
        })
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move { Consensus::read_barrier(self).await.map_err(ApiError::from) })
    }
}

fn propose_error(error: ProposeError, repeatable: bool) -> ApiError {
    let why = error.to_string();
    match error {
        ProposeError::Unavailable { leader_api_address: leader, .. } => ApiError::Unavailable { why, leader },
        // With a request id the client may simply send it again; without one, only it can know.
        ProposeError::Unknown { .. } if repeatable => ApiError::Unavailable { why, leader: None },
        ProposeError::Unknown { .. } => ApiError::Timeout(why),
        ProposeError::TooLarge(limit) => ApiError::TooLarge(limit),
        ProposeError::Encode(_) => ApiError::Internal(why),
        ProposeError::Stopped(_) | ProposeError::DiskFull(_) => ApiError::Unavailable { why, leader: None },
    }
}

impl From<LeaderError> for ApiError {
    fn from(error: LeaderError) -> Self {
        let why = error.to_string();
        match error {
            LeaderError::Unavailable { leader_api_address: leader, .. } => Self::Unavailable { why, leader },
            LeaderError::Stopped(_) => Self::Unavailable { why, leader: None },
        }
    }
}

impl From<MemberError> for ApiError {
    fn from(error: MemberError) -> Self {
        match error {
            MemberError::Leader(e) => e.into(),
            other => Self::Precondition(other.to_string()),
        }
    }
}
