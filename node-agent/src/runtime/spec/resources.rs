//! Requests and limits as cgroup figures.
use std::sync::OnceLock;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};
use oci_spec::runtime::{LinuxCpu, LinuxMemory, LinuxPids, Spec};
use trellis_model::resources::{Amounts, container_requests, pod_limits, pod_requests, qos_class};
use trellis_model::{Quantity, pod_resources};
use trellis_shim_protocol::CgroupLimits;

/// CFS period (Kubernetes: 100 ms).
const PERIOD_MICROS: u64 = 100_000;
/// The kernel takes no quota below 1 ms.
const QUOTA_MIN_MICROS: u64 = 1_000;
/// Shares of one CPU on cgroup v1.
const SHARES_PER_CPU: u64 = 1024;
/// The kernel's smallest and largest shares.
const SHARES_RANGE: (u64, u64) = (2, 262_144);
/// Processes and threads of a container, and of a Pod: a fork bomb ends here, a JVM does not.
pub(crate) const PIDS_LIMIT: i64 = 16_384;
/// Shim and runtime work within the limits, and were seen to need up to half of this.
const START_BYTES: i64 = 4 << 20;

/// The CPU limit of the node itself, if it has one.
static NODE_CPU_MILLIS: OnceLock<u64> = OnceLock::new();

/// Lowers all CPU limits to the node's own, because cgroup v1 refuses a quota above that of a parent.
pub(crate) fn cap_cpu_limits(node_millis: u64) {
    NODE_CPU_MILLIS.get_or_init(|| node_millis);
}

fn shares(milli: i64) -> u64 {
    let milli = u64::try_from(milli).unwrap_or(0);
    (milli.saturating_mul(SHARES_PER_CPU) / 1000).clamp(SHARES_RANGE.0, SHARES_RANGE.1)
}

fn quota(milli: i64) -> Option<u64> {
    let milli = u64::try_from(milli).ok().filter(|m| *m > 0)?;
    let milli = NODE_CPU_MILLIS.get().map_or(milli, |node| milli.min(*node));
    Some((milli.saturating_mul(PERIOD_MICROS) / 1000).max(QUOTA_MIN_MICROS))
}

/// Puts a container's limits into its spec.
pub fn apply(spec: &mut Spec, pod: &Pod, c: &Container, node_memory_bytes: u64) {
    let limits = container_cgroup(pod, c);
    let mut cpu = LinuxCpu::default();
    cpu.set_shares(limits.cpu_shares);
    if let Some(quota) = limits.cpu_quota_micros {
        cpu.set_quota(i64::try_from(quota).ok()).set_period(Some(PERIOD_MICROS));
    }
    let mut pids = LinuxPids::default();
    pids.set_limit(PIDS_LIMIT);
    if let Some(linux) = spec.linux_mut()
        && let Some(out) = linux.resources_mut()
    {
        out.set_cpu(Some(cpu)).set_pids(Some(pids));
        if let Some(bytes) = limits.memory_bytes {
            let mut memory = LinuxMemory::default();
            memory.set_limit(i64::try_from(bytes).ok());
            out.set_memory(Some(memory));
        }
    }
    let score = container_oom_score(pod, c, node_memory_bytes);
    if let Some(process) = spec.process_mut() {
        process.set_oom_score_adj(Some(score));
    }
}

fn limits_of(resources: Option<&ResourceRequirements>) -> Amounts {
    Amounts::from_map(resources.and_then(|resources| resources.limits.as_ref()))
}

/// `None` if the container names no request for the resource, which is not the same as a request of 0.
fn request_of(c: &Container, name: &str) -> Option<Quantity> {
    Quantity::try_from(c.resources.as_ref()?.requests.as_ref()?.get(name)?).ok()
}

/// A container's limits. Without its own it has the Pod-level ones, so that its runtime can size itself by them.
pub(crate) fn container_cgroup(pod: &Pod, c: &Container) -> CgroupLimits {
    let (own, shared) = (limits_of(c.resources.as_ref()), limits_of(pod_resources::of_pod(pod)));
    // An init container may name more than the Pod, and cgroup v1 refuses a quota above that of a parent.
    let lowest = |limits: [i64; 2]| limits.into_iter().filter(|limit| *limit > 0).min();
    let cpu_milli = lowest([own.cpu_milli, shared.cpu_milli]).unwrap_or(0);
    CgroupLimits {
        memory_bytes: lowest([own.memory_bytes, shared.memory_bytes]).map(i64::unsigned_abs),
        cpu_quota_micros: quota(cpu_milli),
        cpu_period_micros: Some(PERIOD_MICROS),
        cpu_shares: Some(shares(request_of(c, "cpu").map_or(cpu_milli, |request| request.milli()))),
        pids: None,
    }
}

fn memory_request(c: &Container) -> i64 {
    request_of(c, "memory").map_or_else(|| limits_of(c.resources.as_ref()).memory_bytes, |request| request.bytes())
}

