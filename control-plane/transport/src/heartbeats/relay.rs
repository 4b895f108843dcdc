//! Collects the heartbeats that this member receives, and takes them to the leader in batches.
//!
//! The latest heartbeat of each node is held while there is no leader, so a new one hears of all live nodes at once.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tonic::Status;
use trellis_proto::api::HeartbeatGrant;
use trellis_proto::patience::stretched;
use trellis_store::raft::{Consensus, NodeHeartbeat};

/// Between two batches.
const BATCH_INTERVAL: Duration = Duration::from_millis(25);
/// How often the leader is asked for probes while there is nothing to forward.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// For one batch. It is then sent again, with what has arrived since.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(2);
/// A heartbeat that no leader took in this time is of no use to one.
const MAX_AGE: Duration = Duration::from_secs(30);

/// The number of the batch that a heartbeat is in.
pub(super) type Ticket = u64;

#[derive(Debug, Default)]
pub(super) struct Relay {
    state: Mutex<State>,
    submitted: Notify,
    /// The first batch that the leader has not taken, and its answer to the one before.
    granted: watch::Sender<(Ticket, HeartbeatGrant)>,
}

#[derive(Debug, Default)]
struct State {
    batch: Ticket,
    pending: HashMap<String, NodeHeartbeat>,
    /// For probing each node that has a stream to this member.
    streams: HashMap<String, mpsc::Sender<()>>,
}

/// A node's stream. A node has one: the next ends it.
pub(super) struct Subscription<'a> {
    relay: &'a Relay,
    node: &'a str,
    probes: mpsc::Receiver<()>,
}

impl Subscription<'_> {
    pub(super) async fn probed(&mut self) -> Result<(), Status> {
        self.probes.recv().await.ok_or_else(|| Status::aborted("the node has opened another heartbeat stream"))
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        self.probes.close();
        let streams = &mut self.relay.state().streams;
        if streams.get(self.node).is_some_and(mpsc::Sender::is_closed) {
            streams.remove(self.node);
        }
    }
}

impl State {
    /// Keeps the newer heartbeat of a node, and the newer report.
    fn add(&mut self, mut heartbeat: NodeHeartbeat) {
        if let Some(mut other) = self.pending.remove(&heartbeat.node) {
            if other.received > heartbeat.received {
                std::mem::swap(&mut other, &mut heartbeat);
            }
            heartbeat.network = heartbeat.network.or(other.network);
        }
        self.pending.insert(heartbeat.node.clone(), heartbeat);
    }

    fn take(&mut self) -> (Ticket, Vec<NodeHeartbeat>) {
        self.batch += 1;
        (self.batch, self.pending.drain().map(|(_, heartbeat)| heartbeat).collect())
    }
}

impl Relay {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn subscribe<'a>(&'a self, node: &'a str) -> Subscription<'a> {
        let (probe, probes) = mpsc::channel(1);
        self.state().streams.insert(node.to_owned(), probe);
        Subscription { relay: self, node, probes }
    }

    pub(super) fn submit(&self, heartbeat: NodeHeartbeat) -> Ticket {
        let mut state = self.state();
        state.add(heartbeat);
        self.submitted.notify_one();
        state.batch
    }

    /// Returns when the leader has taken that batch; without a ticket, never.
    pub(super) async fn granted(&self, ticket: Option<Ticket>) -> HeartbeatGrant {
        if let Some(ticket) = ticket
            && let Ok(granted) = self.granted.subscribe().wait_for(|(next, _)| *next > ticket).await
        {
            return granted.1;
        }
        std::future::pending().await
    }

    /// As the leader last said.
    pub(super) fn ttl(&self) -> Duration {
        Duration::from_millis(self.granted.borrow().1.ttl_millis)
    }

    pub(super) async fn run(&self, consensus: &Consensus) {
        let mut poll = false;
        let mut earliest = Instant::now();
        loop {
            let is_idle = self.state().pending.is_empty();
            if is_idle {
                tokio::select! {
                    () = self.submitted.notified() => continue,
                    () = sleep_until(earliest + POLL_INTERVAL), if poll => {}
                }
            }
            if Instant::now() < earliest {
                sleep_until(earliest).await;
            }
            let (next, batch) = self.state().take();
            match consensus.renew_leases(&batch, stretched(FORWARD_TIMEOUT)).await {
                Ok(grants) => {
                    poll = grants.poll;
                    let (ttl_millis, min_applied_revision) = (grants.ttl_millis, grants.min_applied_revision);
                    self.granted.send_replace((next, HeartbeatGrant { ttl_millis, min_applied_revision }));
                    let state = self.state();
                    for stream in grants.probes.iter().filter_map(|node| state.streams.get(node)) {
                        // One probe is waiting already, or the stream is ending.
                        let _ = stream.try_send(());
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot forward heartbeats to the leader");
                    let mut state = self.state();
                    batch.into_iter().filter(|old| old.received.elapsed() < MAX_AGE).for_each(|old| state.add(old));
                }
            }
            earliest = Instant::now() + BATCH_INTERVAL;
        }
    }
}
