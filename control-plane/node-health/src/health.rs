//! Node health, from gossip and lease together. Immediate eviction needs both to report the node dead.
//!
//! | gossip          | lease   | health                                              |
//! |-----------------|---------|-----------------------------------------------------|
//! | alive, unknown  | alive   | `Healthy`                                           |
//! | dead            | alive   | `Cut`: NetworkUnavailable, nothing evicted          |
//! | alive, unknown  | expired | `Silent`: NotReady, evict after 40 s                |
//! | dead            | expired | `Dead`: Unknown, evict and replace now              |
//!
//! Two refinements. `Dead` is sticky while the lease stays expired and gossip does not say
//! *alive*: netd forgets the dead after a while, and forgetting is no news. And when gossip
//! says dead of more than half of the nodes whose leases are alive, it is our netd that is cut
//! off, so its opinion counts as unknown.
//!
//! A node that went while no netd was there to see it (all lost power, and it did not return) is in
//! nobody's view. `Silent` for 40 s, and absent for 5 s where all that live are known, it is `Dead` too.
//!
//! With a grace period (the setting `node-monitor-grace-period`) gossip is ignored, as Kubernetes has none: a node is
//! `Healthy` until its agent has been silent for that long, and then `Dead`. A node's own grace period replaces the
//! cluster's.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use trellis_proto::patience::stretched;

use super::gossip::{GossipView, Liveness};
use super::leases::{Observation, lease_ttl, overdue_after};
use super::pause::{Absence, Census, KUBERNETES_GRACE_PERIOD, MassFailure, Pause};

/// An agent that fails over to another member may miss its lease by one connection timeout
/// (0.5 + 0.5 s); only a silence longer than that makes a node NotReady that gossip sees alive.
pub(crate) const SILENT_HOLD: Duration = Duration::from_millis(800);

/// A silent node that gossip does not know is held for dead after this: as long as one that it sees alive may be silent
/// before its Pods are evicted.
pub(crate) const ABSENT_HOLD: Duration = Duration::from_secs(40);

/// … and after gossip has lacked it for this long: a netd that has just begun knows itself alone, and meets the others
/// one after another.
pub(crate) const MEETING_HOLD: Duration = Duration::from_secs(5);

/// What the control plane holds of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeHealth {
    /// Leases come, gossip does not object.
    Healthy,
    /// Leases come, gossip says dead: its pod network is cut.
    Cut,
    /// Leases stopped, gossip does not say dead.
    Silent,
    /// Leases stopped and gossip says dead.
    Dead,
}

/// The table, without memory.
pub fn judge(gossip: Liveness, lease_alive: bool) -> NodeHealth {
    match (gossip, lease_alive) {
        (Liveness::Dead, true) => NodeHealth::Cut,
        (_, true) => NodeHealth::Healthy,
        (Liveness::Dead, false) => NodeHealth::Dead,
        (_, false) => NodeHealth::Silent,
    }
}

/// A node as the monitor follows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HealthRecord {
    /// The health.
    pub health: NodeHealth,
    /// Since when this leader holds it.
    pub since: Instant,
    /// Since when gossip, believed and complete, lacks the node; `None`: it does not.
    pub absent_since: Option<Instant>,
}

impl HealthRecord {
    /// When a silent node is dead, if gossip lacks it until then.
    fn dead_if_absent(&self) -> Instant {
        let silent = self.since + stretched(ABSENT_HOLD);
        self.absent_since.map_or(silent, |since| silent.max(since + stretched(MEETING_HOLD)))
    }
}

/// Everything the assessment is made from.
#[derive(Debug, Clone, Default)]
pub struct Signals {
    /// From when each lease lasts the base TTL.
    pub renewed: BTreeMap<Arc<str>, Instant>,
    /// What gossip says; `None` without a view.
    pub gossip: Option<Arc<GossipView>>,
}

#[derive(Debug, Default)]
struct Known {
    /// `None`: lost before this leader's time, and not heard since.
    renewed: BTreeMap<Arc<str>, Option<Instant>>,
    /// Who renewed in this leader's time; the others were only granted a lease when it began.
    heard: BTreeSet<Arc<str>>,
    /// When the leases were read; they do not age beyond it.
    observed_at: Option<Instant>,
    gossip: Option<Arc<GossipView>>,
}

/// Follows the health of every node.
#[derive(Debug, Default)]
pub struct HealthMonitor {
    tracks: BTreeMap<Arc<str>, HealthRecord>,
    signals: Known,
    lost: usize,
    absences: BTreeMap<Arc<str>, Absence>,
    mass_failure: MassFailure,
    gossip_trusted: bool,
    /// The view has every node that renewed its lease lately: one that it lacks is not only new to our netd.
    gossip_complete: bool,
    /// Zero: gossip decides.
    grace_period: Duration,
    node_grace_periods: BTreeMap<Arc<str>, Duration>,
}

