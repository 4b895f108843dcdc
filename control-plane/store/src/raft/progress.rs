//! A leader makes progress, or gives way.
//!
//! Heartbeats keep followers from electing another leader, even if this one cannot commit: it may reach too few of
//! them, or its link may lose only large packets. So the leader sorts its followers by what it has seen fail. If too
//! few are left for a quorum, and the others could form one, it stops leading and they elect one of themselves.
//!
//! Time alone is no evidence. A slow disk, or a large entry on a slow line, breaks no connection and keeps the term.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver as _;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::config::Tuning;
use super::consensus::Inner;
use super::format::messages::Complaint;
use super::membership;
use super::types::MemberStatus;

/// The times below are multiples of [`Tuning::election_max`], which is 0.5 s. It is also the time between two checks.
/// They are counted, so that a stall of this member is not held against the others.
const PATIENCE: u32 = 6;
/// For a new leader that nobody has answered yet, which takes two syncs, and for one that gave way recently in vain.
const LONG_PATIENCE: u32 = 20;
/// How long a failed connection counts as evidence. It exceeds the longest time between two attempts.
const FAILURE_COUNTS: u32 = 10;
/// A client tries each member for 5 s, and the first one's complaint must outlast its visits to the others.
const COMPLAINT_LASTS: u32 = 30;
/// A write can wait for two syncs, and times out after 5 s.
const SLOW_SYNC: u32 = 5;
/// For how long a leader that gave way lets the others campaign first, and by how much.
const RECENTLY: u32 = 120;
const CAMPAIGN_DELAY: u32 = 4;
/// No member has this ID.
pub(super) const ANY_SUCCESSOR: u64 = 0;

/// Why a follower cannot help its leader to commit writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Problem {
    Silent,
    /// It answers heartbeats, but the connection that carries entries keeps failing.
    LosesEntries,
    Reported(Complaint),
}

impl Problem {
    fn describe(self, follower: &str, leader: &str) -> String {
        match self {
            Self::Silent => format!("member {follower} does not answer the leader {leader}"),
            Self::LosesEntries => format!(
                "the link from the leader {leader} to member {follower} carries heartbeats but no log entries; check \
                 whether it drops large packets (MTU)"
            ),
            Self::Reported(Complaint::CannotForward) => format!(
                "the link from member {follower} to the leader {leader} does not carry writes; check the firewall, and \
                 whether it drops large packets (MTU)"
            ),
            Self::Reported(Complaint::SlowDisk) => slow_disk_text(follower),
        }
    }
}

/// A follower's problem, as the leader tells it to other members.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Cause {
    pub member: u64,
    /// The follower looks healthy otherwise, but cannot be part of a quorum.
    pub loses_entries: bool,
    pub text: String,
}

pub(super) fn slow_disk_text(member: &str) -> String {
    format!("the disk of member {member} takes several seconds to sync the log")
}

/// Whether a leader with these other voters has no quorum, although they could have one without it.
fn should_give_way(followers: &[Option<Problem>]) -> bool {
    let quorum = followers.len().div_ceil(2) + 1;
    let healthy = followers.iter().filter(|problem| problem.is_none()).count();
    let slow = followers.iter().filter(|problem| **problem == Some(Problem::Reported(Complaint::SlowDisk))).count();
    1 + healthy < quorum && followers.len() - slow >= quorum
}

#[derive(Debug, Default)]
struct Follower {
    complaint: Option<Complaint>,
    /// When its append stream last failed, if it has acknowledged nothing since.
    failed: Option<Instant>,
    matched_index: Option<u64>,
}

/// What this member has seen in the current term.
#[derive(Debug, Default)]
struct Seen {
    term: u64,
    followers: BTreeMap<u64, Follower>,
    /// The last two failures to reach a leader that this member could hear, the older one first.
    forward_failures: [Option<Instant>; 2],
    /// For how many checks in a row giving way was right.
    checks_stuck: u32,
    causes: Vec<Cause>,
    /// The commit index, and since when entries have waited for it to move.
    stalled: Option<(Option<u64>, Instant)>,
    /// When this member last gave way because of its links. It outlives the term.
    gave_way: Option<Instant>,
}