/// Each container's equal share of the Pod-level memory request that no container has claimed.
fn unclaimed_memory(spec: &PodSpec) -> i64 {
    let shared = Amounts::from_map(spec.resources.as_ref().and_then(|resources| resources.requests.as_ref()));
    let count = spec.containers.iter().chain(spec.init_containers.iter().flatten()).count();
    let unclaimed = shared.memory_bytes.saturating_sub(container_requests(spec).memory_bytes).max(0);
    unclaimed / i64::try_from(count.max(1)).unwrap_or(i64::MAX)
}

/// A node-critical Pod is protected like a Guaranteed one, and a sidecar at least like a container that it serves.
fn container_oom_score(pod: &Pod, c: &Container, node_memory_bytes: u64) -> i32 {
    let Some(spec) = pod_resources::effective_spec(pod) else {
        return oom_score_adj("BestEffort", 0, node_memory_bytes);
    };
    let is_node_critical = spec.priority_class_name.as_deref() == Some("system-node-critical");
    let qos = if is_node_critical { "Guaranteed" } else { qos_class(&spec) };
    let mut request = memory_request(c);
    let is_init = spec.init_containers.iter().flatten().any(|init| init.name == c.name);
    if is_init && c.restart_policy.as_deref() == Some("Always") {
        request = request.max(spec.containers.iter().map(memory_request).min().unwrap_or(0));
    }
    oom_score_adj(qos, request.saturating_add(unclaimed_memory(&spec)), node_memory_bytes)
}

/// kubelet's `GetContainerOOMScoreAdjust`.
pub(crate) fn oom_score_adj(qos: &str, memory_request_bytes: i64, node_memory_bytes: u64) -> i32 {
    match qos {
        "Guaranteed" => -997,
        "BestEffort" => 1000,
        _ => {
            let capacity = i128::from(node_memory_bytes.max(1));
            let score = 1000 - 1000 * i128::from(memory_request_bytes) / capacity;
            // Between what is guaranteed and what is best effort.
            i32::try_from(score.clamp(3, 999)).unwrap_or(999)
        }
    }
}

/// The Pod's own cgroup: limits only where the Pod or every container has one. A limit of 0 is none.
pub(crate) fn pod_cgroup(pod: &Pod) -> CgroupLimits {
    let Some(spec) = pod_resources::effective_spec(pod) else { return CgroupLimits::default() };
    let is_limited = |amount: fn(Amounts) -> i64| {
        let mut containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        amount(limits_of(spec.resources.as_ref())) > 0
            || containers.all(|c| amount(limits_of(c.resources.as_ref())) > 0)
    };
    let (limits, requests) = (pod_limits(&spec), pod_requests(&spec));
    let cpu = quota(limits.cpu_milli).filter(|_| is_limited(|limits| limits.cpu_milli));
    let memory = u64::try_from(limits.memory_bytes).ok().filter(|bytes| *bytes > 0);
    CgroupLimits {
        memory_bytes: memory.filter(|_| is_limited(|limits| limits.memory_bytes)),
        cpu_quota_micros: cpu,
        cpu_period_micros: cpu.map(|_| PERIOD_MICROS),
        cpu_shares: Some(shares(requests.cpu_milli)),
        pids: u64::try_from(PIDS_LIMIT).ok(),
    }
}

/// Why a start failed, with the likely cause if one of these containers has hardly any memory: whoever the kernel kills
/// for that says nothing.
pub(crate) fn start_failure(error: &impl std::fmt::Display, containers: &[Container]) -> String {
    let starved = containers.iter().find_map(|c| {
        let limits = c.resources.as_ref()?.limits.as_ref()?;
        let too_small = (1..START_BYTES).contains(&Amounts::from_map(Some(limits)).memory_bytes);
        too_small.then_some((&c.name, &limits.get("memory")?.0))
    });
    match starved {
        Some((name, limit)) => format!(
            "{error}; resources.limits.memory of container {name:?} is {limit}, which may be too little to start it: \
             give it {}Mi or more",
            START_BYTES >> 20
        ),
        None => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn sidecars_and_node_critical_pods_are_killed_later() {
        let container = |memory| json!({"name": "c", "resources": {"requests": {"memory": memory}}});
        let mut sidecar = container("10");
        sidecar["restartPolicy"] = json!("Always");
        let spec = json!({"initContainers": [container("10"), sidecar], "containers": [container("500")]});
        let mut pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
        let scores = |pod: &Pod| -> Vec<i32> {
            let inits = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
            inits.map(|c| container_oom_score(pod, c, 1000)).collect()
        };
        assert_eq!(scores(&pod), [990, 500]);
        pod.spec.as_mut().unwrap().priority_class_name = Some("system-node-critical".into());
        assert_eq!(scores(&pod), [-997, -997]);
    }
}
