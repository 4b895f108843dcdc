//! The lease table: who renewed when, and how far each node's netd has come.
//!
//! A plain struct without clock: `now` is a parameter, all times are durations of the leader's
//! own monotonic clock. Nothing here is replicated; a new leader begins a new table, in which
//! every node that exists gets one whole lease before it can be found missing. The exception is the former leader's
//! node, whose lease runs from when that leader fell silent.
//!
//! Time in which the leader was not listening does not count. In a large cluster leases are longer, except that a node
//! which gossip suspects is probed, and must answer within the base TTL.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use trellis_proto::patience::stretched;

pub use super::expiry::{LEASE_TTL, lease_ttl};
use super::expiry::{Listening, TICK, Ttl, join_delay};
use super::reach::{Reach, Reports};

/// How often agents renew. Three fit into a lease, so that two may be lost.
pub const RENEW_EVERY: Duration = Duration::from_millis(400);
/// A lease this old has missed a renewal. Nodes that died together are at most one renewal
/// apart, so when the first one's lease ends the others' are at least this old.
pub(crate) const OVERDUE_AFTER: Duration = Duration::from_millis(800);

/// [`OVERDUE_AFTER`], as patience has it.
pub(crate) fn overdue_after() -> Duration {
    stretched(OVERDUE_AFTER)
}

/// Most leases kept; as many nodes as a pod CIDR of /8 in /24 pieces could ever have, halved.
pub const MAX_LEASES: usize = 32_768;
/// A lease nobody renewed for so long, of a node that does not exist, is forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(60);
/// A netd that does not come in this time to where the furthest one was holds up all nodes, and is
/// told of; no more often than that. Its restart or update takes less.
const HELD_UP_AFTER: Duration = Duration::from_secs(60);
/// Most nodes named in one such line.
const MAX_NAMED: usize = 10;

/// What is left at least of the former leader's lease when a term begins: its agent, if alive, sends a heartbeat in this time.
const FORMER_LEADER_GRACE: Duration = Duration::from_millis(500);
/// Nodes probed at once. Any others get their whole lease, by whose end a mass failure has paused evictions.
pub(super) const MAX_PROBES: usize = 16;
/// The floor is computed again once a tick, or after reports from this fraction of the nodes.
const FLOOR_FRACTION: usize = 16;

/// The part of the table's state that [`LeaseTable::renewals`] leaves out.
#[derive(Debug, Clone, Default)]
pub struct Observation {
    /// When the table was read. Nothing is known about the time after it.
    pub(super) at: Option<Instant>,
    /// When the lease began of each node that has not been heard in this term.
    pub(super) granted: BTreeMap<Arc<str>, Instant>,
}

/// What a renewal is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grant {
    /// How long the lease lasts from now.
    pub ttl: Duration,
    /// The leader's term.
    pub term: u64,
    /// Whether this renewal ended a gap that somebody may be acting on.
    pub recovered: bool,
}

/// Why a renewal or report was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LeaseError {
    /// This member is not (or no longer) the leader.
    #[error("this member holds no leases: it is not the leader")]
    NotLeader,
    /// The table is full.
    #[error("the lease of node {node} is refused: {MAX_LEASES} leases are held, which is the limit")]
    Full {
        /// The node that asked.
        node: String,
    },
}

#[derive(Debug, Clone)]
struct Lease {
    renewed_at: Instant,
    /// Since when it has not ended.
    alive_since: Instant,
    /// Its agent renewed it in this term; false: it was only granted.
    heard: bool,
    /// The node is new in this term.
    joined: bool,
    instance: String,
    applied_revision: Option<u64>,
    reach: Option<Arc<Reach>>,
}

impl Lease {
    fn granted(now: Instant) -> Self {
        Self {
            renewed_at: now,
            alive_since: now,
            heard: false,
            joined: false,
            instance: String::new(),
            applied_revision: None,
            reach: None,
        }
    }
}

/// All leases of one term.
#[derive(Debug, Default)]
pub(crate) struct LeaseTable {
    term: Option<u64>,
    /// It holds all nodes that exist, not only those that spoke first.
    adopted: bool,
    leases: BTreeMap<Arc<str>, Lease>,
    /// When it was last looked who holds the others up, and how far the furthest netd was then.
    looked: Option<(Instant, u64)>,
    ttl: Ttl,
    listening: Listening,
    /// Since when each probed node must answer within the base TTL.
    probes: BTreeMap<Arc<str>, Instant>,
    /// The former leader's node, and when that leader was last heard.
    silent_leader: Option<(String, Instant)>,
    /// Since when heartbeats are recorded; `None`: since the first [`LeaseTable::adopt`], as far as is known.
    recording_since: Option<Instant>,
    floor: Option<CachedFloor>,
    /// When [postponed](LeaseTable::postpone) news must be announced, unless the table is read before.
    postponed_until: Option<Instant>,
    #[cfg(test)]
    pub(super) floor_scans: usize,
}

