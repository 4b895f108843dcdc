//! A member whose disk is full.
//!
//! The disk counts as full as soon as the next log segment would not fit. The log continues in the rest of the current
//! segment and then in the [`Reserve`]. The only member takes small writes of every kind in its first half, and wins that
//! half back with snapshots in their own [room](super::snapshots::Room), for as long as the state fits there. A member
//! that has others leaves such writes to them.
//!
//! The rest is for what is [essential] to recover: updates may use three quarters of the reserve, deletions all of it.
//! If that runs out too, the log's writer waits for space. No state stops the member, and freed space rebuilds the
//! reserve before other writes resume.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio_util::task::TaskTracker;
use trellis_proto::thread::tick;

use super::consensus::{Consensus, Inner, RaftHandle};
use super::disk::Disk;
use super::essential::{self, Need};
use super::log::Reserve;
use super::{membership, version};
use crate::Command;

/// How often the free space is checked, and a write that found none is retried.
pub(super) const CHECK_PERIOD: Duration = Duration::from_millis(250);
/// How often a leader whose disk is full looks for a successor.
const TRANSFER_PERIOD: Duration = Duration::from_secs(1);
/// How long a shutdown waits for space that is being reserved. The disk may hang.
const ALLOCATION_WAIT: Duration = Duration::from_secs(5);
/// A small write is at most this fraction of a reserved file: 256 KiB.
const SMALL_WRITES_PER_FILE: u64 = 8;
/// How many reserved files the only member fills between two snapshots.
const FILES_PER_SNAPSHOT: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerProblem {
    DiskFull,
    Unreachable,
}

/// The state of a member's disk.
#[derive(Debug)]
pub(super) struct Space {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    required_bytes: u64,
    reserve: Arc<Reserve>,
    /// The other members that cannot take writes, by ID.
    peers: Mutex<BTreeMap<u64, PeerProblem>>,
    /// This member leads, and cannot commit without members whose disks are full.
    quorum_low: AtomicBool,
    low: AtomicBool,
    /// A larger state might not fit the room for a snapshot.
    outgrown: AtomicBool,
    /// The log's writer is waiting for space.
    stalled: AtomicBool,
    /// The member is shutting down, so the writer must not wait.
    closed: AtomicBool,
    allocations: TaskTracker,
}

impl Space {
    pub(super) fn new(disk: Arc<dyn Disk>, dir: PathBuf, required_bytes: u64, reserve: Arc<Reserve>) -> Arc<Self> {
        Arc::new(Self {
            disk,
            dir,
            required_bytes,
            reserve,
            peers: Mutex::default(),
            quorum_low: AtomicBool::new(false),
            low: AtomicBool::new(false),
            outgrown: AtomicBool::new(false),
            stalled: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            allocations: TaskTracker::new(),
        })
    }

    pub(super) fn set_outgrown(&self, outgrown: bool) {
        self.outgrown.store(outgrown, Ordering::Relaxed);
    }

    /// While the log lives on its reserve, the size at which it is to be compacted.
    pub(super) fn log_limit_bytes(&self) -> Option<u64> {
        let uses_reserve = self.is_full() && self.reserve.missing_bytes() > 0;
        uses_reserve.then(|| FILES_PER_SNAPSHOT * self.reserve.file_bytes())
    }

    pub(super) fn record_peer(&self, id: u64, problem: Option<PeerProblem>) {
        let mut peers = self.peers.lock().unwrap_or_else(PoisonError::into_inner);
        match problem {
            Some(problem) => peers.insert(id, problem),
            None => peers.remove(&id),
        };
    }

