//! `/metrics/cadvisor` and `/metrics/resource`, with the names and labels that they have in Kubernetes.

use jiff::Timestamp;
use trellis_sandbox::cgroup::DiskStats;

use super::exposition::Exposition;
use super::stats::{ContainerStats, Interface, NodeStats, PodStats, Usage};

/// The period of every CPU limit.
const CPU_PERIOD_MICROSECONDS: f64 = 100_000.0;
/// Dashboards select a Pod's traffic by a non-empty `image`, which in Kubernetes is that of the pause container.
const SANDBOX_IMAGE: &str = "trellis-shim";
const CPU: &str = "container_cpu_usage_seconds_total";
const WORKING_SET: &str = "container_memory_working_set_bytes";

/// A metric's name, its help, and its value for one subject, if that has one.
type Metric<T> = (&'static str, &'static str, fn(&T) -> Option<f64>);

fn seconds(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / 1e9
}

fn unix_seconds(time: Timestamp) -> f64 {
    time.as_millisecond() as f64 / 1e3
}

/// Only a cgroup with a CPU limit has periods.
fn if_limited(usage: &Usage, value: f64) -> Option<f64> {
    (usage.cpu.periods > 0).then_some(value)
}

/// For Pods and containers.
const OF_CGROUPS: &[Metric<Usage>] = &[
    (CPU, "CPU time", |u| Some(seconds(u.cpu.usage_nanoseconds))),
    ("container_cpu_user_seconds_total", "CPU time in user mode", |u| Some(seconds(u.cpu.user_nanoseconds))),
    ("container_cpu_system_seconds_total", "CPU time in the kernel", |u| Some(seconds(u.cpu.system_nanoseconds))),
    ("container_cpu_cfs_periods_total", "Periods of the CPU limit", |u| if_limited(u, u.cpu.periods as f64)),
    ("container_cpu_cfs_throttled_periods_total", "Periods in which the limit was reached", |u| {
        if_limited(u, u.cpu.throttled_periods as f64)
    }),
    ("container_cpu_cfs_throttled_seconds_total", "Time spent throttled", |u| {
        if_limited(u, seconds(u.cpu.throttled_nanoseconds))
    }),
    (WORKING_SET, "Memory without inactive page cache", |u| Some(u.memory.working_set_bytes as f64)),
    ("container_memory_usage_bytes", "Memory with all page cache", |u| Some(u.memory.usage_bytes as f64)),
    ("container_memory_rss", "Anonymous memory", |u| Some(u.memory.rss_bytes as f64)),
    ("container_memory_cache", "Page cache", |u| Some(u.memory.cache_bytes as f64)),
    ("container_memory_swap", "Swapped memory", |u| Some(u.memory.swap_bytes as f64)),
    ("container_spec_memory_limit_bytes", "The memory limit, or 0", |u| Some(u.memory_limit_bytes.unwrap_or(0) as f64)),
];

const OF_CONTAINERS: &[Metric<ContainerStats>] = &[
    ("container_start_time_seconds", "When the container started, as Unix time", |c| Some(unix_seconds(c.started))),
    ("container_spec_cpu_period", "The period of the CPU limit in microseconds", |_| Some(CPU_PERIOD_MICROSECONDS)),
    ("container_spec_cpu_quota", "The CPU limit in microseconds per period", |c| {
        Some(c.cpu_limit_millis? as f64 * CPU_PERIOD_MICROSECONDS / 1e3)
    }),
    ("container_processes", "Processes", |c| Some(c.processes as f64)),
    ("container_threads", "Threads", |c| Some(c.threads? as f64)),
    ("container_oom_events_total", "Processes killed for lack of memory", |c| Some(c.oom_kills as f64)),
];

const OF_DISKS: &[Metric<DiskStats>] = &[
    ("container_fs_reads_bytes_total", "Bytes read", |d| Some(d.read_bytes as f64)),
    ("container_fs_writes_bytes_total", "Bytes written", |d| Some(d.written_bytes as f64)),
    ("container_fs_reads_total", "Read operations", |d| Some(d.reads as f64)),
    ("container_fs_writes_total", "Write operations", |d| Some(d.writes as f64)),
];

const OF_INTERFACES: &[Metric<Interface>] = &[
    ("container_network_receive_bytes_total", "Bytes received", |i| Some(i.received.bytes as f64)),
    ("container_network_receive_packets_total", "Packets received", |i| Some(i.received.packets as f64)),
    ("container_network_receive_errors_total", "Errors while receiving", |i| Some(i.received.errors as f64)),
    ("container_network_receive_packets_dropped_total", "Incoming packets dropped", |i| {
        Some(i.received.dropped as f64)
    }),
    ("container_network_transmit_bytes_total", "Bytes sent", |i| Some(i.sent.bytes as f64)),
    ("container_network_transmit_packets_total", "Packets sent", |i| Some(i.sent.packets as f64)),
    ("container_network_transmit_errors_total", "Errors while sending", |i| Some(i.sent.errors as f64)),
    ("container_network_transmit_packets_dropped_total", "Outgoing packets dropped", |i| Some(i.sent.dropped as f64)),
];

type Labels<'a> = Vec<(&'static str, &'a str)>;

