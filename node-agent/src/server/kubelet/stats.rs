//! One reading of the counters of the machine, its Pods and their containers. Nothing is read until somebody asks.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use procfs::net::DeviceStatus;
use procfs::process::Process;
use procfs::{CurrentSI as _, KernelStats};
use tokio::sync::Mutex;
use trellis_model::quantity::Quantity;
use trellis_sandbox::cgroup::{Cgroup, CgroupRoot, Cgroups, CpuStats, DiskStats, MemoryStats, Resource};

use super::Error;
use super::volumes::FileSystem;
use crate::context::Context;
use crate::pod::steps::sandbox::cgroup_path;
use crate::server::metrics;
use crate::state::persist::PodDir;
use crate::state::registry::{ContainerView, PodView};

/// Bounds the work that callers can cause.
const REUSE_FOR: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct NodeStats {
    pub name: String,
    pub time: Timestamp,
    pub started: Timestamp,
    pub cpus: i64,
    pub cpu_nanoseconds: u64,
    pub memory_capacity_bytes: u64,
    pub working_set_bytes: u64,
    /// The disk of the images, logs and writable layers.
    pub disk: Option<FileSystem>,
    pub interfaces: Vec<Interface>,
    pub pods: Vec<PodStats>,
}

#[derive(Debug, Default)]
pub(super) struct PodStats {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub started: Timestamp,
    /// Of the whole Pod, with its shim.
    pub usage: Usage,
    /// Empty on the host's network.
    pub interfaces: Vec<Interface>,
    /// Those that run.
    pub containers: Vec<ContainerStats>,
}

#[derive(Debug, Default)]
pub(super) struct ContainerStats {
    pub name: String,
    pub id: String,
    pub image: String,
    pub started: Timestamp,
    pub usage: Usage,
    pub cpu_limit_millis: Option<i64>,
    pub processes: usize,
    pub threads: Option<u64>,
    pub oom_kills: u64,
    /// By device path.
    pub disks: BTreeMap<String, DiskStats>,
}

