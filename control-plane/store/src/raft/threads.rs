//! The two threads of a Raft member.
//!
//! `raft` runs openraft, the delivery of batches and all connections between members. It never takes the store's lock, so no
//! request can delay a heartbeat or a vote. `raft-apply` does everything that needs the lock. A batch of writes crosses
//! threads four times: to `raft`, to `raft-apply`, and back.

use std::io;

use tokio::runtime::Handle;
use trellis_proto::thread::{Lag, RuntimeThread};

use super::consensus::Consensus;
use super::types::LeaderError;
use crate::THREAD_STACK_BYTES;

/// The threads end when this is dropped.
pub(super) struct Threads {
    raft: RuntimeThread,
    apply: RuntimeThread,
}

/// For running work on the [`Threads`].
#[derive(Clone)]
pub(super) struct Runtimes {
    pub raft: Handle,
    pub apply: Handle,
    lags: [Lag; 2],
}

impl Threads {
    pub(super) async fn start() -> io::Result<Self> {
        let raft = RuntimeThread::start("raft", THREAD_STACK_BYTES).await?;
        Ok(Self { raft, apply: RuntimeThread::start("raft-apply", THREAD_STACK_BYTES).await? })
    }

    pub(super) fn runtimes(&self) -> Runtimes {
        let Self { raft, apply } = self;
        Runtimes { raft: raft.handle().clone(), apply: apply.handle().clone(), lags: [raft.lag(), apply.lag()] }
    }
}

impl Consensus {
    /// The runtime that should serve the peer port. Nothing on it may block or use the store.
    pub fn runtime(&self) -> &Handle {
        &self.inner.runtimes.raft
    }

    /// Runs a short read of the store on the thread that applies the log, for callers that must not wait for its lock.
    ///
    /// # Errors
    /// This member has stopped.
    pub async fn on_apply_thread<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, LeaderError> {
        self.inner.runtimes.apply.spawn(work).await.map_err(|error| LeaderError::Stopped(error.to_string()))
    }

    /// The lag of both threads.
    pub fn lags(&self) -> [Lag; 2] {
        self.inner.runtimes.lags.clone()
    }
}
