//! Follows each lost node until it has returned, and decides what to reset and to probe. Pure.
//!
//! ```text
//!   the control plane and gossip agree ──> Lost ── the Node is deleted ──> Deleted ──> forgotten
//!                                          │  ^
//!                         no control plane v  │
//!                                       Unconfirmed
//!   Lost, Unconfirmed ── gossip or the control plane hears the node ──> Returned ──> forgotten
//!   its gossip epoch rises, as after a quick reboot ──> Restarted ──> forgotten
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use trellis_gossip::Liveness;

use crate::kernel::conntrack::{TcpEnd, TcpEnds};
use crate::kernel::family::{Address, Mapping, Network, Socket, derive_default};
use crate::kernel::tcp_probe::{Probe, Segment};
use crate::state::cluster::NodeRecord;
use crate::state::inputs::Inputs;

/// When probes are sent, in seconds after a change. One can be lost, and a rebooted node needs time to start its Pods.
const ROUNDS: [u64; 7] = [0, 1, 3, 7, 15, 30, 60];
/// Less than the minute after which another node can get the CIDR.
const DELETED_FOR: Duration = Duration::from_secs(30);
/// For each lost node. Further connections are reset only when they send.
const MAX_CONNECTIONS: usize = 65_536;

/// Where the Pods of one lost node were reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Loss<A: Address> {
    pub(super) cidrs: Vec<A::Network>,
    pub(super) awaited: BTreeSet<A>,
    pub(super) host_ports: BTreeSet<A::Socket>,
    pub(super) awaited_host_ports: BTreeSet<A::Socket>,
}

derive_default!(Loss { cidrs, awaited, host_ports, awaited_host_ports });

impl<A: Address> Loss<A> {
    fn of(node: &NodeRecord) -> Option<Self> {
        let lost = node.lost.as_ref()?;
        let on_node = |port: &u16| Some(node.address_of::<A>()?.with_port(*port));
        let cidrs: Vec<A::Network> = node.cidrs::<A>().collect();
        let mapping = Mapping::of(cidrs.first().map_or(A::UNSPECIFIED, Network::ip));
        Some(Self {
            cidrs,
            awaited: lost.awaited.iter().map(|address| mapping.address(*address)).collect(),
            host_ports: lost.host_ports.iter().filter_map(on_node).collect(),
            awaited_host_ports: lost.awaited_host_ports.iter().filter_map(on_node).collect(),
        })
    }

    fn contains(&self, end: A::Socket) -> bool {
        self.host_ports.contains(&end) || self.cidrs.iter().any(|cidr| cidr.contains(*end.ip()))
    }

