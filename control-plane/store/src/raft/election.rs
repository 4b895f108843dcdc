//! When a leader sends heartbeats and a follower starts an election. openraft's own timers are off, because:
//!
//! - they count time in which this member was not running, so a stall of the whole machine causes an election;
//! - they are random, so two followers sometimes split the vote. Here the followers take turns by member ID;
//! - its heartbeat interval is also its RPC timeout, which a busy member cannot meet;
//! - they are fixed. Here a member that is far from a majority waits longer, so a better connected one goes first.
//!
//! openraft has one lease for two purposes. A leader needs a long one to write to distant followers, and the followers
//! need a short one to replace it quickly. So openraft gets the long one, and the followers keep the short one here.
//!
//! Timing affects only availability: openraft still grants the votes, and a majority confirms every read.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::Fatal;
use openraft::raft::{TransferLeaderRequest, VoteRequest};

use super::config::{Tuning, TypeConfig, Vote};
use super::consensus::Inner;
use super::progress::ANY_SUCCESSOR;

/// While a heartbeat is overdue, the timer is advanced this often per heartbeat interval.
const TICKS_PER_HEARTBEAT: u32 = 4;
/// Terms in a row without a leader that do not lengthen the timeout.
const FREE_TERMS: u64 = 2;
const MAX_DOUBLINGS: u64 = 2;
/// The candidate saves its vote, the voters save theirs, and the winner saves its victory before anybody hears of it.
const SYNCS_PER_ELECTION: u32 = 3;
/// A disk that hung once must not keep its member from campaigning for long.
const MAX_SYNC_TIME: Duration = Duration::from_secs(3);
/// For the pre-vote and the vote. A lost heartbeat takes about as long to be sent again.
const ROUND_TRIPS_PER_ELECTION: u32 = 2;

/// This member's place among the voters that could succeed the leader.
#[derive(Debug, Clone, Copy, Default)]
struct Turn {
    rank: u32,
    candidates: u32,
    /// How long this member's disk takes. The others' are assumed to be similar.
    sync_time: Duration,
    /// For a member that could not commit when it led.
    delay: Duration,
    /// To a majority, if that is far away.
    round_trip: Duration,
}

#[derive(Debug)]
struct Timer {
    tick: Duration,
    /// The planned time between the last tick and the next.
    pause: Duration,
    timeout: Duration,
    spread: Duration,
    started: Instant,
    last_tick: Instant,
    /// How long this member has listened without hearing a leader or voting.
    silence: Duration,
    /// The round trip to the candidate that this member waits for, if that is far away.
    candidate_round_trip: Duration,
    /// When a leader was last heard.
    heard: Option<Instant>,
    /// The latest term that this member has seen; `None` before the first.
    term: Option<u64>,
    /// The terms that it has seen begin since it last heard a leader. Those that it missed may have had one.
    leaderless_terms: u64,
    /// A pre-vote has restarted the timer since this member last heard a leader or campaigned.
    has_deferred: bool,
    /// This member has campaigned or voted since it last heard a leader.
    is_electing: bool,
    /// The term in which this member handed over. openraft still calls it the leader, but it sends no heartbeats.
    resigned_term: Option<u64>,
}

impl Timer {
    fn new(tuning: &Tuning, now: Instant) -> Self {
        Self {
            tick: tuning.heartbeat / TICKS_PER_HEARTBEAT,
            pause: tuning.heartbeat / TICKS_PER_HEARTBEAT,
            timeout: tuning.election_min + tuning.election_max,
            spread: tuning.election_max.saturating_sub(tuning.election_min),
            started: now,
            last_tick: now,
            silence: Duration::ZERO,
            candidate_round_trip: Duration::ZERO,
            heard: None,
            term: None,
            leaderless_terms: 0,
            has_deferred: false,
            is_electing: false,
            resigned_term: None,
        }
    }

    /// A leader of `term` was heard, or this member is that leader.
    fn on_leader(&mut self, term: u64, now: Instant) {
        self.restart(now);
        (self.has_deferred, self.is_electing) = (false, false);
        self.heard = Some(now);
        self.term = self.term.max(Some(term));
        self.leaderless_terms = 0;
    }

    /// Gives the candidate the time to win.
    fn on_vote_granted(&mut self, round_trip: Duration, now: Instant) {
        self.restart(now);
        self.candidate_round_trip = round_trip;
        self.is_electing = true;
    }

    /// Only once, because a candidate that reaches no other member asks again for ever.
    fn on_pre_vote_granted(&mut self, round_trip: Duration, now: Instant) {
        if !std::mem::replace(&mut self.has_deferred, true) {
            self.on_vote_granted(round_trip, now);
        }
    }

