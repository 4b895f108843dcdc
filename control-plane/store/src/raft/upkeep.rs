//! Keeps the log short: snapshots by entries and by bytes, purging behind them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;

use super::config::Tuning;
use super::consensus::RaftHandle;
use super::log::LogStore;
use super::network::Peers;
use super::snapshots::Snapshots;
use super::space::{Space, is_alone};
use crate::Store;

/// How often it is looked: the log grows by some 10 MB in between at most.
const PERIOD: Duration = Duration::from_millis(500);

/// What is to be done now.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Nothing,
    Snapshot,
    /// Drop the entries before this one, which a snapshot covers.
    Purge(u64),
    /// Wait no longer for the follower that a purge waits for: it gets a snapshot.
    LetGo,
}

struct Sizes {
    applied: u64,
    snapshot: u64,
    purged: u64,
    /// What was to be purged last. It waits until each follower that is sent entries has got so far.
    asked: u64,
    /// Entries from here on are kept for a follower that is being sent a snapshot.
    needed: Option<u64>,
    log_bytes: u64,
    /// What the log held when the newest snapshot was there.
    covered_bytes: u64,
    state_bytes: u64,
    /// Followers were let go a moment ago.
    let_go: bool,
    /// Objects, events and remembered requests: what a snapshot writes one by one.
    state_records: u64,
    /// A lower limit for the log of the only member, while its disk is full.
    full_disk_limit: Option<u64>,
}

/// A snapshot may write this many records for each entry since the one before: as much work again
/// as applying them was, about.
const RECORDS_AN_ENTRY: u64 = 2;

/// A large state is costly to write, so up to this many times `snapshot_entries` pass between its snapshots. The limit
/// bounds the replay at a start, and the log's index in memory.
const MAX_INTERVAL_FACTOR: u64 = 3;

/// At so many times its limit the log waits for no follower any more. One whose disk hangs answers nothing and breaks no
/// connection: the log of all others would grow until their disks are full.
const WAITS_UP_TO: u64 = 4;
/// Between two times that followers are let go.
const LET_GO_PAUSE: Duration = Duration::from_secs(10);

fn plan(tuning: &Tuning, now: &Sizes) -> Step {
    // Writing a state of 1 GB after every 32 MB of log would write far more than the log.
    let limit = now.full_disk_limit.unwrap_or(tuning.snapshot_bytes.max(now.state_bytes));
    let since = now.applied.saturating_sub(now.snapshot);
    // No further one is asked for meanwhile: a slower follower would never get to an aim that moves on.
    let purging = now.asked > now.purged;
    // Snapshots go on, and what cannot be purged yet is no reason for one.
    let held = purging || now.needed.is_some_and(|needed| needed < now.snapshot);
    let log_bytes = if held { now.log_bytes.saturating_sub(now.covered_bytes) } else { now.log_bytes };
    let covered = now.needed.map_or(now.snapshot, |needed| needed.min(now.snapshot));
    let behind = covered.min(now.snapshot.saturating_sub(tuning.keep_entries));
    let factor = (1 + now.state_bytes / tuning.snapshot_bytes.div_ceil(2).max(1)).min(MAX_INTERVAL_FACTOR);
    let interval = tuning.snapshot_entries.saturating_mul(factor).max(now.state_records / RECORDS_AN_ENTRY);
    if purging && !now.let_go && now.log_bytes >= limit.saturating_mul(WAITS_UP_TO) {
        Step::LetGo
    } else if !purging && behind > now.purged {
        Step::Purge(behind)
    } else if !purging && now.log_bytes >= limit && covered > now.purged {
        // Too large although a snapshot covers it: nothing is kept behind that.
        Step::Purge(covered)
    } else if since >= interval || (log_bytes >= limit && since > 0) {
        Step::Snapshot
    } else {
        Step::Nothing
    }
}

