//! Turns observations into node conditions and into the thresholds that call for an eviction. No I/O, no clock.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Taint};
use trellis_model::resources::qos_class;
use trellis_model::taints;

use super::config::{EvictionConfig, Signal};

/// The priority of `system-cluster-critical`.
pub(crate) const CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// What a Pod gets after a hard threshold, and at least after a soft one.
const MIN_GRACE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Observation {
    pub available: u64,
    pub capacity: u64,
}

/// A signal that cannot be measured is absent, and causes no pressure.
pub(crate) type Observations = BTreeMap<Signal, Observation>;

/// A pressure condition of the Node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Condition {
    Memory,
    Disk,
    Pid,
}

impl Condition {
    pub(crate) const ALL: [Self; 3] = [Self::Memory, Self::Disk, Self::Pid];

    fn of(signal: Signal) -> Self {
        match signal {
            Signal::Memory => Self::Memory,
            Signal::Pids => Self::Pid,
            Signal::DiskBytes | Signal::DiskInodes => Self::Disk,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Memory => "MemoryPressure",
            Self::Disk => "DiskPressure",
            Self::Pid => "PIDPressure",
        }
    }

    pub(crate) fn reason(self, is_true: bool) -> &'static str {
        match (self, is_true) {
            (Self::Memory, true) => "NodeHasInsufficientMemory",
            (Self::Memory, false) => "NodeHasSufficientMemory",
            (Self::Disk, true) => "NodeHasDiskPressure",
            (Self::Disk, false) => "NodeHasNoDiskPressure",
            (Self::Pid, true) => "NodeHasInsufficientPID",
            (Self::Pid, false) => "NodeHasSufficientPID",
        }
    }

    /// The message while it is false.
    pub(crate) fn all_clear(self) -> &'static str {
        match self {
            Self::Memory => "enough memory is available",
            Self::Disk => "enough disk space is available",
            Self::Pid => "enough process IDs are available",
        }
    }
}

/// The conditions that are true, with their messages.
pub(crate) type Conditions = BTreeMap<Condition, String>;

/// A threshold that calls for an eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Breach {
    pub signal: Signal,
    pub observed: Observation,
    pub threshold: u64,
    /// The threshold plus the minimum reclaim.
    pub target: u64,
    /// The most time that a Pod gets to stop.
    pub grace: Duration,
}

impl Breach {
    pub(crate) fn deficit(&self) -> u64 {
        self.target.saturating_sub(self.observed.available)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    Hard,
    Soft,
}

#[derive(Clone, Copy, Debug)]
struct Met {
    since: Duration,
    /// Its grace period has passed, so it stays met until the minimum is reclaimed.
    due: bool,
}

#[derive(Debug, Default)]
pub(super) struct Tracker {
    met: BTreeMap<(Signal, Severity), Met>,
    /// When each condition's cause was last seen, and what it was.
    seen: BTreeMap<Condition, (Duration, String)>,
}

impl Tracker {
    /// Returns at most one breach for each signal, the most urgent first. `now` is monotonic.
    pub(super) fn observe(
        &mut self,
        config: &EvictionConfig,
        observations: &Observations,
        now: Duration,
    ) -> Vec<Breach> {
        let before = std::mem::take(&mut self.met);
        let mut breaches: Vec<Breach> = Vec::new();
        for (&signal, &observed) in observations {
            let hard = Some((config.hard_threshold(signal, observed.capacity), Duration::ZERO));
            let soft = config.soft_threshold(signal, observed.capacity);
            for (severity, limit) in [(Severity::Hard, hard), (Severity::Soft, soft)] {
                let Some((threshold, grace_period)) = limit else { continue };
                let earlier = before.get(&(signal, severity));
                let target = threshold.saturating_add(config.minimum_reclaim(signal, observed.capacity));
                let needed = if earlier.is_some_and(|met| met.due) { target } else { threshold };
                if observed.available >= needed {
                    continue;
                }
                let since = earlier.map_or(now, |met| met.since);
                let due = now >= since + grace_period;
                self.met.insert((signal, severity), Met { since, due });
                let cause = format!("{} fell below {}", signal.name(), signal.format(threshold));
                self.seen.insert(Condition::of(signal), (now, cause));
                if due && breaches.iter().all(|breach| breach.signal != signal) {
                    let grace = match severity {
                        Severity::Hard => MIN_GRACE,
                        Severity::Soft => config.max_pod_grace().max(MIN_GRACE),
                    };
                    breaches.push(Breach { signal, observed, threshold, target, grace });
                }
            }
        }
        self.seen.retain(|_, (at, _)| *at == now || now < *at + config.transition_period);
        breaches
    }

