//! Requests and limits as cgroup figures.
use std::sync::OnceLock;

use k8s_openapi::api::core::v1::{Container, Pod};
use oci_spec::runtime::{LinuxCpu, LinuxMemory, LinuxPids, Spec};
use trellis_model::resources::{Amounts, pod_limits, pod_requests, qos_class};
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
pub const PIDS_LIMIT: i64 = 16_384;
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
    (milli * SHARES_PER_CPU / 1000).clamp(SHARES_RANGE.0, SHARES_RANGE.1)
}

fn quota(milli: i64) -> Option<u64> {
    let milli = u64::try_from(milli).ok().filter(|m| *m > 0)?;
    let milli = NODE_CPU_MILLIS.get().map_or(milli, |node| milli.min(*node));
    Some((milli * PERIOD_MICROS / 1000).max(QUOTA_MIN_MICROS))
}

/// Puts a container's limits into its spec.
pub fn apply(spec: &mut Spec, pod: &Pod, c: &Container, node_memory_bytes: u64) {
    let resources = c.resources.clone().unwrap_or_default();
    let limits = Amounts::from_map(resources.limits.as_ref());
    let requests = Amounts::from_map(resources.requests.as_ref());
    // A limit without a request is its own request (defaulting says so; files from before may not).
    let cpu_request = if requests.cpu_milli > 0 { requests.cpu_milli } else { limits.cpu_milli };
    let mut cpu = LinuxCpu::default();
    cpu.set_shares(Some(shares(cpu_request)));
    if let Some(quota) = quota(limits.cpu_milli) {
        cpu.set_quota(i64::try_from(quota).ok()).set_period(Some(PERIOD_MICROS));
    }
    let mut pids = LinuxPids::default();
    pids.set_limit(PIDS_LIMIT);
    if let Some(linux) = spec.linux_mut()
        && let Some(out) = linux.resources_mut()
    {
        out.set_cpu(Some(cpu)).set_pids(Some(pids));
        if limits.memory_bytes > 0 {
            let mut memory = LinuxMemory::default();
            memory.set_limit(Some(limits.memory_bytes));
            out.set_memory(Some(memory));
        }
    }
    let score = container_oom_score(pod, c, node_memory_bytes);
    if let Some(process) = spec.process_mut() {
        process.set_oom_score_adj(Some(score));
    }
}

/// A container's limits, for changing them while it runs.
pub fn container_cgroup(c: &Container) -> CgroupLimits {
    let resources = c.resources.clone().unwrap_or_default();
    let [limits, requests] = [resources.limits, resources.requests].map(|map| Amounts::from_map(map.as_ref()));
    CgroupLimits {
        memory_bytes: u64::try_from(limits.memory_bytes).ok().filter(|bytes| *bytes > 0),
        cpu_quota_micros: quota(limits.cpu_milli),
        cpu_period_micros: Some(PERIOD_MICROS),
        cpu_shares: Some(shares(requests.cpu_milli)),
        pids: None,
    }
}

fn memory_request(c: &Container) -> i64 {
    let resources = c.resources.clone().unwrap_or_default();
    let [requested, limit] = [resources.requests, resources.limits].map(|m| Amounts::from_map(m.as_ref()).memory_bytes);
    if requested > 0 { requested } else { limit }
}

/// A node-critical Pod is protected like a Guaranteed one, and a sidecar at least like a container that it serves.
fn container_oom_score(pod: &Pod, c: &Container, node_memory_bytes: u64) -> i32 {
    let Some(spec) = &pod.spec else { return oom_score_adj("BestEffort", 0, node_memory_bytes) };
    let is_node_critical = spec.priority_class_name.as_deref() == Some("system-node-critical");
    let qos = if is_node_critical { "Guaranteed" } else { qos_class(spec) };
    let mut request = memory_request(c);
    if c.restart_policy.as_deref() == Some("Always") {
        request = request.max(spec.containers.iter().map(memory_request).min().unwrap_or(0));
    }
    oom_score_adj(qos, request, node_memory_bytes)
}

/// kubelet's `GetContainerOOMScoreAdjust`.
pub fn oom_score_adj(qos: &str, memory_request_bytes: i64, node_memory_bytes: u64) -> i32 {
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

/// The Pod's own cgroup: limits only where every container has one.
pub fn pod_cgroup(pod: &Pod) -> CgroupLimits {
    let Some(spec) = &pod.spec else { return CgroupLimits::default() };
    let all_limited = |name: &str| {
        spec.containers
            .iter()
            .chain(spec.init_containers.iter().flatten())
            .all(|c| c.resources.as_ref().and_then(|r| r.limits.as_ref()).is_some_and(|l| l.contains_key(name)))
    };
    let (limits, requests) = (pod_limits(spec), pod_requests(spec));
    let cpu = quota(limits.cpu_milli).filter(|_| all_limited("cpu"));
    CgroupLimits {
        memory_bytes: u64::try_from(limits.memory_bytes).ok().filter(|b| *b > 0 && all_limited("memory")),
        cpu_quota_micros: cpu,
        cpu_period_micros: cpu.map(|_| PERIOD_MICROS),
        cpu_shares: Some(shares(requests.cpu_milli)),
        pids: u64::try_from(PIDS_LIMIT).ok(),
    }
}

/// Why a start failed, with the likely cause if one of these containers has hardly any memory: whoever the kernel kills
/// for that says nothing.
pub fn start_failure(error: &impl std::fmt::Display, containers: &[Container]) -> String {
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
