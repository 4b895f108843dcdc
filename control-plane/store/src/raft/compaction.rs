//! Removing every earlier log entry and snapshot from this member's disk, on request.

use std::io;
use std::sync::PoisonError;
use std::time::Duration;

use tokio::time::Instant;

use super::consensus::Consensus;
use super::types::{ProposeError, RaftStats};
use crate::Command;

const POLL: Duration = Duration::from_millis(50);
/// A snapshot that is being written makes Raft ignore the request for another.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// Why the log was not compacted.
#[derive(Debug, thiserror::Error)]
pub enum CompactionError {
    /// The log cannot be written.
    #[error("cannot begin a new log segment: {0}")]
    Log(#[from] io::Error),
    /// There is no quorum.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The disk may be full, or a follower may still need the entries.
    #[error("the Raft log was not compacted in time; check this member's disk space, and the other members")]
    Timeout,
    /// Raft has stopped.
    #[error("this member has stopped")]
    Stopped,
}

impl Consensus {
    /// Replaces the snapshot and all log segments, so that this member's files hold no data that has left the store.
    ///
    /// # Errors
    /// [`CompactionError`]. The call can be repeated.
    pub async fn compact(&self) -> Result<(), CompactionError> {
        let files = || self.inner.files.lock().unwrap_or_else(PoisonError::into_inner);
        let log = files().as_ref().map(|(log, _)| log.clone()).ok_or(CompactionError::Stopped)?;
        log.begin_segment().await?;
        drop(log);
        // Once this entry is applied, so are all in the earlier segments. It also leaves something to purge.
        let before = self.stats().last_log_index;
        self.propose(Command::new(0, Vec::new())).await?;
        let deadline = Instant::now() + self.inner.tuning.catch_up;
        let trigger = self.inner.raft.trigger();
        let mut ask_at = Instant::now();
        let mut applied = None;
        while Instant::now() < deadline {
            let RaftStats { applied_index, snapshot_index, purged_index, .. } = self.stats();
            applied = applied.or(applied_index.filter(|_| applied_index > before));
            if applied.is_some() && purged_index >= applied {
                return Ok(());
            }
            match (applied, snapshot_index) {
                (Some(applied), Some(snapshot)) if snapshot >= applied => {
                    trigger.purge_log(snapshot).await.map_err(|_| CompactionError::Stopped)?;
                }
                (Some(_), _) if Instant::now() >= ask_at => {
                    trigger.snapshot().await.map_err(|_| CompactionError::Stopped)?;
                    ask_at = Instant::now() + ASK_AGAIN;
                }
                _ => {}
            }
            tokio::time::sleep(POLL).await;
        }
        Err(CompactionError::Timeout)
    }
}
