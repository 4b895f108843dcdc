use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::subsystems::paths::Peer;

fn address(node: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(node << 8)
}

/// Node 0 of a cluster.
struct Node(Detector, Plan);

impl Node {
    fn among(nodes: u32) -> Self {
        let peer = |n: u32| Peer { name: n.to_string(), address: address(n), is_alive: true, is_excused: false };
        let peers = (1..nodes).map(|n| (address(n), peer(n))).collect();
        Self(Detector::new(address(0), 0x9e37_79b9), Plan { peers, ..Plan::default() })
    }

    /// `arrives` also learns whether the probe is small. Returns the state and the number of unreachable peers.
    fn run(&mut self, ticks: u32, mut arrives: impl FnMut(Path, bool) -> bool) -> (Forwarding, usize) {
        for _ in 0..ticks {
            let Probes { full_size, small } = self.0.on_tick(&self.1);
            assert!(small.len() < 10);
            let sent = small.into_iter().map(|path| (path, true)).chain(full_size.map(|path| (path, false)));
            sent.filter(|(path, small)| arrives(*path, *small)).for_each(|(path, _)| self.0.on_answer(path));
        }
        let verdict = self.0.verdict(&self.1.peers);
        (verdict.forwarding.expect("a state"), verdict.unreachable.len())
    }
}

#[test]
fn each_fault_is_found_in_time_and_forgotten_after_ten_good_seconds() {
    type Network = fn(Path, bool) -> bool;
    let faults: [(u32, Network, _); 6] = [
        (2, |path, _| path.to != address(1), (Forwarding::Working, 1)),
        (10, |path, _| path.to != address(1), (Forwarding::Working, 1)),
        (5, |path, _| path.to != address(1) || !path.masqueraded, (Forwarding::Working, 1)),
        (5, |path, _| path.to == address(0), (Forwarding::Isolated, 4)),
        (3, |_, _| false, (Forwarding::Blocked, 2)),
        (5, |_, small| small, (Forwarding::Working, 0)),
    ];
    for (nodes, network, expected) in faults {
        for start in 0..2 * nodes {
            let mut node = Node::among(nodes);
            node.run(start, |_, _| true);
            assert_eq!(node.run(5, network), (Forwarding::Working, 0), "a restart of netd takes this long");
            assert_eq!(node.run(13, network), expected, "{nodes} nodes, from tick {start}");
            assert_eq!(node.run(9, |_, _| true), expected);
            assert_eq!(node.run(4, |_, _| true), (Forwarding::Working, 0));
        }
    }
    assert_eq!(Node::among(1000).run(18, |path, _| path.to == address(0)).0, Forwarding::Isolated);
}

#[test]
fn blocked_peers_do_not_isolate_a_node_until_they_could_have_recovered() {
    let mut node = Node::among(3);
    for (is_excused, ticks, expected) in
        [(true, 30, Forwarding::Working), (false, 11, Forwarding::Working), (false, 3, Forwarding::Isolated)]
    {
        node.1.peers.values_mut().for_each(|peer| peer.is_excused = is_excused);
        assert_eq!(node.run(ticks, |path, _| path.to == address(0)), (expected, 2));
    }
}

#[test]
fn loss_a_stall_and_dead_peers_break_nothing() {
    let (mut node, mut random) = (Node::among(5), StdRng::seed_from_u64(1));
    for _ in 0..10_000 {
        assert_eq!(node.run(5, |_, _| random.random_bool(0.8 * 0.8)), (Forwarding::Working, 0));
    }
    node.1.is_stalled = true;
    assert_eq!(node.run(60, |path, _| path.to == address(0)), (Forwarding::Working, 0));
    node.1.is_stalled = false;
    node.1.peers.values_mut().for_each(|peer| peer.is_alive = false);
    assert_eq!(node.run(60, |path, _| path.to == address(0)), (Forwarding::Working, 0));
}