#[derive(Debug)]
struct CachedFloor {
    revision: u64,
    at: Instant,
    reports_since: usize,
}

impl LeaseTable {
    /// Starts the table of a new term: nothing of an earlier one is kept.
    pub fn begin(&mut self, term: u64) {
        *self = Self { term: Some(term), silent_leader: self.silent_leader.take(), ..Self::default() };
    }

    /// Leadership ended.
    pub fn end(&mut self) {
        *self = Self::default();
    }

    /// Before a term: the leader on this node has been silent since that time.
    pub(super) fn set_silent_leader(&mut self, leader: Option<(&str, Instant)>) {
        self.silent_leader = leader.map(|(node, since)| (node.to_owned(), since));
    }

    /// Call it with [`LeaseTable::begin`]. The nodes are adopted only once the controllers' cache has loaded.
    pub(super) fn set_recording_since(&mut self, now: Instant) {
        self.recording_since = Some(now);
    }

    /// How long a lease lasts now.
    pub fn ttl(&self) -> Duration {
        self.ttl.get()
    }

    pub(super) fn is_stretched(&self) -> bool {
        !self.ttl.extension().is_zero()
    }

    /// For news that cannot mean a failure. Returns false in a small cluster, which announces everything at once.
    pub(super) fn postpone(&mut self, now: Instant) -> bool {
        if self.is_stretched() {
            self.postponed_until.get_or_insert(now + join_delay(self.leases.len()));
        }
        self.is_stretched()
    }

    pub(super) fn take_due_news(&mut self, now: Instant) -> bool {
        self.postponed_until.take_if(|until| *until <= now).is_some()
    }

    /// The leader is listening, and gossip suspects these nodes or declares them dead. Returns whether a probe began.
    pub(super) fn tick(&mut self, suspects: &[Arc<str>], now: Instant) -> bool {
        self.skip_missed_time(now);
        self.listening.tick(now);
        if !self.is_stretched() {
            self.probes.clear();
            return false;
        }
        let (leases, ttl) = (&self.leases, self.ttl.get());
        let alive = |node: &Arc<str>| leases.get(node).filter(|l| now.saturating_duration_since(l.renewed_at) < ttl);
        // An unanswered probe outlasts the suspicion; otherwise its lease would come back to life.
        self.probes
            .retain(|node, since| alive(node).is_some_and(|l| l.renewed_at <= *since || suspects.contains(node)));
        let before = self.probes.len();
        for node in suspects.iter().filter(|node| alive(node).is_some()) {
            if self.probes.len() < MAX_PROBES {
                self.probes.entry(node.clone()).or_insert(now);
            }
        }
        self.probes.len() > before
    }

    /// Moves every lease forward by the time in which no heartbeat could be received. O(nodes) only after a stall.
    fn skip_missed_time(&mut self, now: Instant) {
        let missed = self.listening.missed(now);
        if missed.is_zero() {
            return;
        }
        let renewals = self.leases.values_mut().map(|l| &mut l.renewed_at);
        for at in renewals.chain(self.probes.values_mut()).chain(&mut self.recording_since) {
            *at = now.min(*at + missed);
        }
    }

    /// The probed nodes whose next heartbeat is due.
    pub(super) fn probes(&self, now: Instant) -> Vec<String> {
        let is_due = |lease: &Lease, since: Instant| {
            lease.renewed_at < since || now.saturating_duration_since(lease.renewed_at) >= stretched(RENEW_EVERY) / 2
        };
        let due = self.probes.iter().filter(|(node, since)| self.leases.get(*node).is_some_and(|l| is_due(l, **since)));
        due.map(|(node, _)| node.to_string()).collect()
    }

