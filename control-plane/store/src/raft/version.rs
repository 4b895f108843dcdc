//! Feature level negotiation.
//!
//! Each member advertises the highest level that it supports over `Raft.Version`; one that does not implement the call
//! supports level 1. The leader raises the store's level to the lowest level of all members, learners included, and
//! only from a round in which all of them answered. Raising the level and changing the membership exclude each other,
//! so no member is added between the check and the write. A [`Hold`] suspends all this.
//!
//! Below [`OLDEST_SERVED_LEVEL`] members serve no API, so nobody could remove a dead member or a hold. The leader therefore
//! raises the level that far in spite of both, unless a member answers that it supports less.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use tonic::Code;
use trellis_proto::patience::stretched;
use trellis_proto::peer::raft_client::RaftClient;
use trellis_proto::peer::{VersionReply, VersionRequest};
use trellis_proto::version::OLDEST_SERVED_LEVEL;

use super::consensus::{Consensus, Inner};
use super::hold::Hold;
use super::network::Purpose;
use super::space::PeerProblem;
use super::types::{Member, MemberError};
use crate::{Command, FIRST_FEATURE_LEVEL, Op};

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// For TCP, TLS and the call.
const ROUND_TRIPS_PER_PROBE: u32 = 3;
/// Between two rounds while an upgrade is in progress or a member does not answer.
const POLL_UNSETTLED: Duration = Duration::from_millis(500);
/// Between two rounds otherwise; they only keep `cluster status` current.
const POLL_SETTLED: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Advertised {
    /// The level that each member advertised most recently, by member id.
    levels: Mutex<BTreeMap<u64, u32>>,
    /// This member was started with a hold that is not in the store yet.
    hold_pending: AtomicBool,
}

impl Advertised {
    fn get(&self, id: u64) -> Option<u32> {
        self.levels.lock().unwrap_or_else(PoisonError::into_inner).get(&id).copied()
    }

    fn set(&self, id: u64, level: u32) {
        self.levels.lock().unwrap_or_else(PoisonError::into_inner).insert(id, level);
    }

    fn retain(&self, members: &[Member]) {
        self.levels.lock().unwrap_or_else(PoisonError::into_inner).retain(|id, _| members.iter().any(|m| m.id == *id));
    }
}

/// The highest level that every member supports; `None` if a member's level is unknown or there are no members.
fn common_level(levels: &[Option<u32>]) -> Option<u32> {
    // `None` sorts first.
    levels.iter().copied().min().flatten()
}

/// The level to raise the cluster to, from the members' answers in one round.
fn next_level(cluster: u32, answers: &[Option<u32>], is_held: bool) -> Option<u32> {
    if !is_held
        && let Some(common) = common_level(answers)
        && common > cluster
        && common >= OLDEST_SERVED_LEVEL
    {
        return Some(common);
    }
    let has_older_member = answers.iter().flatten().any(|level| *level < OLDEST_SERVED_LEVEL);
    (cluster < OLDEST_SERVED_LEVEL && !has_older_member).then_some(OLDEST_SERVED_LEVEL)
}

/// The level that this member advertises: no more than the cluster needs, while the leader cannot know about its hold.
pub(super) fn offered(inner: &Inner) -> u32 {
    let supported = inner.tuning.feature_level;
    if !inner.advertised.hold_pending.load(Ordering::SeqCst) {
        return supported;
    }
    let cluster = *inner.store.watch_feature_level().borrow();
    cluster.max(OLDEST_SERVED_LEVEL).min(supported)
}

/// Asks a member for its level; `None` if it does not answer.
pub(super) async fn probe(inner: &Inner, member: &Member) -> Option<u32> {
    if member.id == inner.id {
        return Some(inner.tuning.feature_level);
    }
    Some(ask(inner, member).await?.feature_level.max(FIRST_FEATURE_LEVEL))
}

/// Calls `Raft.Version` on another member, and notices if that one has [locked this one out](super::lockout).
pub(super) async fn ask(inner: &Inner, member: &Member) -> Option<VersionReply> {
    let reply = call_version(inner, member).await;
    let problem = match &reply {
        Some(reply) => reply.disk_full.then_some(PeerProblem::DiskFull),
        None => Some(PeerProblem::Unreachable),
    };
    inner.space.record_peer(member.id, problem);
    reply
}

async fn call_version(inner: &Inner, member: &Member) -> Option<VersionReply> {
    // The channel that votes use, so that an election needs no TLS handshake.
    let client = RaftClient::new(inner.peers.channel(member, Purpose::Append).ok()?);
    let twice = async {
        // The channel may report the failure of an earlier dial, or of a connection to the member's previous process.
        match client.clone().version(VersionRequest {}).await {
            Ok(reply) => Ok(reply),
            Err(_) => client.clone().version(VersionRequest {}).await,
        }
    };
    let limit = stretched(PROBE_TIMEOUT) + inner.round_trips.to_member(member.id) * ROUND_TRIPS_PER_PROBE;
    match tokio::time::timeout(limit, twice).await.ok()? {
        Ok(reply) if reply.get_ref().first_member_id > inner.id => {
            inner.locked_out.cancel();
            None
        }
        Ok(reply) => Some(reply.into_inner()),
        // A running member of release 0.1 must count as one that supports less, not as a dead one.
        Err(status) if status.code() == Code::Unimplemented => Some(VersionReply::default()),
        Err(status) => {
            tracing::debug!(%member, error = status.message(), "cannot get a member's feature level");
            None
        }
    }
}

