//! Separates a recovered or restored cluster from the members that it had before.
//!
//! Those still have valid certificates, and possibly a longer log or a majority among themselves. The rebuilt cluster
//! therefore uses higher member IDs than any before, and stores the lowest. It ignores Raft messages from lower IDs, and
//! reports the limit in `Raft.Version`, from which an old member learns that it must stop.

use std::collections::BTreeSet;

use tonic::Status;

use super::config::Vote;
use super::consensus::{Consensus, Inner};
use crate::Store;

/// The system key of the lowest valid member ID, in decimal. Absent in a cluster that was never rebuilt.
pub const FIRST_MEMBER_ID: &str = "members-first-id";

/// The prefix of the system keys that name the members which a rebuild left out.
pub const LOCKED_OUT_PREFIX: &str = "locked-out/";

/// A copy of those keys for the Raft thread, which must not wait for the store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Lockout {
    first_member_id: u64,
    names: BTreeSet<String>,
}

impl Lockout {
    pub(super) fn read(store: &Store) -> Self {
        let stored = store.sys_get(FIRST_MEMBER_ID);
        let first_member_id = stored.and_then(|found| std::str::from_utf8(&found.value).ok()?.parse().ok());
        let keys = store.sys_list(LOCKED_OUT_PREFIX);
        let names = keys.iter().filter_map(|(key, _)| key.strip_prefix(LOCKED_OUT_PREFIX));
        Self { first_member_id: first_member_id.unwrap_or(0), names: names.map(str::to_owned).collect() }
    }
}

impl Inner {
    pub(super) fn first_member_id(&self) -> u64 {
        self.lockout.borrow().first_member_id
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

    /// Whether this replica says that the last rebuild left the member out. It does not use the store's lock.
    pub fn is_locked_out(&self, name: &str) -> bool {
        self.inner.lockout.borrow().names.contains(name)
    }

    /// Returns when another member reports that the cluster was rebuilt without this one.
    pub async fn locked_out(&self) {
        self.inner.locked_out.cancelled().await;
    }
}
