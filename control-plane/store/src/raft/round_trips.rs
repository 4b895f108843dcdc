//! The round-trip times from this member to the others.
//!
//! The fixed timeouts suit members that are near each other. Those that span round trips add the measured time, which
//! counts as zero below [`NEAR`], so that a fast network keeps its timing exactly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::Notify;
use trellis_proto::patience::stretched;
use trellis_proto::peer::VersionRequest;
use trellis_proto::peer::raft_client::RaftClient;

use super::consensus::{Consensus, Inner};
use super::network::{Purpose, VOTE_TIMEOUT};
use super::types::Member;

/// The fixed timeouts have room for a round trip below this.
const NEAR: Duration = Duration::from_millis(200);
/// A longer round trip lengthens the timeouts no further.
const MAX_ALLOWANCE: Duration = Duration::from_secs(3);
const PERIOD: Duration = Duration::from_secs(5);
/// A slow call is repeated, because it may have waited for a new connection or a stalled process.
const ATTEMPTS: usize = 2;
/// A read through a follower takes up to three, and a new connection to the leader two more.
const ROUND_TRIPS_PER_REQUEST: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct RoundTrips {
    /// By member ID. A member that did not answer has no entry.
    measured: Mutex<BTreeMap<u64, Duration>>,
    outdated: Notify,
}

fn allowance(round_trip: Duration) -> Duration {
    if round_trip < stretched(NEAR) { Duration::ZERO } else { round_trip.min(stretched(MAX_ALLOWANCE)) }
}

impl RoundTrips {
    fn measured(&self) -> MutexGuard<'_, BTreeMap<u64, Duration>> {
        self.measured.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn all(&self) -> BTreeMap<u64, Duration> {
        self.measured().clone()
    }

    /// Something is late, perhaps because a link has become slow.
    pub(super) fn measure_now(&self) {
        self.outdated.notify_one();
    }

    /// What a timeout adds for each round trip to this member.
    pub(super) fn to_member(&self, id: u64) -> Duration {
        self.measured().get(&id).copied().map_or(Duration::ZERO, allowance)
    }

    /// The same for a round trip to the nearest majority of `voters`, without the leader that they would replace.
    pub(super) fn to_quorum(&self, voters: &[u64], last_leader: Option<u64>) -> Duration {
        let measured = self.measured();
        let electors = voters.iter().filter(|voter| Some(**voter) != last_leader);
        let mut times: Vec<Duration> = electors.filter_map(|voter| measured.get(voter).copied()).collect();
        times.sort_unstable();
        // This member is part of the majority.
        times.truncate(voters.len() / 2);
        times.last().copied().map_or(Duration::ZERO, allowance)
    }

    /// What the timeout of a request adds, whichever member leads.
    pub(super) fn per_request(&self) -> Duration {
        let farthest = self.measured().values().max().copied();
        farthest.map_or(Duration::ZERO, allowance) * ROUND_TRIPS_PER_REQUEST
    }
}

impl Inner {
    /// How long a proposal or a read is tried.
    pub(super) fn request_timeout(&self) -> Duration {
        self.tuning.deadline + self.round_trips.per_request()
    }
}

impl Consensus {
    /// How much longer a read or a write may take because members are far apart. It is zero on a fast network.
    pub fn distance_allowance(&self) -> Duration {
        self.inner.round_trips.per_request()
    }
}

/// Uses the heartbeats' connection, where no entries queue. That also keeps it open for the day this member leads.
async fn ping(inner: &Inner, member: &Member) -> Option<Duration> {
    let mut client = RaftClient::new(inner.peers.channel(member, Purpose::Heartbeat).ok()?);
    let sent = Instant::now();
    // A member whose votes still count is also measured.
    tokio::time::timeout(VOTE_TIMEOUT, client.version(VersionRequest {})).await.ok()?.ok()?;
    Some(sent.elapsed())
}

/// Returns the member's ID.
async fn measure(inner: &Inner, member: Member) -> u64 {
    let mut shortest = Duration::MAX;
    for _ in 0..ATTEMPTS {
        let reply = match ping(inner, &member).await {
            // The channel may have reported the failure of an earlier dial.
            None => {
                inner.round_trips.measured().remove(&member.id);
                ping(inner, &member).await
            }
            reply => reply,
        };
        let Some(round_trip) = reply else {
            break;
        };
        shortest = shortest.min(round_trip);
        inner.round_trips.measured().insert(member.id, shortest);
        if allowance(shortest).is_zero() {
            break;
        }
    }
    member.id
}

/// Runs until Raft stops.
pub(super) async fn run(inner: Arc<Inner>) {
    let mut membership = inner.membership.clone();
    let mut measurements = FuturesUnordered::new();
    let mut in_progress = BTreeSet::new();
    loop {
        let members = membership.borrow_and_update().clone();
        inner.round_trips.measured().retain(|id, _| members.get_node(id).is_some());
        for (id, member) in members.nodes() {
            if *id != inner.id && in_progress.insert(*id) {
                measurements.push(measure(&inner, member.clone()));
            }
        }
        loop {
            tokio::select! {
                Some(id) = measurements.next() => {
                    in_progress.remove(&id);
                }
                () = trellis_proto::thread::tick(PERIOD) => break,
                () = inner.round_trips.outdated.notified() => break,
                Ok(()) = membership.changed() => break,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trips(millis: &[(u64, u64)]) -> RoundTrips {
        let measured = millis.iter().map(|(id, millis)| (*id, Duration::from_millis(*millis))).collect();
        RoundTrips { measured: Mutex::new(measured), ..RoundTrips::default() }
    }

    #[test]
    fn a_fast_network_lengthens_no_timeout() {
        let near = round_trips(&[(2, 1), (3, 150)]);
        assert_eq!([near.to_member(3), near.to_quorum(&[1, 2, 3], Some(2)), near.per_request()], [Duration::ZERO; 3]);
    }

    #[test]
    fn a_distant_member_slows_only_the_elections_that_need_it() {
        let far = stretched(Duration::from_secs(1));
        let five = round_trips(&[(2, 1), (3, 1), (4, 1), (5, far.as_millis() as u64)]);
        assert_eq!(five.to_quorum(&[1, 2, 3, 4, 5], Some(2)), Duration::ZERO);
        assert_eq!(five.to_quorum(&[1, 2, 5], None), Duration::ZERO);
        assert_eq!(five.to_quorum(&[1, 2, 5], Some(2)), far);
        five.measured().remove(&3);
        assert_eq!(five.to_quorum(&[1, 2, 3, 4, 5], Some(2)), far);
    }
}