    /// Grants every node in `nodes` that has no lease yet a whole one; forgets leases of nodes
    /// that do not exist and went silent long ago. Costs O(nodes).
    pub fn adopt<'a>(&mut self, nodes: impl Iterator<Item = &'a Arc<str>> + Clone, now: Instant) {
        if self.term.is_none() {
            return;
        }
        self.skip_missed_time(now);
        self.ttl.adjust(nodes.clone().count(), now);
        self.floor = None;
        let joined = std::mem::replace(&mut self.adopted, true);
        let silent_leader = self.silent_leader.take();
        for node in nodes.clone() {
            if !self.leases.contains_key(node) && self.leases.len() < MAX_LEASES {
                self.leases.insert(node.clone(), Lease { joined, ..Lease::granted(now) });
            }
        }
        if let Some((node, since)) = silent_leader
            && let Some(lease) = self.leases.get_mut(node.as_str()).filter(|lease| !lease.heard)
        {
            let longest = lease_ttl().saturating_sub(stretched(FORMER_LEADER_GRACE));
            // An agent in a large cluster sends nothing until it is probed, which begins only now.
            let began = self.recording_since.filter(|_| self.ttl.extension().is_zero()).unwrap_or(now);
            lease.renewed_at = began - began.saturating_duration_since(since).min(longest);
        }
        let exists: BTreeSet<&Arc<str>> = nodes.collect();
        self.leases
            .retain(|name, l| exists.contains(name) || now.saturating_duration_since(l.renewed_at) < FORGET_AFTER);
    }

    /// A heartbeat that a member received at `now`. O(log nodes).
    pub fn renew(&mut self, node: &str, instance: &str, now: Instant) -> Result<Grant, LeaseError> {
        let term = self.term.ok_or(LeaseError::NotLeader)?;
        let ttl = self.ttl();
        let probed = self.probes.get(node).copied();
        if let Some(lease) = self.leases.get_mut(node) {
            let start = start_of_base_ttl(lease, self.ttl.extension(), probed);
            let was_overdue = now.saturating_duration_since(start) >= overdue_after();
            let (is_first, joined) = (!lease.heard, lease.joined);
            if now.saturating_duration_since(lease.renewed_at) >= ttl {
                lease.alive_since = now;
                self.floor = None;
            }
            // Two members may forward heartbeats of one node out of order.
            lease.renewed_at = lease.renewed_at.max(now);
            lease.heard = true;
            if lease.instance != instance {
                lease.instance = instance.to_owned();
            }
            let is_postponed = is_first && joined && self.postpone(now);
            let recovered = was_overdue || (is_first && !is_postponed);
            return Ok(Grant { ttl, term, recovered });
        }
        self.insert(node, Lease { heard: true, instance: instance.to_owned(), ..Lease::granted(now) })?;
        Ok(Grant { ttl, term, recovered: !self.postpone(now) })
    }

    /// A netd says up to which revision it has acted. Answers the smallest such revision of all
    /// nodes whose lease is alive; a live node that has not said anything counts as 0.
    /// O(log nodes), amortized.
    pub fn report(&mut self, node: &str, applied_revision: u64, now: Instant) -> Result<u64, LeaseError> {
        self.term.ok_or(LeaseError::NotLeader)?;
        match self.leases.get_mut(node) {
            // A netd that restored an older state after a restart really knows less again.
            Some(lease) => {
                lease.applied_revision = Some(applied_revision);
                self.floor.take_if(|floor| applied_revision < floor.revision);
            }
            None => self.insert(node, Lease { applied_revision: Some(applied_revision), ..Lease::granted(now) })?,
        }
        let behind = self.holding_up(now);
        if !behind.is_empty() {
            tracing::warn!(nodes = ?behind,
                "netd on these nodes is over a minute behind, although their agents are running; this delays the reuse \
                 of Pod addresses on all nodes. Check that trellis-netd is running there");
        }
        if let Some(floor) = &mut self.floor {
            floor.reports_since += 1;
        }
        Ok(self.recent_floor(now))
    }

    /// [`LeaseTable::floor`] as of at most a tick ago. Whatever could lower it drops the cached value.
    pub(super) fn recent_floor(&mut self, now: Instant) -> u64 {
        let reports = self.leases.len() / FLOOR_FRACTION;
        let is_recent = |floor: &&CachedFloor| now < floor.at + TICK && floor.reports_since <= reports;
        if let Some(floor) = self.floor.as_ref().filter(is_recent) {
            return floor.revision;
        }
        #[cfg(test)]
        {
            self.floor_scans += 1;
        }
        self.floor.insert(CachedFloor { revision: self.floor(now), at: now, reports_since: 0 }).revision
    }

    /// Live nodes whose netd is not yet where the furthest one was a minute ago; looks once a
    /// minute, and answers none in between.
    fn holding_up(&mut self, now: Instant) -> Vec<Arc<str>> {
        if self.looked.is_some_and(|(at, _)| now.saturating_duration_since(at) < HELD_UP_AFTER) {
            return Vec::new();
        }
        let furthest = self.leases.values().filter_map(|l| l.applied_revision).max().unwrap_or(0);
        let Some((at, wanted)) = self.looked.replace((now, furthest)) else { return Vec::new() };
        let behind = self.leases.iter().filter(|(_, l)| {
            let alive = now.saturating_duration_since(l.renewed_at) < self.ttl() && l.alive_since <= at;
            alive && l.applied_revision.unwrap_or(0) < wanted
        });
        behind.map(|(node, _)| node.clone()).take(MAX_NAMED).collect()
    }

    /// What a netd whose [`LeaseTable::report`] was taken says of its routes; `None`: nothing. Answers
    /// whether that is news.
    pub fn set_reach(&mut self, node: &str, reach: Option<Reach>) -> bool {
        let Some(lease) = self.leases.get_mut(node) else { return false };
        if lease.reach.as_deref() == reach.as_ref() {
            return false;
        }
        lease.reach = reach.map(Arc::new);
        true
    }

    /// What each netd says of its routes. O(nodes).
    pub fn reach(&self) -> Reports {
        self.leases.iter().filter_map(|(node, l)| Some((node.clone(), l.reach.clone()?))).collect()
    }

    /// The smallest applied revision of the netds of live nodes; 0 while one is unknown, and before
    /// the term's first [`LeaseTable::adopt`]: who has not spoken yet may be behind.
    pub fn floor(&self, now: Instant) -> u64 {
        if !self.adopted {
            return 0;
        }
        let alive = self.leases.values().filter(|l| now.saturating_duration_since(l.renewed_at) < self.ttl());
        alive.map(|l| l.applied_revision.unwrap_or(0)).min().unwrap_or(0)
    }

    /// For each agent that was heard in this term, the time from which its lease lasts the base TTL. For a longer lease
    /// that is after its renewal, and may be in the future. O(nodes).
    pub fn renewals(&self) -> BTreeMap<Arc<str>, Instant> {
        self.starts(true)
    }

    /// Call this before [`LeaseTable::renewals`]. O(nodes).
    pub(super) fn observe(&mut self, now: Instant) -> Observation {
        self.skip_missed_time(now);
        self.postponed_until = None;
        Observation { at: Some(now), granted: self.starts(false) }
    }

    fn starts(&self, heard: bool) -> BTreeMap<Arc<str>, Instant> {
        let start = |node, lease| start_of_base_ttl(lease, self.ttl.extension(), self.probes.get(node).copied());
        self.leases.iter().filter(|(_, l)| l.heard == heard).map(|(node, l)| (node.clone(), start(node, l))).collect()
    }

    fn insert(&mut self, node: &str, lease: Lease) -> Result<(), LeaseError> {
        if self.leases.len() >= MAX_LEASES {
            return Err(LeaseError::Full { node: node.to_owned() });
        }
        self.leases.insert(Arc::from(node), Lease { joined: self.adopted, ..lease });
        self.floor = None;
        Ok(())
    }
}

