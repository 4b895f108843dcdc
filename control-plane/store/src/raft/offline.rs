//! Reads and creates a member's data directory while Raft is not running, for recovery and restore. Both block.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use openraft::storage::RaftLogStorage as _;
use openraft::vote::leader_id_std::CommittedLeaderId;
use openraft::{EntryPayload, Membership, RaftLogReader as _};

use super::config::{LogId, SnapshotMeta, StoredMembership, Tuning, Vote};
use super::disk::Disk;
use super::snapshots::read_state;
use super::start::Opened;
use super::types::Member;
use crate::{ApplyError, Store};

/// The newest state that a member's files describe, and its last term.
///
/// Entries that are not known to be committed are applied too: a follower learns of a commit only after the leader has
/// acknowledged the write.
///
/// # Errors
/// `InvalidData` if the files are damaged, `Unsupported` if a newer release wrote them.
pub async fn read(disk: Arc<dyn Disk>, dir: &Path, tuning: &Tuning) -> io::Result<(Store, u64)> {
    let Opened { lock: _lock, mut log, snapshots } = Opened::open(disk, dir, tuning)?;
    let store = Store::default();
    let mut applied = None;
    if let Some((_, file)) = snapshots.current()? {
        let (meta, state) = read_state(file, store.history_limits())?;
        store.replace(state);
        applied = meta.last_log_id;
    }
    let unsupported = |error: ApplyError| io::Error::new(io::ErrorKind::Unsupported, error);
    ApplyError::check_feature_level(store.feature_level()).map_err(unsupported)?;
    let last = log.get_log_state().await?.last_log_id;
    while applied < last {
        let next = applied.map_or(0, |id| id.index + 1);
        let entries = log.limited_get_log_entries(next, u64::MAX).await?;
        if entries.is_empty() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("Raft log entry {next} is missing")));
        }
        let mut commands = Vec::new();
        for entry in entries {
            if let EntryPayload::Normal(payload) = &entry.payload {
                let command = Store::decode(&payload.0).map_err(unsupported)?;
                commands.push((entry.log_id.committed_leader_id().term, command));
            }
            applied = Some(entry.log_id);
        }
        store.apply_commands(commands);
    }
    Ok((store, log.read_vote().await?.map_or(0, |vote| vote.leader_id.term)))
}

/// Fills an empty directory for a cluster that has this state and this one member.
///
/// # Errors
/// The disk's.
pub async fn create(
    disk: Arc<dyn Disk>,
    dir: &Path,
    tuning: &Tuning,
    store: &Store,
    member: Member,
    term: u64,
) -> io::Result<()> {
    let Opened { lock: _lock, mut log, snapshots } = Opened::open(disk, dir, tuning)?;
    let (id, last) = (member.id, LogId::new(CommittedLeaderId::new(term), 1));
    let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, member)]));
    let last_membership = StoredMembership::new(Some(last), membership.map_err(io::Error::other)?);
    snapshots.write(&SnapshotMeta { last_log_id: Some(last), last_membership }, &store.capture())?;
    // Nobody could free space for a log that waits.
    log.space().close();
    log.save_vote(&Vote::new(term, id)).await?;
    log.purge(last).await
}