/// cAdvisor's labels. Those of a container are empty for a whole Pod, and all but `id` for the machine.
fn labels<'a>(pod: Option<&'a PodStats>, container: Option<&'a ContainerStats>) -> Labels<'a> {
    let usage = container.map(|c| &c.usage).or(pod.map(|pod| &pod.usage));
    vec![
        ("container", container.map_or("", |c| &c.name)),
        ("id", usage.map_or("/", |usage| &usage.cgroup)),
        ("image", container.map_or("", |c| &c.image)),
        ("name", container.map_or("", |c| &c.id)),
        ("namespace", pod.map_or("", |pod| &pod.namespace)),
        ("pod", pod.map_or("", |pod| &pod.name)),
    ]
}

fn with<'a>(mut labels: Labels<'a>, name: &'static str, value: &'a str) -> Labels<'a> {
    labels.retain(|(label, _)| *label != name);
    labels.push((name, value));
    labels
}

fn containers(node: &NodeStats) -> impl Iterator<Item = (&PodStats, &ContainerStats)> {
    node.pods.iter().flat_map(|pod| pod.containers.iter().map(move |container| (pod, container)))
}

fn write<T>(out: &mut Exposition, metrics: &[Metric<T>], subjects: &[(Labels<'_>, &T)]) {
    for (name, help, value) in metrics {
        let mut family = out.metric(name, help);
        for (labels, subject) in subjects {
            if let Some(value) = value(subject) {
                family.sample(labels, value);
            }
        }
    }
}

pub(super) fn cadvisor(node: &NodeStats) -> String {
    let mut out = Exposition::measured_at(node.time);
    out.gauge("machine_cpu_cores", "The machine's CPUs").sample(&[], node.cpus);
    out.gauge("machine_memory_bytes", "The machine's memory").sample(&[], node.memory_capacity_bytes);

    let of_containers: Vec<_> = containers(node).map(|(pod, c)| (labels(Some(pod), Some(c)), c)).collect();
    let mut cgroups: Vec<_> = node.pods.iter().map(|pod| (labels(Some(pod), None), &pod.usage)).collect();
    cgroups.extend(of_containers.iter().map(|(labels, container)| (labels.clone(), &container.usage)));
    for (name, help, value) in OF_CGROUPS {
        let of_machine = match *name {
            CPU => Some(seconds(node.cpu_nanoseconds)),
            WORKING_SET => Some(node.working_set_bytes as f64),
            _ => None,
        };
        let samples = cgroups.iter().filter_map(|(labels, usage)| Some((labels.clone(), value(usage)?)));
        let mut family = out.metric(name, help);
        for (labels, value) in of_machine.map(|value| (labels(None, None), value)).into_iter().chain(samples) {
            family.sample(&if *name == CPU { with(labels, "cpu", "total") } else { labels }, value);
        }
    }
    write(&mut out, OF_CONTAINERS, &of_containers);
    let mut last_seen = out.gauge("container_last_seen", "When the container was last seen, as Unix time");
    of_containers.iter().for_each(|(labels, _)| last_seen.sample(labels, node.time.as_second()));

    let mut disks = Vec::new();
    for (labels, container) in &of_containers {
        disks.extend(container.disks.iter().map(|(device, disk)| (with(labels.clone(), "device", device), disk)));
    }
    write(&mut out, OF_DISKS, &disks);

    let mut interfaces: Vec<_> =
        node.interfaces.iter().map(|i| (with(labels(None, None), "interface", &i.name), i)).collect();
    for pod in &node.pods {
        let sandbox = with(with(labels(Some(pod), None), "image", SANDBOX_IMAGE), "name", &pod.uid);
        interfaces.extend(pod.interfaces.iter().map(|i| (with(sandbox.clone(), "interface", &i.name), i)));
    }
    write(&mut out, OF_INTERFACES, &interfaces);
    out.finish()
}

/// What metrics-server reads.
pub(super) fn resource(node: &NodeStats) -> String {
    let mut out = Exposition::measured_at(node.time);
    let of_node: &[Metric<NodeStats>] = &[
        ("node_cpu_usage_seconds_total", "CPU time of the node", |n| Some(seconds(n.cpu_nanoseconds))),
        ("node_memory_working_set_bytes", "Memory in use on the node", |n| Some(n.working_set_bytes as f64)),
    ];
    write(&mut out, of_node, &[(Vec::new(), node)]);

    let of_pods: &[Metric<Usage>] = &[
        ("pod_cpu_usage_seconds_total", "CPU time of the Pod", |u| Some(seconds(u.cpu.usage_nanoseconds))),
        ("pod_memory_working_set_bytes", "The Pod's working set", |u| Some(u.memory.working_set_bytes as f64)),
    ];
    let pods = node.pods.iter().map(|pod| (vec![("namespace", &*pod.namespace), ("pod", &*pod.name)], &pod.usage));
    write(&mut out, of_pods, &pods.collect::<Vec<_>>());

    let of_containers: &[Metric<ContainerStats>] = &[
        (CPU, "CPU time of the container", |c| Some(seconds(c.usage.cpu.usage_nanoseconds))),
        (WORKING_SET, "The container's working set", |c| Some(c.usage.memory.working_set_bytes as f64)),
        ("container_start_time_seconds", "When the container started, as Unix time", |c| Some(unix_seconds(c.started))),
    ];
    let containers = containers(node).map(|(pod, container)| {
        (vec![("container", &*container.name), ("namespace", &*pod.namespace), ("pod", &*pod.name)], container)
    });
    write(&mut out, of_containers, &containers.collect::<Vec<_>>());
    out.finish()
}