#[derive(Debug, Default)]
pub(super) struct Usage {
    pub cgroup: String,
    pub cpu: CpuStats,
    pub memory: MemoryStats,
    pub memory_limit_bytes: Option<u64>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Interface {
    pub name: String,
    pub received: Traffic,
    pub sent: Traffic,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Traffic {
    pub bytes: u64,
    pub packets: u64,
    pub errors: u64,
    pub dropped: u64,
}

#[derive(Default)]
pub(super) struct Collector(Mutex<Option<(Instant, Arc<NodeStats>)>>);

impl Collector {
    pub async fn get(&self, ctx: &Arc<Context>) -> Result<Arc<NodeStats>, Error> {
        let mut latest = self.0.lock().await;
        if let Some((_, stats)) = latest.as_ref().filter(|(at, _)| at.elapsed() < REUSE_FOR) {
            return Ok(Arc::clone(stats));
        }
        let ctx = Arc::clone(ctx);
        let stats = Arc::new(tokio::task::spawn_blocking(move || node(&ctx)).await.map_err(Error::measure)??);
        *latest = Some((Instant::now(), Arc::clone(&stats)));
        Ok(stats)
    }
}

fn node(ctx: &Context) -> Result<NodeStats, Error> {
    let stat = KernelStats::current().map_err(Error::measure)?;
    let machine = metrics::node(&stat.total).map_err(Error::measure)?;
    let booted = Timestamp::from_second(stat.btime.cast_signed());
    let cgroups = Cgroups::detect(&CgroupRoot::parse(&ctx.cgroup_root)).map_err(Error::measure)?;
    let time = Timestamp::now();
    let mut pods: Vec<_> = ctx.registry.all().iter().filter_map(|view| pod(ctx, &cgroups, view)).collect();
    pods.sort_by(|a, b| (&a.namespace, &a.name, b.started).cmp(&(&b.namespace, &b.name, a.started)));
    // A Pod and its predecessor of the same name would have the same labels.
    pods.dedup_by(|a, b| (&a.namespace, &a.name) == (&b.namespace, &b.name));
    let mut interfaces = interfaces(procfs::net::dev_status().map_err(Error::measure)?);
    // The node's ends of the Pods' veth pairs.
    interfaces.retain(|interface| !interface.name.starts_with("trl"));
    Ok(NodeStats {
        name: ctx.node_name.clone(),
        time,
        started: booted.unwrap_or_default(),
        cpus: ctx.machine.cpus,
        cpu_nanoseconds: machine.cpu_nanoseconds,
        memory_capacity_bytes: ctx.pressure.memory().capacity_bytes,
        working_set_bytes: machine.memory_bytes,
        disk: FileSystem::of(&ctx.data_dir),
        interfaces,
        pods,
    })
}

/// `None` if the Pod has no cgroup, as before its start and after its end.
fn pod(ctx: &Context, cgroups: &Cgroups, view: &PodView) -> Option<PodStats> {
    let (group, metadata) = (cgroups.group(&cgroup_path(view.uid())), &view.pod.metadata);
    let dir = PodDir::new(&ctx.data_dir, view.uid());
    let running = view.containers.iter().filter(|c| c.running && !c.id.is_empty());
    let has_own_network = view.pod.spec.as_ref().is_some_and(|spec| spec.host_network != Some(true));
    let usage = usage(&group)?;
    let mut network = None;
    let mut containers = Vec::new();
    for running in running {
        let group = group.child(&running.id);
        let processes = group.sample_processes();
        if has_own_network && network.is_none() {
            network = processes.iter().find_map(|pid| Process::new(*pid).ok()?.dev_status().ok());
        }
        containers.extend(container(&view.pod, running, &group, &dir, processes.len()));
    }
    let started = view.pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    Some(PodStats {
        namespace: metadata.namespace.clone()?,
        name: metadata.name.clone()?,
        uid: view.uid().to_owned(),
        started: started.or(metadata.creation_timestamp.as_ref()).map(|time| time.0).unwrap_or_default(),
        usage,
        interfaces: network.map(interfaces).unwrap_or_default(),
        containers,
    })
}

fn container(
    pod: &Pod,
    view: &ContainerView,
    group: &Cgroup,
    dir: &PodDir,
    processes: usize,
) -> Option<ContainerStats> {
    let spec = pod.spec.as_ref()?;
    let declared = spec.containers.iter().chain(spec.init_containers.iter().flatten()).find(|c| c.name == view.name);
    let ephemeral = || trellis_model::ephemeral::find(spec, &view.name)?.image.clone();
    let cpu_limit = declared.and_then(|c| c.resources.as_ref()?.limits.as_ref()?.get("cpu"));
    // The directory gets its last entry just before the container starts.
    let created = fs::metadata(dir.containers().join(&view.id)).and_then(|metadata| metadata.modified()).ok()?;
    Some(ContainerStats {
        name: view.name.clone(),
        id: view.id.clone(),
        image: declared.and_then(|c| c.image.clone()).or_else(ephemeral).unwrap_or_default(),
        started: created.try_into().ok()?,
        usage: usage(group)?,
        cpu_limit_millis: cpu_limit.and_then(|limit| Quantity::parse(&limit.0).ok()).map(Quantity::milli),
        processes,
        threads: group.used(Resource::Pids),
        oom_kills: group.oom_kills(),
        disks: group.disk_stats().into_iter().map(|(number, stats)| (device_path(&number), stats)).collect(),
    })
}

fn usage(group: &Cgroup) -> Option<Usage> {
    Some(Usage {
        cgroup: Path::new("/").join(group.path()).to_string_lossy().into_owned(),
        cpu: group.cpu_stats()?,
        memory: group.memory_stats().unwrap_or_default(),
        memory_limit_bytes: group.limit(Resource::Memory),
    })
}

/// Such as `/dev/sda` for `8:0`, or else the number.
fn device_path(number: &str) -> String {
    let target = fs::read_link(Path::new("/sys/dev/block").join(number)).unwrap_or_default();
    target.file_name().map_or_else(|| number.to_owned(), |name| format!("/dev/{}", name.to_string_lossy()))
}

/// The interfaces by name, without loopback.
fn interfaces(devices: HashMap<String, DeviceStatus>) -> Vec<Interface> {
    /// A privileged container can create any number.
    const MAX_INTERFACES: usize = 512;
    let interface = |device: DeviceStatus| Interface {
        received: Traffic {
            bytes: device.recv_bytes,
            packets: device.recv_packets,
            errors: device.recv_errs,
            dropped: device.recv_drop,
        },
        sent: Traffic {
            bytes: device.sent_bytes,
            packets: device.sent_packets,
            errors: device.sent_errs,
            dropped: device.sent_drop,
        },
        name: device.name,
    };
    let sorted = BTreeMap::from_iter(devices);
    sorted.into_values().filter(|device| device.name != "lo").take(MAX_INTERFACES).map(interface).collect()
}

#[cfg(test)]
mod tests {
    use procfs::FromRead as _;
    use procfs::net::InterfaceDeviceStatus;

    use super::*;

    #[test]
    fn interfaces_are_read_without_loopback() {
        let table = "Inter-|   Receive |  Transmit\n face |bytes packets\n    lo: 9 9 0 0 0 0 0 0 9 9 0 0 0 0 0 0\n  \
            eth0: 1 2 3 4 0 0 0 0 5 6 7 8 0 0 0 0\n";
        let received = Traffic { bytes: 1, packets: 2, errors: 3, dropped: 4 };
        let sent = Traffic { bytes: 5, packets: 6, errors: 7, dropped: 8 };
        let devices = InterfaceDeviceStatus::from_read(table.as_bytes()).expect("a valid table");
        assert_eq!(interfaces(devices.0), [Interface { name: "eth0".into(), received, sent }]);
    }
}
