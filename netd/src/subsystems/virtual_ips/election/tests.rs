use super::*;

const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 200);
const NODES: usize = 5;
const FAILOVER_TICKS: u32 = SILENCE_TICKS + 2 * SPREAD_TICKS as u32 + 2;

/// Nodes hear those on the same side. Each node has a client next to it.
struct Lan {
    nodes: Vec<Election>,
    sides: [u64; NODES],
    arp_caches: [Option<usize>; NODES],
    ticks: u32,
}

fn mac(node: usize) -> Mac {
    [2, 0, 0, 0, 0, node as u8]
}

fn started(node: usize) -> Election {
    let mut election = Election::new(ADDRESS, mac(node));
    election.set_priority(Priority::Ready);
    election
}

impl Lan {
    fn settled() -> Self {
        let mut lan =
            Self { nodes: (0..NODES).map(started).collect(), sides: [0; NODES], arp_caches: [None; NODES], ticks: 0 };
        lan.run(100);
        lan
    }

    /// All nodes tick at once, which makes conflicts as likely as they can be.
    fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.ticks += 1;
            let outputs: Vec<Output> = self.nodes.iter_mut().map(Election::on_tick).collect();
            for (from, output) in outputs.iter().enumerate() {
                let sent = output.advertise.filter(|_| output.urgent || self.ticks.is_multiple_of(ADVERTISE_TICKS));
                for to in (0..NODES).filter(|to| self.sides[*to] == self.sides[from]) {
                    if let Some(priority) = sent {
                        self.nodes[to].on_advertisement(mac(from), priority);
                    }
                    if output.announce {
                        self.arp_caches[to] = Some(from);
                    }
                }
            }
        }
    }

    fn holders(&self) -> Vec<usize> {
        (0..NODES).filter(|node| self.nodes[*node].is_holder()).collect()
    }

    #[track_caller]
    fn holder(&self) -> usize {
        let holders = self.holders();
        assert_eq!(holders.len(), 1, "{:?}", self.nodes);
        holders[0]
    }
}

#[test]
fn the_address_leaves_a_dead_node_and_does_not_return() {
    let mut lan = Lan::settled();
    let first = lan.holder();
    lan.sides[first] = 1;
    lan.run(FAILOVER_TICKS);
    (lan.nodes[first], lan.sides[first]) = (started(first), 0);
    let second = lan.holder();
    lan.run(1000);
    assert_eq!(lan.holder(), second);
}

#[test]
fn a_restarted_holder_resumes_unless_it_is_late() {
    for (absence, resumes) in [(RESTART_TICKS - 15, true), (RESTART_TICKS + 15, false)] {
        let mut lan = Lan::settled();
        let first = lan.holder();
        lan.nodes.iter_mut().for_each(Election::await_restart);
        lan.nodes[first] = Election::new(ADDRESS, mac(first));
        lan.run(absence);
        lan.nodes[first].resume(Priority::Ready);
        for tick in 0..2 * RESUME_TICKS {
            lan.nodes[first].set_priority(if tick < 150 { Priority::Disconnected } else { Priority::Ready });
            lan.run(1);
            assert!(lan.holders().iter().all(|holder| (*holder == first) == resumes));
        }
        lan.sides[lan.holder()] = 1;
        lan.run(FAILOVER_TICKS);
        assert_eq!(lan.holders().len(), 2, "the next failover is as fast as ever");
    }
}

#[test]
fn a_handover_leaves_no_gap() {
    for priority in [Priority::Ineligible, Priority::Draining] {
        let mut lan = Lan::settled();
        let first = lan.holder();
        lan.nodes[first].set_priority(priority);
        for _ in 0..HANDOVER_TICKS {
            lan.run(1);
            assert!(!lan.holders().is_empty());
        }
        assert_ne!(lan.holder(), first);
    }
}

#[test]
fn of_two_successors_only_the_winner_moves_the_clients() {
    let tied = |(a, b): &(usize, usize)| started(*a).delay_ticks() == started(*b).delay_ticks();
    let (a, b) = (0..NODES).flat_map(|a| (0..a).map(move |b| (a, b))).find(tied).expect("fewer delays than nodes");
    let leaving = (0..NODES).find(|node| ![a, b].contains(node)).expect("a third node");
    let mut lan = Lan::settled();
    let set =
        |lan: &mut Lan, nodes: &[usize], priority| nodes.iter().for_each(|n| lan.nodes[*n].set_priority(priority));
    set(&mut lan, &Vec::from_iter(0..NODES), Priority::Ineligible);
    set(&mut lan, &[leaving], Priority::Ready);
    lan.run(100);
    set(&mut lan, &[leaving], Priority::ShuttingDown);
    set(&mut lan, &[a, b], Priority::Ready);
    let winner = if lan.nodes[a].own > lan.nodes[b].own { a } else { b };
    let mut moved_to = Vec::new();
    for _ in 0..50 {
        let before = lan.holders();
        lan.run(1);
        if lan.holders().iter().any(|holder| !before.contains(holder)) {
            assert_eq!(lan.arp_caches[leaving], Some(leaving), "the takeover itself moves no client");
        }
        moved_to.extend(lan.arp_caches[leaving].filter(|node| *node != leaving));
    }
    moved_to.dedup();
    assert_eq!(moved_to, [winner]);
}

#[test]
fn losing_the_control_plane_moves_nothing_unless_others_still_have_it() {
    let mut lan = Lan::settled();
    let first = lan.holder();
    lan.nodes[first].set_priority(Priority::Disconnected);
    lan.run(40);
    lan.nodes.iter_mut().for_each(|node| node.set_priority(Priority::Disconnected));
    lan.run(200);
    assert_eq!(lan.holder(), first);
    lan.nodes[(first + 1) % NODES].set_priority(Priority::Ready);
    lan.run(200);
    assert_eq!(lan.holder(), (first + 1) % NODES);
}

#[test]
fn after_any_faults_one_of_the_best_nodes_holds_and_every_client_knows_it() {
    for seed in 0..100 {
        let mut lan = Lan::settled();
        let mut draws = (0..).map(|draw| weight(mac(draw), Ipv4Addr::from_bits(seed)));
        let mut random = |below: u64| draws.next().unwrap_or_default() % below;
        for _ in 0..20 {
            let node = random(NODES as u64) as usize;
            match random(3) {
                0 => lan.sides[node] = random(3),
                1 => lan.nodes[node] = started(node),
                _ => lan.nodes[node].set_priority(Priority::from_wire(random(256) as u8)),
            }
            lan.run(random(40) as u32);
        }
        lan.sides = [0; NODES];
        lan.run(150);
        let (holder, best) = (lan.holder(), lan.nodes.iter().map(|node| node.own.priority).max());
        assert_eq!(Some(lan.nodes[holder].own.priority), best, "seed {seed}");
        lan.run(ANNOUNCE_TICKS);
        assert_eq!(lan.arp_caches, [Some(holder); NODES], "seed {seed}");
    }
}

#[test]
fn clients_on_both_sides_learn_the_holder_as_soon_as_a_partition_heals() {
    for alone in 0..NODES {
        let mut lan = Lan::settled();
        lan.sides[alone] = 1;
        lan.run(200);
        assert_eq!(lan.holders().len(), 2);
        lan.sides[alone] = 0;
        lan.run(2 * ADVERTISE_TICKS);
        assert_eq!(lan.arp_caches, [Some(lan.holder()); NODES]);
    }
}
