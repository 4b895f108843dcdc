//! The lease table and the health monitor together, on a simulated clock.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::expiry::TICK;
use super::health::Signals;
use super::leases::{LEASE_TTL, MAX_PROBES};
use super::{GossipView, HealthMonitor, NodeHealth, leases::LeaseTable};

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

struct Leader {
    now: Instant,
    table: LeaseTable,
    monitor: HealthMonitor,
    nodes: Vec<Arc<str>>,
    next_heartbeat: Vec<Instant>,
    /// Nodes whose agents send nothing.
    silent: BTreeSet<usize>,
    /// Nodes that gossip declares dead.
    dead: BTreeSet<usize>,
    heartbeats: usize,
    changes: usize,
}

impl Leader {
    /// `former`: node 0 had the previous leader, which has been silent for so long.
    fn elected(count: usize, former: Option<Duration>) -> Self {
        let now = Instant::now() + Duration::from_secs(60);
        let nodes: Vec<Arc<str>> = (0..count).map(|n| format!("n{n}").into()).collect();
        let (mut table, mut monitor) = (LeaseTable::default(), HealthMonitor::default());
        table.set_silent_leader(former.map(|silence| ("n0", now - silence)));
        table.begin(2);
        table.tick(&[], now);
        table.adopt(nodes.iter(), now);
        nodes.iter().for_each(|node| monitor.add(node, NodeHealth::Healthy, now));
        let (silent, dead) = Default::default();
        Self { now, table, monitor, nodes, next_heartbeat: vec![now; count], silent, dead, heartbeats: 0, changes: 0 }
    }

    fn kill(&mut self, node: usize) {
        self.silent.insert(node);
        self.dead.insert(node);
    }

    fn step(&mut self) {
        self.now += TICK;
        let suspects: Vec<_> = self.dead.iter().map(|n| self.nodes[*n].clone()).collect();
        self.table.tick(&suspects, self.now);
        let probed = self.table.probes(self.now);
        for (n, node) in self.nodes.iter().enumerate().filter(|(n, _)| !self.silent.contains(n)) {
            if self.next_heartbeat[n] <= self.now || probed.iter().any(|name| **name == **node) {
                self.next_heartbeat[n] = self.now + self.table.renew(node, "a", self.now).unwrap().ttl / 3;
                self.heartbeats += 1;
            }
        }
        self.assess(Duration::ZERO);
    }

    /// The controller reads the table now, and gets to assess it `delay` later.
    fn assess(&mut self, delay: Duration) {
        let dead = self.nodes.iter().enumerate().map(|(n, node)| (node.clone(), self.dead.contains(&n))).collect();
        let gossip = Some(Arc::new(GossipView { dead, healthy: true }));
        self.monitor.set_observation(&self.table.observe(self.now));
        self.monitor.set_signals(Signals { renewed: self.table.renewals(), gossip });
        self.changes += self.monitor.assess(self.now + delay).len();
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step();
        }
    }

    fn health(&self, node: usize) -> NodeHealth {
        self.monitor.track(&self.nodes[node]).unwrap().health
    }

    fn until(&mut self, node: usize, health: NodeHealth) -> Duration {
        let start = self.now;
        while self.health(node) != health {
            assert!(self.now < start + ms(60_000), "n{node} stays {:?}", self.health(node));
            self.step();
        }
        self.now - start
    }
}

#[test]
fn a_stalled_leader_blames_no_node_and_then_finds_the_dead_one() {
    for heard_first in [true, false] {
        let mut leader = Leader::elected(5, None);
        if heard_first {
            leader.step();
        }
        // No tick and no heartbeat for 30 s, while the controller keeps looking.
        for _ in 0..300 {
            leader.now += TICK;
            leader.assess(Duration::ZERO);
        }
        assert_eq!((leader.changes, leader.monitor.suspended()), (0, false));
        leader.kill(4);
        assert!(leader.until(4, NodeHealth::Dead) <= LEASE_TTL);
        assert!((0..4).all(|node| leader.health(node) == NodeHealth::Healthy));
    }
}

#[test]
fn a_stalled_controller_judges_leases_as_of_when_it_read_them() {
    let mut leader = Leader::elected(5, None);
    leader.run(ms(1_000));
    leader.assess(ms(30_000));
    assert_eq!((leader.changes, leader.monitor.suspended()), (0, false));
}

#[test]
fn the_former_leaders_lease_runs_from_its_silence() {
    for (silence, expected) in [(None, 1_200), (Some(ms(300)), 900), (Some(ms(850)), 500), (Some(ms(30_000)), 500)] {
        let mut leader = Leader::elected(5, silence);
        leader.kill(0);
        leader.kill(1);
        assert_eq!(leader.until(0, NodeHealth::Dead), ms(expected), "{silence:?}");
        assert_eq!(leader.until(1, NodeHealth::Dead), ms(1_200 - expected), "any other node gets a whole lease");
        assert!(!leader.monitor.suspended());
    }
}

#[test]
fn loading_the_cache_does_not_lengthen_the_former_leaders_lease() {
    let (mut table, began) = (LeaseTable::default(), Instant::now() + ms(60_000));
    table.set_silent_leader(Some(("n0", began - ms(850))));
    table.begin(2);
    table.set_recording_since(began);
    let (nodes, loaded) = ([Arc::from("n0"), Arc::from("n1")], began + ms(300));
    table.adopt(nodes.iter(), loaded);
    let ends: Vec<_> = table.observe(loaded).granted.into_values().map(|start| start + LEASE_TTL).collect();
    assert_eq!(ends, [began + ms(500), loaded + LEASE_TTL]);
}

