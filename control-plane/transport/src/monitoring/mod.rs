//! A member's health checks and metrics.

mod backups;
mod cluster;
mod member;

use std::time::Duration;

pub use member::collect;
pub use trellis_apiserver::counters;
use trellis_proto::patience::stretched;
use trellis_store::raft::Consensus;

/// Outlasts an election.
const READY_WITHIN: Duration = Duration::from_secs(2);

/// Whether this member can serve reads and writes: it reaches a quorum, has caught up with the log, and has disk space.
///
/// # Errors
/// One line that says why it cannot.
pub async fn ready(consensus: &Consensus) -> Result<(), String> {
    if let Some(why) = consensus.disk_full()
        && !consensus.has_room_for_small_writes()
    {
        return Err(why);
    }
    let limit = stretched(READY_WITHIN) + consensus.distance_allowance();
    match tokio::time::timeout(limit, consensus.read_barrier()).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(format!("no quorum: {error}")),
        Err(_) => Err("no quorum, or this member is behind: a linearizable read timed out".to_owned()),
    }
}
