//! The Metrics service: CPU and memory usage of the machine and of its containers.
//!
//! Nothing is read until somebody asks. CPU usage is the average since the previous request, or over one second if
//! there was none recently.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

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
    let file = |path: &str| std::fs::read_to_string(path).map_err(|error| format!("{path}: {error}"));
    let node = node(&file("/proc/stat")?, &file("/proc/meminfo")?).ok_or("unexpected format in /proc")?;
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
pub(super) fn node(stat: &str, meminfo: &str) -> Option<Reading> {
    let confined = crate::confinement::cgroup().and_then(|group| {
        let (cpu_nanoseconds, memory_bytes) = (group.cpu_nanoseconds()?, group.working_set_bytes()?);
        Some(Reading { at: Instant::now(), cpu_nanoseconds, memory_bytes })
    });
    confined.or_else(|| machine(stat, meminfo))
}

fn machine(stat: &str, meminfo: &str) -> Option<Reading> {
    let numbers = |text: &str, key: &str| -> Option<Vec<u64>> {
        let line = text.lines().find_map(|line| line.strip_prefix(key))?;
        Some(line.split_whitespace().map_while(|word| word.parse().ok()).collect())
    };
    let [user, nice, system, _idle, _iowait, irq, softirq, ..] = numbers(stat, "cpu ")?[..] else { return None };
    let kibibytes = |key: &str| numbers(meminfo, key)?.first().copied();
    Some(Reading {
        at: Instant::now(),
        cpu_nanoseconds: (user + nice + system + irq + softirq).saturating_mul(TICK_NANOSECONDS),
        memory_bytes: kibibytes("MemTotal:")?.saturating_sub(kibibytes("MemAvailable:")?) * 1024,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn machine_usage_is_a_rate_without_idle_time() {
        let meminfo = "MemTotal:  1000 kB\nMemFree: 1 kB\nMemAvailable:   400 kB\n";
        let first = machine("cpu  10 0 10 500 7 0 0 0\ncpu0 1 1 1 1 1 1 1\n", meminfo).unwrap();
        let second = machine("cpu  80 5 30 900 9 2 3 0\n", meminfo).unwrap();
        let usage = Reading { at: first.at + Duration::from_secs(2), ..second }.since(&first);
        assert_eq!(usage, ResourceUsage { cpu_nanocores: 500_000_000, memory_bytes: 600 * 1024, window_millis: 2000 });
    }
}