#[test]
fn the_former_leaders_node_is_not_evicted_if_most_nodes_were_cut_off_with_it() {
    let mut leader = Leader::elected(5, Some(ms(850)));
    (0..3).for_each(|node| leader.kill(node));
    leader.until(0, NodeHealth::Dead);
    for _ in 0..100 {
        assert!(leader.monitor.suspended());
        leader.step();
    }
}

#[test]
fn the_former_leaders_node_is_dead_only_by_both_gossip_and_its_lease() {
    let mut leader = Leader::elected(5, Some(ms(850)));
    leader.dead.insert(0);
    leader.run(ms(5_000));
    assert_eq!((leader.health(0), leader.changes), (NodeHealth::Cut, 1), "its agent found another member");

    let mut leader = Leader::elected(5, Some(ms(850)));
    leader.silent.insert(0);
    leader.run(ms(1_000));
    leader.silent.clear();
    leader.run(ms(5_000));
    assert_eq!(leader.changes, 0, "its agent was slow to find one");
}

#[test]
fn a_returning_node_is_healthy_with_its_first_heartbeat() {
    for count in [5, 300] {
        let mut leader = Leader::elected(count, None);
        leader.step();
        leader.kill(3);
        leader.until(3, NodeHealth::Dead);
        leader.dead.clear();
        leader.run(ms(300));
        let is_down = matches!(leader.health(3), NodeHealth::Dead | NodeHealth::Silent);
        assert!(is_down, "gossip alone does not bring it back");
        leader.silent.clear();
        leader.next_heartbeat[3] = leader.now;
        assert_eq!(leader.until(3, NodeHealth::Healthy), TICK);
        leader.run(ms(4_000));
        assert_eq!((leader.health(3), leader.table.probes(leader.now).len()), (NodeHealth::Healthy, 0));
    }
}

#[test]
fn a_large_cluster_sends_no_more_heartbeats_and_finds_a_dead_node_as_fast() {
    for count in [100, 1_000] {
        let mut leader = Leader::elected(count, None);
        leader.run(ms(4_000));
        assert_eq!((leader.heartbeats, leader.changes), (1_000, 0), "{count} nodes");
        leader.dead.insert(6);
        leader.kill(7);
        assert!(leader.until(7, NodeHealth::Dead) <= LEASE_TTL + TICK, "{count} nodes");
        assert_eq!(leader.health(6), NodeHealth::Cut, "it answers its probes");
    }
}

#[test]
fn probes_condemn_few_nodes_before_a_mass_failure_is_noticed() {
    let mut leader = Leader::elected(300, None);
    leader.step();
    (0..200).for_each(|node| leader.kill(node));
    while !leader.monitor.suspended() {
        assert!((0..300).filter(|node| leader.health(*node) == NodeHealth::Dead).count() <= MAX_PROBES);
        leader.step();
    }
}

#[test]
fn the_lease_shrinks_slower_than_agents_learn_of_it() {
    let mut leader = Leader::elected(1_000, None);
    leader.step();
    leader.nodes.drain(5..).for_each(|node| leader.monitor.remove(&node));
    for _ in 0..600 {
        leader.table.adopt(leader.nodes.iter(), leader.now);
        leader.step();
    }
    assert_eq!((leader.table.ttl(), leader.changes), (LEASE_TTL, 0));
}

#[test]
fn reports_read_a_constant_number_of_leases_each() {
    let leases_read = |count| {
        let mut leader = Leader::elected(count, None);
        for node in &leader.nodes {
            leader.table.report(node, 9, leader.now).unwrap();
        }
        assert_eq!(leader.table.report("n0", 9, leader.now + TICK).unwrap(), 9);
        leader.table.floor_scans * count
    };
    assert!(leases_read(2_000) <= leases_read(200) * 12);
}

#[test]
fn joins_read_as_many_leases_each_in_a_large_cluster_as_in_a_smaller_one() {
    const JOINS: usize = 100;
    for size in [200, 2000] {
        let Leader { mut table, mut nodes, mut now, .. } = Leader::elected(size, None);
        let mut read = 0;
        for number in 0..JOINS {
            let name = format!("new{number}");
            nodes.push(name.as_str().into());
            now += ms(50);
            table.tick(&[], now);
            if table.take_due_news(now) {
                table.adopt(nodes.iter(), now);
                read += table.observe(now).granted.len() + table.renewals().len();
            }
            assert!(!table.renew(&name, "a", now).unwrap().recovered);
        }
        assert!((size..=55 * JOINS).contains(&read), "{read} leases read with {size} nodes");
    }
}

#[test]
fn a_node_that_may_be_held_for_lost_is_announced_at_once_in_a_large_cluster() {
    let Leader { mut table, mut nodes, now, .. } = Leader::elected(500, None);
    assert!(table.renew("n1", "a", now).unwrap().recovered, "it may have been lost before this term");
    nodes.push("late".into());
    table.adopt(nodes.iter(), now);
    assert!(table.renew("late", "a", now + table.ttl()).unwrap().recovered);
}
