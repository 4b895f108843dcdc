//! Says what a test is waiting for.

use std::{
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use trellis_model::k8s_openapi::api::core::v1::Node;

use super::Runner;
use crate::{
    checks::convergence::{self, Problem},
    environment::host,
    job::Job,
    objects::{self, CANARY_NAMESPACE, Workload},
    report::printable,
    scenario::Probe,
};

/// A shorter wait prints nothing.
const FIRST_AFTER: Duration = Duration::from_secs(5);
const CHANGED_AFTER: Duration = Duration::from_secs(10);
const UNCHANGED_AFTER: Duration = Duration::from_secs(30);
const MAX_ANSWER_LINES: usize = 20;

#[derive(Default)]
pub(super) struct Wait {
    throttle: Throttle,
    /// `trellis why` runs in the background, so that it delays nothing that is measured.
    why: Option<Job>,
    answer: String,
}

/// Limits the lines that one wait prints.
#[derive(Default)]
struct Throttle {
    /// The start of the wait, or the time of its last line.
    since: Option<Instant>,
    printed: Option<String>,
}

impl Throttle {
    fn admits(&mut self, text: &str, now: Instant) -> bool {
        let pause = match &self.printed {
            None => FIRST_AFTER,
            Some(printed) if printed == text => UNCHANGED_AFTER,
            Some(_) => CHANGED_AFTER,
        };
        let is_due = now >= *self.since.get_or_insert(now) + pause;
        if is_due {
            *self = Self { since: Some(now), printed: Some(text.to_owned()) };
        }
        is_due
    }
}

impl Runner<'_> {
    pub(super) fn begin_wait(&self) {
        *self.waiting.lock() = Wait::default();
    }

    /// Shows `waiting: TEXT`, also without a terminal. Call it on every attempt of a [`Runner::poll`], without
    /// holding the lock of `observed`.
    pub(super) fn announce_wait(&self, text: &str) {
        let line = format!("waiting: {}", printable(text));
        self.progress.now(&line);
        let mut wait = self.waiting.lock();
        if wait.throttle.admits(text, Instant::now()) {
            self.progress.done(&line);
            wait.why = wait.why.take().or_else(|| self.ask_why());
        }
        let Some(Ok(Some(output))) = wait.why.as_mut().map(Job::poll) else { return };
        wait.why = None;
        if output.code == 0 && output.stdout != wait.answer && trellis_diagnose::shows_failure(&output.stdout) {
            crate::environment::redaction::learn_cut(output.stdout.lines());
            for line in output.stdout.lines().filter(|line| !line.is_empty()).take(MAX_ANSWER_LINES) {
                self.progress.done(&format!("    why: {}", printable(line)));
            }
            wait.answer = output.stdout;
        }
    }

    /// Shows the first of the problems that concerns the user. Those of the test's own Pods are only summed up.
    pub(super) fn announce_problems(&self, problems: &[Problem]) {
        let problem = problems.iter().find(|problem| !problem.is_of_test);
        self.announce_wait(problem.map_or("the test's own Pods", |problem| &problem.message));
    }

    /// Asks only about the application, because the test's own Pods have faults on purpose.
    fn ask_why(&self) -> Option<Job> {
        if self.lab.kubectl().is_some() || self.has_faulty_node() {
            return None;
        }
        let unready = convergence::workload_problems(&self.watched(&self.observed.lock().history.objects));
        let is_relevant = |workload: &Workload| {
            let application = &self.scope.application;
            workload.namespace != CANARY_NAMESPACE && (application.is_empty() || application.contains(workload))
        };
        let command = match unready.iter().find(|(workload, _)| is_relevant(workload)) {
            Some((Workload { kind, namespace, name }, _)) => {
                host::cli(self.lab, &["why", "-n", namespace, &format!("{}/{name}", kind.to_lowercase())])
            }
            // Examining a Namespace probes healthy Pods too, and the clients of data checks are among them.
            None if self.faults.is_empty() && self.data.stages().is_empty() => {
                host::cli(self.lab, &["why", "-n", &self.namespace_of_application()?])
            }
            None => return None,
        };
        Job::start(command).ok()
    }

    /// Whether `why` would advise repairing what the test has broken. A VM is not Ready until long after its start.
    fn has_faulty_node(&self) -> bool {
        let observed = self.observed.lock();
        let is_ready = |name: &String| {
            observed.history.objects.get::<Node>("", name).is_none_or(|node| objects::has_condition(node, "Ready"))
        };
        let mut unconverged = self.faults.iter().filter(|fault| fault.converged.is_none());
        unconverged.any(|fault| !fault.nodes.is_empty() && (fault.end.is_none() || !fault.nodes.iter().all(is_ready)))
    }

    fn namespace_of_application(&self) -> Option<String> {
        let listed = self.scenario.survival.as_ref().and_then(|survival| survival.workloads.first());
        if let Some((namespace, _)) = listed.and_then(|workload| workload.split_once('/')) {
            return Some(namespace.to_owned());
        }
        // A Service that leads to no Pod has no dependencies, so the host is all that is known.
        let requested = self.scenario.checks.iter().find_map(|check| match &check.probe {
            Probe::Request(request) if request.host.parse::<Ipv4Addr>().is_err() => {
                Some(request.host.split('.').nth(1).unwrap_or("default"))
            }
            Probe::Request(_) | Probe::Command { .. } => None,
        });
        requested.map(str::to_owned).or_else(|| self.namespaces.first().cloned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_is_announced_soon_and_repeated_rarely() {
        let printed = |text: fn(u64) -> String| {
            let (mut throttle, start) = (Throttle::default(), Instant::now());
            (0..40).filter(|at| throttle.admits(&text(*at), start + Duration::from_secs(*at))).collect::<Vec<_>>()
        };
        assert_eq!(printed(|_| "the same".to_owned()), [5, 35]);
        assert_eq!(printed(|at| at.to_string()), [5, 15, 25, 35]);
    }
}