    fn restart(&mut self, now: Instant) {
        self.last_tick = now;
        self.silence = Duration::ZERO;
        self.candidate_round_trip = Duration::ZERO;
    }

    /// A member that has just started may have heard its leader a moment before.
    fn since_leader(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.heard.unwrap_or(self.started))
    }

    /// How long to sleep. Nothing can become due soon after a heartbeat, so an idle member wakes less often.
    fn next_pause(&mut self) -> Duration {
        let heartbeat = self.tick * TICKS_PER_HEARTBEAT;
        self.pause = if self.silence < heartbeat { heartbeat } else { self.tick };
        self.pause
    }

    /// Whether to start an election now.
    fn on_tick(&mut self, term: u64, turn: Turn, now: Instant) -> bool {
        // A late tick counts as two: messages may have been waiting meanwhile.
        let elapsed = now.saturating_duration_since(self.last_tick);
        self.silence += if elapsed > self.pause + self.tick { self.tick * 2 } else { elapsed };
        self.last_tick = now;
        if self.term.is_some_and(|seen| term > seen) {
            self.leaderless_terms += 1;
        }
        self.term = self.term.max(Some(term));
        // Elections that keep failing are too slow for their timeout.
        let backoff = 1 << self.leaderless_terms.saturating_sub(FREE_TERMS).min(MAX_DOUBLINGS);
        let stagger = if turn.candidates > 2 { self.spread / 2 } else { self.spread };
        let for_disks = if self.is_electing { turn.sync_time * SYNCS_PER_ELECTION } else { Duration::ZERO };
        // The pre-vote of each member arrives before the next one's turn.
        let for_distance = turn.round_trip * (ROUND_TRIPS_PER_ELECTION + turn.rank) + self.candidate_round_trip;
        let due =
            self.silence >= (self.timeout + stagger * turn.rank) * backoff + for_disks + for_distance + turn.delay;
        if due {
            self.restart(now);
            (self.has_deferred, self.is_electing) = (false, true);
        }
        due
    }
}

/// The election timer of a member.
#[derive(Debug)]
pub(super) struct Election(Mutex<Timer>);

impl Election {
    pub(super) fn new(tuning: &Tuning) -> Self {
        Self(Mutex::new(Timer::new(tuning, Instant::now())))
    }

    fn timer(&self) -> MutexGuard<'_, Timer> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn on_vote_granted(&self, round_trip: Duration) {
        self.timer().on_vote_granted(round_trip, Instant::now());
    }

    pub(super) fn on_pre_vote_granted(&self, round_trip: Duration) {
        self.timer().on_pre_vote_granted(round_trip, Instant::now());
    }

    pub(super) fn has_resigned(&self, term: u64) -> bool {
        self.timer().resigned_term == Some(term)
    }
}

impl Inner {
    /// A message from a leader of `term` has arrived.
    pub(super) fn on_append(&self, term: u64) {
        self.hear();
        if term >= self.leadership.borrow().term {
            self.election.timer().on_leader(term, Instant::now());
        }
    }

    /// The vote of the other member that this one follows.
    fn followed_vote(&self) -> Option<Vote> {
        let vote = self.raft.server_metrics().borrow_watched().vote;
        (vote.committed && vote.leader_id.voted_for != self.id).then_some(vote)
    }

    /// Whether this member has heard its leader too recently to vote for the candidate. A leader may give up its lease,
    /// by handing over or by campaigning again.
    pub(super) fn lease_forbids(&self, request: &VoteRequest<TypeConfig>) -> bool {
        let Some(followed) = self.followed_vote() else { return false };
        let is_from_leader = request.vote.leader_id.voted_for == followed.leader_id.voted_for;
        let is_given_up = is_from_leader || request.leadership_transfer_from.is_some();
        !is_given_up && self.election.timer().since_leader(Instant::now()) < self.tuning.leader_lease()
    }

    /// Lets a follower vote and campaign. openraft ends a lease early only for a handover, so it is told of one to nobody.
    /// For the rest of the term, [`Self::lease_forbids`] alone protects the leader.
    pub(super) async fn end_openraft_lease(&self) -> Result<(), Fatal<TypeConfig>> {
        let Some(followed) = self.followed_vote() else { return Ok(()) };
        let handover = TransferLeaderRequest::new(followed, ANY_SUCCESSOR, None);
        self.raft.handle_transfer_leader(handover).await.map(drop)
    }

    async fn campaign(&self, pre_vote: bool) -> Result<(), Fatal<TypeConfig>> {
        self.end_openraft_lease().await?;
        // openraft ignores it on a member that is no voter.
        self.raft.trigger().elect(pre_vote).await
    }

