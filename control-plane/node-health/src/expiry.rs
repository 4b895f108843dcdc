//! How long leases last, and which time counts against them. No I/O and no clock.

use std::time::{Duration, Instant};

use trellis_proto::patience::stretched;

/// How long a lease lasts in a small cluster. With gossip's verdict beside it a dead node is known within 2 s.
pub const LEASE_TTL: Duration = Duration::from_millis(1_200);

/// [`LEASE_TTL`], as patience has it: agents stretch their beat alike.
pub fn lease_ttl() -> Duration {
    stretched(LEASE_TTL)
}

/// How often the leader shows that it is listening.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// Up to this many nodes have the base TTL. Beyond it the TTL grows in proportion, which keeps the cluster at 250
/// heartbeats a second.
pub(super) const SMALL_CLUSTER: usize = 100;
/// At 2,500 nodes the TTL stops growing, at 30 s.
const MAX_STRETCH: usize = 25;
/// The TTL shrinks by this fraction of the time that passes, because agents learn it only with their next heartbeat.
const SHRINK_RATE: u32 = 4;

/// How long the news of a join may wait. An assessment reads every lease, so this keeps its share of the leader's time
/// constant, however fast nodes join. It is a twelfth of the TTL.
pub fn join_delay(nodes: usize) -> Duration {
    if nodes <= SMALL_CLUSTER {
        return Duration::ZERO;
    }
    Duration::from_millis(nodes.min(SMALL_CLUSTER * MAX_STRETCH) as u64)
}

/// The TTL of all leases.
#[derive(Debug, Default)]
pub(super) struct Ttl {
    /// Above the base TTL.
    extension: Duration,
    adjusted: Option<Instant>,
}

impl Ttl {
    pub(super) fn get(&self) -> Duration {
        lease_ttl() + self.extension
    }

    pub(super) fn extension(&self) -> Duration {
        self.extension
    }

    pub(super) fn adjust(&mut self, nodes: usize, now: Instant) {
        let extra_nodes = nodes.clamp(SMALL_CLUSTER, SMALL_CLUSTER * MAX_STRETCH) - SMALL_CLUSTER;
        let wanted = lease_ttl() * extra_nodes as u32 / SMALL_CLUSTER as u32;
        let elapsed = self.adjusted.replace(now).map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
        self.extension = wanted.max(self.extension.saturating_sub(elapsed / SHRINK_RATE));
    }
}

/// Finds the time in which the leader was not listening, from the gaps between its ticks.
#[derive(Debug, Default)]
pub(super) struct Listening {
    /// Time up to here is accounted for. `None` before the first tick.
    until: Option<Instant>,
}

impl Listening {
    /// The threads that receive heartbeats have just had a turn. Call [`Listening::missed`] first.
    pub(super) fn tick(&mut self, now: Instant) {
        self.until = Some(now + stretched(TICK) * 3 / 2);
    }

    /// How long the next tick has been overdue, not counting what was returned before.
    pub(super) fn missed(&mut self, now: Instant) -> Duration {
        let Some(until) = &mut self.until else { return Duration::ZERO };
        let missed = now.saturating_duration_since(*until);
        *until += missed;
        missed
    }
}
