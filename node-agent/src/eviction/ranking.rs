//! Which Pod is evicted. No I/O.
//!
//! The order is the kubelet's: Pods above their request first, then the lower priority, then the greater excess. For
//! the disk, Pods whose eviction would not help are left out before that; see [`Helpfulness`].

use std::cmp::Reverse;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use trellis_model::pod_resources::effective_spec;
use trellis_model::resources::pod_requests;

use crate::pressure::Signal;
use crate::pressure::thresholds::{Breach, is_critical, priority};

/// A Pod and its use of one resource.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub pod: Arc<Pod>,
    /// What its eviction frees.
    pub used: u64,
    /// Its persistent volumes on the node's disk. Eviction only stops their growth.
    pub volumes: Vec<VolumeUse>,
    /// How much more it uses, with its volumes, than when the pressure was first measured.
    pub growth: u64,
}

#[derive(Clone, Debug)]
pub(super) struct VolumeUse {
    pub claim: String,
    pub used: u64,
    /// The part in files that were changed in the last minutes.
    pub recent: u64,
    /// The claim's size; 0 if it is unknown, and for inodes.
    pub requested: u64,
}

impl Candidate {
    pub(super) fn new(pod: Arc<Pod>, used: u64) -> Self {
        Self { pod, used, volumes: Vec::new(), growth: 0 }
    }

    pub(super) fn total(&self) -> u64 {
        self.used + self.volumes.iter().map(|volume| volume.used).sum::<u64>()
    }

    pub(super) fn most_recently_written(&self) -> u64 {
        self.volumes.iter().map(|volume| volume.recent).max().unwrap_or(0)
    }

    fn requested(&self, signal: Signal) -> u64 {
        let requests = effective_spec(&self.pod).as_deref().map(pod_requests).unwrap_or_default();
        let requested = match signal {
            Signal::Memory => requests.memory_bytes,
            Signal::DiskBytes => requests.ephemeral_storage_bytes,
            Signal::Pids | Signal::DiskInodes => 0,
        };
        u64::try_from(requested).unwrap_or(0)
    }

    /// The unused part of one request does not excuse exceeding another.
    fn excess(&self, signal: Signal) -> i128 {
        let own = i128::from(self.used) - i128::from(self.requested(signal));
        let volumes: u64 = self.volumes.iter().map(|volume| volume.used.saturating_sub(volume.requested)).sum();
        if volumes == 0 { own } else { own.max(0) + i128::from(volumes) }
    }

    /// The eviction's message. Its first sentences are the kubelet's, which tools match.
    pub(super) fn message(&self, breach: &Breach) -> String {
        let signal = breach.signal;
        let mut message = format!(
            "The node was low on resource: {}. Threshold quantity: {}, available: {}. The Pod was using {}",
            signal.resource(),
            signal.format(breach.threshold),
            signal.format(breach.observed.available),
            signal.format(self.used),
        );
        if matches!(signal, Signal::Memory | Signal::DiskBytes) {
            message += &format!(", request is {}", signal.format(self.requested(signal)));
        }
        message.push('.');
        if let Some(volume) = self.volumes.iter().max_by_key(|volume| volume.used) {
            message += &format!(" Its claim {:?} was using {}", volume.claim, signal.format(volume.used));
            if volume.requested > 0 {
                message += &format!(", request is {}", signal.format(volume.requested));
            }
            message += "; that data is kept.";
        }
        message
    }
}

/// Less than this of the disk is noise, such as a few log lines.
pub(super) fn negligible(breach: &Breach) -> u64 {
    match breach.signal {
        Signal::DiskBytes => (breach.threshold / 100).clamp(256 << 10, 16 << 20),
        Signal::DiskInodes => (breach.threshold / 100).clamp(32, 1000),
        Signal::Memory | Signal::Pids => 0,
    }
}

