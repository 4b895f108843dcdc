//! Writes the cluster state to disk in the background, so that a node can reboot without a control plane.

use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::store::{self, Saving, Store};

/// The shortest interval between writes.
const PERIOD: Duration = Duration::from_secs(2);
/// The interval after a Pod was attached: if power fails now, netd has to know that Pod when it restarts.
const URGENT_PERIOD: Duration = Duration::from_millis(200);

pub(super) struct CheckpointWriter {
    store: Store,
    /// [`Cluster::changes`] of the state that is on disk or being written; `None` after a failed write.
    saved: Option<u64>,
    /// A Pod was attached since the last write.
    pub(super) urgent: bool,
    last_write: Instant,
    writing: Option<Saving>,
}

impl CheckpointWriter {
    pub(super) fn new(store: Store) -> Self {
        Self { store, saved: Some(0), urgent: false, last_write: Instant::now(), writing: None }
    }

    /// Starts a write if one is due. Called after every batch of events, so at least once a tick.
    pub(super) fn poll(&mut self, cluster: &Cluster) {
        if self.writing.as_ref().is_some_and(|writing| !writing.is_finished()) {
            return;
        }
        self.wait();
        let period = if self.urgent { URGENT_PERIOD } else { PERIOD };
        if self.saved == Some(cluster.changes()) || self.last_write.elapsed() < period {
            return;
        }
        self.last_write = Instant::now();
        match self.store.save_cluster_beside(cluster) {
            Ok(writing) => (self.writing, self.saved, self.urgent) = (Some(writing), Some(cluster.changes()), false),
            Err(error) => tracing::error!(%error, "cannot save the cluster state"),
        }
    }

    /// Waits for the write in progress, if any.
    pub(super) fn wait(&mut self) {
        if let Some(Err(error)) = self.writing.take().map(store::finish) {
            tracing::error!(%error, "cannot save the cluster state");
            (self.saved, self.urgent) = (None, true);
        }
    }

    /// Writes synchronously.
    pub(super) fn flush(&mut self, cluster: &Cluster) {
        self.wait();
        if let Err(error) = self.store.save_cluster(cluster) {
            tracing::error!(%error, "cannot save the cluster state");
        }
    }
}
