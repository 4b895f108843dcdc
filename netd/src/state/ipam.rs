//! Addresses of this node's Pods: which is whose, and when a freed one may be given again.
//!
//! ```text
//!            allocate                 release                      seen gone from the API
//!   free ───────────────► in use ───────────────► cooling ─────────────────► cooling, gone at r
//!     ▲                     ▲  allocate by the same Pod │                            │
//!     │                     └───────────────────────────┘                            │
//!     └──── 60 s since release, and every live netd has acted on revision r ─────────┘
//! ```
//! An address that some other node still lets through as the old Pod must not become another's:
//! that is what the two conditions are for. When nothing is free, the second one ends after
//! [`LONG_COOLING`], and the first as soon as every node, alive or not, confirms that it has forgotten the address.
//! Pure: time is a duration since the process started, and after a restart every
//! cooling address cools from the beginning.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use ipnetwork::Ipv4Network;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// How long a freed address rests: longer than a netd may be cut off while its Pods still talk.
pub(crate) const COOLING: Duration = Duration::from_secs(60);
/// How long a freed address waits for netds that have not acted on its Pod's removal, when no other
/// address is free. One that is dead or hangs beside a living agent would otherwise use up the
/// addresses of all nodes. An update or a restart of netd takes far less.
pub(crate) const LONG_COOLING: Duration = Duration::from_secs(600);
/// The shortest rest, even if every node confirms. The flow recorder reads the old Pod's last counters meanwhile.
const MIN_COOLING: Duration = Duration::from_secs(6);

/// The format while a Pod has IPv6. A release without IPv6 refuses it, and so cannot leave that Pod's IPv6 policy
/// to go stale.
pub(crate) const DUAL_STACK_VERSION: u32 = 2;

/// Addresses whose Pods had all left the API, or finished, by one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Freed {
    pub(crate) revision: u64,
    pub(crate) addresses: BTreeSet<Ipv4Addr>,
}

/// No address can be given.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum IpamError {
    /// All are in use or cooling.
    #[error(
        "no free address in {cidr}: {in_use} in use, {cooling} released less than 60 s ago or still in use in other nodes' rules"
    )]
    Exhausted {
        /// The node's pod CIDR.
        cidr: Ipv4Network,
        /// Addresses of Pods.
        in_use: usize,
        /// Addresses at rest.
        cooling: usize,
    },
}

/// What is kept of one address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    pod_uid: String,
    /// None: in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    released: Option<Released>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Released {
    #[serde(skip)]
    since: Duration,
    /// The revision by which the API no longer shows the Pod with its address.
    gone_revision: Option<u64>,
}

/// The allocator of one pod CIDR.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ipam {
    version: u32,
    cidr: Ipv4Network,
    entries: BTreeMap<Ipv4Addr, Entry>,
    /// Where to look first: the address after the last one given.
    next: u32,
    /// The cluster's /96, on a dual-stack node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ipv6_prefix: Option<Ipv6Addr>,
    /// The addresses in use whose Pods also have IPv6.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    dual_stack: BTreeSet<Ipv4Addr>,
}

impl Ipam {
    /// An allocator in which nothing is given yet.
    pub fn new(cidr: Ipv4Network) -> Self {
        Self { version: 1, cidr, entries: BTreeMap::new(), next: 0, ipv6_prefix: None, dual_stack: BTreeSet::new() }
    }

    /// The format version of a stored allocator.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// To be called on an allocator read from disk: cooling begins anew.
    pub(crate) fn restarted(&mut self, now: Duration) {
        for released in self.entries.values_mut().filter_map(|entry| entry.released.as_mut()) {
            released.since = now;
        }
    }

    /// The pod CIDR.
    pub fn cidr(&self) -> Ipv4Network {
        self.cidr
    }

