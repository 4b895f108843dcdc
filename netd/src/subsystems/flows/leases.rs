//! Which local Pod had which address when.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use trellis_proto::api::{AddressLease, DnsFailure, FlowPod, FlowPodPort};

use super::{RETENTION, age_millis};
use crate::state::cluster::PodRecord;
use crate::state::ipam::COOLING;
use crate::subsystems::dns::Lookups;

/// The most Pods that are remembered after they have ended.
const MAX_ENDED: usize = 512;

pub(super) type LeaseId = u32;

#[derive(Clone, Debug)]
struct Lease {
    address: Ipv4Addr,
    uid: Arc<str>,
    pod: Arc<PodRecord>,
    start: Instant,
    end: Option<Instant>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Leases {
    all: BTreeMap<LeaseId, Lease>,
    latest: BTreeMap<Ipv4Addr, LeaseId>,
    next: LeaseId,
}

impl Leases {
    /// Takes the Pods that have addresses now, and returns the addresses with a new owner.
    pub(super) fn update<'a>(
        &mut self,
        pods: impl IntoIterator<Item = (Ipv4Addr, &'a str, &'a PodRecord)>,
        now: Instant,
    ) -> Vec<Ipv4Addr> {
        let (mut current, mut reassigned) = (BTreeSet::new(), Vec::new());
        for (address, uid, pod) in pods {
            match self.latest.get(&address).and_then(|id| self.all.get_mut(id)).filter(|lease| *lease.uid == *uid) {
                Some(lease) if *lease.pod == *pod => {}
                Some(lease) => lease.pod = Arc::new(pod.clone()),
                None => {
                    let lease = Lease { address, uid: uid.into(), pod: Arc::new(pod.clone()), start: now, end: None };
                    self.all.insert(self.next, lease);
                    self.latest.insert(address, self.next);
                    self.next = self.next.wrapping_add(1);
                    reassigned.push(address);
                }
            }
            current.extend(self.latest(address));
        }
        let mut ended = Vec::new();
        for (id, lease) in &mut self.all {
            lease.end = if current.contains(id) { None } else { lease.end.or(Some(now)) };
            ended.extend(lease.end.map(|end| (now - end, *id)));
        }
        ended.sort_unstable();
        for (position, (age, id)) in ended.into_iter().enumerate() {
            if position >= MAX_ENDED || age > RETENTION + COOLING {
                self.all.remove(&id);
            }
        }
        self.latest.retain(|_, id| self.all.contains_key(id));
        reassigned
    }

    /// An address rests for longer than the time between two polls, so a counter is always of the latest owner.
    pub(super) fn latest(&self, address: Ipv4Addr) -> Option<LeaseId> {
        self.latest.get(&address).copied()
    }

    pub(super) fn contains(&self, id: LeaseId) -> bool {
        self.all.contains_key(&id)
    }

    pub(super) fn report(
        &self,
        lookups: &Lookups,
        now: Instant,
        window: Duration,
    ) -> (Vec<AddressLease>, Vec<DnsFailure>) {
        let (mut leases, mut failures) = (Vec::new(), Vec::new());
        let recent = self.all.iter().filter(|(_, lease)| lease.end.is_none_or(|end| now - end <= window + COOLING));
        for ((id, lease), index) in recent.zip(0..) {
            let pod = lease.describe_pod();
            if self.latest(lease.address) == Some(*id) {
                let failed = lookups.failures(lease.address, &pod.namespace).into_iter();
                failures.extend(failed.filter(|failure| now - failure.last <= window).map(|failure| DnsFailure {
                    pod: index,
                    name: failure.name,
                    server_failure: failure.server_failure,
                    count: failure.count,
                    age_millis: age_millis(failure.last, now),
                }));
            }
            leases.push(AddressLease {
                address: lease.address.into(),
                pod: Some(pod),
                start_age_millis: age_millis(lease.start, now),
                end_age_millis: lease.end.map_or(0, |end| age_millis(end, now).max(1)),
            });
        }
        (leases, failures)
    }
}

impl Lease {
    fn describe_pod(&self) -> FlowPod {
        let view = self.pod.view(&self.uid, None);
        let (owner_kind, owner_name) = self.pod.controller.clone().unwrap_or_default();
        let ports = view.ports.into_iter().map(|port| FlowPodPort {
            name: port.name,
            protocol: port.protocol.number().into(),
            port: port.port.into(),
        });
        FlowPod {
            uid: view.uid,
            namespace: view.namespace,
            name: view.name,
            labels: view.labels.into_iter().collect(),
            ports: ports.collect(),
            owner_kind,
            owner_name,
            ..FlowPod::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_address_gets_a_new_lease_and_ended_ones_are_bounded() {
        let (mut leases, pod, mut now) = (Leases::default(), PodRecord::default(), Instant::now());
        let [steady, reused] = [2, 3].map(|host| Ipv4Addr::new(10, 244, 1, host));
        leases.update([(steady, "steady", &pod)], now);
        for n in 0..MAX_ENDED + 5 {
            now += Duration::from_secs(1);
            let uid = n.to_string();
            assert_eq!(leases.update([(steady, "steady", &pod), (reused, uid.as_str(), &pod)], now), [reused]);
        }
        assert_eq!((leases.all.len(), leases.latest(steady)), (MAX_ENDED + 2, Some(0)));
        assert!(!leases.contains(1));
    }
}