    /// Stops leading, and asks `successor` to campaign. If that one does not win, all members take their turns.
    pub(super) async fn give_way(&self, successor: u64) -> Result<(), Fatal<TypeConfig>> {
        let term = self.leadership.borrow().term;
        self.election.timer().resigned_term = Some(term);
        self.raft.trigger().transfer_leader(successor).await
    }

    /// openraft ignores a request to campaign on a leader, even on one whose handover has failed. Only its own timer
    /// ends that state, so it is switched on for one tick.
    ///
    /// That timer would repeat a pre-vote only once per lease, so this campaign has none. It disturbs no successor,
    /// whose term is at least as high.
    async fn campaign_after_resigning(&self) -> Result<(), Fatal<TypeConfig>> {
        self.raft.runtime_config().pre_vote(false);
        self.raft.runtime_config().elect(true);
        self.raft.trigger().tick().await?;
        // Its answer comes after the tick has been handled.
        self.raft.is_initialized().await?;
        self.raft.runtime_config().elect(false);
        self.raft.runtime_config().pre_vote(self.tuning.pre_vote);
        Ok(())
    }
}

fn turn(id: u64, voters: &[u64], last_leader: Option<u64>) -> Turn {
    let others = voters.iter().filter(|voter| Some(**voter) != last_leader);
    // The former leader itself goes last.
    let before = others.clone().filter(|voter| **voter < id || last_leader == Some(id));
    Turn { rank: before.count() as u32, candidates: others.count() as u32, ..Turn::default() }
}

/// Runs until Raft stops.
pub(super) async fn send_heartbeats(inner: Arc<Inner>) {
    loop {
        tokio::time::sleep(inner.tuning.heartbeat).await;
        let (leader, term) = {
            let leadership = inner.leadership.borrow();
            (leadership.leader_id, leadership.term)
        };
        if leader != Some(inner.id) || inner.election.has_resigned(term) {
            continue;
        }
        inner.peers.heartbeat_due.notify_waiters();
        if inner.raft.trigger().heartbeat().await.is_err() {
            return;
        }
    }
}

