//! `/stats/summary`: Kubernetes' Summary API, `stats/v1alpha1`.

use jiff::Timestamp;
use serde_json::{Value, json};
use trellis_proto::api::{NodeSample, PodSample, ResourceUsage};

use super::stats::{Interface, NodeStats, PodStats, Usage};
use super::volumes::{FileSystem, VolumeStats};

/// In whole seconds, as in Kubernetes' objects.
fn time(time: Timestamp) -> String {
    format!("{time:.0}")
}

/// `rates` has the CPU usage per second, which takes two readings.
pub(super) fn summary(node: &NodeStats, rates: &NodeSample, volumes: &[VolumeStats]) -> Value {
    let now = &time(node.time);
    let available = node.memory_capacity_bytes.saturating_sub(node.working_set_bytes);
    let mut of_node = json!({
        "nodeName": node.name,
        "startTime": time(node.started),
        "cpu": cpu(now, node.cpu_nanoseconds, rates.usage.as_ref().map(|usage| usage.cpu_nanocores)),
        "memory": {"time": now, "workingSetBytes": node.working_set_bytes, "availableBytes": available},
        "network": network(now, &node.interfaces),
    });
    if let Some(disk) = &node.disk {
        of_node["fs"] = file_system(now, disk);
        of_node["runtime"] = json!({"imageFs": of_node["fs"], "containerFs": of_node["fs"]});
    }
    let pods = node.pods.iter().map(|stats| pod(now, stats, rates.pods.iter().find(|p| p.uid == stats.uid), volumes));
    json!({"node": of_node, "pods": pods.collect::<Vec<_>>()})
}

fn pod(now: &str, pod: &PodStats, rates: Option<&PodSample>, volumes: &[VolumeStats]) -> Value {
    let samples = || rates.iter().flat_map(|rates| &rates.containers);
    let nanocores = |usage: Option<ResourceUsage>| Some(usage?.cpu_nanocores);
    let containers = pod.containers.iter().map(|container| {
        let rate = samples().find(|sample| sample.name == container.name).and_then(|sample| nanocores(sample.usage));
        json!({
            "name": container.name,
            "startTime": time(container.started),
            "cpu": cpu(now, container.usage.cpu.usage_nanoseconds, rate),
            "memory": memory(now, &container.usage),
        })
    });
    let rate = rates.map(|_| samples().filter_map(|sample| nanocores(sample.usage)).sum::<u64>());
    let mut stats = json!({
        "podRef": {"name": pod.name, "namespace": pod.namespace, "uid": pod.uid},
        "startTime": time(pod.started),
        "containers": containers.collect::<Vec<_>>(),
        "cpu": cpu(now, pod.usage.cpu.usage_nanoseconds, rate),
        "memory": memory(now, &pod.usage),
        "process_stats": {"process_count": pod.containers.iter().map(|c| c.processes).sum::<usize>()},
    });
    if !pod.interfaces.is_empty() {
        stats["network"] = network(now, &pod.interfaces);
    }
    let volumes = volumes.iter().filter(|volume| volume.pod_uid == pod.uid).map(|volume| {
        let mut stats = file_system(now, &volume.file_system);
        stats["name"] = json!(volume.name);
        stats["pvcRef"] = json!({"name": volume.claim, "namespace": volume.namespace});
        stats
    });
    stats["volume"] = volumes.collect();
    stats
}

fn cpu(now: &str, nanoseconds: u64, nanocores: Option<u64>) -> Value {
    let mut stats = json!({"time": now, "usageCoreNanoSeconds": nanoseconds});
    if let Some(nanocores) = nanocores {
        stats["usageNanoCores"] = nanocores.into();
    }
    stats
}

fn memory(now: &str, usage: &Usage) -> Value {
    let memory = &usage.memory;
    let mut stats = json!({"time": now, "usageBytes": memory.usage_bytes, "workingSetBytes": memory.working_set_bytes,
        "rssBytes": memory.rss_bytes, "pageFaults": memory.page_faults, "majorPageFaults": memory.major_page_faults});
    if let Some(limit) = usage.memory_limit_bytes {
        stats["availableBytes"] = limit.saturating_sub(memory.working_set_bytes).into();
    }
    stats
}

/// The counters of `eth0` are also at the top level.
fn network(now: &str, interfaces: &[Interface]) -> Value {
    let counters = |Interface { name, received, sent }: &Interface| {
        json!({"name": name, "rxBytes": received.bytes, "rxErrors": received.errors, "txBytes": sent.bytes,
            "txErrors": sent.errors})
    };
    let default = interfaces.iter().find(|interface| interface.name == "eth0");
    let mut stats = default.map_or_else(|| json!({"name": ""}), counters);
    stats["time"] = now.into();
    stats["interfaces"] = interfaces.iter().map(counters).collect();
    stats
}

fn file_system(now: &str, stats: &FileSystem) -> Value {
    json!({"time": now, "capacityBytes": stats.capacity_bytes, "availableBytes": stats.available_bytes,
        "usedBytes": stats.used_bytes, "inodes": stats.inodes, "inodesFree": stats.inodes_free,
        "inodesUsed": stats.inodes_used()})
}
