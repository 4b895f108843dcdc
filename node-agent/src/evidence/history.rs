//! What happened to each container under this agent.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use jiff::Timestamp;
use trellis_pod_machine::event::{Exit, ProbeKind};
use trellis_proto::evidence::{self, Kill, Killer, Listeners, ProbeFacts, ProbeResult, Pull, Run};

use super::Layout;

const MAX_RUNS: usize = 4;

/// By Pod UID.
#[derive(Debug, Default)]
pub(crate) struct History(Mutex<HashMap<String, PodHistory>>);

/// By container name.
type PodHistory = HashMap<String, ContainerHistory>;

#[derive(Clone, Debug, Default)]
pub(crate) struct ContainerHistory {
    pub pull: Option<Pull>,
    pub layout: Option<Arc<Layout>>,
    /// Newest first.
    pub runs: Vec<Run>,
}

impl History {
    fn pods(&self) -> MutexGuard<'_, HashMap<String, PodHistory>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, uid: &str) {
        self.pods().entry(uid.to_owned()).or_default();
    }

    pub(crate) fn remove(&self, uid: &str) {
        self.pods().remove(uid);
    }

    pub(crate) fn of(&self, uid: &str) -> PodHistory {
        self.pods().get(uid).cloned().unwrap_or_default()
    }

    /// Does nothing once the Pod was removed.
    pub(crate) fn update(&self, uid: &str, container: &str, change: impl FnOnce(&mut ContainerHistory)) {
        if let Some(pod) = self.pods().get_mut(uid) {
            change(pod.entry(container.to_owned()).or_default());
        }
    }

    /// Ends access to a finished Pod's volumes. What they held is remembered for the containers that failed.
    pub(crate) async fn release_volumes(&self, uid: &str) {
        for (name, container) in self.of(uid) {
            let Some(layout) = container.layout.filter(|layout| layout.released.is_none()) else { continue };
            let mut released = None;
            if container.runs.first().is_some_and(|run| run.exit_code != 0) {
                let mounted = Arc::clone(&layout);
                let files = super::bounded(move || super::inspect(&mounted, &[])).await.flatten();
                released = files.map(|files| Arc::new(layout.without_volumes(files)));
            }
            self.update(uid, &name, |container| container.layout = released);
        }
    }
}

impl ContainerHistory {
    /// Events of one run can arrive in any order, and after those of the next.
    fn update_run(&mut self, attempt: u32, change: impl FnOnce(&mut Run)) {
        let index = self.runs.partition_point(|run| run.attempt > attempt);
        if self.runs.get(index).is_none_or(|run| run.attempt != attempt) {
            self.runs.insert(index, Run { attempt, ..Run::default() });
        }
        change(&mut self.runs[index]);
        self.runs.truncate(MAX_RUNS);
    }

    fn update_probe(&mut self, attempt: u32, kind: ProbeKind, change: impl FnOnce(&mut ProbeFacts)) {
        let kind = match kind {
            ProbeKind::Startup => evidence::ProbeKind::Startup,
            ProbeKind::Readiness => evidence::ProbeKind::Readiness,
            ProbeKind::Liveness => evidence::ProbeKind::Liveness,
        };
        self.update_run(attempt, |run| {
            let index = run.probes.iter().position(|probe| probe.kind() == kind).unwrap_or(run.probes.len());
            if index == run.probes.len() {
                run.probes.push(ProbeFacts { kind: kind.into(), ..ProbeFacts::default() });
            }
            change(&mut run.probes[index]);
        });
    }

    pub(crate) fn started(&mut self, attempt: u32, at: Timestamp) {
        self.update_run(attempt, |run| run.started_unix_millis = at.as_millisecond());
    }

    /// The first reason to stop a run stands.
    pub(crate) fn stopped(&mut self, attempt: u32, kill: Kill) {
        self.update_run(attempt, |run| run.kill.get_or_insert(kill).forced |= kill.forced);
    }

    pub(crate) fn exited(&mut self, attempt: u32, exit: &Exit) {
        self.update_run(attempt, |run| {
            let at_unix_millis = exit.finished.as_millisecond();
            run.finished_unix_millis = at_unix_millis;
            run.exit_code = exit.code;
            if let Some(started) = exit.started {
                run.started_unix_millis = started.as_millisecond();
            }
            if exit.oom_killed {
                run.kill.get_or_insert(Kill { by: Killer::OutOfMemory.into(), at_unix_millis, forced: false });
            }
        });
    }

    pub(crate) fn probed(&mut self, attempt: u32, kind: ProbeKind, result: ProbeResult, code: i32) {
        self.update_probe(attempt, kind, |probe| {
            let count = if result == ProbeResult::Succeeded { &mut probe.successes } else { &mut probe.failures };
            *count = count.saturating_add(1);
            probe.set_last(result);
            probe.code = code;
        });
    }

    pub(crate) fn listened(&mut self, attempt: u32, kind: ProbeKind, listeners: Option<Listeners>) {
        self.update_probe(attempt, kind, |probe| probe.listeners = listeners);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_runs_are_kept_whatever_the_order_of_events() {
        let mut history = ContainerHistory::default();
        for attempt in [1, 0, 3, 2, 5, 4, 0, 5] {
            history.started(attempt, Timestamp::UNIX_EPOCH);
        }
        assert_eq!(history.runs.iter().map(|run| run.attempt).collect::<Vec<_>>(), [5, 4, 3, 2]);
    }

    #[test]
    fn a_later_sigkill_keeps_the_first_reason_and_time() {
        let mut history = ContainerHistory::default();
        let first = Kill { by: Killer::LivenessProbe.into(), at_unix_millis: 1, forced: false };
        history.stopped(0, first);
        history.stopped(0, Kill { by: Killer::Agent.into(), at_unix_millis: 2, forced: true });
        assert_eq!(history.runs[0].kill, Some(Kill { forced: true, ..first }));
    }

    #[test]
    fn a_late_event_does_not_bring_back_a_removed_pod() {
        let history = History::default();
        history.add("uid");
        history.remove("uid");
        history.update("uid", "app", |container| container.started(0, Timestamp::UNIX_EPOCH));
        assert!(history.pods().is_empty());
    }
}