/// Runs until Raft stops.
pub(super) async fn run(inner: Arc<Inner>) {
    let metrics = inner.raft.server_metrics();
    let mut last_leader = None;
    // The hooks have been told that the last leader fell silent.
    let mut reported = false;
    loop {
        let pause = inner.election.timer().next_pause();
        tokio::time::sleep(pause).await;
        let now = Instant::now();
        let (state, term, leader, membership) = {
            let metrics = metrics.borrow_watched();
            (metrics.state, metrics.vote.leader_id.term, metrics.current_leader, metrics.membership_config.clone())
        };
        last_leader = leader.or(last_leader);
        if leader == Some(inner.id) {
            // Otherwise its whole term would count as silence at the moment it steps down.
            inner.hear();
        }
        let leads = state == ServerState::Leader;
        if leads && !inner.election.has_resigned(term) {
            inner.election.timer().on_leader(term, now);
            continue;
        }
        let voters: Vec<u64> = membership.voter_ids().collect();
        let alone = voters == [inner.id];
        let sync_time = inner.sync_times.recent().min(MAX_SYNC_TIME);
        let delay = inner.peers.links.campaign_delay(&inner.tuning);
        let round_trip = inner.round_trips.to_quorum(&voters, last_leader);
        let turn = Turn { sync_time, delay, round_trip, ..turn(inner.id, &voters, last_leader) };
        let (due, heard) = {
            let mut timer = inner.election.timer();
            (timer.on_tick(term, turn, now), timer.heard)
        };
        // Before any election, so that the hooks know it when this member's term begins.
        let silent_since = heard.filter(|last| now - *last > inner.tuning.election_max);
        if silent_since.is_some() != reported {
            reported = silent_since.is_some();
            inner.round_trips.measure_now();
            let name = last_leader.filter(|id| *id != inner.id).and_then(|id| membership.get_node(&id));
            inner.hooks.leader_silent(name.map(|member| member.name.as_str()).zip(silent_since));
        }
        let asked = match (due, leads) {
            (false, _) => continue,
            (true, true) => inner.campaign_after_resigning().await,
            (true, false) => inner.campaign(inner.tuning.pre_vote && !alone).await,
        };
        if asked.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Turn =
        Turn { rank: 0, candidates: 2, sync_time: Duration::ZERO, delay: Duration::ZERO, round_trip: Duration::ZERO };

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn timer(now: Instant) -> Timer {
        let tuning = Tuning { heartbeat: ms(200), election_min: ms(300), election_max: ms(500), ..Tuning::default() };
        let mut timer = Timer::new(&tuning, now);
        timer.term = Some(1);
        timer
    }

    /// How long after its last tick the timer starts an election.
    fn until_election(timer: &mut Timer, term: u64, turn: Turn) -> Duration {
        let start = timer.last_tick;
        loop {
            let now = timer.last_tick + timer.next_pause();
            if timer.on_tick(term, turn, now) {
                return now - start;
            }
        }
    }

    #[test]
    fn ticks_are_short_only_while_a_heartbeat_is_overdue() {
        let start = Instant::now();
        let mut timer = timer(start);
        assert_eq!(timer.next_pause(), ms(200));
        assert!(!timer.on_tick(1, FIRST, start + ms(200)));
        assert_eq!(timer.next_pause(), ms(50));
        timer.on_leader(1, start + ms(210));
        assert_eq!(timer.next_pause(), ms(200));
    }

    #[test]
    fn the_followers_of_any_leader_take_turns() {
        for (voters, expected) in [(&[1, 2, 3][..], &[800, 1_000][..]), (&[1, 4, 5, 7, 9], &[800, 900, 1_000, 1_100])] {
            for leader in voters {
                let followers = voters.iter().filter(|id| *id != leader);
                let waits = followers.map(|id| {
                    until_election(&mut timer(Instant::now()), 1, turn(*id, voters, Some(*leader))).as_millis()
                });
                assert_eq!(waits.collect::<Vec<_>>(), expected, "leader {leader}");
                assert_eq!(turn(*leader, voters, Some(*leader)).rank as usize, voters.len() - 1);
            }
        }
    }

    #[test]
    fn a_stall_of_the_follower_is_not_silence_of_the_leader() {
        let start = Instant::now();
        let mut timer = timer(start);
        assert!(!timer.on_tick(1, FIRST, start + ms(60_000)));
        assert_eq!(until_election(&mut timer, 1, FIRST), ms(700));
    }

    #[test]
    fn slow_disks_lengthen_an_election_but_do_not_delay_its_start() {
        let (mut timer, slow) = (timer(Instant::now()), Turn { sync_time: ms(2_000), ..FIRST });
        assert_eq!(until_election(&mut timer, 1, slow), ms(800));
        assert_eq!(until_election(&mut timer, 2, slow), ms(6_800));
        timer.on_leader(2, timer.last_tick);
        assert_eq!(until_election(&mut timer, 2, slow), ms(800));
    }

    #[test]
    fn distant_members_take_turns_more_than_a_round_trip_apart() {
        let wait = |rank| until_election(&mut timer(Instant::now()), 1, Turn { rank, round_trip: ms(1_000), ..FIRST });
        assert_eq!([wait(0), wait(1)], [ms(2_800), ms(4_000)]);
    }

    #[test]
    fn a_distant_candidate_gets_the_time_to_announce_its_victory() {
        let mut timer = timer(Instant::now());
        timer.on_vote_granted(ms(1_000), timer.last_tick);
        assert_eq!(until_election(&mut timer, 2, FIRST), ms(1_800));
        assert_eq!(until_election(&mut timer, 2, FIRST), ms(800));
    }

    #[test]
    fn a_candidate_that_never_wins_delays_this_member_only_once() {
        let start = Instant::now();
        let mut timer = timer(start);
        let due = (1..100).map(|step| start + ms(50 * step)).find(|now| {
            if (*now - start).as_millis().is_multiple_of(500) {
                timer.on_pre_vote_granted(Duration::ZERO, *now);
            }
            timer.on_tick(1, FIRST, *now)
        });
        assert_eq!(due, Some(start + ms(1_300)));
    }

    #[test]
    fn failed_terms_lengthen_the_timeout_until_a_leader_is_heard() {
        let mut timer = timer(Instant::now());
        let waits = [1, 1, 2, 3, 4, 5, 6].map(|term| until_election(&mut timer, term, FIRST).as_millis());
        assert_eq!(waits, [800, 800, 800, 800, 1_600, 3_200, 3_200], "a failed pre-vote keeps the term");
        timer.on_leader(7, timer.last_tick);
        assert_eq!(until_election(&mut timer, 7, FIRST), ms(800));
    }

    #[test]
    fn short_terms_do_not_lengthen_the_timeout() {
        let mut timer = timer(Instant::now());
        for term in 2..10 {
            assert!(!timer.on_tick(term, FIRST, timer.last_tick));
            timer.on_leader(term, timer.last_tick);
            assert_eq!(until_election(&mut timer, term, FIRST), ms(800), "term {term}");
        }
    }

    #[test]
    fn terms_that_a_member_missed_do_not_count_as_failed() {
        assert_eq!(until_election(&mut timer(Instant::now()), 9, FIRST), ms(800));
    }
}
