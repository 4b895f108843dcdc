#![allow(clippy::unwrap_used)]

use std::time::{Duration, Instant};

use trellis_gossip::{Liveness, MemberView, NodeIdentity, View};
use trellis_model::lost_pods::LostPods;

use super::outage::Outages;
use crate::kernel::conntrack::{TcpEnd, TcpEnds};
use crate::kernel::tcp_probe::Segment;
use crate::state::cluster::{Cluster, NodeRecord};
use crate::state::inputs::{Config, Inputs};

const GIVEN_UP: &str = "10.244.2.5:80";
const AWAITED: &str = "10.244.2.6:80";
const SERVICE: &str = "10.96.0.9:80";

/// What `own` knows of the dead node n2.
struct World {
    own: &'static str,
    cluster: Cluster,
    gossip: Liveness,
    api_is_fresh: bool,
    synced: bool,
    outages: Outages,
    now: Instant,
}

impl World {
    fn new() -> Self {
        let mut lost = LostPods::default();
        lost.awaited = ["10.244.2.6".parse().unwrap(), "172.30.0.12".parse().unwrap()].into();
        (lost.host_ports, lost.awaited_host_ports) = ([80, 81].into(), [81].into());
        let node = NodeRecord {
            pod_cidrs: vec!["10.244.2.0/24".parse().unwrap()],
            address: "172.30.0.12".parse().ok(),
            lost: Some(Box::new(lost)),
            ..NodeRecord::default()
        };
        let mut cluster = Cluster::default();
        cluster.nodes.insert("n2".into(), node);
        let (outages, now) = (Outages::default(), Instant::now());
        Self { own: "n1", cluster, gossip: Liveness::Dead, api_is_fresh: true, synced: true, outages, now }
    }

    fn n2(&mut self) -> &mut NodeRecord {
        self.cluster.nodes.get_mut("n2").unwrap()
    }

    fn observe(&mut self) {
        let advertise = "172.30.0.11".parse().unwrap();
        let config = Config { node_name: self.own.into(), advertise, short_path: false, record_flows: false };
        let identity = NodeIdentity {
            name: "n2".into(),
            address: "172.30.0.12:7946".parse().unwrap(),
            pod_cidr: None,
            version: String::new(),
            epoch: 1,
            api_addresses: Vec::new(),
        };
        let view =
            View { members: vec![MemberView { identity, liveness: self.gossip, incarnation: 1 }], healthy: true };
        let (api_is_fresh, synced) = (self.api_is_fresh, self.synced);
        let inputs = Inputs { config: &config, cluster: &self.cluster, view: &view, ipam: None, api_is_fresh, synced };
        self.outages.expire(self.now);
        self.outages.observe(&inputs, self.now);
    }

    fn resets(&mut self, end: &str) -> bool {
        self.observe();
        self.outages.losses().iter().any(|loss| loss.is_given_up(end.parse().unwrap()))
    }

    fn probes(&mut self, tracked: &[TcpEnds]) -> Vec<(Segment, String)> {
        self.observe();
        let probes = self.outages.take_probes(tracked, self.now);
        probes.iter().map(|probe| (probe.segment, format!("{} > {}", probe.from, probe.to))).collect()
    }
}

fn through_service(client: &str, server: &str) -> TcpEnds {
    let end = |own: &str, peer: &str| TcpEnd { own: own.parse().unwrap(), peer: peer.parse().unwrap() };
    TcpEnds { client: end(client, SERVICE), server: end(server, client) }
}

#[test]
fn only_the_addresses_and_ports_that_were_given_up_are_reset() {
    let mut world = World::new();
    let ends = [GIVEN_UP, AWAITED, "10.244.3.5:80", "172.30.0.12:80", "172.30.0.12:81", "172.30.0.12:22"];
    assert_eq!(ends.map(|end| world.resets(end)), [true, false, false, true, false, false]);
}

#[test]
fn any_doubt_prevents_and_ends_the_resets() {
    let doubts: [fn(&mut World); 6] = [
        |world| world.gossip = Liveness::Alive,
        |world| world.gossip = Liveness::Suspect,
        |world| world.api_is_fresh = false,
        |world| world.synced = false,
        |world| world.n2().heard = true,
        |world| world.n2().lost = None,
    ];
    for (index, doubt) in doubts.into_iter().enumerate() {
        let (mut early, mut late) = (World::new(), World::new());
        assert!(late.resets(GIVEN_UP));
        doubt(&mut early);
        doubt(&mut late);
        assert!(!early.resets(GIVEN_UP) && !late.resets(GIVEN_UP), "{index}");
        assert_eq!(early.probes(&[through_service("10.244.1.2:1", GIVEN_UP)]), [], "{index}");
    }
    assert!(!World { own: "n2", ..World::new() }.resets(GIVEN_UP), "the lost node spares its own Pods");
}

#[test]
fn survivors_are_probed_first_and_lost_pods_when_they_return() {
    let mut world = World::new();
    let tracked = [through_service("10.244.1.2:1", GIVEN_UP), through_service("10.244.1.2:2", AWAITED)];
    assert_eq!(world.probes(&tracked), [(Segment::SynAck, format!("{SERVICE} > 10.244.1.2:1"))]);
    assert_eq!(world.probes(&tracked), []);
    world.gossip = Liveness::Alive;
    let expected =
        [(Segment::Ack, format!("10.244.1.2:1 > {GIVEN_UP}")), (Segment::SynAck, format!("{SERVICE} > 10.244.1.2:2"))];
    for _ in 0..7 {
        assert_eq!(world.probes(&[]), expected);
        world.now += Duration::from_secs(30);
    }
    assert!(world.outages.expire(world.now));
}

#[test]
fn a_restart_probes_the_survivors_and_resets_nothing() {
    let mut world = World { gossip: Liveness::Alive, ..World::new() };
    world.outages.on_restart("n2", &world.cluster.nodes["n2"], world.now);
    let tracked = [through_service("10.244.1.2:1", GIVEN_UP), through_service("10.244.1.2:2", "10.244.3.5:80")];
    assert_eq!(world.probes(&tracked), [(Segment::SynAck, format!("{SERVICE} > 10.244.1.2:1"))]);
    assert!(!world.resets(GIVEN_UP));
}

#[test]
fn deleting_a_lost_node_gives_up_all_its_pods_until_its_cidr_may_be_reused() {
    for reused in [false, true] {
        let mut world = World::new();
        assert!(!world.resets(AWAITED));
        let node = world.cluster.nodes.remove("n2").unwrap();
        assert!(world.resets(AWAITED) && world.resets("172.30.0.12:81"));
        if reused {
            world.cluster.nodes.insert("n3".into(), NodeRecord { lost: None, heard: true, ..node });
        } else {
            world.now += Duration::from_secs(30);
        }
        assert!(!world.resets(AWAITED));
    }
}
