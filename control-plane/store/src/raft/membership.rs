//! Membership changes, run on the leader, one at a time: a new member first learns, and votes
//! only when it has caught up; nobody is removed whom the cluster needs to go on writing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, LogIdOptionExt, ServerState};
use tokio::time::Instant;
use trellis_proto::patience::stretched;

use super::config::TypeConfig;
use super::consensus::Inner;
use super::leader::LEADER_CHANGED;
use super::types::{LeaderError, Member, MemberError};
use super::version;

/// A member that lags less than this many entries votes without holding up commits.
const CAUGHT_UP: u64 = 256;
/// A voter not heard of for this long counts as absent: several heartbeats and a keepalive.
const SILENT: Duration = Duration::from_millis(1_500);
/// How often progress is looked at.
const LOOK: Duration = Duration::from_millis(20);
/// How often it is looked whether a change that was left halfway can be finished.
const FINISH: Duration = Duration::from_millis(200);
/// How long a handover may take: two elections.
const HANDOVER: Duration = Duration::from_secs(3);
/// How long one change waits for another: each takes milliseconds, unless the majority is away.
pub(super) const WAIT_FOR_OTHERS: Duration = Duration::from_secs(5);

/// Most voters: five survive two failures; more only make each write slower.
pub const MAX_VOTERS: usize = 5;

type WriteError = RaftError<TypeConfig, ClientWriteError<TypeConfig>>;

fn map(error: WriteError) -> MemberError {
    match error {
        RaftError::APIError(ClientWriteError::ChangeMembershipError(e)) => MemberError::Busy(e.to_string()),
        RaftError::APIError(_) => lost(LEADER_CHANGED),
        RaftError::Fatal(e) => LeaderError::Stopped(e.to_string()).into(),
    }
}

fn lost(why: impl std::fmt::Display) -> MemberError {
    MemberError::Leader(LeaderError::Unavailable {
        waited_millis: 0,
        reason: why.to_string(),
        leader_api_address: None,
    })
}

fn known(inner: &Inner) -> Vec<Member> {
    let metrics = inner.raft.metrics().borrow_watched().clone();
    metrics.membership_config.nodes().map(|(_, n)| n.clone()).collect()
}

fn voters(inner: &Inner) -> BTreeSet<u64> {
    inner.raft.metrics().borrow_watched().membership_config.voter_ids().collect()
}

fn unknown(inner: &Inner, id: u64) -> MemberError {
    let members: Vec<String> = known(inner).iter().map(ToString::to_string).collect();
    MemberError::Unknown { id, members: members.join(", ") }
}

/// Waits until no other change is under way.
async fn turn(inner: &Inner) -> Result<tokio::sync::MutexGuard<'_, ()>, MemberError> {
    let turn = tokio::time::timeout(WAIT_FOR_OTHERS, inner.changing.lock()).await;
    turn.map_err(|_| MemberError::Busy("another change is in progress; try again when it is done".to_owned()))
}

/// A change of voters is under way: until it is done, the old ones and the new ones each need their majority.
pub(super) fn is_changing(inner: &Inner) -> bool {
    inner.raft.metrics().borrow_watched().membership_config.membership().get_joint_config().len() > 1
}

/// The first half of a change is on a majority's disks: before that there is nothing to go on from.
fn is_halfway(inner: &Inner) -> bool {
    let metrics = inner.raft.metrics();
    let metrics = metrics.borrow_watched();
    metrics.committed_membership_config.log_id() == metrics.membership_config.log_id()
}

/// Ends a change of voters that was begun and not seen through.
async fn finish(inner: &Inner) -> Result<(), MemberError> {
    if !is_changing(inner) {
        return Ok(());
    }
    // Nobody is added: openraft goes on to where the change was to lead.
    let onward = ChangeMembers::AddVoterIds(BTreeSet::new());
    inner.raft.change_membership(onward, false).await.map_err(map)?;
    tracing::info!("completed an interrupted membership change");
    Ok(())
}

/// A leader of release 0.7.0 changes the voters in two steps, and may have died after the first: then the present
/// leader takes the second.
pub(super) async fn see_through(inner: Arc<Inner>) {
    let mut membership = inner.membership.clone();
    loop {
        if is_changing(&inner) && is_halfway(&inner) && inner.leadership.borrow().is_leader {
            let _one_at_a_time = inner.changing.lock().await;
            if let Err(error) = finish(&inner).await {
                tracing::debug!(%error, "an interrupted membership change is still incomplete");
            }
        }
        if is_changing(&inner) {
            // Nothing may tell of the moment from which it can go on.
            tokio::time::sleep(FINISH).await;
        } else if membership.changed().await.is_err() {
            return;
        }
    }
}

