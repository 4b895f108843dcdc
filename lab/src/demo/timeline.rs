//! Turns observations into the timeline of a failover.
//!
//! The time of an observation is the time of its event only if the demo was looking when the event happened.
//! Otherwise it is an upper bound, and is printed as one.

use std::{
    collections::BTreeSet,
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use trellis_proto::netd::Liveness;

/// A longer gap in the observation makes a time an upper bound.
pub(super) const TOLERANCE: Duration = Duration::from_millis(500);
const BOUND_NOTE: &str =
    "   <= marks an upper bound: the demo was reconnecting or delayed, and may have seen the event late";
const HANG_NOTE: &str =
    "   the client with the open connection got no answer; is the setting reset-lost-connections off?";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Gossip(usize),
    Node,
    Pods,
    Client,
}

pub(super) enum Seen {
    /// The watch has delivered the existing objects, or the client is connected.
    Synced(Source),
    /// The demo itself did not run.
    Stall {
        since: Instant,
    },
    Gossip {
        observer: usize,
        liveness: Liveness,
    },
    NodeLost {
        status: &'static str,
    },
    Pod {
        uid: String,
        name: String,
        node: Option<String>,
        ready: bool,
    },
    /// The client's connection has ended, and the Service has answered it.
    Reconnected {
        answer: String,
    },
}

pub(super) struct Observation {
    pub(super) at: Instant,
    /// It came from a watch that was catching up.
    pub(super) delayed: bool,
    pub(super) seen: Seen,
}

struct Event {
    at: Instant,
    delayed: bool,
    what: String,
}

#[derive(Default)]
pub(super) struct Timeline {
    victim: String,
    observers: usize,
    synced: BTreeSet<Source>,
    /// UIDs of the Pods from before the power cut, including terminating ones. None of them is a replacement.
    existing: BTreeSet<String>,
    cut: Option<Instant>,
    events: Vec<Event>,
    stalls: Vec<RangeInclusive<Instant>>,
    suspected: bool,
    dead: BTreeSet<usize>,
    node_lost: bool,
    client_waits: bool,
    bound: BTreeSet<String>,
    ready: BTreeSet<String>,
    /// The index in `events` of the first replacement that became Ready.
    first_ready: Option<usize>,
}

impl Timeline {
    pub(super) fn new(victim: &str, observers: usize) -> Self {
        Self { victim: victim.to_owned(), observers, ..Self::default() }
    }

    pub(super) fn expect_client(&mut self) {
        self.client_waits = true;
    }

    pub(super) fn client_waits(&self) -> bool {
        self.client_waits
    }

    /// Whether both API watches and the client's connection are open, and every observer has seen the victim alive.
    pub(super) fn is_synced(&self) -> bool {
        self.synced.len() == self.observers + 2 + usize::from(self.client_waits)
    }

    pub(super) fn start(&mut self, cut: Instant) {
        self.cut = Some(cut);
    }

    pub(super) fn ready_replacements(&self) -> usize {
        self.ready.len()
    }

    pub(super) fn is_known_everywhere(&self) -> bool {
        self.node_lost && self.dead.len() == self.observers
    }