impl HealthMonitor {
    /// Takes effect with the next assessment.
    pub fn set_grace_period(&mut self, grace_period: Duration) {
        self.grace_period = grace_period;
    }

    /// Sets or removes a node's own grace period, and returns whether that is a change.
    pub fn set_node_grace_period(&mut self, node: &Arc<str>, grace_period: Option<Duration>) -> bool {
        let previous = match grace_period {
            Some(period) => self.node_grace_periods.insert(node.clone(), period),
            None => self.node_grace_periods.remove(node),
        };
        previous != grace_period
    }

    fn grace_period(&self, node: &str) -> Duration {
        self.node_grace_periods.get(node).copied().unwrap_or(self.grace_period)
    }

    /// By how much the grace period lengthens the node's lease.
    fn lease_extension(&self, node: &str) -> Duration {
        self.grace_period(node).saturating_sub(lease_ttl())
    }

    /// The nodes without a grace period. A lengthened lease does not show that its node lives, so it cannot contradict gossip.
    fn judged_by_gossip(&self) -> impl Iterator<Item = &Arc<str>> {
        self.tracks.keys().filter(|node| self.grace_period(node).is_zero())
    }

    /// A node exists; `prior` is what an earlier leader wrote into its object. Who was well gets
    /// a whole lease from now on; who was lost stays so until its agent is heard.
    pub fn add(&mut self, node: &Arc<str>, prior: NodeHealth, now: Instant) {
        self.tracks.entry(node.clone()).or_insert(HealthRecord { health: prior, since: now, absent_since: None });
        if matches!(prior, NodeHealth::Healthy | NodeHealth::Cut) {
            self.signals.renewed.entry(node.clone()).or_insert(Some(now));
        } else {
            self.signals.renewed.entry(node.clone()).or_insert(None);
        }
    }

    /// A node exists no more.
    pub fn remove(&mut self, node: &str) {
        self.tracks.remove(node);
        self.signals.renewed.remove(node);
        self.signals.heard.remove(node);
        self.node_grace_periods.remove(node);
        self.absences.remove(node);
    }

    /// What is held of `node`.
    pub fn track(&self, node: &str) -> Option<HealthRecord> {
        self.tracks.get(node).copied()
    }

    /// Whether there is a [`HealthMonitor::pause`].
    pub fn suspended(&self) -> bool {
        self.pause().is_some()
    }

    /// Why failover is paused, as of the last assessment.
    pub fn pause(&self) -> Option<Pause> {
        self.mass_failure.pause
    }

    /// How much sooner than Kubernetes this monitor notices a failure. Both count from the last heartbeat.
    pub fn lead(&self) -> Duration {
        KUBERNETES_GRACE_PERIOD.saturating_sub(self.grace_period.max(lease_ttl()))
    }

    /// `None` for a Ready node. An excused node stays so until then. Returns whether an assessment is needed.
    pub fn set_absence(&mut self, node: &Arc<str>, absence: Option<Absence>, now: Instant) -> bool {
        match absence {
            None => self.absences.remove(node).is_some(),
            Some(absence) => {
                !self.is_excused(node, now) && self.absences.insert(node.clone(), absence) != Some(absence)
            }
        }
    }

    /// Whether the node's absence is planned or old.
    pub fn is_excused(&self, node: &str, now: Instant) -> bool {
        self.absences.get(node).and_then(|absence| absence.excused_from).is_some_and(|from| from <= now)
    }

    /// Comes with each [`HealthMonitor::set_signals`] of a running leader.
    pub fn set_observation(&mut self, observation: &Observation) {
        self.signals.observed_at = observation.at;
        for (node, at) in &observation.granted {
            // A node that was lost before this term stays lost.
            if let Some(Some(known)) = self.signals.renewed.get_mut(node) {
                *known = *at;
            }
        }
    }

    /// New signals. Nodes without a lease in them keep the renewal known before.
    pub fn set_signals(&mut self, signals: Signals) {
        for (node, at) in signals.renewed {
            if let Some(known) = self.signals.renewed.get_mut(&node) {
                *known = Some(at);
                self.signals.heard.insert(node);
            }
        }
        self.signals.gossip = signals.gossip;
    }

