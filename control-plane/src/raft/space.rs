//! A member whose disk is full.
//!
//! Log segments are preallocated, so the log can still be written for a while after the disk has filled up. A member
//! refuses writes as soon as the next segment would not fit, which leaves the rest of the current one for votes and
//! for following a leader. If that runs out too, the log's writer waits for space. Neither state stops the member.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::consensus::{Consensus, Inner};
use super::disk::Disk;
use super::{membership, version};

/// How often the free space is checked, and a write that found none is retried.
pub(super) const CHECK_PERIOD: Duration = Duration::from_millis(250);
/// How often a leader whose disk is full looks for a successor.
const TRANSFER_PERIOD: Duration = Duration::from_secs(1);

/// The state of a member's disk.
#[derive(Debug)]
pub(super) struct Space {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    required_bytes: u64,
    low: AtomicBool,
    /// The log's writer is waiting for space.
    stalled: AtomicBool,
    /// The member is shutting down, so the writer must not wait.
    closed: AtomicBool,
}

impl Space {
    pub(super) fn new(disk: Arc<dyn Disk>, dir: PathBuf, required_bytes: u64) -> Arc<Self> {
        let [low, stalled, closed] = Default::default();
        Arc::new(Self { disk, dir, required_bytes, low, stalled, closed })
    }

    /// Measures the free space. If it cannot be measured, writes find out.
    pub(super) fn check(&self) {
        let low = self.disk.available(&self.dir).is_some_and(|bytes| bytes < self.required_bytes);
        match (self.low.swap(low, Ordering::Relaxed), low) {
            (false, true) => tracing::error!(dir = %self.dir.display(), "the disk is full; refusing writes"),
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
        self.closed.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }
}

impl Inner {
    pub(super) fn disk_full_text(&self) -> String {
        let own = self.members().into_iter().find(|m| m.member.id == self.id);
        format!(
            "the disk of control-plane member {} is full; writes resume when {} MiB are free in {}",
            own.map_or_else(|| self.id.to_string(), |m| m.member.name),
            self.space.required_bytes.div_ceil(1 << 20),
            self.space.dir.display()
        )
    }

    pub(super) fn disk_full(&self) -> Option<String> {
        self.space.is_full().then(|| self.disk_full_text())
    }
}

impl Consensus {
    /// Why this member refuses writes, if its disk is full.
    pub fn disk_full(&self) -> Option<String> {
        self.inner.disk_full()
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
        tokio::time::sleep(CHECK_PERIOD).await;
        space.check();
    }
}

/// A leader whose disk is full transfers leadership to a voter that has space. If there is none it stays, for reads.
pub(super) async fn step_down_when_full(inner: Arc<Inner>) {
    loop {
        tokio::time::sleep(TRANSFER_PERIOD).await;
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