    pub(super) fn record(&mut self, Observation { at, delayed, seen }: Observation) {
        if self.cut.is_none_or(|cut| at < cut) {
            return self.record_baseline(seen);
        }
        let victim = &self.victim;
        let mut add = |what| self.events.push(Event { at, delayed, what });
        match seen {
            // What queued up during a stall is read just after it.
            Seen::Stall { since } => self.stalls.push(since..=at + TOLERANCE),
            Seen::Gossip { liveness: Liveness::Suspect, .. } if !self.suspected => {
                self.suspected = true;
                add(format!("suspected: another node's probes of {victim} go unanswered"));
            }
            Seen::Gossip { observer, liveness: Liveness::Dead } if self.dead.insert(observer) => {
                if self.dead.len() == 1 {
                    add(format!("detected: the first node declares {victim} dead"));
                }
                if self.dead.len() == self.observers {
                    add(format!("detected by all {} other nodes", self.observers));
                }
            }
            Seen::NodeLost { status } if !self.node_lost => {
                self.node_lost = true;
                add(format!("the control plane agrees: {victim} is {status}, its Pods are replaced"));
            }
            Seen::Pod { uid, name, node: Some(node), ready } if !self.existing.contains(&uid) && node != *victim => {
                if self.bound.insert(uid.clone()) {
                    add(format!("scheduled: {name} on {node}"));
                }
                if ready && self.ready.insert(uid) {
                    add(format!("running: {name} is Ready on {node}"));
                    self.first_ready.get_or_insert(self.events.len() - 1);
                }
            }
            Seen::Reconnected { answer } => {
                self.client_waits = false;
                add(format!("reconnected: the client has its next answer, from {answer}"));
            }
            _ => {}
        }
    }

    fn record_baseline(&mut self, seen: Seen) {
        match seen {
            Seen::Synced(source) => self.synced.insert(source),
            Seen::Gossip { observer, liveness: Liveness::Alive } => self.synced.insert(Source::Gossip(observer)),
            Seen::Pod { uid, .. } => self.existing.insert(uid),
            _ => return,
        };
    }

    /// Adds the success of requests that were repeated during `probing`. Unless they began as soon as a replacement was
    /// Ready, earlier ones might have succeeded too.
    pub(super) fn record_probe(&mut self, probing: RangeInclusive<Instant>, what: String) {
        let ready = self.first_ready.map(|index| &self.events[index]);
        let delayed = ready.is_none_or(|ready| self.is_upper_bound(ready) || *probing.start() > ready.at + TOLERANCE);
        self.events.push(Event { at: *probing.end(), delayed, what });
    }