pub(super) async fn add(inner: &Inner, member: Member) -> Result<(), MemberError> {
    let id = member.id;
    // A member that does not answer yet is checked before it is promoted.
    let level = version::probe(inner, &member).await;
    if !teach(inner, member.clone(), level).await? {
        return Ok(());
    }
    // Others take their turns meanwhile: it may never be reached.
    wait_caught_up(inner, id, &member.peer_address).await?;
    let level = version::probe(inner, &member).await;
    let _one_at_a_time = turn(inner).await?;
    finish(inner).await?;
    if !known(inner).iter().any(|m| m.id == id) {
        return Err(unknown(inner, id));
    }
    if voters(inner).contains(&id) {
        // Somebody else asked for the same.
        return Ok(());
    }
    let level =
        level.ok_or_else(|| MemberError::Busy(format!("member {member} has not reported its feature level")))?;
    if let Err(too_old) = version::check(inner, &member, level) {
        inner.raft.change_membership(ChangeMembers::RemoveNodes(BTreeSet::from([id])), false).await.map_err(map)?;
        return Err(too_old);
    }
    room_for(inner, id)?;
    let promote = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
    inner.raft.change_membership(promote, false).await.map_err(map)?;
    tracing::info!(member = id, "a member joined as a voter");
    Ok(())
}

fn room_for(inner: &Inner, id: u64) -> Result<(), MemberError> {
    let voters = voters(inner).len();
    if voters >= MAX_VOTERS { Err(MemberError::TooMany { id, voters, limit: MAX_VOTERS }) } else { Ok(()) }
}

/// Makes it a learner; false: it votes already.
async fn teach(inner: &Inner, member: Member, level: Option<u32>) -> Result<bool, MemberError> {
    let _one_at_a_time = turn(inner).await?;
    finish(inner).await?;
    let members = known(inner);
    let same = |o: &Member| o.id == member.id && o.peer_address == member.peer_address && o.name == member.name;
    let clash =
        |o: &&Member| !same(o) && (o.id == member.id || o.peer_address == member.peer_address || o.name == member.name);
    if let Some(other) = members.iter().find(clash) {
        return Err(MemberError::Clash { member: member.to_string(), other: other.to_string() });
    }
    if voters(inner).contains(&member.id) {
        return Ok(false);
    }
    room_for(inner, member.id)?;
    if !members.iter().any(|o| o.id == member.id) {
        if let Some(level) = level {
            version::check(inner, &member, level)?;
        }
        inner.raft.add_learner(member.id, member, false).await.map_err(map)?;
    }
    Ok(true)
}

async fn wait_caught_up(inner: &Inner, id: u64, peer_address: &str) -> Result<(), MemberError> {
    let started = Instant::now();
    let limit = inner.tuning.catch_up;
    let mut seen = false;
    loop {
        let (last, matched) = {
            let metrics = inner.raft.metrics().borrow_watched().clone();
            if metrics.state != ServerState::Leader {
                return Err(lost("leadership moved while the new member was catching up"));
            }
            let matched = metrics.replication.as_ref().and_then(|r| r.get(&id).cloned()).flatten();
            (metrics.last_log_index.map_or(0, |i| i + 1), matched.next_index())
        };
        if matched > 0 && matched + CAUGHT_UP >= last {
            return Ok(());
        }
        let there = known(inner).iter().any(|m| m.id == id);
        if seen && !there {
            // It was removed meanwhile.
            return Err(unknown(inner, id));
        }
        seen |= there;
        if started.elapsed() > limit {
            return Err(MemberError::NotCaughtUp {
                id,
                waited_millis: limit.as_millis() as u64,
                why: format!("it has {matched} of {last} log entries"),
                peer_address: peer_address.to_string(),
            });
        }
        tokio::time::sleep(LOOK).await;
    }
}