    pub(super) fn peer(&self, id: u64) -> Option<PeerProblem> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner).get(&id).copied()
    }

    /// The free space at which all writes are accepted.
    pub(super) fn wanted_bytes(&self) -> u64 {
        self.required_bytes + self.reserve.missing_bytes()
    }

    /// Measures the free space. If it cannot be measured, writes find out.
    pub(super) fn check(&self) {
        let low = self.disk.available(&self.dir).is_some_and(|bytes| bytes < self.wanted_bytes());
        match (self.low.swap(low, Ordering::Relaxed), low) {
            (false, true) => tracing::error!(dir = %self.dir.display(), "the disk is full; restricting writes"),
            (true, false) => tracing::info!(dir = %self.dir.display(), "the disk has space again; accepting writes"),
            _ => {}
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.low.load(Ordering::Relaxed) || self.is_stalled()
    }

    fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::Relaxed)
    }

    pub(super) fn set_stalled(&self, stalled: bool) {
        match (self.stalled.swap(stalled, Ordering::Relaxed), stalled) {
            (false, true) => tracing::error!(dir = %self.dir.display(), "the Raft log is waiting for disk space"),
            (true, false) => tracing::info!("the Raft log is no longer waiting for disk space"),
            _ => {}
        }
    }

    /// Returns once the log's writer is found waiting for space, but never immediately.
    pub(super) async fn stalled(&self) {
        loop {
            tokio::time::sleep(CHECK_PERIOD).await;
            if self.is_stalled() {
                return;
            }
        }
    }

    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        self.allocations.close();
    }

    /// Runs blocking work that reserves space, unless the member is shutting down.
    pub(super) async fn allocate(
        self: &Arc<Self>,
        work: impl FnOnce() -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let space = self.clone();
        let work = move || if space.is_closed() { Ok(()) } else { work() };
        self.allocations.spawn_blocking(work).await.map_err(io::Error::other)?
    }

    /// After [`Space::close`], waits until no file is being reserved, so that the next owner has the directory alone.
    pub(super) async fn finish_allocations(&self) {
        if tokio::time::timeout(ALLOCATION_WAIT, self.allocations.wait()).await.is_err() {
            tracing::warn!(dir = %self.dir.display(), "space is still being reserved at shutdown");
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }
}

impl Inner {
    pub(super) fn disk_full_text(&self) -> String {
        let own = self.members().into_iter().find(|m| m.member.id == self.id);
        format!(
            "the disk of control-plane member {} is full; writes resume when {} MiB are free in {}",
            own.map_or_else(|| self.id.to_string(), |m| m.member.name),
            self.space.wanted_bytes().div_ceil(1 << 20),
            self.space.dir.display()
        )
    }

    pub(super) fn disk_full(&self) -> Option<String> {
        self.space.is_full().then(|| self.disk_full_text())
    }

    /// Whether this member creates and enlarges objects in its preallocated space.
    fn has_room_for_small_writes(&self) -> bool {
        let reserve = &self.space.reserve;
        let has_log_room = reserve.bytes() > reserve.total_bytes() / 2 && !self.space.is_stalled();
        has_log_room && !self.space.outgrown.load(Ordering::Relaxed) && is_alone(&self.raft)
    }

    /// Whether some writes may be refused. It costs less than [`Inner::refusal`].
    pub(super) fn is_short_of_space(&self) -> bool {
        self.space.is_full() || self.space.quorum_low.load(Ordering::Relaxed)
    }

    /// Why there is no space for this command, if there is none.
    pub(super) fn refusal(&self, command: &Command) -> Option<String> {
        if !self.is_short_of_space() {
            return None;
        }
        let need = essential::classify(command, |key| self.store.get(key).map(|stored| stored.object.json.len()));
        if !self.space.is_full() {
            let why = "the control plane has no quorum of members with free disk space; until it has, only updates and \
                       deletions are accepted";
            return (need == Need::Growth).then(|| why.to_owned());
        }
        let reserve = &self.space.reserve;
        let bytes = command.encode().map_or(u64::MAX, |encoded| encoded.len() as u64);
        let accepted = match need {
            Need::Growth => bytes <= reserve.file_bytes() / SMALL_WRITES_PER_FILE && self.has_room_for_small_writes(),
            Need::Update => reserve.bytes() > reserve.total_bytes() / 4,
            Need::Removal => true,
        };
        // The writer would wait for space for a larger entry, and every later deletion with it.
        let fits = bytes <= reserve.file_bytes() * 7 / 8;
        (!accepted || !fits || self.space.is_stalled()).then(|| self.disk_full_text())
    }
}

/// Whether the cluster has one member, learners included.
pub(super) fn is_alone(raft: &RaftHandle) -> bool {
    raft.server_metrics().borrow_watched().membership_config.nodes().count() == 1
}

impl Consensus {
    /// Why this member refuses some writes, if its disk is full.
    pub fn disk_full(&self) -> Option<String> {
        self.inner.disk_full()
    }

    /// Whether this member would create a small object even if its disk were full.
    pub fn has_room_for_small_writes(&self) -> bool {
        self.inner.has_room_for_small_writes()
    }

    /// Whether a member's disk is full. For another member, this is its answer of up to ten seconds ago.
    pub fn has_full_disk(&self, member_id: u64) -> bool {
        if member_id == self.inner.id {
            return self.inner.space.is_full();
        }
        self.inner.space.peer(member_id) == Some(PeerProblem::DiskFull)
    }

