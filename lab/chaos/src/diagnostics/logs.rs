//! Follows the logs of the application's containers, because a Pod's log is gone once the Pod is deleted.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt, stream};
use jiff::Timestamp;
use tokio::{runtime::Handle, task::JoinHandle, time::timeout};
use trellis_proto::{api::LogsRequest, patience::stretched};

use super::Origin;
use crate::{
    Result,
    clock::Shared,
    cluster::LogReader,
    objects::{self, Metadata, Objects, Workload},
    observer::Observed,
    record::ContainerLog,
};

/// Containers of deleted Pods make room for new ones, oldest first.
const MAX_CONTAINERS: usize = 100;
/// The end of a longer log is kept.
const MAX_LINES: usize = 2000;
const MAX_LINE_BYTES: usize = 500;
/// How much of what a container printed earlier a new stream asks for.
const BACKLOG_LINES: u32 = 500;
const CONCURRENT_READS: usize = 8;

struct Limits {
    /// The logs of further containers are read only at the end.
    streams: usize,
    poll_period: Duration,
    final_read: Duration,
}

impl Limits {
    fn of(reader: &LogReader) -> Self {
        match reader {
            LogReader::Lab(_) => Self {
                streams: MAX_CONTAINERS,
                poll_period: Duration::from_millis(500),
                final_read: Duration::from_secs(5),
            },
            LogReader::Context(_) => {
                Self { streams: 16, poll_period: Duration::from_secs(2), final_read: Duration::from_secs(30) }
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Container {
    namespace: String,
    pod: String,
    uid: String,
    name: String,
    node: String,
}

/// Keyed by time and by the position among the lines of that time, so that streams which overlap add a line once.
#[derive(Default)]
struct Lines(BTreeMap<(Timestamp, usize), String>);

#[derive(Clone)]
struct Follower {
    reader: LogReader,
    observed: Shared<Observed>,
    application: BTreeSet<Workload>,
    logs: Shared<Vec<(Container, Shared<Lines>)>>,
}

pub(crate) struct PodLogs {
    follower: Follower,
    task: JoinHandle<()>,
}

impl PodLogs {
    pub fn follow(
        runtime: &Handle,
        reader: LogReader,
        observed: Shared<Observed>,
        application: BTreeSet<Workload>,
    ) -> Self {
        let follower = Follower { reader, observed, application, logs: Shared::default() };
        Self { task: runtime.spawn(follower.clone().run()), follower }
    }

    /// Reads what the streams have missed, such as the lines of a node that was cut off.
    pub fn finish(self, runtime: &Handle, origin: Origin) -> Vec<ContainerLog> {
        self.task.abort();
        let follower = &self.follower;
        let present = follower.containers();
        let mut reads = Vec::new();
        for container in present.keys() {
            let Some(lines) = follower.lines_of(container, &present) else { continue };
            for previous in [true, false] {
                let request = LogsRequest { previous, tail_lines: Some(MAX_LINES as u32), ..request(container) };
                reads.push(read(follower.reader.clone(), request, lines.clone()));
            }
        }
        let all = stream::iter(reads).buffer_unordered(CONCURRENT_READS).count();
        let _ = runtime.block_on(async { timeout(stretched(Limits::of(&follower.reader).final_read), all).await });

        let mut logs = std::mem::take(&mut *follower.logs.lock());
        logs.sort_by(|a, b| a.0.cmp(&b.0));
        let finished = |(container, lines): (Container, Shared<Lines>)| {
            let Container { namespace, pod, uid, name, node } = container.clone();
            let lines = lines.lock().0.iter().map(|((time, _), line)| (origin.seconds(*time), line.clone())).collect();
            let file = format!("logs/pods/{namespace}_{pod}_{name}_{uid:.8}.log");
            let deleted = !present.contains_key(&container);
            ContainerLog { namespace, pod, container: name, node, deleted, file, lines }
        };
        logs.into_iter().map(finished).filter(|log| !log.lines.is_empty()).collect()
    }
}

impl Follower {
    /// Keeps one stream open for each running container. Aborting it ends them all.
    async fn run(self) {
        let limits = Limits::of(&self.reader);
        let mut tasks = tokio::task::JoinSet::new();
        let mut streams: BTreeMap<Container, (Instance, tokio::task::AbortHandle)> = BTreeMap::new();
        loop {
            while tasks.try_join_next().is_some() {}
            let present = self.containers();
            streams.retain(|container, (instance, stream)| {
                // A stream from a node that lost power may hang. That of a container that ended has its last lines.
                let is_stale = present.get(container).is_none_or(|now| now.restarts != instance.restarts);
                if is_stale {
                    stream.abort();
                }
                let broke = stream.is_finished() && present.get(container).is_some_and(|now| now.is_running);
                !is_stale && !broke
            });
            for (container, instance) in &present {
                if !streams.contains_key(container)
                    && tasks.len() < limits.streams
                    && let Some(lines) = self.lines_of(container, &present)
                {
                    let request = LogsRequest { follow: true, ..request(container) };
                    let stream = read(self.reader.clone(), request, lines);
                    streams.insert(container.clone(), (*instance, tasks.spawn(stream)));
                }
            }
            tokio::time::sleep(stretched(limits.poll_period)).await;
        }
    }

    fn containers(&self) -> BTreeMap<Container, Instance> {
        started_containers(&self.observed.lock().history.objects, &self.application)
    }

    /// `None` if there is no room for another log.
    fn lines_of(&self, container: &Container, present: &BTreeMap<Container, Instance>) -> Option<Shared<Lines>> {
        let mut logs = self.logs.lock();
        if let Some((_, lines)) = logs.iter().find(|(known, _)| known == container) {
            return Some(lines.clone());
        }
        if logs.len() >= MAX_CONTAINERS {
            let oldest_deleted = logs.iter().position(|(known, _)| !present.contains_key(known))?;
            logs.remove(oldest_deleted);
        }
        let lines = Shared::<Lines>::default();
        logs.push((container.clone(), lines.clone()));
        Some(lines)
    }
}

#[derive(Clone, Copy)]
struct Instance {
    restarts: i32,
    is_running: bool,
}

fn started_containers(all: &Objects, application: &BTreeSet<Workload>) -> BTreeMap<Container, Instance> {
    let mut containers = BTreeMap::new();
    for pod in all.pods().filter(|pod| application.contains(&Workload::of(pod))) {
        for status in objects::container_statuses(pod) {
            let is_waiting = status.state.as_ref().is_some_and(|state| state.waiting.is_some());
            let has_run = status.last_state.as_ref().is_some_and(|state| state.terminated.is_some());
            if is_waiting && !has_run {
                continue;
            }
            let container = Container {
                namespace: pod.namespace().to_owned(),
                pod: pod.name().to_owned(),
                uid: pod.uid().to_owned(),
                name: status.name.clone(),
                node: objects::node_of(pod).to_owned(),
            };
            containers.insert(
                container,
                Instance { restarts: status.restart_count, is_running: objects::is_running(status) },
            );
        }
    }
    containers
}

fn request(container: &Container) -> LogsRequest {
    LogsRequest {
        namespace: container.namespace.clone(),
        pod: container.pod.clone(),
        container: container.name.clone(),
        timestamps: true,
        tail_lines: Some(BACKLOG_LINES),
        ..LogsRequest::default()
    }
}

/// Errors are expected, because the node may be off or the container may have no previous run.
async fn read(reader: LogReader, request: LogsRequest, lines: Shared<Lines>) -> Result<()> {
    let mut last = None;
    reader.read(&request, |chunk| lines.lock().add(chunk, &mut last)).await
}

impl Lines {
    /// `last` is the key of the stream's previous line.
    fn add(&mut self, chunk: &[u8], last: &mut Option<(Timestamp, usize)>) {
        for line in String::from_utf8_lossy(chunk).lines() {
            // The rest of a very long line has no time.
            let Some((Ok(time), line)) = line.split_once(' ').map(|(time, line)| (time.parse(), line)) else {
                continue;
            };
            let key = match *last {
                Some((previous, position)) if previous == time => (time, position + 1),
                _ => (time, 0),
            };
            *last = Some(key);
            let kept = line.char_indices().take_while(|(offset, _)| *offset < MAX_LINE_BYTES).map(|(_, c)| c);
            self.0.insert(key, kept.collect());
            if self.0.len() > MAX_LINES {
                self.0.pop_first();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_streams_add_each_line_once_and_in_order() {
        let (first, second) = ("2026-01-01T00:00:01Z", "2026-01-01T00:00:01.5Z");
        let mut lines = Lines::default();
        lines.add(format!("{second} c\n").as_bytes(), &mut None);
        lines.add(format!("{first} b\n{first} a\n{first} a\n{second} c\nno time\n").as_bytes(), &mut None);
        assert_eq!(lines.0.values().collect::<Vec<_>>(), ["b", "a", "a", "c"]);
    }

    #[test]
    fn a_log_is_bounded() {
        let line = format!("2026-01-01T00:00:01Z {}\n", "é".repeat(MAX_LINE_BYTES));
        let mut lines = Lines::default();
        lines.add(line.repeat(MAX_LINES + 5).as_bytes(), &mut None);
        assert_eq!(lines.0.len(), MAX_LINES);
        assert!(lines.0.values().all(|line| line.len() == MAX_LINE_BYTES));
    }
}