    fn is_upper_bound(&self, event: &Event) -> bool {
        event.delayed || self.stalls.iter().any(|stall| stall.contains(&event.at))
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let Some(cut) = self.cut else { return Vec::new() };
        let mut events: Vec<&Event> = self.events.iter().collect();
        events.sort_by_key(|event| event.at);
        let mut lines = Vec::new();
        for event in &events {
            let mark = if self.is_upper_bound(event) { "<= " } else { "" };
            let time = format!("{mark}{:.2}", (event.at - cut).as_secs_f64());
            lines.push(format!("{time:>9} s  {}", event.what));
        }
        if events.iter().any(|event| self.is_upper_bound(event)) {
            lines.push(BOUND_NOTE.to_owned());
        }
        if self.client_waits {
            lines.push(HANG_NOTE.to_owned());
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn gossip(observer: usize, liveness: Liveness) -> Seen {
        Seen::Gossip { observer, liveness }
    }

    fn pod(uid: &str, node: Option<&str>, ready: bool) -> Seen {
        Seen::Pod { uid: uid.to_owned(), name: format!("web-{uid}"), node: node.map(str::to_owned), ready }
    }

    fn live(at: Instant, seen: Seen) -> Observation {
        Observation { at, delayed: false, seen }
    }

    fn started() -> (Timeline, Instant) {
        let (mut timeline, cut) = (Timeline::new("n4", 2), Instant::now() + SECOND);
        timeline.start(cut);
        (timeline, cut)
    }

    fn times(timeline: &Timeline) -> Vec<String> {
        timeline.lines().iter().filter_map(|line| Some(line.split_once(" s  ")?.0.trim().to_owned())).collect()
    }

    #[test]
    fn the_power_cut_waits_for_every_watch() {
        let mut timeline = Timeline::new("n4", 2);
        for seen in [
            Seen::Synced(Source::Node),
            Seen::Synced(Source::Node),
            gossip(0, Liveness::Alive),
            gossip(1, Liveness::Dead),
            Seen::Synced(Source::Pods),
            gossip(1, Liveness::Alive),
        ] {
            assert!(!timeline.is_synced());
            timeline.record(live(Instant::now(), seen));
        }
        assert!(timeline.is_synced());
    }

    #[test]
    fn each_event_after_the_cut_is_printed_once() {
        let (mut timeline, cut) = started();
        timeline.record(live(cut - SECOND, pod("old", Some("n2"), false)));
        timeline.record(live(cut - SECOND, gossip(0, Liveness::Dead)));
        let lost = || Seen::NodeLost { status: "Unknown" };
        let all = [
            gossip(0, Liveness::Alive),
            gossip(1, Liveness::Suspect),
            gossip(0, Liveness::Suspect),
            gossip(1, Liveness::Dead),
            gossip(1, Liveness::Dead),
            gossip(0, Liveness::Dead),
            lost(),
            lost(),
            // One that was there before, one not bound yet, one on the node that is gone.
            pod("old", Some("n2"), true),
            pod("new", None, false),
            pod("torn", Some("n4"), true),
            pod("new", Some("n2"), false),
            pod("new", Some("n2"), true),
            pod("new", Some("n2"), true),
        ];
        for (at, seen) in (1_u32..).zip(all) {
            timeline.record(live(cut + SECOND * at, seen));
        }
        timeline.record_probe(cut + SECOND * 13..=cut + SECOND * 15, "answering".to_owned());
        assert_eq!(
            timeline.lines(),
            [
                "     2.00 s  suspected: another node's probes of n4 go unanswered",
                "     4.00 s  detected: the first node declares n4 dead",
                "     6.00 s  detected by all 2 other nodes",
                "     7.00 s  the control plane agrees: n4 is Unknown, its Pods are replaced",
                "    12.00 s  scheduled: web-new on n2",
                "    13.00 s  running: web-new is Ready on n2",
                "    15.00 s  answering",
            ]
        );
        assert_eq!((timeline.ready_replacements(), timeline.is_known_everywhere()), (1, true));
    }

    #[test]
    fn a_replayed_event_and_the_probes_that_waited_for_it_are_upper_bounds() {
        let (mut timeline, cut) = started();
        timeline.record(live(cut + SECOND, pod("new", Some("n2"), false)));
        timeline.record(Observation { delayed: true, ..live(cut + SECOND * 12, pod("new", Some("n2"), true)) });
        timeline.record_probe(cut + SECOND * 12..=cut + SECOND * 13, "answering".to_owned());
        assert_eq!(times(&timeline), ["1.00", "<= 12.00", "<= 13.00"]);
        assert_eq!(timeline.lines()[3], BOUND_NOTE);
    }

    #[test]
    fn the_client_connects_before_the_cut_and_is_reported_with_or_without_an_answer() {
        let mut timeline = Timeline::new("n4", 0);
        timeline.expect_client();
        for source in [Source::Node, Source::Pods, Source::Client] {
            assert!(!timeline.is_synced());
            timeline.record(live(Instant::now(), Seen::Synced(source)));
        }
        assert!(timeline.is_synced());
        let cut = Instant::now();
        timeline.start(cut);
        assert_eq!(timeline.lines(), [HANG_NOTE]);
        timeline.record(live(cut + SECOND, Seen::Reconnected { answer: "pod a".to_owned() }));
        assert_eq!(timeline.lines(), ["     1.00 s  reconnected: the client has its next answer, from pod a"]);
    }

    #[test]
    fn a_stall_and_a_late_probe_give_upper_bounds() {
        let (mut timeline, cut) = started();
        timeline.record(live(cut + SECOND * 4, pod("new", Some("n2"), false)));
        timeline.record(live(cut + SECOND * 4, Seen::Stall { since: cut + SECOND }));
        timeline.record(live(cut + SECOND * 5, pod("new", Some("n2"), true)));
        timeline.record_probe(cut + SECOND * 8..=cut + SECOND * 9, "answering".to_owned());
        timeline.record(live(cut + SECOND * 6, gossip(0, Liveness::Dead)));
        assert_eq!(times(&timeline), ["<= 4.00", "5.00", "6.00", "<= 9.00"]);
    }
}