    /// Returns when the loop that appends, votes and applies has answered, or is only waiting for disk space.
    pub async fn responsive(&self) {
        tokio::select! {
            _ = self.is_initialized() => {}
            () = self.inner.space.stalled() => {}
        }
    }
}

pub(super) async fn monitor(space: Arc<Space>) {
    loop {
        if space.reserve.missing_bytes() > 0 {
            let reserve = space.reserve.clone();
            if let Err(error) = space.allocate(move || reserve.refill()).await {
                tracing::debug!(%error, "cannot reserve space for the Raft log; will retry");
            }
        }
        space.check();
        tick(CHECK_PERIOD).await;
    }
}

/// Keeps a leader that has space from using up the reserves of the followers that it needs for a quorum. The
/// negotiation of the feature level finds a full disk; from then on the voters are asked more often.
pub(super) async fn monitor_quorum(inner: Arc<Inner>) {
    loop {
        tick(TRANSFER_PERIOD).await;
        let mut others = inner.members();
        others.retain(|other| other.voter && other.member.id != inner.id);
        let problems = || others.iter().map(|other| inner.space.peer(other.member.id)).collect::<Vec<_>>();
        let leads = inner.leadership.borrow().is_leader;
        if leads && problems().contains(&Some(PeerProblem::DiskFull)) {
            join_all(others.iter().map(|other| version::ask(&inner, &other.member))).await;
        }
        inner.space.quorum_low.store(leads && needs_full_peer(&problems()), Ordering::Relaxed);
    }
}

/// Whether a leader with these other voters has no quorum without one whose disk is full.
fn needs_full_peer(others: &[Option<PeerProblem>]) -> bool {
    let healthy = 1 + others.iter().filter(|problem| problem.is_none()).count();
    let voters = 1 + others.len();
    others.contains(&Some(PeerProblem::DiskFull)) && healthy <= voters / 2
}

/// A leader whose disk is full transfers leadership to a voter that has space. If there is none it stays, for reads.
pub(super) async fn step_down_when_full(inner: Arc<Inner>) {
    loop {
        tick(TRANSFER_PERIOD).await;
        if !inner.space.is_full() || !inner.leadership.borrow().is_leader {
            continue;
        }
        for other in inner.members().into_iter().filter(|m| m.voter && m.member.id != inner.id) {
            if version::ask(&inner, &other.member).await.is_none_or(|reply| reply.disk_full) {
                continue;
            }
            match membership::transfer(&inner, other.member.id).await {
                Ok(()) => {
                    tracing::warn!(to = %other.member, "transferred leadership because the disk is full");
                    break;
                }
                Err(error) => tracing::warn!(%error, "the disk is full, but leadership was not transferred"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::PeerProblem::{DiskFull, Unreachable};
    use super::*;
    use crate::raft::disk::RealDisk;

    #[tokio::test]
    async fn no_space_is_reserved_after_a_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = Reserve::open(Arc::new(RealDisk), &dir.path().join("log"), 4096);
        let space = Space::new(Arc::new(RealDisk), dir.path().to_owned(), 4096, Arc::new(reserve));
        let (started, has_started) = tokio::sync::oneshot::channel();
        let (resume, resumed) = std::sync::mpsc::channel();
        let file = dir.path().join("reserved");
        let work = move || {
            started.send(()).unwrap();
            resumed.recv().unwrap();
            std::fs::write(file, "")
        };
        // A shutdown cancels the task that waits for the work, but not the work.
        tokio::select! {
            _ = space.allocate(work) => panic!("the work has not been resumed"),
            _ = has_started => space.close(),
        }
        let mut finished = std::pin::pin!(space.finish_allocations());
        assert!(futures::poll!(&mut finished).is_pending());
        resume.send(()).unwrap();
        finished.await;
        assert!(dir.path().join("reserved").exists());
        space.allocate(|| Err(io::Error::other("it ran"))).await.unwrap();
    }

    #[test]
    fn a_leader_restricts_writes_only_if_its_quorum_needs_a_full_disk() {
        assert!(!needs_full_peer(&[]));
        assert!(!needs_full_peer(&[Some(DiskFull), None]));
        assert!(!needs_full_peer(&[Some(Unreachable), Some(Unreachable)]));
        assert!(!needs_full_peer(&[Some(DiskFull), Some(DiskFull), None, None]));
        assert!(needs_full_peer(&[Some(DiskFull)]));
        assert!(needs_full_peer(&[Some(DiskFull), Some(DiskFull)]));
        assert!(needs_full_peer(&[Some(DiskFull), Some(Unreachable)]));
    }
}