/// The state of the links between this member and the others.
#[derive(Debug, Default)]
pub(super) struct Links {
    seen: Mutex<Seen>,
    /// The last term that this member gave up. An append of that term would only keep a follower from campaigning.
    abandoned_term: AtomicU64,
}

fn is_within(moment: Option<Instant>, limit: Duration) -> bool {
    moment.is_some_and(|moment| moment.elapsed() < limit)
}

impl Links {
    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn may_append(&self, term: u64) -> bool {
        term > self.abandoned_term.load(Ordering::Relaxed)
    }

    pub(super) fn on_heartbeat_reply(&self, follower: u64, complaint: Option<Complaint>) {
        self.seen().followers.entry(follower).or_default().complaint = complaint;
    }

    pub(super) fn on_append_failure(&self, follower: u64) {
        self.seen().followers.entry(follower).or_default().failed = Some(Instant::now());
    }

    /// One for each follower that has a problem, if this member leads.
    pub(super) fn causes(&self) -> Vec<Cause> {
        self.seen().causes.clone()
    }

    /// Describes the link to this follower, if it loses log entries.
    pub(super) fn bad_link(&self, follower: u64) -> Option<String> {
        self.causes().into_iter().find(|cause| cause.member == follower && cause.loses_entries).map(|cause| cause.text)
    }

    /// How long the commit index has stood still on this leader while entries wait.
    pub(super) fn stalled_for(&self) -> Duration {
        self.seen().stalled.map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    /// A leader that gave way has the longest log, and would otherwise win again.
    pub(super) fn campaign_delay(&self, tuning: &Tuning) -> Duration {
        let is_recent = is_within(self.seen().gave_way, tuning.election_max * RECENTLY);
        if is_recent { tuning.election_max * CAMPAIGN_DELAY } else { Duration::ZERO }
    }
}

impl Inner {
    /// A call to the leader has failed. A refusal has no source, and says nothing about the link.
    pub(super) fn on_forward_failure(&self, status: &Status) {
        let hears_leader =
            self.heard.lock().unwrap_or_else(PoisonError::into_inner).elapsed() < self.tuning.election_max;
        if hears_leader && std::error::Error::source(status).is_some() {
            let mut seen = self.peers.links.seen();
            seen.forward_failures = [seen.forward_failures[1], Some(Instant::now())];
        }
    }