/// Picks the Pod to evict. `blamed` is the most that a Pod already evicted for this shortage had written to a volume.
pub(super) fn victim<'a>(breach: &Breach, candidates: &'a [Candidate], blamed: u64) -> Option<&'a Candidate> {
    let helpfulness = Helpfulness::new(breach, candidates, blamed);
    let eligible = candidates.iter().filter(|candidate| !is_critical(&candidate.pod));
    let helpful = eligible.filter(|candidate| !breach.signal.is_disk() || helpfulness.helps(candidate));
    helpful.min_by_key(|candidate| {
        let excess = candidate.excess(breach.signal);
        let within_request = excess <= i128::from(negligible(breach));
        (within_request, priority(&candidate.pod), Reverse(excess), Reverse(candidate.total()))
    })
}

/// Decides whether evicting a Pod helps against disk pressure. The kubelet does not ask, and empties a node whose disk
/// something else has filled.
struct Helpfulness<'a> {
    breach: &'a Breach,
    negligible: u64,
    /// What evicting every Pod would free, and the largest share of it.
    reclaimable: u64,
    largest_reclaimable: u64,
    largest_recent_write: u64,
}

impl<'a> Helpfulness<'a> {
    fn new(breach: &'a Breach, candidates: &[Candidate], blamed: u64) -> Self {
        let negligible = negligible(breach);
        let eligible = candidates.iter().filter(|candidate| !is_critical(&candidate.pod));
        let shares = eligible.map(|candidate| candidate.used).filter(|used| *used > negligible);
        Self {
            breach,
            negligible,
            reclaimable: shares.clone().sum(),
            largest_reclaimable: shares.max().unwrap_or(0),
            largest_recent_write: candidates.iter().map(Candidate::most_recently_written).fold(blamed, u64::max),
        }
    }

    fn helps(&self, candidate: &Candidate) -> bool {
        self.frees_enough(candidate)
            || self.takes_what_is_left(candidate)
            || candidate.volumes.iter().any(|volume| self.filled_the_disk(volume))
    }

    /// Evictions can free half of what is missing, and this Pod's share matters.
    fn frees_enough(&self, candidate: &Candidate) -> bool {
        let deficit = self.breach.deficit();
        let share = deficit.min(self.largest_reclaimable) / 10;
        self.reclaimable >= deficit / 2 && candidate.used > share.max(self.negligible)
    }

    fn takes_what_is_left(&self, candidate: &Candidate) -> bool {
        candidate.growth > self.negligible.max(self.breach.observed.available / 10)
    }

