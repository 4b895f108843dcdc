//! The Metrics service: CPU and memory usage of the machine and of its containers.
//!
//! Nothing is read until somebody asks. CPU usage is the average since the previous request, or over one second if
//! there was none recently.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use procfs::{CpuTime, Current as _, CurrentSI as _, KernelStats, Meminfo, ProcResult};
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};
use trellis_proto::api::metrics_server::Metrics;
use trellis_proto::api::{ContainerSample, NodeSample, PodSample, ResourceUsage, SampleReply, SampleRequest};
use trellis_sandbox::cgroup::{CgroupRoot, Cgroups};

use crate::context::Context;
use crate::pod::steps::sandbox::cgroup_path;

/// Also how long a sample is reused, which bounds the work that callers can cause.
const MIN_WINDOW: Duration = Duration::from_secs(1);
const MAX_WINDOW: Duration = Duration::from_secs(20);
/// The unit of /proc/stat, which is fixed at 1/100 s on the supported architectures.
const TICK_NANOSECONDS: u64 = 10_000_000;

/// A Pod's uid and a container's id; both empty for the machine.
type Subject = (String, String);

#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    at: Instant,
    pub cpu_nanoseconds: u64,
    pub memory_bytes: u64,
}

impl Reading {
    fn since(&self, earlier: &Self) -> ResourceUsage {
        let window = self.at.duration_since(earlier.at);
        let used = u128::from(self.cpu_nanoseconds.saturating_sub(earlier.cpu_nanoseconds));
        ResourceUsage {
            cpu_nanocores: (used * 1_000_000_000 / window.as_nanos().max(1)).try_into().unwrap_or(u64::MAX),
            memory_bytes: self.memory_bytes,
            window_millis: window.as_millis().try_into().unwrap_or(u32::MAX),
        }
    }
}

#[derive(Default)]
struct State {
    readings: HashMap<Subject, Reading>,
    latest: Option<(Instant, NodeSample)>,
}

#[derive(Clone)]
pub(super) struct Service {
    ctx: Arc<Context>,
    state: Arc<Mutex<State>>,
}

impl Service {
    pub(super) fn new(ctx: Arc<Context>) -> Self {
        Self { ctx, state: Arc::default() }
    }

    async fn read(&self) -> Result<HashMap<Subject, Reading>, Status> {
        let ctx = self.ctx.clone();
        let read = tokio::task::spawn_blocking(move || read_all(&ctx)).await.map_err(|error| error.to_string());
        read.and_then(|read| read).map_err(|why| Status::internal(format!("cannot read resource usage: {why}")))
    }

    pub(super) async fn measure(&self) -> Result<NodeSample, Status> {
        let mut state = self.state.lock().await;
        if let Some((_, sample)) = state.latest.as_ref().filter(|(at, _)| at.elapsed() < MIN_WINDOW) {
            return Ok(sample.clone());
        }
        let mut before = std::mem::take(&mut state.readings);
        before.retain(|_, reading| reading.at.elapsed() < MAX_WINDOW);
        let mut after = self.read().await?;
        if after.keys().any(|subject| !before.contains_key(subject)) {
            for (subject, reading) in after {
                before.entry(subject).or_insert(reading);
            }
            tokio::time::sleep(MIN_WINDOW).await;
            after = self.read().await?;
        }
        let sample = node_sample(&self.ctx, |subject| Some(after.get(subject)?.since(before.get(subject)?)));
        *state = State { readings: after, latest: Some((Instant::now(), sample.clone())) };
        Ok(sample)
    }
}

#[tonic::async_trait]
impl Metrics for Service {
    async fn sample(&self, request: Request<SampleRequest>) -> Result<Response<SampleReply>, Status> {
        let SampleRequest { namespace, omit_pods, .. } = request.into_inner();
        let mut sample = self.measure().await?;
        sample.pods.retain(|pod| !omit_pods && (namespace.is_empty() || pod.namespace == namespace));
        Ok(Response::new(SampleReply { nodes: vec![sample] }))
    }
}