/// Keeps the room for a snapshot ahead of a state of this size.
async fn reserve_room(snapshots: &Arc<Snapshots>, space: &Arc<Space>, tuning: &Tuning, state_bytes: Option<u64>) {
    let headroom = tuning.segment_bytes / 2;
    let step = headroom.div_ceil(4);
    let wanted = state_bytes.map_or(0, |bytes| (bytes + headroom).next_multiple_of(step));
    if !snapshots.room.has_size(wanted) {
        let snapshots = snapshots.clone();
        let keep_free = space.wanted_bytes() + headroom;
        if let Err(error) = space.allocate(move || snapshots.room.resize(wanted, keep_free)).await {
            tracing::debug!(%error, "cannot reserve space for a snapshot; will retry");
        }
    }
    // The last step is left to updates and Events. Without any room, only the log limits the writes.
    let room_bytes = snapshots.room.bytes();
    space.set_outgrown(room_bytes > 0 && state_bytes.is_some_and(|bytes| bytes + step > room_bytes));
}

/// `peers` tells what followers are sent, and when that is damaged.
pub(super) async fn run(
    raft: RaftHandle,
    log: LogStore,
    snapshots: Arc<Snapshots>,
    store: Store,
    tuning: Tuning,
    peers: Peers,
) {
    let mut asked = 0;
    // The newest snapshot, and what the log held then.
    let mut covered = (0, 0);
    let mut let_go: Option<Instant> = None;
    loop {
        tokio::select! {
            () = peers.damaged.notified() => {
                // It replaces the file even where nothing was applied since.
                if raft.trigger().snapshot().await.is_err() {
                    return;
                }
                continue;
            }
            () = trellis_proto::thread::tick(PERIOD) => {}
        }
        let is_alone = is_alone(&raft);
        let state_bytes = is_alone.then(|| store.snapshot_bytes_without_history());
        reserve_room(&snapshots, log.space(), &tuning, state_bytes).await;
        let sizes = {
            let metrics = raft.data_metrics();
            let metrics = metrics.borrow_watched();
            let index = |id: &Option<super::config::LogId>| id.as_ref().map_or(0, |id| id.index + 1);
            let state = store.stats();
            let (snapshot, log_bytes) = (index(&metrics.snapshot), log.bytes());
            if snapshot != covered.0 {
                covered = (snapshot, log_bytes);
            }
            Sizes {
                applied: index(&metrics.last_applied),
                snapshot,
                purged: index(&metrics.purged),
                asked,
                needed: peers.sending.needs_from(),
                log_bytes,
                covered_bytes: covered.1,
                let_go: let_go.is_some_and(|at| at.elapsed() < LET_GO_PAUSE),
                state_bytes: (state.object_bytes + state.history_bytes) as u64,
                state_records: (state.objects + state.events + state.requests) as u64,
                full_disk_limit: if is_alone { log.space().log_limit_bytes() } else { None },
            }
        };
        let done = match plan(&tuning, &sizes) {
            Step::Nothing => Ok(()),
            Step::Snapshot => raft.trigger().snapshot().await,
            Step::LetGo => {
                let_go = Some(Instant::now());
                tracing::warn!(
                    log_bytes = sizes.log_bytes,
                    "a member is too slow to catch up from the log; sending a snapshot"
                );
                peers.let_go.send_replace(asked);
                Ok(())
            }
            Step::Purge(next) => {
                asked = next;
                raft.trigger().purge_log(next - 1).await
            }
        };
        if done.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(applied: u64, snapshot: u64, purged: u64, log_bytes: u64) -> Sizes {
        let (asked, covered_bytes) = (purged, 0);
        let (needed, state_bytes, state_records) = (None, 1_000, 100);
        let let_go = false;
        Sizes {
            applied,
            snapshot,
            purged,
            asked,
            needed,
            log_bytes,
            covered_bytes,
            state_bytes,
            let_go,
            state_records,
            full_disk_limit: None,
        }
    }

    #[test]
    fn snapshots_by_entries_and_bytes_and_purges_what_they_cover() {
        let tuning = Tuning { snapshot_entries: 100, snapshot_bytes: 500, ..Tuning::default() };
        assert_eq!(plan(&tuning, &sizes(99, 0, 0, 999)), Step::Nothing);
        assert_eq!(plan(&tuning, &sizes(300, 0, 0, 10)), Step::Snapshot);
        // The state is larger than the byte limit: it rules.
        assert_eq!(plan(&tuning, &sizes(50, 40, 0, 1_000)), Step::Purge(40));
        assert_eq!(plan(&tuning, &sizes(50, 40, 40, 1_000)), Step::Snapshot);
        assert_eq!(plan(&tuning, &sizes(40, 40, 40, 1_000)), Step::Nothing);
        // Some are kept for a follower that was briefly away, while there is room.
        let tuning = Tuning { keep_entries: 10, ..tuning };
        assert_eq!(plan(&tuning, &sizes(50, 40, 0, 1_000)), Step::Purge(30));
        assert_eq!(plan(&tuning, &sizes(50, 40, 30, 999)), Step::Nothing);
        assert_eq!(plan(&tuning, &sizes(50, 40, 30, 1_000)), Step::Purge(40));
    }

    #[test]
    fn a_log_that_lives_on_its_reserve_is_compacted_early_and_entirely() {
        let step = |sizes| plan(&Tuning::default(), &Sizes { full_disk_limit: Some(100), ..sizes });
        assert_eq!(step(sizes(50, 0, 0, 99)), Step::Nothing);
        assert_eq!(step(sizes(50, 0, 0, 100)), Step::Snapshot);
        assert_eq!(step(sizes(50, 50, 0, 100)), Step::Purge(50));
    }

    #[test]
    fn a_large_state_is_written_less_often() {
        let tuning = Tuning::default();
        for (megabytes, entries) in [(1, 20_000), (20, 40_000), (40, 60_000), (1_000, 60_000)] {
            let after = |applied| plan(&tuning, &Sizes { state_bytes: megabytes << 20, ..sizes(applied, 0, 0, 10) });
            assert_eq!([after(entries - 1), after(entries)], [Step::Nothing, Step::Snapshot], "{megabytes} MB");
        }
    }

    #[test]
    fn a_purge_that_waits_for_a_slower_follower_holds_up_no_snapshot() {
        let tuning = Tuning { snapshot_entries: 100, snapshot_bytes: 500, keep_entries: 0, ..Tuning::default() };
        let waiting = |applied, snapshot, log_bytes| Sizes {
            asked: 40,
            covered_bytes: 1_000,
            ..sizes(applied, snapshot, 0, log_bytes)
        };
        // What the snapshot covers calls for no other one, and the aim stays where the follower gets to.
        assert_eq!(plan(&tuning, &waiting(50, 40, 1_999)), Step::Nothing);
        assert_eq!(plan(&tuning, &waiting(50, 40, 2_000)), Step::Snapshot);
        assert_eq!(plan(&tuning, &waiting(340, 40, 1_100)), Step::Snapshot);
        assert_eq!(plan(&tuning, &waiting(140, 140, 1_100)), Step::Nothing);
        // Not without end.
        assert_eq!(plan(&tuning, &waiting(140, 40, 4_000)), Step::LetGo);
        assert_eq!(plan(&tuning, &Sizes { let_go: true, ..waiting(140, 40, 4_000) }), Step::Snapshot);
        // It got there.
        assert_eq!(plan(&tuning, &Sizes { purged: 40, ..waiting(140, 140, 1_100) }), Step::Purge(140));
    }
    #[test]
    fn what_follows_a_snapshot_on_its_way_is_kept() {
        let tuning = Tuning { snapshot_entries: 100, snapshot_bytes: 500, keep_entries: 10, ..Tuning::default() };
        let sending = |applied, snapshot, purged, log_bytes| Sizes {
            needed: Some(40),
            covered_bytes: 1_000,
            ..sizes(applied, snapshot, purged, log_bytes)
        };
        assert_eq!(plan(&tuning, &sending(150, 140, 0, 1_000)), Step::Purge(40));
        // Snapshots go on, and not one after the other because the log is as it is.
        assert_eq!(plan(&tuning, &sending(150, 140, 40, 1_999)), Step::Nothing);
        assert_eq!(plan(&tuning, &sending(150, 140, 40, 2_000)), Step::Snapshot);
        assert_eq!(plan(&tuning, &Sizes { needed: None, ..sending(150, 140, 40, 999) }), Step::Purge(130));
    }
}
