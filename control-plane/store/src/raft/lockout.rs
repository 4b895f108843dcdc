//! Separates a recovered or restored cluster from the members that it had before.
//!
//! Those still have valid certificates, and possibly a longer log or a majority among themselves. The rebuilt cluster
//! therefore uses higher member IDs than any before, and stores the lowest. It ignores Raft messages from lower IDs, and
//! reports the limit in `Raft.Version`, from which an old member learns that it must stop.

use tonic::Status;

use super::config::Vote;
use super::consensus::{Consensus, Inner};

/// The system key of the lowest valid member ID, in decimal. Absent in a cluster that was never rebuilt.
pub const FIRST_MEMBER_ID: &str = "members-first-id";

impl Inner {
    pub(super) fn first_member_id(&self) -> u64 {
        let stored = self.store.sys_get(FIRST_MEMBER_ID);
        stored.and_then(|found| std::str::from_utf8(&found.value).ok()?.parse().ok()).unwrap_or(0)
    }

    /// Refuses a message from a candidate or leader of the cluster as it was before it was rebuilt.
    pub(super) fn refuse_former_member(&self, vote: &Vote) -> Result<(), Status> {
        let id = vote.leader_id.voted_for;
        if id < self.first_member_id() {
            return Err(Status::unavailable(format!("the cluster was recovered or restored without member {id}")));
        }
        Ok(())
    }
}

impl Consensus {
    /// Whether an ID was given out before the cluster was last rebuilt.
    pub fn is_former_id(&self, id: u64) -> bool {
        id < self.inner.first_member_id()
    }

    /// Returns when another member reports that the cluster was rebuilt without this one.
    pub async fn locked_out(&self) {
        self.inner.locked_out.cancelled().await;
    }
}