    pub(super) fn conditions(&self) -> Conditions {
        self.seen.iter().map(|(condition, (_, cause))| (*condition, cause.clone())).collect()
    }
}

/// Why a node with these conditions does not start a new Pod, if it does not.
pub(super) fn rejection(conditions: &Conditions, pod: &Pod) -> Option<String> {
    if conditions.is_empty() || is_critical(pod) {
        return None;
    }
    if conditions.keys().eq([&Condition::Memory]) && tolerates_memory_pressure(pod) {
        return None;
    }
    let names: Vec<&str> = conditions.keys().map(|condition| condition.name()).collect();
    Some(format!("The node had condition: [{}].", names.join(" ")))
}

fn tolerates_memory_pressure(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let taint = Taint { key: taints::MEMORY_PRESSURE.into(), effect: taints::NO_SCHEDULE.into(), ..Taint::default() };
    let mut tolerations = spec.tolerations.iter().flatten();
    qos_class(spec) != "BestEffort" || tolerations.any(|toleration| taints::tolerates(toleration, &taint))
}

pub(crate) fn priority(pod: &Pod) -> i32 {
    pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0)
}

/// A critical Pod is never evicted or rejected.
pub(crate) fn is_critical(pod: &Pod) -> bool {
    priority(pod) >= CRITICAL_PRIORITY
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::super::config::tests::config;
    use super::*;

    /// For each `(second, available PIDs)`: whether the condition holds, and the grace of the eviction in seconds.
    fn run(flags: &str, samples: &[(u64, u64)]) -> Vec<(bool, Option<u64>)> {
        let (config, mut tracker) = (config(flags), Tracker::default());
        let step = |&(second, available): &(u64, u64)| {
            let observations = [(Signal::Pids, Observation { available, capacity: 1000 })].into();
            let breaches = tracker.observe(&config, &observations, Duration::from_secs(second));
            (tracker.conditions().contains_key(&Condition::Pid), breaches.first().map(|breach| breach.grace.as_secs()))
        };
        samples.iter().map(step).collect()
    }

    #[test]
    fn a_hard_threshold_evicts_at_once_and_its_condition_outlasts_it() {
        let seen = run("", &[(0, 100), (1, 99), (2, 500), (30, 500), (31, 500)]);
        assert_eq!(seen, [(false, None), (true, Some(1)), (true, None), (true, None), (false, None)]);
        let seen = run("--eviction-pressure-transition-period 0s", &[(1, 99), (2, 500)]);
        assert_eq!(seen, [(true, Some(1)), (false, None)]);
    }

    #[test]
    fn a_soft_threshold_must_be_met_without_a_break() {
        let flags = "--eviction-soft pid.available<300 --eviction-soft-grace-period pid.available=10s \
                     --eviction-max-pod-grace-period 20";
        let seen = run(flags, &[(0, 200), (9, 400), (10, 200), (19, 200), (20, 200), (21, 50)]);
        let graces: Vec<_> = seen.iter().map(|(_, grace)| *grace).collect();
        assert_eq!(graces, [None, None, None, None, Some(20), Some(1)]);
        assert!(seen.iter().all(|(condition, _)| *condition));
    }

    #[test]
    fn eviction_goes_on_until_the_minimum_is_reclaimed() {
        let seen =
            run("--eviction-minimum-reclaim pid.available=50", &[(0, 120), (1, 90), (2, 149), (3, 150), (4, 120)]);
        let evicts: Vec<_> = seen.iter().map(|(_, grace)| grace.is_some()).collect();
        assert_eq!(evicts, [false, true, true, false, false]);
    }

    #[test]
    fn admission_follows_the_kubelet() {
        let pod = |spec| serde_json::from_value::<Pod>(json!({"spec": spec})).unwrap();
        let pods = [
            pod(json!({"containers": [{"name": "best-effort"}]})),
            pod(json!({"containers": [{"name": "tolerant"}], "tolerations": [{"operator": "Exists"}]})),
            pod(json!({"containers": [{"name": "burstable", "resources": {"requests": {"cpu": "1"}}}]})),
            pod(json!({"containers": [{"name": "critical"}], "priority": 2_000_000_000})),
        ];
        let admitted = |conditions: &[Condition]| {
            let conditions = conditions.iter().map(|condition| (*condition, String::new())).collect();
            pods.each_ref().map(|pod| rejection(&conditions, pod).is_none())
        };
        assert_eq!(admitted(&[]), [true; 4]);
        assert_eq!(admitted(&[Condition::Memory]), [false, true, true, true]);
        assert_eq!(admitted(&[Condition::Disk]), [false, false, false, true]);
        assert_eq!(admitted(&[Condition::Memory, Condition::Pid]), [false, false, false, true]);
    }
}