    /// Judges every node again and answers those whose health changed. O(nodes).
    pub fn assess(&mut self, now: Instant) -> Vec<Arc<str>> {
        self.gossip_trusted = self.trust_gossip(now);
        self.gossip_complete = self.knows_the_living(now);
        let mut changed = Vec::new();
        let (mut census, mut awaited) = (Census::default(), 0);
        let mut granted_lease_ended = false;
        let names: Vec<Arc<str>> = self.tracks.keys().cloned().collect();
        for node in names {
            let age = self.age(&node, now);
            let gossip = match self.grace_period(&node) {
                Duration::ZERO => self.gossip_says(&node),
                _ if age < lease_ttl() => Liveness::Alive,
                _ => Liveness::Dead,
            };
            let Some(track) = self.tracks.get_mut(&node) else { continue };
            track.absent_since = (gossip == Liveness::Absent).then(|| track.absent_since.unwrap_or(now));
            let next = step(*track, gossip, age, now);
            if next != track.health {
                *track = HealthRecord { health: next, since: now, ..*track };
                changed.push(node.clone());
            }
            if self.is_excused(&node, now) {
                continue;
            }
            // Who is not heard yet may be turning from the dead leader to another member, which
            // takes more than one renewal. If many are lost, their leases end together.
            let heard = self.signals.heard.contains(&node);
            let overdue = age >= overdue_after() && heard;
            let down = matches!(next, NodeHealth::Dead | NodeHealth::Silent);
            let failed = down || self.absences.get(&node).is_some_and(|absence| absence.is_self_reported);
            census.nodes += 1;
            census.failed += usize::from(failed);
            census.suspected += usize::from(failed || overdue);
            awaited += usize::from(!heard && !failed);
            granted_lease_ended |= !heard && down && age != Duration::MAX;
        }
        // The former leader's lease ends before the others', whose nodes may have been cut off with it.
        if granted_lease_ended {
            census.suspected += awaited;
        }
        self.lost = census.suspected;
        self.mass_failure.update(census, self.lead(), now);
        changed
    }

    /// When the passing of time alone may change a health or the suspension. O(nodes).
    pub fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let anybody_lost = self.lost > 0;
        let steps = self.tracks.iter().filter_map(|(node, track)| {
            let renewed = (*self.signals.renewed.get(node)?)? + self.lease_extension(node);
            let age = self.age(node, now);
            let marks: &[Duration] = match track.health {
                NodeHealth::Dead | NodeHealth::Silent => &[],
                _ if anybody_lost => {
                    &[overdue_after(), lease_ttl(), lease_ttl().saturating_add(stretched(SILENT_HOLD))]
                }
                _ => &[lease_ttl(), lease_ttl().saturating_add(stretched(SILENT_HOLD))],
            };
            marks.iter().find(|m| **m > age).map(|m| renewed + *m)
        });
        let silent = self.tracks.values().filter(|track| track.health == NodeHealth::Silent);
        let absent = silent.map(HealthRecord::dead_if_absent).filter(|at| *at > now);
        let excuses = self.absences.values().filter_map(|absence| absence.excused_from);
        let pauses = excuses.chain(self.mass_failure.deadlines()).filter(|at| *at > now);
        steps.chain(absent).chain(pauses).min()
    }

    fn age(&self, node: &str, now: Instant) -> Duration {
        let now = self.signals.observed_at.map_or(now, |at| at.min(now));
        match self.signals.renewed.get(node) {
            Some(Some(at)) => now.saturating_duration_since(*at + self.lease_extension(node)),
            Some(None) => Duration::MAX,
            None => Duration::ZERO,
        }
    }

    fn gossip_says(&self, node: &str) -> Liveness {
        match &self.signals.gossip {
            Some(view) if self.gossip_trusted => match view.liveness(node) {
                Liveness::Absent if !self.gossip_complete => Liveness::Unknown,
                said => said,
            },
            _ => Liveness::Unknown,
        }
    }

    fn knows_the_living(&self, now: Instant) -> bool {
        let Some(view) = &self.signals.gossip else { return false };
        let mut living = self.judged_by_gossip().filter(|node| self.age(node, now) < overdue_after());
        living.all(|node| view.liveness(node) == Liveness::Alive)
    }

    fn trust_gossip(&self, now: Instant) -> bool {
        let Some(view) = &self.signals.gossip else { return false };
        let mut living = 0;
        let mut contradicted = 0;
        for node in self.judged_by_gossip() {
            if self.age(node, now) < lease_ttl() {
                living += 1;
                // A node killed a moment ago still has its lease: only one that renewed lately
                // contradicts gossip.
                let renewed_lately = self.age(node, now) < overdue_after();
                contradicted += usize::from(renewed_lately && view.liveness(node) == Liveness::Dead);
            }
        }
        contradicted * 2 <= living || contradicted < 2
    }
}

fn step(track: HealthRecord, gossip: Liveness, age: Duration, now: Instant) -> NodeHealth {
    let alive = age < lease_ttl();
    let before = track.health;
    match judge(gossip, alive) {
        // netd forgot the dead: nothing new was learnt.
        NodeHealth::Silent if before == NodeHealth::Dead && gossip != Liveness::Alive => NodeHealth::Dead,
        NodeHealth::Silent
            if before == NodeHealth::Silent && gossip == Liveness::Absent && now >= track.dead_if_absent() =>
        {
            NodeHealth::Dead
        }
        NodeHealth::Silent if before != NodeHealth::Silent && age < lease_ttl() + stretched(SILENT_HOLD) => before,
        // An agent that died with its lease fresh may still be renewed by a packet in flight.
        other => other,
    }
}

#[cfg(test)]
#[path = "health_tests.rs"]
mod tests;