fn start_of_base_ttl(lease: &Lease, extension: Duration, probed: Option<Instant>) -> Instant {
    let unprobed = lease.renewed_at + extension;
    probed.map_or(unprobed, |since| since.clamp(lease.renewed_at, unprobed))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn only_a_leader_grants() {
        let mut t = LeaseTable::default();
        let now = Instant::now();
        assert_eq!(t.renew("n1", "a", now), Err(LeaseError::NotLeader));
        assert_eq!(t.report("n1", 5, now), Err(LeaseError::NotLeader));
        t.begin(3);
        assert_eq!(t.renew("n1", "a", now).unwrap(), Grant { ttl: LEASE_TTL, term: 3, recovered: true });
        assert!(!t.renew("n1", "a", now + ms(400)).unwrap().recovered);
        assert!(t.renew("n1", "a", now + ms(400) + OVERDUE_AFTER).unwrap().recovered);
        t.end();
        assert_eq!(t.renew("n1", "a", now), Err(LeaseError::NotLeader));
    }

    #[test]
    fn a_new_term_starts_every_lease_afresh() {
        let mut t = LeaseTable::default();
        let now = Instant::now();
        t.begin(1);
        t.renew("n1", "a", now).unwrap();
        t.begin(2);
        let later = now + ms(5_000);
        let nodes: Vec<Arc<str>> = vec![Arc::from("n1"), Arc::from("n2")];
        t.adopt(nodes.iter(), later);
        assert!(t.renewals().is_empty(), "granted, but nobody was heard yet");
        assert!(t.renew("n1", "a", later).unwrap().recovered, "the first word of a term is news");
        assert_eq!(t.renewals().into_values().collect::<Vec<_>>(), vec![later]);
    }

    #[test]
    fn the_floor_is_the_slowest_live_netd() {
        let mut t = LeaseTable::default();
        let now = Instant::now();
        t.begin(1);
        t.renew("n1", "a", now).unwrap();
        assert_eq!(t.report("n1", 10, now).unwrap(), 0, "who else there is, is not known yet");
        let nodes: [Arc<str>; 2] = [Arc::from("n1"), Arc::from("n2")];
        t.adopt(nodes.iter(), now);
        t.renew("n2", "b", now).unwrap();
        assert_eq!(t.report("n1", 10, now).unwrap(), 0, "n2 has said nothing yet");
        assert_eq!(t.report("n2", 7, now).unwrap(), 7);
        assert_eq!(t.report("n2", 12, now).unwrap(), 10);
        let later = now + LEASE_TTL;
        t.renew("n2", "b", later).unwrap();
        assert_eq!(t.floor(later), 12, "n1's lease ended, it no longer holds anybody back");
        assert_eq!(t.floor(later + LEASE_TTL), 0, "nobody alive: nothing is promised");
        t.begin(2);
        assert_eq!(t.report("n2", 12, later).unwrap(), 0, "the next term begins anew");
    }

    #[test]
    fn who_holds_up_the_others_is_told_once_a_minute() {
        let mut t = LeaseTable::default();
        let start = Instant::now();
        t.begin(1);
        let mut at = |second: u64, applied: &[(&str, u64)], alive: &[&str]| {
            let now = start + ms(second * 1000);
            for node in alive {
                t.renew(node, "a", now).unwrap();
            }
            for (node, revision) in applied {
                t.leases.get_mut(*node).unwrap().applied_revision = Some(*revision);
            }
            t.holding_up(now).iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
        };
        // Agents renew all the time, at the seconds that matter here.
        let all = ["n1", "n2", "n3"];
        assert_eq!(at(0, &[("n1", 10), ("n2", 9), ("n3", 10)], &all), "", "nobody was late yet");
        for second in 1..60 {
            assert_eq!(at(second, &[("n1", 20), ("n3", 15)], &all), "");
        }
        assert_eq!(at(60, &[], &all), "n2", "n3 is behind, but not by a minute");
        for second in 61..120 {
            assert_eq!(at(second, &[("n3", 20)], &["n1", "n3"]), "", "told a moment ago");
        }
        assert_eq!(at(120, &[], &["n1", "n3", "n4"]), "", "n2 is dead, n4 has only just come");
    }

    #[test]
    fn what_a_netd_says_of_its_routes_lasts_for_the_term() {
        let mut t = LeaseTable::default();
        let now = Instant::now();
        t.begin(1);
        let far = Reach { network: "10.0.0.0/24".into(), unrouted: [("n2".into(), "10.9.0.2".into())].into() };
        assert!(!t.set_reach("n1", Some(far.clone())), "nobody of that name has reported");
        t.report("n1", 1, now).unwrap();
        assert!(t.set_reach("n1", Some(far.clone())));
        assert!(!t.set_reach("n1", Some(far.clone())), "no news");
        assert_eq!(t.reach().into_values().collect::<Vec<_>>(), [Arc::new(far)]);
        assert!(t.set_reach("n1", None), "an older netd took its place");
        assert!(t.reach().is_empty());
        t.set_reach("n1", Some(Reach::default()));
        t.begin(2);
        assert!(t.reach().is_empty());
    }

    #[test]
    fn leases_of_nodes_that_never_existed_are_forgotten() {
        let mut t = LeaseTable::default();
        let now = Instant::now();
        t.begin(1);
        t.renew("ghost", "a", now).unwrap();
        let nodes: Vec<Arc<str>> = vec![];
        t.adopt(nodes.iter(), now + ms(59_000));
        assert_eq!(t.renewals().len(), 1);
        t.adopt(nodes.iter(), now + ms(60_000));
        assert!(t.renewals().is_empty());
    }
}