/// Refuses a member whose level is below the cluster's.
pub(super) fn check(inner: &Inner, member: &Member, supported: u32) -> Result<(), MemberError> {
    let required = *inner.store.watch_feature_level().borrow();
    if supported < required {
        return Err(MemberError::FeatureLevelTooLow { name: member.name.clone(), supported, required });
    }
    Ok(())
}

fn members(inner: &Inner) -> Vec<Member> {
    inner.members().into_iter().map(|status| status.member).collect()
}

impl Consensus {
    /// The feature level that a member advertised most recently; `None` if it has not answered this member yet.
    pub fn member_feature_level(&self, id: u64) -> Option<u32> {
        if id == self.inner.id { Some(self.inner.tuning.feature_level) } else { self.inner.advertised.get(id) }
    }

    /// While set, the level does not rise above [`OLDEST_SERVED_LEVEL`], whoever leads.
    pub fn set_hold_pending(&self, is_pending: bool) {
        self.inner.advertised.hold_pending.store(is_pending, Ordering::SeqCst);
    }

    /// Whether this member knows of a hold, recorded or pending.
    pub fn is_held(&self) -> bool {
        self.inner.advertised.hold_pending.load(Ordering::SeqCst) || Hold::read(self.store()).is_active()
    }

    /// Tracks the members' feature levels and, while this member leads, raises the cluster's. Runs until Raft stops.
    pub async fn negotiate_feature_level(&self) {
        let mut leadership = self.leadership();
        let mut membership = self.inner.membership.clone();
        loop {
            leadership.mark_unchanged();
            let settled = self.negotiate_once().await;
            let pause = if settled { POLL_SETTLED } else { POLL_UNSETTLED };
            let running = tokio::select! {
                changed = leadership.changed() => changed.is_ok(),
                changed = membership.changed() => changed.is_ok(),
                () = self.inner.peers.failed.notified(), if settled => true,
                () = tokio::time::sleep(pause) => true,
            };
            if !running {
                return;
            }
        }
    }

    /// One round. Returns whether all members answered with the cluster's level.
    async fn negotiate_once(&self) -> bool {
        let inner = &self.inner;
        let members = members(inner);
        let levels = join_all(members.iter().map(|member| probe(inner, member))).await;
        inner.advertised.retain(&members);
        for (member, level) in members.iter().zip(&levels) {
            if let Some(level) = level {
                inner.advertised.set(member.id, *level);
            }
        }
        if inner.must_lead().is_ok() {
            self.raise(&members, &levels).await;
        }
        let cluster = inner.store.feature_level();
        levels.iter().all(|level| *level == Some(cluster))
    }

    async fn raise(&self, probed: &[Member], answers: &[Option<u32>]) {
        let inner = &self.inner;
        let hold = Hold::read(self.store());
        let Some(level) = next_level(inner.store.feature_level(), answers, self.is_held()) else { return };
        let _membership_is_stable = inner.changing.lock().await;
        // The fence refuses the write if another leader could have changed the membership after this check.
        let leadership = inner.leadership.borrow().clone();
        if !leadership.is_leader || members(inner) != probed {
            return;
        }
        let command = Command::new(0, vec![hold.clear(), Op::SetFeatureLevel(level)]).fenced(leadership.term);
        match self.propose(command).await {
            Ok(outcome) if outcome.done().is_some() => tracing::info!(level, "raised the cluster's feature level"),
            Ok(outcome) => tracing::info!(level, ?outcome, "the feature level was not raised; will retry"),
            Err(error) => tracing::info!(level, %error, "the feature level was not raised; will retry"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{common_level, next_level};

    #[test]
    fn only_an_older_member_keeps_a_cluster_below_the_oldest_served_level() {
        for (cluster, answers, is_held, expected) in [
            (1, [Some(10), Some(10), Some(10)], false, Some(10)),
            (5, [Some(10), Some(10), None], false, Some(9)),
            (5, [Some(10), Some(10), Some(10)], true, Some(9)),
            (5, [Some(10), Some(9), None], true, Some(9)),
            (5, [Some(10), Some(10), Some(8)], false, None),
            (5, [Some(10), None, Some(5)], true, None),
            (9, [Some(10), Some(10), Some(10)], false, Some(10)),
            (9, [Some(10), Some(10), Some(10)], true, None),
            (9, [Some(10), Some(10), None], false, None),
            (9, [Some(10), Some(10), Some(9)], false, None),
            (10, [Some(10), Some(10), Some(10)], false, None),
        ] {
            assert_eq!(
                next_level(cluster, &answers, is_held),
                expected,
                "level {cluster}, {answers:?}, held {is_held}"
            );
        }
    }

    #[test]
    fn the_common_level_is_the_lowest_and_needs_every_answer() {
        assert_eq!(common_level(&[Some(3), Some(2), Some(3)]), Some(2));
        assert_eq!(common_level(&[Some(2), None, Some(2)]), None);
        assert_eq!(common_level(&[]), None);
    }
}