    /// The gateway as Pods see it: the first address.
    pub fn gateway(&self) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.cidr.network()).saturating_add(1))
    }

    pub(crate) fn ipv6_prefix(&self) -> Option<Ipv6Addr> {
        self.ipv6_prefix
    }

    /// Returns whether it changed. It does not while a Pod has an address from the present prefix.
    pub(crate) fn set_ipv6_prefix(&mut self, prefix: Option<Ipv6Addr>) -> bool {
        let changes = self.dual_stack.is_empty() && self.ipv6_prefix != prefix;
        if changes {
            self.ipv6_prefix = prefix;
        }
        changes
    }

    pub(crate) fn remove_ipv6(&mut self) {
        self.dual_stack.clear();
        self.ipv6_prefix = None;
        self.version = 1;
    }

    pub(crate) fn has_ipv6(&self, address: Ipv4Addr) -> bool {
        self.dual_stack.contains(&address)
    }

    /// Says whether the Pod with this address also has IPv6. Without a prefix, none has.
    pub(crate) fn set_ipv6(&mut self, address: Ipv4Addr, has_ipv6: bool) {
        if has_ipv6 && self.ipv6_prefix.is_some() {
            self.dual_stack.insert(address);
        } else {
            self.dual_stack.remove(&address);
        }
        self.version = if self.dual_stack.is_empty() { 1 } else { DUAL_STACK_VERSION };
    }

    /// The Pod's address, if it has one in use.
    pub fn address_of(&self, pod_uid: &str) -> Option<Ipv4Addr> {
        self.in_use().find(|(uid, _)| *uid == pod_uid).map(|(_, ip)| ip)
    }

    /// All Pods with their addresses.
    pub(crate) fn in_use(&self) -> impl Iterator<Item = (&str, Ipv4Addr)> {
        self.entries
            .iter()
            .filter(|(_, entry)| entry.released.is_none())
            .map(|(ip, entry)| (entry.pod_uid.as_str(), *ip))
    }

    /// Gives the Pod an address: the one that it has or had, or one that is free.
    pub fn allocate(&mut self, pod_uid: &str, now: Duration, min_applied_revision: u64) -> Result<Ipv4Addr, IpamError> {
        if let Some((ip, entry)) = self.entries.iter_mut().find(|(_, entry)| entry.pod_uid == pod_uid) {
            entry.released = None;
            return Ok(*ip);
        }
        self.entries.retain(|_, entry| match &entry.released {
            None => true,
            Some(released) => {
                now.saturating_sub(released.since) < COOLING
                    || released.gone_revision.is_none_or(|gone| gone > min_applied_revision)
            }
        });
        // Network, gateway and broadcast address are never given.
        let first = u32::from(self.cidr.network()).saturating_add(2);
        let last = u32::from(self.cidr.broadcast()).saturating_sub(1);
        let start = if (first..=last).contains(&self.next) { self.next } else { first };
        let free = (start..=last).chain(first..start).map(Ipv4Addr::from).find(|ip| !self.entries.contains_key(ip));
        let Some(ip) = free.or_else(|| self.longest_rested(now)) else {
            let in_use = self.in_use().count();
            return Err(IpamError::Exhausted { cidr: self.cidr, in_use, cooling: self.entries.len() - in_use });
        };
        self.next = u32::from(ip).saturating_add(1);
        self.entries.insert(ip, Entry { pod_uid: pod_uid.into(), released: None });
        Ok(ip)
    }

    /// The address that has waited longest for other nodes' netds alone, if that was long enough.
    fn longest_rested(&self, now: Duration) -> Option<Ipv4Addr> {
        let released = self.entries.iter().filter_map(|(ip, entry)| Some((entry.released.as_ref()?, *ip)));
        let rested = released.filter(|(released, _)| {
            released.gone_revision.is_some() && now.saturating_sub(released.since) >= LONG_COOLING
        });
        // After a restart all rest since then, and only the revisions tell which was freed first.
        let (released, ip) = rested.min_by_key(|(released, _)| (released.since, released.gone_revision))?;
        tracing::warn!(address = %ip, gone_revision = released.gone_revision, cidr = %self.cidr,
            "no address is free; reusing that of a deleted Pod, although one node's netd has not acknowledged \
             the deletion for 10 minutes. The control plane's log names the node");
        Some(ip)
    }

    /// The cooling addresses that every live node should have forgotten.
    pub(crate) fn reclaimable(&self, now: Duration, min_applied_revision: u64) -> Freed {
        let mut freed = Freed::default();
        for (address, entry) in &self.entries {
            if let Some(Released { since, gone_revision: Some(gone) }) = entry.released
                && gone <= min_applied_revision
                && now.saturating_sub(since) >= MIN_COOLING
            {
                freed.revision = freed.revision.max(gone);
                freed.addresses.insert(*address);
            }
        }
        freed
    }

    /// Ends the rest of addresses that every node has forgotten. One that has had another Pod since is left alone.
    pub(crate) fn reclaim(&mut self, freed: &Freed) {
        self.entries.retain(|address, entry| {
            let gone = entry.released.as_ref().and_then(|released| released.gone_revision);
            !(freed.addresses.contains(address) && gone.is_some_and(|gone| gone <= freed.revision))
        });
    }

    /// Takes back an address that a Pod was found to have (the state file was lost).
    pub fn adopt(&mut self, pod_uid: &str, ip: Ipv4Addr) -> bool {
        self.enter(ip, Entry { pod_uid: pod_uid.into(), released: None })
    }

    /// An address that a Pod is said to have had (the state file was lost) rests as if it was freed
    /// now; the Pod itself gets it back when it is attached again.
    pub(crate) fn rest(&mut self, pod_uid: &str, ip: Ipv4Addr, now: Duration) -> bool {
        let known = self.entries.values().any(|entry| entry.pod_uid == pod_uid);
        let released = Some(Released { since: now, gone_revision: None });
        !known && self.enter(ip, Entry { pod_uid: pod_uid.into(), released })
    }

    /// What is given next lies behind all that was found to have been given.
    fn enter(&mut self, ip: Ipv4Addr, entry: Entry) -> bool {
        if !self.cidr.contains(ip) || self.entries.contains_key(&ip) {
            return false;
        }
        self.entries.insert(ip, entry);
        self.next = self.next.max(u32::from(ip).saturating_add(1));
        true
    }

    /// The Pod no longer has its address; answers which it was.
    pub fn release(&mut self, pod_uid: &str, now: Duration) -> Option<Ipv4Addr> {
        let (ip, entry) =
            self.entries.iter_mut().find(|(_, entry)| entry.pod_uid == pod_uid && entry.released.is_none())?;
        entry.released = Some(Released { since: now, gone_revision: None });
        let ip = *ip;
        self.set_ipv6(ip, false);
        Some(ip)
    }

    /// Notes of freed addresses that at `revision` the API does not show their Pods any more;
    /// true when something changed.
    ///
    /// A cluster that was restored from an older snapshot counts on from a lower revision, and may
    /// show Pods again: what was noted before is noted anew then, or nobody would reach it for long.
    pub(crate) fn note_gone(&mut self, revision: u64, shown: impl Fn(&str) -> bool) -> bool {
        let mut changed = false;
        for entry in self.entries.values_mut() {
            let Some(released) = &mut entry.released else { continue };
            let noted = released.gone_revision.filter(|noted| *noted <= revision);
            let gone = if shown(&entry.pod_uid) { None } else { noted.or(Some(revision)) };
            changed |= gone != released.gone_revision;
            released.gone_revision = gone;
        }
        changed
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn small() -> Ipam {
        Ipam::new("10.244.1.0/29".parse().unwrap())
    }

    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_confirmation_ends_only_the_rest_that_it_was_asked_for() {
        let mut ipam = small();
        let given: Vec<_> = (0..5).map(|n| ipam.allocate(&format!("p{n}"), s(0), 0).unwrap()).collect();
        ipam.release("p0", s(0));
        ipam.release("p1", s(0));
        ipam.note_gone(7, |uid| uid != "p0");
        assert_eq!(ipam.reclaimable(s(5), 7), Freed::default(), "too early");
        assert_eq!(ipam.reclaimable(s(6), 6), Freed::default(), "a live node is behind");
        let freed = ipam.reclaimable(s(6), 7);
        assert_eq!(freed, Freed { revision: 7, addresses: [given[0]].into() }, "the API still shows p1");
        assert!(ipam.allocate("new", s(6), 7).is_err());

        ipam.reclaim(&freed);
        assert_eq!(ipam.allocate("new", s(6), 7), Ok(given[0]));
        ipam.reclaim(&freed);
        assert_eq!(ipam.address_of("new"), Some(given[0]));
        ipam.release("new", s(7));
        ipam.note_gone(9, |uid| uid == "p1");
        ipam.reclaim(&freed);
        assert!(ipam.allocate("newer", s(8), 9).is_err(), "the confirmation was for the earlier Pod");
    }

    #[test]
    fn gives_each_pod_one_address_and_never_the_reserved_ones() {
        let mut ipam = small();
        let given: Vec<_> = (0..5).map(|n| ipam.allocate(&format!("p{n}"), s(0), 0).unwrap()).collect();
        assert_eq!(given.first().unwrap().to_string(), "10.244.1.2");
        assert_eq!(given.last().unwrap().to_string(), "10.244.1.6");
        assert_eq!(ipam.allocate("p3", s(0), 0).unwrap(), given[3], "idempotent");
        assert_eq!(ipam.gateway().to_string(), "10.244.1.1");
        assert_eq!(
            ipam.allocate("p9", s(0), 0),
            Err(IpamError::Exhausted { cidr: ipam.cidr(), in_use: 5, cooling: 0 })
        );
    }

    #[test]
    fn a_freed_address_rests_until_time_and_everybody_agree() {
        let mut ipam = small();
        for n in 0..5 {
            ipam.allocate(&format!("p{n}"), s(0), 0).unwrap();
        }
        let freed = ipam.release("p2", s(100)).unwrap();
        assert_eq!(ipam.release("p2", s(100)), None);
        assert!(ipam.allocate("new", s(1000), 999).is_err(), "the API may still show it");
        assert!(!ipam.note_gone(50, |uid| uid == "p2"));
        assert!(ipam.note_gone(51, |_| false));
        assert!(ipam.allocate("new", s(159), 51).is_err(), "not before 60 s");
        assert!(ipam.allocate("new", s(160), 50).is_err(), "not before everybody knows");
        assert_eq!(ipam.allocate("new", s(160), 51), Ok(freed));
    }

    #[test]
    fn a_netd_that_hangs_elsewhere_does_not_use_up_the_addresses() {
        let mut ipam = small();
        let given: Vec<_> = (0..5).map(|n| ipam.allocate(&format!("p{n}"), s(0), 0).unwrap()).collect();
        for (pod, freed) in [("p3", 100), ("p1", 101), ("p4", 102)] {
            ipam.release(pod, s(freed));
            ipam.note_gone(freed, |uid| uid == "p3");
        }
        // The least applied revision stays at 50; p3 is still shown.
        assert!(ipam.allocate("a", s(700), 50).is_err(), "not before 10 minutes");
        assert_eq!(ipam.allocate("a", s(701), 50), Ok(given[1]), "the longest-rested");
        assert!(ipam.allocate("b", s(701), 50).is_err());
        let mut read: Ipam = serde_json::from_str(&serde_json::to_string(&ipam).unwrap()).unwrap();
        assert_eq!(ipam.allocate("b", s(702), 50), Ok(given[4]));
        assert!(ipam.allocate("c", s(9000), 50).is_err(), "one that is shown is never given");
        read.restarted(s(0));
        read.release("p0", s(0));
        read.note_gone(110, |uid| uid == "p3");
        assert_eq!(read.allocate("b", s(600), 50), Ok(given[4]), "gone before p0");
    }

    #[test]
    fn what_was_noted_before_a_restoration_is_noted_anew() {
        let mut ipam = small();
        let given: Vec<_> = (0..5).map(|n| ipam.allocate(&format!("p{n}"), s(0), 0).unwrap()).collect();
        for pod in ["p1", "p2"] {
            ipam.release(pod, s(100));
        }
        assert!(ipam.note_gone(5000, |_| false));
        assert!(!ipam.note_gone(5001, |_| false), "noted once");
        // The snapshot is from revision 40, when p2 was there.
        assert!(ipam.note_gone(40, |uid| uid == "p2"));
        assert!(ipam.allocate("a", s(159), 41).is_err(), "it rests all the same");
        assert_eq!(ipam.allocate("a", s(160), 41), Ok(given[1]));
        assert!(ipam.allocate("b", s(160), 41).is_err(), "p2 is shown again");
        assert!(ipam.note_gone(42, |_| false));
        assert_eq!(ipam.allocate("b", s(160), 42), Ok(given[2]));
    }

    #[test]
    fn a_pod_that_comes_back_gets_its_own_address() {
        let mut ipam = small();
        let ip = ipam.allocate("p", s(0), 0).unwrap();
        ipam.release("p", s(1));
        assert_eq!(ipam.allocate("p", s(2), 0), Ok(ip));
    }

    #[test]
    fn addresses_go_around_before_they_come_again() {
        let mut ipam = Ipam::new("10.244.1.0/24".parse().unwrap());
        let first = ipam.allocate("a", s(0), 0).unwrap();
        ipam.release("a", s(0));
        ipam.note_gone(1, |_| false);
        assert_ne!(ipam.allocate("b", s(1000), 9), Ok(first));
    }

    #[test]
    fn survives_the_disk_and_cools_again() {
        let mut ipam = small();
        for n in 0..5 {
            ipam.allocate(&format!("p{n}"), s(0), 0).unwrap();
        }
        ipam.release("p0", s(0));
        ipam.note_gone(7, |_| false);
        let mut read: Ipam = serde_json::from_str(&serde_json::to_string(&ipam).unwrap()).unwrap();
        read.restarted(s(5));
        assert_eq!(read.address_of("p1"), ipam.address_of("p1"));
        assert!(read.allocate("new", s(64), 100).is_err());
        assert!(read.allocate("new", s(65), 100).is_ok());
    }

    #[test]
    fn what_is_found_to_have_been_given_rests_and_is_not_given_next() {
        let mut ipam = small();
        let ip = |last: u8| Ipv4Addr::new(10, 244, 1, last);
        assert!(ipam.adopt("runs", ip(2)));
        assert!(ipam.rest("gone", ip(4), s(10)));
        assert!(!ipam.rest("other", ip(2), s(10)), "somebody has it");
        assert!(!ipam.rest("runs", ip(3), s(10)), "it has another");
        assert!(!ipam.rest("elsewhere", Ipv4Addr::new(10, 244, 2, 2), s(10)), "not of this node");
        assert_eq!(ipam.in_use().collect::<Vec<_>>(), [("runs", ip(2))]);
        let mut back = ipam.clone();
        assert_eq!(back.allocate("gone", s(11), 0), Ok(ip(4)), "its own");
        assert_eq!(ipam.allocate("a", s(11), 99), Ok(ip(5)), "behind the highest known");
        assert_eq!(ipam.allocate("b", s(11), 99), Ok(ip(6)));
        assert_eq!(ipam.allocate("c", s(11), 99), Ok(ip(3)));
        ipam.note_gone(7, |uid| uid != "gone");
        assert!(ipam.allocate("d", s(69), 99).is_err(), "it rests");
        assert_eq!(ipam.allocate("d", s(70), 99), Ok(ip(4)));
    }

    proptest! {
        /// Whatever happens, no address belongs to two Pods, and none is given too early.
        #[test]
        fn never_two(steps in proptest::collection::vec((0u8..4, 0u8..8, 0u64..40), 1..200)) {
            let mut ipam = small();
            let mut now = s(0);
            let mut freed: BTreeMap<Ipv4Addr, (Duration, String)> = BTreeMap::new();
            for (what, pod, delta) in steps {
                now += s(delta);
                let uid = format!("p{pod}");
                match what {
                    0 | 1 => {
                        if let Ok(ip) = ipam.allocate(&uid, now, 1)
                            && let Some((at, before)) = freed.remove(&ip)
                        {
                            prop_assert!(before == uid || now - at >= COOLING);
                        }
                    }
                    2 => {
                        if let Some(ip) = ipam.release(&uid, now) {
                            freed.insert(ip, (now, uid));
                        }
                    }
                    _ => { ipam.note_gone(1, |_| false); }
                }
                let mut seen = std::collections::BTreeSet::new();
                for (_, ip) in ipam.in_use() {
                    prop_assert!(seen.insert(ip));
                }
            }
        }
    }
}