pub(super) async fn remove(inner: &Inner, id: u64) -> Result<(), MemberError> {
    let _one_at_a_time = turn(inner).await?;
    finish(inner).await?;
    if !known(inner).iter().any(|m| m.id == id) {
        return Err(unknown(inner, id));
    }
    let before = voters(inner);
    if !before.contains(&id) {
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([id]));
        inner.raft.change_membership(change, false).await.map_err(map)?;
        return Ok(());
    }
    if before.len() == 1 {
        return Err(MemberError::LastVoter { id });
    }
    let remaining: Vec<u64> = before.iter().copied().filter(|v| *v != id).collect();
    let needed = remaining.len() / 2 + 1;
    let alive = || remaining.iter().filter(|v| answers(inner, **v)).count();
    // A new leader has not heard from every follower yet.
    let until = Instant::now() + stretched(SILENT);
    while alive() < needed {
        if Instant::now() >= until {
            return Err(MemberError::WouldLoseQuorum { id, voters: remaining.len(), alive: alive(), needed });
        }
        tokio::time::sleep(LOOK).await;
    }
    let until = Instant::now() + WAIT_FOR_OTHERS;
    // One that answers, and has not the log, would hold up every write from then on.
    let links = &inner.peers.links;
    let is_usable = |voter: &u64| answers(inner, *voter) && keeps_up(inner, *voter) && links.bad_link(*voter).is_none();
    while remaining.iter().filter(|voter| is_usable(voter)).count() < needed {
        if Instant::now() >= until {
            let bad_link = remaining.iter().find_map(|voter| links.bad_link(*voter));
            let lags = || "another member is still catching up with the log: try again".to_owned();
            return Err(MemberError::Busy(bad_link.unwrap_or_else(lags)));
        }
        tokio::time::sleep(LOOK).await;
    }
    if id == inner.id {
        let to = remaining.iter().copied().find(is_usable).unwrap_or(remaining[0]);
        hand_over(inner, to).await?;
        return Err(lost("this member was the leader and has handed over to remove itself"));
    }
    let change = ChangeMembers::RemoveVoters(BTreeSet::from([id]));
    inner.raft.change_membership(change, false).await.map_err(map)?;
    tracing::info!(member = id, "a member was removed");
    Ok(())
}

/// Replaces the addresses of those of `members` that are still in the membership.
pub(super) async fn set_addresses(inner: &Inner, members: &[Member]) -> Result<(), MemberError> {
    let _one_at_a_time = turn(inner).await?;
    finish(inner).await?;
    let recorded = known(inner);
    let has_moved = |new: &&Member| recorded.iter().any(|old| old.id == new.id && old != *new);
    let moved: BTreeMap<_, _> = members.iter().filter(has_moved).map(|member| (member.id, member.clone())).collect();
    if moved.is_empty() {
        return Ok(());
    }
    inner.raft.change_membership(ChangeMembers::SetNodes(moved.clone()), false).await.map_err(map)?;
    for member in moved.values() {
        tracing::info!(%member, "recorded a member's new address");
    }
    Ok(())
}

/// Whether a voter has the log, but for its last entries.
fn keeps_up(inner: &Inner, id: u64) -> bool {
    let metrics = inner.raft.metrics().borrow_watched().clone();
    let matched = metrics.replication.as_ref().and_then(|r| r.get(&id).cloned()).flatten();
    id == inner.id || matched.next_index() + CAUGHT_UP >= metrics.last_log_index.map_or(0, |i| i + 1)
}

/// Whether the leader hears of a voter.
pub(super) fn answers(inner: &Inner, id: u64) -> bool {
    let silence = inner.peers.contact.silence(&inner.raft.metrics().borrow_watched(), id);
    silence.is_some_and(|silence| silence < stretched(SILENT))
}

pub(super) async fn transfer(inner: &Inner, to: u64) -> Result<(), MemberError> {
    let _one_at_a_time = turn(inner).await?;
    if !known(inner).iter().any(|m| m.id == to) {
        return Err(unknown(inner, to));
    }
    if !voters(inner).contains(&to) {
        let why = "it is still a learner".to_string();
        return Err(MemberError::NotTransferred { to, why });
    }
    if to == inner.id {
        return Ok(());
    }
    if !answers(inner, to) {
        let why = "it does not respond to the leader".to_string();
        return Err(MemberError::NotTransferred { to, why });
    }
    if let Some(why) = inner.peers.links.bad_link(to) {
        return Err(MemberError::NotTransferred { to, why });
    }
    hand_over(inner, to).await
}

async fn hand_over(inner: &Inner, to: u64) -> Result<(), MemberError> {
    let stopped = |e: openraft::error::Fatal<TypeConfig>| LeaderError::Stopped(e.to_string());
    inner.give_way(to).await.map_err(stopped)?;
    let mut leadership = inner.leadership.clone();
    let led = leadership.wait_for(|l| l.leader_id == Some(to));
    let limit = HANDOVER + inner.round_trips.per_request();
    match tokio::time::timeout(limit, led).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) => Err(LeaderError::Stopped("it is shutting down".into()).into()),
        Err(_) => {
            let why = format!("it did not take over within {limit:.0?}");
            Err(MemberError::NotTransferred { to, why })
        }
    }
}