    pub(super) fn is_given_up(&self, end: A::Socket) -> bool {
        if self.host_ports.contains(&end) {
            !self.awaited_host_ports.contains(&end)
        } else {
            self.contains(end) && !self.awaited.contains(end.ip())
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Lost,
    Unconfirmed,
    Deleted,
    Returned,
    /// Nothing is reset from here. A probed socket sends, and the node resets what it no longer knows.
    Restarted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Connection<A: Address> {
    lost: TcpEnd<A>,
    survivor: TcpEnd<A>,
}

#[derive(Debug)]
struct Outage<A: Address> {
    loss: Loss<A>,
    phase: Phase,
    since: Instant,
    /// The index into [`ROUNDS`] of the next probes.
    round: usize,
    /// Whether each has been reset. conntrack forgets a connection after its reset, and when a policy loses its Pod.
    connections: BTreeMap<Connection<A>, bool>,
}

impl<A: Address> Outage<A> {
    fn enter(&mut self, phase: Phase, now: Instant) {
        (self.phase, self.since, self.round) = (phase, now, 0);
    }

    fn resets(&self) -> bool {
        matches!(self.phase, Phase::Lost | Phase::Deleted)
    }

    fn needs_connections(&self) -> bool {
        self.resets() || (self.phase == Phase::Restarted && self.round == 0)
    }

    fn is_due(&self, now: Instant) -> bool {
        let next = ROUNDS.get(self.round).map(|seconds| self.since + Duration::from_secs(*seconds));
        self.phase != Phase::Unconfirmed && next.is_some_and(|at| at <= now)
    }

    fn remember(&mut self, tracked: &[TcpEnds<A>]) {
        for &TcpEnds { client, server } in tracked {
            for (lost, survivor) in [(server, client), (client, server)] {
                if self.loss.contains(lost.own) && self.connections.len() < MAX_CONNECTIONS {
                    self.connections.entry(Connection { lost, survivor }).or_default();
                }
            }
        }
    }

    fn probe(&mut self, probes: &mut Vec<Probe<A>>) {
        let probe = |end: TcpEnd<A>, segment| Probe { from: end.peer, to: end.own, segment };
        if self.phase == Phase::Restarted {
            return probes
                .extend(self.connections.keys().map(|connection| probe(connection.survivor, Segment::SynAck)));
        }
        let returned = self.phase == Phase::Returned;
        for (connection, reset) in &mut self.connections {
            let given_up = self.loss.is_given_up(connection.lost.own);
            *reset |= given_up;
            if returned && *reset {
                probes.push(probe(connection.lost, Segment::Ack));
            } else if returned || given_up {
                // A Pod that was awaited resets the connection itself if its node has rebooted.
                probes.push(probe(connection.survivor, Segment::SynAck));
            }
        }
    }
}

/// By node name.
#[derive(Debug)]
pub(super) struct Outages<A: Address = Ipv4Addr>(BTreeMap<String, Outage<A>>);

impl<A: Address> Default for Outages<A> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<A: Address> Outages<A> {
    pub(super) fn observe(&mut self, inputs: &Inputs<'_>, now: Instant) {
        let nodes = &inputs.cluster.nodes;
        let confirmed = inputs.synced && inputs.api_is_fresh;
        // Connections to a node that gossips still work, whatever the control plane hears of its agent.
        let gossips = |name: &str| inputs.view.member(name).is_some_and(|member| member.liveness != Liveness::Dead);
        for (name, node) in nodes.iter().filter(|(name, _)| **name != inputs.config.node_name) {
            let is_back = node.heard || gossips(name);
            let loss = Loss::of(node).filter(|_| confirmed && !is_back);
            match (self.0.get_mut(name), loss) {
                (None, Some(loss)) => {
                    let outage =
                        Outage { loss, phase: Phase::Lost, since: now, round: 0, connections: BTreeMap::new() };
                    self.0.insert(name.clone(), outage);
                }
                (Some(outage), Some(loss)) if outage.phase != Phase::Lost || outage.loss != loss => {
                    outage.loss = loss;
                    outage.enter(Phase::Lost, now);
                }
                (Some(outage), None) => {
                    let phase = if is_back { Phase::Returned } else { Phase::Unconfirmed };
                    if outage.phase != phase && outage.phase != Phase::Restarted {
                        outage.enter(phase, now);
                    }
                }
                _ => {}
            }
        }
        self.0.retain(|name, outage| {
            if nodes.contains_key(name) {
                return true;
            }
            if outage.phase == Phase::Lost {
                outage.loss.awaited.clear();
                outage.loss.awaited_host_ports.clear();
                outage.enter(Phase::Deleted, now);
            }
            let is_reused = |node: &NodeRecord| {
                node.cidrs::<A>().any(|cidr| outage.loss.cidrs.iter().any(|old| old.overlaps(cidr)))
                    || outage.loss.host_ports.first().is_some_and(|end| node.address_of() == Some(*end.ip()))
            };
            outage.phase == Phase::Deleted && !gossips(name) && !nodes.values().any(is_reused)
        });
    }

    /// A node that was lost has its probes already.
    pub(super) fn on_restart(&mut self, name: &str, node: &NodeRecord, now: Instant) {
        if self.0.get(name).is_none_or(|outage| matches!(outage.phase, Phase::Restarted)) {
            let loss = Loss { cidrs: node.cidrs::<A>().collect(), ..Loss::default() };
            let outage = Outage { loss, phase: Phase::Restarted, since: now, round: 0, connections: BTreeMap::new() };
            self.0.insert(name.into(), outage);
        }
    }

    pub(super) fn needs_connections(&self) -> bool {
        self.0.values().any(Outage::needs_connections)
    }

    /// Forgets the outages that are over, and returns whether there were any.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        let before = self.0.len();
        self.0.retain(|_, outage| match outage.phase {
            Phase::Lost | Phase::Unconfirmed => true,
            Phase::Deleted => now < outage.since + DELETED_FOR,
            Phase::Returned | Phase::Restarted => outage.round < ROUNDS.len(),
        });
        self.0.len() < before
    }

    /// What the table should reset.
    pub(super) fn losses(&self) -> Vec<Loss<A>> {
        self.0.values().filter(|outage| outage.resets()).map(|outage| outage.loss.clone()).collect()
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.0.values().any(|outage| outage.is_due(now))
    }

    /// The probes that are due, given the connections that conntrack has now.
    pub(super) fn take_probes(&mut self, tracked: &[TcpEnds<A>], now: Instant) -> Vec<Probe<A>> {
        let mut probes = Vec::new();
        for outage in self.0.values_mut().filter(|outage| outage.is_due(now)) {
            if outage.needs_connections() {
                outage.remember(tracked);
            }
            outage.round += 1;
            outage.probe(&mut probes);
        }
        probes
    }
}
