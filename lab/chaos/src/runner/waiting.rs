//! Says what a test is waiting for.

use std::time::{Duration, Instant};

use super::Runner;
use crate::{
    checks::convergence, environment::host, job::Job, objects::Workload, record::FaultKind, report::printable,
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
            for line in output.stdout.lines().filter(|line| !line.is_empty()).take(MAX_ANSWER_LINES) {
                self.progress.done(&format!("    why: {}", printable(line)));
            }
            wait.answer = output.stdout;
        }
    }

    fn ask_why(&self) -> Option<Job> {
        // It would advise starting the node that the test keeps off.
        let is_node_off = self.faults.iter().any(|fault| fault.kind == FaultKind::Kill && fault.end.is_none());
        if self.lab.kubectl().is_some() || is_node_off {
            return None;
        }
        let unready = convergence::workload_problems(&self.watched(&self.observed.lock().history.objects));
        let command = match unready.as_slice() {
            // Examining everything probes healthy Pods too, which must not disturb a running test.
            [] | [_, _, ..] if self.faults.is_empty() && (!unready.is_empty() || self.data.stages().is_empty()) => {
                // The test's own Pods have faults on purpose.
                let listed = self.scenario.survival.as_ref().and_then(|survival| survival.workloads.first());
                match listed.and_then(|workload| workload.split_once('/')) {
                    Some((namespace, _)) if unready.is_empty() => host::cli(self.lab, &["why", "-n", namespace]),
                    _ => host::cli(self.lab, &["why", "-A"]),
                }
            }
            [] => return None,
            [(Workload { kind, namespace, name }, _), ..] => {
                host::cli(self.lab, &["why", "-n", namespace, &format!("{}/{name}", kind.to_lowercase())])
            }
        };
        Job::start(command).ok()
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
