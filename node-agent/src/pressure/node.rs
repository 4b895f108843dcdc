//! Measures the node's signals, and keeps the limits of the Pods' parent cgroup. Every call blocks.
//!
//! A node's capacity is the machine's, or less if a cgroup that holds both the agent and the Pods has a limit. The Pods
//! get that minus a reservation, so that the kernel kills a container or refuses its fork before it does so to a daemon.

use std::fs;
use std::path::Path;

use procfs::{Current as _, LoadAverage, Meminfo};
use trellis_sandbox::cgroup::{Budget, Cgroup, CgroupRoot, Cgroups, Resource};

use super::config::{EvictionConfig, Signal};
use super::thresholds::{Observation, Observations};

/// The parent of every Pod's cgroup.
const PODS_CGROUP: &str = "trellis";

/// The Node's `status.capacity.memory` and `status.allocatable.memory`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeMemory {
    pub capacity_bytes: u64,
    pub allocatable_bytes: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Sample {
    pub observations: Observations,
    pub memory: NodeMemory,
}

/// One resource, as the kernel accounts for it.
#[derive(Clone, Debug)]
struct Accounts {
    machine: Observation,
    /// The limited cgroups that hold both the agent and the Pods.
    shared: Vec<Budget>,
    /// Those above the Pods alone, such as a systemd slice.
    above_pods: Vec<Budget>,
    pods_used: u64,
    pods_limit: Option<u64>,
}

impl Accounts {
    /// What the daemons and the Pods have together.
    fn node(&self) -> Observation {
        self.shared.iter().fold(self.machine, |node, budget| Observation {
            available: node.available.min(budget.available()),
            capacity: node.capacity.min(budget.limit),
        })
    }

    /// What Pods may use in all.
    fn pods_share(&self, reserved: u64) -> u64 {
        let share = self.node().capacity.saturating_sub(reserved);
        self.above_pods.iter().fold(share, |share, budget| share.min(budget.limit))
    }

    /// The next memory limit. Where Pods already use more than their share, as after an upgrade, it leaves them enough
    /// to escape both the OOM killer and eviction, and follows their usage down.
    fn memory_limit(&self, reserved: u64, threshold: u64) -> u64 {
        let share = self.node().capacity.saturating_sub(reserved);
        let harmless = self.pods_used + self.pods_used / 8 + threshold;
        share.max(harmless.min(self.pods_limit.unwrap_or(u64::MAX)))
    }

    /// The next PID limit. No OOM killer frees PIDs for a daemon, so it also shrinks when other processes take them.
    fn pids_limit(&self, reserved: u64, threshold: u64) -> u64 {
        let leaves_headroom = (self.pods_used + self.node().available).saturating_sub(reserved / 2);
        self.memory_limit(reserved, threshold).min(leaves_headroom).max(1)
    }

    /// The signal: what Pods can still take before the first limit stops them. A percentage threshold refers to its
    /// capacity, which must follow the same limits, or an idle node with a small slice would be under pressure.
    fn observation(&self, limit: Option<u64>) -> Observation {
        let mut observation = self.node();
        observation.capacity = self.pods_share(0);
        let below_limit = limit.map(|limit| limit.saturating_sub(self.pods_used));
        for available in self.above_pods.iter().map(Budget::available).chain(below_limit) {
            observation.available = observation.available.min(available);
        }
        observation
    }
}

#[derive(Debug)]
pub(super) struct Sampler {
    is_member: bool,
    /// `None` on a machine without cgroups, where no Pod can run.
    cgroups: Option<Cgroups>,
    own: Option<Cgroup>,
    /// The resources whose limit could not be set the last time.
    unenforced: Vec<Resource>,
}

impl Sampler {
    pub(super) fn new(cgroup_root: &str, is_member: bool) -> Self {
        let cgroups = Cgroups::detect(&CgroupRoot::parse(cgroup_root)).ok();
        let own = Cgroups::detect(&CgroupRoot::Own).ok().map(|own| own.group(""));
        Self { is_member, cgroups, own, unenforced: Vec::new() }
    }

    pub(super) fn cgroups(&self) -> Option<&Cgroups> {
        self.cgroups.as_ref()
    }

    /// Also corrects the limits of the Pods' cgroup.
    pub(super) fn sample(&mut self, config: &EvictionConfig, data_dir: &Path) -> Sample {
        let mut sample = Sample { observations: disk(data_dir), memory: NodeMemory::default() };
        for (signal, resource, machine) in
            [(Signal::Memory, Resource::Memory, machine_memory()), (Signal::Pids, Resource::Pids, machine_pids())]
        {
            let Some(machine) = machine else { continue };
            let accounts = self.accounts(resource, machine);
            let capacity = accounts.node().capacity;
            let reserved = config.reserved(signal, capacity, self.is_member);
            let threshold = config.hard_threshold(signal, accounts.pods_share(0));
            let wanted = if signal == Signal::Memory {
                let allocatable_bytes = accounts.pods_share(reserved).saturating_sub(threshold);
                sample.memory = NodeMemory { capacity_bytes: capacity, allocatable_bytes };
                // The kernel rounds to pages, and the limit would never read back as it was written.
                accounts.memory_limit(reserved, threshold) >> 20 << 20
            } else {
                accounts.pids_limit(reserved, threshold)
            };
            let in_force = if accounts.pods_limit == Some(wanted) || self.set_limit(resource, wanted) {
                Some(wanted)
            } else {
                accounts.pods_limit
            };
            sample.observations.insert(signal, accounts.observation(in_force));
        }
        sample
    }