    /// What this member's leader should know.
    pub(super) fn complaint(&self) -> Option<Complaint> {
        if self.sync_times.current() >= self.tuning.election_max * SLOW_SYNC {
            return Some(Complaint::SlowDisk);
        }
        let [older, _] = self.peers.links.seen().forward_failures;
        is_within(older, self.tuning.election_max * COMPLAINT_LASTS).then_some(Complaint::CannotForward)
    }
}

impl Follower {
    fn problem(
        &mut self,
        status: &MemberStatus,
        answers: bool,
        last_index: Option<u64>,
        unit: Duration,
    ) -> Option<Problem> {
        let has_advanced = std::mem::replace(&mut self.matched_index, status.matched_index) < status.matched_index;
        if has_advanced || status.matched_index >= last_index {
            self.failed = None;
        }
        if !answers && !has_advanced {
            // Every connection to a member that is down fails, which says nothing about its link.
            self.failed = None;
            return Some(Problem::Silent);
        }
        let loses_entries = is_within(self.failed, unit * FAILURE_COUNTS).then_some(Problem::LosesEntries);
        match self.complaint {
            Some(Complaint::SlowDisk) => Some(Problem::Reported(Complaint::SlowDisk)),
            complaint => loses_entries.or(complaint.map(Problem::Reported)),
        }
    }
}

/// Updates what this member has seen. Returns whether it must give way now.
fn check(inner: &Inner) -> bool {
    let (leadership, unit) = (inner.leadership.borrow().clone(), inner.tuning.election_max);
    let mut seen = inner.peers.links.seen();
    if seen.term != leadership.term {
        *seen = Seen { term: leadership.term, gave_way: seen.gave_way, ..Seen::default() };
    }
    if leadership.leader_id != Some(inner.id) {
        return false;
    }
    let metrics = inner.raft.metrics().borrow_watched().clone();
    let (last_index, committed) = (metrics.last_log_index, metrics.cluster_committed.map(|id| id.index));
    let unchanged = seen.stalled.filter(|(before, _)| *before == committed);
    seen.stalled = (committed < last_index).then(|| unchanged.unwrap_or((committed, Instant::now())));
    if inner.election.has_resigned(leadership.term) {
        return false;
    }
    let (own, others): (Vec<_>, Vec<_>) = inner.members().into_iter().filter(|m| m.voter).partition(|m| m.leader);
    let leader = own.first().map_or("", |status| &status.member.name);
    let mut problems = Vec::new();
    seen.causes.clear();
    for status in &others {
        let (id, name) = (status.member.id, &status.member.name);
        let follower = seen.followers.entry(id).or_default();
        let problem = follower.problem(status, membership::answers(inner, id), last_index, unit);
        if let Some(problem) = problem {
            let text = problem.describe(name, leader);
            seen.causes.push(Cause { member: id, loses_entries: problem == Problem::LosesEntries, text });
        }
        problems.push(problem);
    }
    seen.checks_stuck = if should_give_way(&problems) { seen.checks_stuck + 1 } else { 0 };
    if seen.checks_stuck == 1 {
        inner.round_trips.measure_now();
    }
    let is_patient = metrics.last_quorum_acked.is_none() || is_within(seen.gave_way, unit * RECENTLY);
    if seen.checks_stuck < if is_patient { LONG_PATIENCE } else { PATIENCE } {
        return false;
    }
    // Silence needs no delay: members that do not hear this one give it no vote, and if their replies are only late,
    // its round trip already puts its turn after theirs.
    if problems.iter().flatten().any(|problem| *problem != Problem::Silent) {
        seen.gave_way = Some(Instant::now());
    }
    inner.peers.links.abandoned_term.store(leadership.term, Ordering::Relaxed);
    true
}

/// Runs until Raft stops.
pub(super) async fn run(inner: Arc<Inner>) {
    loop {
        trellis_proto::thread::tick(inner.tuning.election_max).await;
        if check(&inner) {
            let causes: Vec<String> = inner.peers.links.causes().into_iter().map(|cause| cause.text).collect();
            tracing::warn!(causes = causes.join("; "), "giving up leadership because writes cannot commit");
            if inner.give_way(ANY_SUCCESSOR).await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SILENT: Option<Problem> = Some(Problem::Silent);
    const LINK: Option<Problem> = Some(Problem::LosesEntries);
    const DISK: Option<Problem> = Some(Problem::Reported(Complaint::SlowDisk));
    const FORWARD: Option<Problem> = Some(Problem::Reported(Complaint::CannotForward));

    #[test]
    fn a_leader_gives_way_only_if_the_others_could_do_better() {
        let stays: [&[_]; 7] = [
            &[],
            &[SILENT],
            &[LINK, None],
            &[DISK, DISK],
            &[DISK, SILENT],
            &[LINK, SILENT, None, None],
            &[LINK, LINK, DISK, DISK],
        ];
        let goes: [&[_]; 5] = [
            &[LINK, LINK],
            &[SILENT, FORWARD],
            &[SILENT, SILENT, None],
            &[SILENT, SILENT, SILENT, None],
            &[LINK, LINK, DISK, None],
        ];
        for followers in stays {
            assert!(!should_give_way(followers), "{followers:?}");
        }
        for followers in goes {
            assert!(should_give_way(followers), "{followers:?}");
        }
    }

    #[test]
    fn a_follower_that_lags_has_a_problem_only_after_a_failure_without_progress() {
        let mut follower = Follower::default();
        let problem = |follower: &mut Follower, matched: u64| {
            let (member, matched_index) = (Default::default(), Some(matched));
            let status = MemberStatus { member, voter: true, leader: false, matched_index, silent_millis: Some(0) };
            follower.problem(&status, true, Some(10), Duration::from_secs(3_600))
        };
        assert_eq!([problem(&mut follower, 5), problem(&mut follower, 5)], [None, None]);
        follower.failed = Some(Instant::now());
        assert_eq!(problem(&mut follower, 5), LINK);
        assert_eq!([problem(&mut follower, 6), problem(&mut follower, 6)], [None, None]);
    }
}