fn node_sample(ctx: &Context, usage: impl Fn(&Subject) -> Option<ResourceUsage>) -> NodeSample {
    let pods = ctx.registry.all().into_iter().map(|view| {
        let containers = view.containers.iter().filter_map(|container| {
            let usage = usage(&(view.uid().to_owned(), container.id.clone()))?;
            Some(ContainerSample { name: container.name.clone(), usage: Some(usage) })
        });
        PodSample {
            namespace: view.pod.metadata.namespace.clone().unwrap_or_default(),
            name: view.pod.metadata.name.clone().unwrap_or_default(),
            uid: view.uid().to_owned(),
            containers: containers.collect(),
        }
    });
    let pods = pods.filter(|pod| !pod.containers.is_empty()).collect();
    NodeSample { name: ctx.node_name.clone(), error: String::new(), usage: usage(&Subject::default()), pods }
}

fn read_all(ctx: &Context) -> Result<HashMap<Subject, Reading>, String> {
    let node = KernelStats::current().and_then(|stat| node(&stat.total)).map_err(|error| error.to_string())?;
    let mut readings = HashMap::from([(Subject::default(), node)]);
    let cgroups = Cgroups::detect(&CgroupRoot::parse(&ctx.cgroup_root)).map_err(|error| error.to_string())?;
    for view in ctx.registry.all() {
        let pod = cgroups.group(&cgroup_path(view.uid()));
        for container in view.containers.iter().filter(|container| container.running && !container.id.is_empty()) {
            let group = pod.child(&container.id);
            // The container may have exited just now.
            let Some(cpu_nanoseconds) = group.cpu_nanoseconds() else { continue };
            let reading =
                Reading { at: Instant::now(), cpu_nanoseconds, memory_bytes: group.working_set_bytes().unwrap_or(0) };
            readings.insert((view.uid().to_owned(), container.id.clone()), reading);
        }
    }
    Ok(readings)
}

/// The usage of the node's cgroup if it is confined to one, where /proc describes the host; else the machine's.
pub(super) fn node(cpu: &CpuTime) -> ProcResult<Reading> {
    let confined = crate::confinement::cgroup().and_then(|group| {
        let (cpu_nanoseconds, memory_bytes) = (group.cpu_nanoseconds()?, group.working_set_bytes()?);
        Some(Reading { at: Instant::now(), cpu_nanoseconds, memory_bytes })
    });
    if let Some(reading) = confined {
        return Ok(reading);
    }
    let memory = Meminfo::current()?;
    let available = memory.mem_available.ok_or("/proc/meminfo has no MemAvailable")?;
    Ok(machine(cpu, memory.mem_total.saturating_sub(available)))
}

fn machine(cpu: &CpuTime, memory_bytes: u64) -> Reading {
    let busy_ticks = cpu.user + cpu.nice + cpu.system + cpu.irq.unwrap_or(0) + cpu.softirq.unwrap_or(0);
    Reading { at: Instant::now(), cpu_nanoseconds: busy_ticks.saturating_mul(TICK_NANOSECONDS), memory_bytes }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use procfs::FromReadSI as _;

    use super::*;

    #[test]
    fn machine_usage_is_a_rate_without_idle_time() {
        let reading = |times: &str| {
            let text = format!("cpu  {times}\nctxt 0\nbtime 0\nprocesses 0\n");
            let stat = KernelStats::from_read(text.as_bytes(), procfs::current_system_info()).unwrap();
            machine(&stat.total, 600 * 1024)
        };
        let first = reading("10 0 10 500 7 0 0 0");
        let second = reading("80 5 30 900 9 2 3 0");
        let usage = Reading { at: first.at + Duration::from_secs(2), ..second }.since(&first);
        assert_eq!(usage, ResourceUsage { cpu_nanocores: 500_000_000, memory_bytes: 600 * 1024, window_millis: 2000 });
    }
}
