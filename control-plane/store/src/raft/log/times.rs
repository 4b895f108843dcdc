//! How long the log's writer takes to make a batch durable.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

#[derive(Debug)]
pub(in crate::raft) struct SyncTimes {
    pub(in crate::raft) seconds: Histogram,
    batch: Mutex<Batch>,
}

#[derive(Debug, Default)]
struct Batch {
    begun: Option<Instant>,
    previous: Duration,
}

impl Default for SyncTimes {
    fn default() -> Self {
        Self { seconds: Histogram::new(exponential_buckets(0.0005, 2.0, 15)), batch: Mutex::default() }
    }
}

impl SyncTimes {
    fn batch(&self) -> MutexGuard<'_, Batch> {
        self.batch.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn begin(&self) {
        self.batch().begun = Some(Instant::now());
    }

    pub(super) fn end(&self) {
        let previous = self.current();
        *self.batch() = Batch { begun: None, previous };
        self.seconds.observe(previous.as_secs_f64());
    }

    /// How long the batch that is being written has taken so far.
    pub(in crate::raft) fn current(&self) -> Duration {
        self.batch().begun.map_or(Duration::ZERO, |begun| begun.elapsed())
    }

    /// The longer of this batch and the one before.
    pub(in crate::raft) fn recent(&self) -> Duration {
        self.current().max(self.batch().previous)
    }
}