    /// Nothing can grow on a full disk, so its writer is recognized by what it wrote last.
    fn filled_the_disk(&self, volume: &VolumeUse) -> bool {
        let observed = self.breach.observed;
        let occupied = observed.capacity.saturating_sub(observed.available);
        let is_oversized = volume.used > volume.requested || volume.used > occupied / 2;
        let share = self.breach.deficit().max(self.largest_recent_write) / 4;
        is_oversized && volume.recent > share.max(self.negligible)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::pressure::thresholds::{CRITICAL_PRIORITY, Observation};

    const MIB: u64 = 1 << 20;

    fn pod(name: &str, priority: i32, request_mib: u64, used_mib: u64) -> Candidate {
        let request = format!("{request_mib}Mi");
        let resources = json!({"requests": {"memory": request, "ephemeral-storage": request}});
        let spec = json!({"priority": priority, "containers": [{"name": "c", "resources": resources}]});
        let pod = serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
        Candidate::new(Arc::new(pod), used_mib * MIB + 4096)
    }

    fn with_volume(name: &str, requested_mib: u64, used_mib: u64, recent_mib: u64) -> Candidate {
        let [requested, used, recent] = [requested_mib, used_mib, recent_mib].map(|mib| mib * MIB);
        Candidate { volumes: vec![VolumeUse { claim: "data".into(), used, recent, requested }], ..pod(name, 0, 0, 0) }
    }

    /// Of 10,000 MiB, with a threshold of 1,000.
    fn breach(signal: Signal, available_mib: u64) -> Breach {
        let observed = Observation { available: available_mib * MIB, capacity: 10_000 * MIB };
        Breach { signal, observed, threshold: 1000 * MIB, target: 1000 * MIB, grace: Duration::ZERO }
    }

    /// Who is evicted, in order, while the shortage stays the same.
    fn order(breach: Breach, mut candidates: Vec<Candidate>) -> Vec<String> {
        let (mut names, mut blamed) = (Vec::new(), 0);
        while let Some(next) = victim(&breach, &candidates, blamed).cloned() {
            blamed = blamed.max(next.most_recently_written());
            candidates.retain(|other| other.pod != next.pod);
            names.extend(next.pod.metadata.name.clone());
        }
        names
    }

    #[test]
    fn pods_above_their_request_go_first_then_by_priority_then_by_excess() {
        let pods = vec![
            pod("within-high", 9, 900, 800),
            pod("critical", CRITICAL_PRIORITY, 0, 3000),
            pod("within-low", -9, 900, 800),
            pod("above-high", 9, 0, 2000),
            pod("above-large", 0, 1000, 1200),
            pod("above-far", 0, 0, 500),
        ];
        for signal in [Signal::Memory, Signal::DiskBytes] {
            let expected = ["above-far", "above-large", "above-high", "within-low", "within-high"];
            assert_eq!(order(breach(signal, 500), pods.clone()), expected, "{signal:?}");
        }
        for signal in [Signal::Pids, Signal::DiskInodes] {
            let expected = ["within-low", "above-large", "above-far", "above-high", "within-high"];
            assert_eq!(order(breach(signal, 500), pods.clone()), expected, "{signal:?}");
        }
    }

    #[test]
    fn the_writer_of_a_volume_goes_and_bystanders_stay() {
        for claim_mib in [10, 100_000] {
            let pods = vec![
                pod("idle", -9, 0, 0),
                pod("neighbour", 0, 0, 200),
                with_volume("database", 2000, 1500, 1500),
                with_volume("above-its-claim", 10, 400, 400),
                with_volume("writer", claim_mib, 7000, 7000),
            ];
            assert_eq!(order(breach(Signal::DiskBytes, 0), pods), ["writer"]);
        }
    }

    #[test]
    fn nobody_goes_when_something_else_has_filled_the_disk() {
        let pods = vec![pod("small", 0, 0, 200), with_volume("old-data", 10, 6000, 0)];
        assert!(order(breach(Signal::DiskBytes, 0), pods).is_empty());
        assert!(order(breach(Signal::DiskBytes, 999), vec![pod("logs", 0, 0, 1)]).is_empty());
    }

    #[test]
    fn a_pod_that_takes_the_remaining_space_goes_even_within_its_claim() {
        let growing = |name, mib| Candidate { growth: mib * MIB, ..with_volume(name, 5000, 2000, 2000) };
        assert_eq!(order(breach(Signal::DiskBytes, 500), vec![growing("slow", 20), growing("fast", 100)]), ["fast"]);
    }

    #[test]
    fn many_small_pods_that_fill_the_disk_together_are_evicted() {
        let pods: Vec<_> = (0..200).map(|number| pod(&number.to_string(), 0, 0, 45)).collect();
        assert!(victim(&breach(Signal::DiskBytes, 0), &pods, 0).is_some());
    }

    #[test]
    fn the_message_names_the_shortage_and_the_claim() {
        assert_eq!(
            with_volume("writer", 10, 7000, 7000).message(&breach(Signal::DiskBytes, 0)),
            "The node was low on resource: ephemeral-storage. Threshold quantity: 1000Mi, available: 0. The Pod was \
             using 4Ki, request is 0. Its claim \"data\" was using 7000Mi, request is 10Mi; that data is kept."
        );
    }
}