    fn accounts(&self, resource: Resource, machine: Observation) -> Accounts {
        let mut accounts = Accounts { machine, shared: vec![], above_pods: vec![], pods_used: 0, pods_limit: None };
        let Some(cgroups) = &self.cgroups else { return accounts };
        for budget in cgroups.group("").budgets(resource) {
            if self.own.as_ref().is_some_and(|own| own.is_charged_to(&budget)) {
                accounts.shared.push(budget);
            } else {
                accounts.above_pods.push(budget);
            }
        }
        let pods = cgroups.group(PODS_CGROUP);
        accounts.pods_used = pods.used(resource).unwrap_or(0);
        accounts.pods_limit = pods.limit(resource);
        accounts
    }

    fn set_limit(&mut self, resource: Resource, limit: u64) -> bool {
        let Some(pods) = self.cgroups.as_ref().map(|cgroups| cgroups.group(PODS_CGROUP)) else { return false };
        let result = pods.set_limit(resource, limit);
        if let Err(error) = &result
            && !self.unenforced.contains(&resource)
        {
            tracing::warn!(%error, ?resource, "cannot limit the Pods' cgroup; only eviction protects the daemons");
        }
        self.unenforced.retain(|other| *other != resource);
        self.unenforced.extend(result.is_err().then_some(resource));
        result.is_ok()
    }
}

/// The signals of the file system that holds images, logs and volumes. Some report no size, or no inodes.
pub(crate) fn disk(data_dir: &Path) -> Observations {
    let Ok(stats) = rustix::fs::statvfs(data_dir) else { return Observations::new() };
    let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
    let all = [
        (Signal::DiskBytes, Observation { available: bytes(stats.f_bavail), capacity: bytes(stats.f_blocks) }),
        (Signal::DiskInodes, Observation { available: stats.f_favail, capacity: stats.f_files }),
    ];
    all.into_iter().filter(|(_, observation)| observation.capacity > 0).collect()
}

fn machine_memory() -> Option<Observation> {
    let memory = Meminfo::current().ok()?;
    Some(Observation { available: memory.mem_available?, capacity: memory.mem_total })
}

fn machine_pids() -> Option<Observation> {
    let number = |path: &str| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
    let capacity = number("/proc/sys/kernel/pid_max")?.min(number("/proc/sys/kernel/threads-max")?);
    // `max` is the number of tasks that exist.
    let tasks = u64::from(LoadAverage::current().ok()?.max);
    Some(Observation { available: capacity.saturating_sub(tasks), capacity })
}

#[cfg(test)]
mod tests {
    use super::super::config::tests::config;
    use super::*;

    /// A node of 1,000 on a far larger machine.
    fn accounts(others_used: u64, pods_used: u64, pods_limit: Option<u64>) -> Accounts {
        let machine = Observation { available: 90_000, capacity: 100_000 };
        let shared = vec![Budget::new("node".into(), 1000, others_used + pods_used)];
        Accounts { machine, shared, above_pods: Vec::new(), pods_used, pods_limit }
    }

    #[test]
    fn the_tightest_limit_is_the_signal() {
        let observed = |accounts: Accounts| accounts.observation(Some(800));
        assert_eq!(observed(accounts(50, 300, None)), Observation { available: 500, capacity: 1000 });
        assert_eq!(observed(accounts(600, 300, None)).available, 100);
        let sliced = Accounts { above_pods: vec![Budget::new("slice".into(), 400, 300)], ..accounts(50, 300, None) };
        assert_eq!(sliced.pods_share(200), 400, "a slice holds no daemon, so nothing is reserved in it");
        assert_eq!(observed(sliced), Observation { available: 100, capacity: 400 });
    }

    #[test]
    fn an_idle_node_with_a_small_slice_is_not_under_pressure() {
        let idle = Accounts { above_pods: vec![Budget::new("slice".into(), 80, 0)], ..accounts(50, 0, None) };
        let observed = idle.observation(Some(800));
        assert!(observed.available >= config("").hard_threshold(Signal::Pids, observed.capacity));
    }

    #[test]
    fn the_memory_limit_never_drops_onto_running_pods_and_never_rises_for_them() {
        let limit = |used, in_force| accounts(20, used, in_force).memory_limit(200, 50);
        assert_eq!(limit(100, None), 800);
        assert_eq!(limit(790, Some(800)), 800);
        assert_eq!(limit(100, Some(300)), 800);
        // An upgrade finds the Pods above their share.
        assert_eq!(limit(816, None), 968);
        assert!(accounts(20, 816, None).observation(Some(968)).available > 50);
        assert_eq!([900, 720, 400].map(|used| limit(used, Some(968))), [968, 860, 800]);
    }

    #[test]
    fn the_pid_limit_leaves_headroom_whatever_others_use() {
        let limit = |others| accounts(others, 100, Some(900)).pids_limit(100, 100);
        assert_eq!([20, 50, 300].map(limit), [900, 900, 650]);
    }
}
