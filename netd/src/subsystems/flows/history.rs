//! The recent flows of one verdict, bounded so that a busy Pod displaces only its own. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use trellis_model::policy::Protocol;
use trellis_proto::api::{FlowOverflow, Ipv6FlowAddresses, RecordedFlow};

use super::leases::LeaseId;
use super::{RETENTION, age_millis};
use crate::kernel::conntrack::Connection;
use crate::kernel::family::{Address, derive_default};
use crate::subsystems::policy::Outcome;

const MAX_FLOWS: usize = 8192;
/// For one source, destination and protocol. Further ports are summed as port 0.
const MAX_PORTS: usize = 64;

pub(super) fn has_ports(protocol: u8) -> bool {
    Protocol::ALL.iter().any(|known| known.number() == protocol)
}

/// Keys that differ only in the port are adjacent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key<A: Address = Ipv4Addr> {
    /// Of the source and the destination, where they are local.
    pub(super) leases: [Option<LeaseId>; 2],
    pub(super) connection: Connection<A>,
}

impl<A: Address> Key<A> {
    fn with_port(self, port: u16) -> Self {
        Self { connection: Connection { port, ..self.connection }, ..self }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    count: u64,
    last: Option<Instant>,
}

impl Tally {
    fn add(&mut self, count: u64, at: Instant) {
        let earlier = if self.is_within(at, RETENTION) { self.count } else { 0 };
        *self = Self { count: earlier.saturating_add(count), last: self.last.max(Some(at)) };
    }

    fn is_within(&self, now: Instant, window: Duration) -> bool {
        self.last.is_some_and(|last| now.saturating_duration_since(last) <= window)
    }
}

/// A line of a report.
pub(super) struct Ranked {
    /// The lowest ones stay when the report is shortened.
    pub(super) rank: usize,
    pub(super) flow: RecordedFlow,
    pub(super) ipv6: Option<Ipv6FlowAddresses>,
}

#[derive(Debug)]
pub(super) struct History<A: Address = Ipv4Addr> {
    flows: BTreeMap<Key<A>, Tally>,
    overflowed: Tally,
    evicted: Tally,
}

derive_default!(History { flows, overflowed, evicted });

impl<A: Address> History<A> {
    /// Call [`Self::trim`] after a batch.
    pub(super) fn add(&mut self, mut key: Key<A>, packets: u64, at: Instant) {
        let ports = key.with_port(1)..=key.with_port(u16::MAX);
        if !self.flows.contains_key(&key) && self.flows.range(ports).count() >= MAX_PORTS {
            key = key.with_port(0);
        }
        self.flows.entry(key).or_default().add(packets, at);
    }

    pub(super) fn count_overflow(&mut self, packets: u64, at: Instant) {
        self.overflowed.add(packets, at);
    }

    /// Removes the flows that are too old, too many, or of a Pod that is no longer known.
    pub(super) fn trim(&mut self, now: Instant, is_known: impl Fn(LeaseId) -> bool) {
        self.flows.retain(|_, tally| tally.is_within(now, RETENTION));
        let orphans = self.flows.keys().filter(|key| !key.leases.into_iter().flatten().all(&is_known));
        self.evict(orphans.copied().collect());
        if self.flows.len() > MAX_FLOWS {
            let mut ranked = self.ranked();
            ranked.sort_by_key(|(rank, ..)| *rank);
            self.evict(ranked.into_iter().skip(MAX_FLOWS).map(|(_, key, _)| key).collect());
        }
    }

    fn evict(&mut self, keys: Vec<Key<A>>) {
        for key in keys {
            if let Some(last) = self.flows.remove(&key).and_then(|tally| tally.last) {
                self.evicted.add(1, last);
            }
        }
    }

    /// Newest first, each with the number of newer flows that its Pod has in the same direction.
    fn ranked(&self) -> Vec<(usize, Key<A>, Tally)> {
        let mut flows: Vec<_> = self.flows.iter().map(|(key, tally)| (0, *key, *tally)).collect();
        flows.sort_by_key(|(_, _, tally)| Reverse(tally.last));
        let mut counts = BTreeMap::new();
        for (rank, Key { leases: [source, destination], .. }, _) in &mut flows {
            let count = counts.entry((source.or(*destination), source.is_some())).or_insert(0);
            *rank = *count;
            *count += 1;
        }
        flows
    }

    pub(super) fn report(&self, outcome: Outcome, now: Instant, window: Duration) -> Vec<Ranked> {
        let recent = self.ranked().into_iter().filter(|(_, _, tally)| tally.is_within(now, window));
        let describe = |(rank, Key { connection, .. }, tally): (usize, Key<A>, Tally)| {
            let mut flow = RecordedFlow {
                protocol: connection.protocol.into(),
                port: connection.port.into(),
                denied: outcome == Outcome::Denied,
                count: tally.count,
                age_millis: age_millis(tally.last.unwrap_or(now), now),
                ..RecordedFlow::default()
            };
            let mut ipv6 = None;
            match (connection.source.into(), connection.destination.into()) {
                (IpAddr::V4(source), IpAddr::V4(destination)) => {
                    flow.source = source.into();
                    flow.destination = destination.into();
                }
                (source, destination) => {
                    ipv6 = Some(Ipv6FlowAddresses { source: source.to_string(), destination: destination.to_string() });
                }
            }
            Ranked { rank, flow, ipv6 }
        };
        recent.map(describe).collect()
    }

    pub(super) fn overflow(&self, now: Instant, window: Duration) -> FlowOverflow {
        let recent = |tally: Tally| if tally.is_within(now, window) { tally.count } else { 0 };
        FlowOverflow { packets: recent(self.overflowed), evicted: recent(self.evicted) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(pod: u32, destination: u32, port: u16) -> Key {
        let connection = Connection { source: pod.into(), destination: destination.into(), protocol: 6, port };
        Key { leases: [Some(pod), None], connection }
    }

    #[test]
    fn a_port_scan_is_summed() {
        let (mut history, now) = (History::default(), Instant::now());
        (1..=1000).chain([1]).for_each(|port| history.add(key(1, 9, port), 1, now));
        assert_eq!(history.flows.len(), MAX_PORTS + 1);
        assert_eq!([0, 1].map(|port| history.flows[&key(1, 9, port)].count), [1000 - MAX_PORTS as u64, 2]);
    }

    #[test]
    fn a_busy_pod_displaces_only_its_own_flows_and_the_loss_is_reported() {
        let (mut history, start) = (History::default(), Instant::now());
        let now = start + Duration::from_secs(60);
        history.add(key(1, 9, 80), 1, start);
        (0..MAX_FLOWS as u32 + 9).for_each(|destination| history.add(key(2, destination, 80), 1, now));
        history.trim(now, |_| true);
        assert_eq!((history.flows.len(), history.overflow(now, RETENTION).evicted), (MAX_FLOWS, 10));
        assert!(history.flows.contains_key(&key(1, 9, 80)));

        let later = now + RETENTION * 2;
        history.trim(later, |_| true);
        assert_eq!((history.flows.len(), history.overflow(later, RETENTION).evicted), (0, 0));
    }
}
