//! Stopping a Pod while a restore replaces its volumes. It keeps its object, and starts again in a new sandbox, with its
//! init containers, once its volumes can be mounted.

use std::time::Duration;

use super::advance::restarts;
use super::{Machine, State, StepAt, Then, note};
use crate::event::{Effect, Now};

/// Every other Pod of the restore is down meanwhile, and the data is about to be replaced.
const MAX_GRACE: Duration = Duration::from_secs(30);

impl Machine {
    pub(super) fn suspend(&mut self, now: Now, out: &mut Vec<Effect>) {
        if !self.sandbox.is_done() && !self.sandbox.is_busy() {
            return;
        }
        if self.ending.is_none() {
            out.push(note("Suspended", "Stopping the Pod to restore its volumes".to_owned(), None));
            self.skip_restart_backoff();
            for container in &mut self.containers {
                let is_done =
                    matches!(&container.state, State::Ended(ended) if !restarts(container, ended, self.plan.restart));
                container.replaced = !is_done;
                // The old data may be why it crashed.
                container.crashed = false;
                container.crash_backoff.reset();
                if let State::Waiting { until, .. } = &mut container.state
                    && container.image.deadline().is_none()
                {
                    *until = None;
                }
            }
        }
        self.end(Then::Recreate, self.plan.grace.min(MAX_GRACE), now);
    }

    pub(super) fn retry_volumes(&mut self) {
        self.volumes.backoff.reset();
        if self.volumes.deadline().is_some() {
            self.volumes.at = StepAt::Idle;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::Phase;
    use super::super::tests::{acts, ask, at, attached, exited, image, ready, running, start};
    use super::*;
    use crate::event::{Event, Retry};
    use crate::plan::RestartPolicy;

    #[test]
    fn a_suspended_pod_starts_again_whatever_its_restart_policy() {
        for policy in [RestartPolicy::Always, RestartPolicy::OnFailure, RestartPolicy::Never] {
            for (exit_code, reboots) in [(0, false), (137, false), (0, true)] {
                let mut machine = running(policy);
                assert_eq!(acts(machine.on_event(Event::Suspend, at(1.0))), [ask("a", 0, 30)]);
                assert_eq!(acts(machine.on_event(Event::Suspend, at(1.5))), []);
                if reboots {
                    machine = Machine::recover(machine.plan.clone(), machine.snapshot().unwrap(), None, at(2.0));
                }
                let mut feed = |event| acts(machine.on_event(event, at(2.0)));
                assert_eq!(feed(exited("a", 0, exit_code, 2.0)), [Effect::DetachNetwork]);
                assert_eq!(feed(Event::NetworkDetached), [Effect::Cleanup { keep_logs: true, keep_volumes: true }]);
                assert_eq!(feed(Event::CleanedUp), [Effect::PrepareVolumes]);
                assert_eq!(feed(Event::VolumesFailed { message: "held".into(), retry: Retry::Soon }), []);
                assert_eq!(feed(Event::Suspend), []);
                assert_eq!(feed(Event::VolumesReleased), [Effect::PrepareVolumes]);
                feed(Event::VolumesReady);
                feed(Event::SandboxCreated);
                assert_eq!(feed(attached()), [image("a")]);
                assert_eq!(feed(ready("a")), [start("a", 1)]);
                assert_eq!(machine.phase(), Phase::Running);
            }
        }
    }

    #[test]
    fn a_finished_pod_stays_finished() {
        let mut machine = running(RestartPolicy::Never);
        for event in [exited("a", 0, 0, 1.0), Event::Suspend, Event::NetworkDetached, Event::CleanedUp, Event::Suspend]
        {
            machine.on_event(event, at(1.0));
            assert_eq!(machine.phase(), Phase::Succeeded);
        }
        assert!(machine.is_kept());
    }
}
